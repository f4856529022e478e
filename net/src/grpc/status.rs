//! The status of a gRPC call, which consists of a code and a message. See gRPC's `status.proto`, and
//! `PROTOCOL-HTTP2.md` for the wire format.

use std::borrow::Cow;

/// The gRPC status codes. The engine defines them, because its error table assigns a code to each error.
pub use engine::error::Code;

/// Returns `code` in decimal, as the value of a `grpc-status` header.
pub fn digits(code: Code) -> &'static [u8] {
    const DIGITS: [&str; 17] =
        ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15", "16"];
    DIGITS[code as usize].as_bytes()
}

/// Parses the value of a `grpc-status` header. An unrecognized value yields [`Code::Unknown`].
pub fn code_of(digits: &[u8]) -> Code {
    ALL.into_iter().find(|code| self::digits(*code) == digits).unwrap_or(Code::Unknown)
}

const ALL: [Code; 17] = [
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

/// Reverses [`percent_encoded`]. Invalid escapes are left unchanged.
pub fn percent_decoded(value: &[u8]) -> String {
    let digit = |at: usize| char::from(*value.get(at)?).to_digit(16);
    let mut bytes = Vec::with_capacity(value.len());
    let mut at = 0;
    while let Some(&byte) = value.get(at) {
        match (byte, digit(at + 1), digit(at + 2)) {
            (b'%', Some(high), Some(low)) => {
                bytes.push((high << 4 | low) as u8);
                at += 3;
            }
            _ => {
                bytes.push(byte);
                at += 1;
            }
        }
    }
    String::from_utf8_lossy(&bytes).into_owned()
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
            assert_eq!(percent_decoded(expected.as_bytes()), text);
        };
        check("", "");
        check("etcdserver: key not found", "etcdserver: key not found");
        check("50% \"off\"", "50%25 \"off\"");
        check("a\nb\u{7f}", "a%0Ab%7F");
        check("é", "%C3%A9");
    }

    #[test]
    fn status_codes_round_trip_through_their_header_values() {
        assert_eq!((digits(Code::Ok), digits(Code::Unauthenticated)), (&b"0"[..], &b"16"[..]));
        for (number, code) in ALL.into_iter().enumerate() {
            assert_eq!((code as usize, code_of(digits(code))), (number, code));
        }
        assert_eq!(code_of(b"17"), Code::Unknown);
    }
}
