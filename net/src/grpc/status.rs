//! The status of a gRPC call, which consists of a code and a message. See gRPC's `status.proto`, and
//! `PROTOCOL-HTTP2.md` for the wire format.

use std::borrow::Cow;

/// A gRPC status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
#[allow(missing_docs)] // The variants are the standard ones of google.golang.org/grpc/codes.
pub enum Code {
    Ok = 0,
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    AlreadyExists = 6,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    Aborted = 10,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

impl Code {
    /// All codes, in the order of their numbers.
    pub const ALL: [Code; 17] = [
        Code::Ok,
        Code::Canceled,
        Code::Unknown,
        Code::InvalidArgument,
        Code::DeadlineExceeded,
        Code::NotFound,
        Code::AlreadyExists,
        Code::PermissionDenied,
        Code::ResourceExhausted,
        Code::FailedPrecondition,
        Code::Aborted,
        Code::OutOfRange,
        Code::Unimplemented,
        Code::Internal,
        Code::Unavailable,
        Code::DataLoss,
        Code::Unauthenticated,
    ];
}

/// Returns `code` in decimal, as the value of a `grpc-status` header.
pub fn digits(code: Code) -> &'static [u8] {
    const DIGITS: [&str; 17] =
        ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];
    DIGITS[code as usize].as_bytes()
}

/// The outcome of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The status code, which clients use to decide whether to retry.
    pub code: Code,
    /// The error message. etcd's clients identify errors by this exact text.
    pub message: Cow<'static, str>,
}

impl Status {
    /// The status of a successful call.
    pub const OK: Status = Status { code: Code::Ok, message: Cow::Borrowed("") };

    /// Creates a status from a code and a message.
    pub fn new(code: Code, message: impl Into<Cow<'static, str>>) -> Status {
        Status { code, message: message.into() }
    }
}

/// Encodes `message` for the `grpc-message` header. `%` and all bytes that are not printable ASCII become
/// `%XX`.
pub fn percent_encoded(message: &str) -> Cow<'_, [u8]> {
    let plain = |byte: &u8| matches!(byte, b' '..=b'~') && *byte != b'%';
    let bytes = message.as_bytes();
    if bytes.iter().all(plain) {
        return Cow::Borrowed(bytes);
    }
    let mut encoded = Vec::with_capacity(bytes.len() + 16);
    for byte in bytes {
        if plain(byte) {
            encoded.push(*byte);
        } else {
            encoded.extend_from_slice(&[b'%', hex(byte >> 4), hex(byte & 0xf)]);
        }
    }
    Cow::Owned(encoded)
}

fn hex(nibble: u8) -> u8 {
    b"0123456789ABCDEF"[nibble as usize]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_percent_encoded() {
        let check = |text: &str, expected: &str| {
            assert_eq!(percent_encoded(text), expected.as_bytes());
        };
        check("", "");
        check("etcdserver: key not found", "etcdserver: key not found");
        check("50% \"off\"", "50%25 \"off\"");
        check("a\nb\u{7f}", "a%0Ab%7F");
        check("é", "%C3%A9");
    }

    #[test]
    fn status_codes_are_sent_in_decimal() {
        assert_eq!((digits(Code::Ok), digits(Code::Unauthenticated)), (&b"0"[..], &b"16"[..]));
    }
}
