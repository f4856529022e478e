//! The configuration and the client protocol for Redis.
//!
//! Redis runs with `appendfsync always`, so that, like etcd, it syncs each write before it responds.

use load::{KEY_LEN, Method, Workload, random_value};

use super::pipeline::Codec;

/// Returns the flags for a server that listens on `port` and keeps its append-only file in `dir`.
pub(super) fn flags(port: u16, dir: &str) -> Vec<String> {
    let port = port.to_string();
    let words = [
        "--port",
        &port,
        "--bind",
        "127.0.0.1",
        "--dir",
        dir,
        "--save",
        "",
        "--appendonly",
        "yes",
        "--appendfsync",
        "always",
        "--maxclients",
        "20000",
    ];
    words.map(str::to_owned).to_vec()
}

/// Encodes SET or GET commands in RESP 2.
pub(super) struct Resp {
    /// The bytes of a command before the key.
    before_key: Vec<u8>,
    /// The bytes between the key and the value, and the length of the value, if the command has one.
    value: Option<(Vec<u8>, usize)>,
    sent: u64,
}

impl Resp {
    pub(super) fn new(workload: &Workload) -> Resp {
        let Workload { method, value_len, .. } = *workload;
        let (words, name) = if method == Method::Put { (3, "SET") } else { (2, "GET") };
        let before_key = format!("*{words}\r\n$3\r\n{name}\r\n${KEY_LEN}\r\n").into_bytes();
        let value =
            (method == Method::Put).then(|| (format!("\r\n${value_len}\r\n").into_bytes(), value_len));
        Resp { before_key, value, sent: 0 }
    }
}

impl Codec for Resp {
    fn handshake(&self) -> Option<Vec<u8>> {
        None
    }

    fn request(&mut self, key: &[u8; KEY_LEN], out: &mut Vec<u8>) {
        out.extend_from_slice(&self.before_key);
        out.extend_from_slice(key);
        if let Some((before_value, len)) = &self.value {
            out.extend_from_slice(before_value);
            out.extend_from_slice(random_value(self.sent, *len));
        }
        out.extend_from_slice(b"\r\n");
        self.sent += 1;
    }

    fn parse_response(&mut self, bytes: &[u8]) -> Option<(usize, Result<(), String>)> {
        let end = bytes.windows(2).position(|pair| pair == b"\r\n")?;
        let line = String::from_utf8_lossy(&bytes[..end]).into_owned();
        let end = end + 2;
        match line.strip_prefix('$').map(str::parse::<usize>) {
            None if line.starts_with('+') => Some((end, Ok(()))),
            Some(Ok(len)) => (bytes.len() >= end + len + 2).then_some((end + len + 2, Ok(()))),
            _ => Some((end, Err(line))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(method: Method) -> Workload {
        Workload { method, prefix: "", keys: 1, value_len: 3 }
    }

    #[test]
    fn set_command_is_encoded_with_length_prefixes() {
        let mut put = Vec::new();
        Resp::new(&workload(Method::Put)).request(b"0123456789abcdef", &mut put);
        let before_value = b"*3\r\n$3\r\nSET\r\n$16\r\n0123456789abcdef\r\n$3\r\n";
        assert_eq!(put, [before_value, random_value(0, 3), b"\r\n"].concat());
    }

    #[test]
    fn only_complete_responses_are_parsed() {
        let mut resp = Resp::new(&workload(Method::Get));
        assert_eq!(resp.parse_response(b"+OK\r\n+O"), Some((5, Ok(()))));
        assert_eq!(resp.parse_response(b"$3\r\nvvv\r\n"), Some((9, Ok(()))));
        assert_eq!(resp.parse_response(b"$3\r\nvvv\r"), None);
        assert!(
            matches!(resp.parse_response(b"$-1\r\n"), Some((5, Err(_)))),
            "a missing key must count as a failure"
        );
        assert!(matches!(resp.parse_response(b"-ERR\r\n"), Some((6, Err(_)))));
    }
}
