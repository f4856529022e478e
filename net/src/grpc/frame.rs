//! gRPC message framing. Each message is preceded by a compression flag (one byte) and its length (four
//! bytes, big-endian). Message boundaries are independent of HTTP/2 DATA frames.

use super::status::{Code, Status};

/// Length of the prefix of every message, in bytes.
pub const PREFIX_LEN: usize = 5;

/// Maximum length of a sent message, in bytes. This is grpc-go's limit, and clients accept nothing longer.
pub const SENT_LEN_MAX: u64 = i32::MAX as u64;

/// The result of parsing the start of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Parsed<'a> {
    /// The body starts with a complete message.
    Message {
        /// Whether the message is compressed.
        compressed: bool,
        /// The message without its prefix.
        message: &'a [u8],
        /// The bytes that follow the message.
        rest: &'a [u8],
    },
    /// The first message is incomplete.
    Incomplete,
}

/// Parses the first message in `body`.
///
/// # Errors
///
/// Returns `ResourceExhausted` as soon as the prefix announces more than `message_len_max` bytes, and
/// `Internal` if a complete message has an invalid compression flag. The texts are grpc-go's.
pub fn parse(body: &[u8], message_len_max: usize) -> Result<Parsed<'_>, Status> {
    let Some((prefix, rest)) = body.split_first_chunk::<PREFIX_LEN>() else {
        return Ok(Parsed::Incomplete);
    };
    let flag = prefix[0];
    let len = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]) as usize;
    check_len(len, message_len_max)?;
    let Some((message, rest)) = rest.split_at_checked(len) else {
        return Ok(Parsed::Incomplete);
    };
    if flag > 1 {
        return Err(Status::new(Code::Internal, format!("grpc: received unexpected payload format {flag}")));
    }
    Ok(Parsed::Message { compressed: flag == 1, message, rest })
}

/// Fails with grpc-go's error if a request message of `len` bytes exceeds `message_len_max`.
#[inline]
pub(super) fn check_len(len: usize, message_len_max: usize) -> Result<(), Status> {
    if len > message_len_max {
        let text = format!("grpc: received message larger than max ({len} vs. {message_len_max})");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    Ok(())
}

/// Fails with grpc-go's error if a response message of `len` bytes exceeds [`SENT_LEN_MAX`].
pub fn check_sent_len(len: u64) -> Result<(), Status> {
    if len > SENT_LEN_MAX {
        let text = format!("grpc: trying to send message larger than max ({len} vs. {SENT_LEN_MAX})");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    Ok(())
}

/// Returns the prefix for a message of `len` bytes.
///
/// # Panics
///
/// Panics if `len` does not fit in 32 bits. Callers check it against [`SENT_LEN_MAX`] first.
pub fn prefix(compressed: bool, len: u64) -> [u8; PREFIX_LEN] {
    let len = u32::try_from(len).unwrap_or_else(|_| panic!("gRPC message of {len} bytes is too long"));
    let [a, b, c, d] = len.to_be_bytes();
    [u8::from(compressed), a, b, c, d]
}

/// Appends one message to `out`: a prefix, followed by the bytes that `fill` appends.
///
/// # Panics
///
/// Panics if the length of the message does not fit in 32 bits.
pub fn put(out: &mut Vec<u8>, compressed: bool, fill: impl FnOnce(&mut Vec<u8>)) {
    let start = out.len();
    out.extend_from_slice(&[0; PREFIX_LEN]);
    fill(out);
    let len = out.len() - start - PREFIX_LEN;
    out[start..start + PREFIX_LEN].copy_from_slice(&prefix(compressed, len as u64));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn complete_and_partial_messages_are_parsed() {
        let check = |body: &[u8], expected: Parsed<'_>| assert_eq!(parse(body, 10).unwrap(), expected);
        check(&[], Parsed::Incomplete);
        check(&[0, 0, 0], Parsed::Incomplete);
        check(&[0, 0, 0, 0, 9, 1], Parsed::Incomplete);
        check(&[0, 0, 0, 0, 0], Parsed::Message { compressed: false, message: &[], rest: &[] });
        check(&[1, 0, 0, 0, 2, 7, 8, 9], Parsed::Message { compressed: true, message: &[7, 8], rest: &[9] });
    }

    #[test]
    fn invalid_prefixes_are_rejected_with_grpc_go_errors() {
        let check = |body: &[u8], code: Code, text: &str| {
            let status = parse(body, 2_097_152).unwrap_err();
            assert_eq!((status.code, &*status.message), (code, text));
        };
        let large = "grpc: received message larger than max (2200010 vs. 2097152)";
        check(&[0, 0, 0x21, 0x91, 0xca], Code::ResourceExhausted, large);
        check(&[2, 0, 0, 0, 0], Code::Internal, "grpc: received unexpected payload format 2");
    }

    #[test]
    fn messages_round_trip() {
        let mut out = vec![9];
        put(&mut out, true, |buf| buf.extend_from_slice(b"abc"));
        assert_eq!(out, [9, 1, 0, 0, 0, 3, b'a', b'b', b'c']);
        assert_eq!(
            parse(&out[1..], 3).unwrap(),
            Parsed::Message { compressed: true, message: b"abc", rest: &[] }
        );
    }
}
