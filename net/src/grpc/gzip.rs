//! Gzip compression of individual messages. Clients rarely use it, so no compressor state is cached between
//! messages.

use super::status::{Code, Status};
use flate2::{Compression, read::GzDecoder, write::GzEncoder};
use std::io::{ErrorKind, Read, Write};

/// Decompresses `message` into `out`, replacing its contents. Fails with grpc-go's error text if the data is
/// invalid or expands to more than `len_max` bytes.
pub(super) fn inflate(message: &[u8], len_max: usize, out: &mut Vec<u8>) -> Result<(), Status> {
    out.clear();
    let mut bounded = GzDecoder::new(message).take(len_max as u64 + 1);
    if let Err(error) = bounded.read_to_end(out) {
        let what = if message.len() < HEAD_LEN || error.kind() == ErrorKind::InvalidInput {
            "decompress the message"
        } else {
            "read decompressed data"
        };
        let text = format!("grpc: failed to {what}: {}", go_text(&error));
        return Err(Status::new(Code::Internal, text));
    }
    if out.len() > len_max {
        let text = format!("grpc: received message after decompression larger than max {len_max}");
        return Err(Status::new(Code::ResourceExhausted, text));
    }
    Ok(())
}

/// Returns the error text that Go's gzip reader produces for the same failure.
fn go_text(error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::UnexpectedEof => "unexpected EOF",
        ErrorKind::InvalidInput if error.to_string().contains("header") => "gzip: invalid header",
        _ => "gzip: invalid checksum",
    }
}

/// Compresses `message` and appends the result to `out`.
pub fn deflate(message: &[u8], out: &mut Vec<u8>) {
    let mut encoder = GzEncoder::new(out, Compression::default());
    encoder.write_all(message).and_then(|()| encoder.try_finish()).expect("writing to a Vec cannot fail");
}

/// Length of a gzip header without optional fields, in bytes.
const HEAD_LEN: usize = 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_round_trip_and_oversized_or_corrupt_input_is_rejected() {
        let plain = b"wine dark sea ".repeat(1000);
        let (mut packed, mut out) = (Vec::new(), Vec::new());
        deflate(&plain, &mut packed);
        assert!(packed.len() < plain.len() / 10);
        inflate(&packed, plain.len(), &mut out).unwrap();
        assert!(out == plain);
        let status = inflate(&packed, plain.len() - 1, &mut out).unwrap_err();
        assert_eq!(status.message, "grpc: received message after decompression larger than max 13999");
        assert!(out.len() <= plain.len());
        let check = |bytes: &[u8], expected: &str| {
            let status = inflate(bytes, 100_000, &mut Vec::new()).unwrap_err();
            assert_eq!((status.code, &*status.message), (Code::Internal, expected));
        };
        check(&[1, 2, 3], "grpc: failed to decompress the message: unexpected EOF");
        check(b"certainly not gzip", "grpc: failed to decompress the message: gzip: invalid header");
        check(&packed[..packed.len() - 9], "grpc: failed to read decompressed data: unexpected EOF");
    }
}
