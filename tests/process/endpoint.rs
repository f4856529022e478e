//! Sends HTTP/1.1 requests to a TCP port or a Unix socket, as a health probe does.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use kontiki_tests::harness::wait::HANG_TIMEOUT;

/// The address of a listener.
#[derive(Debug)]
pub(crate) enum Endpoint {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl Endpoint {
    /// Returns the endpoint of `port` on 127.0.0.1.
    pub(crate) fn local(port: u16) -> Endpoint {
        Endpoint::Tcp((Ipv4Addr::LOCALHOST, port).into())
    }

    /// Returns the whole response, including its header, to a `GET` of `path`.
    pub(crate) fn get(&self, path: &str) -> io::Result<String> {
        match self {
            Endpoint::Tcp(address) => {
                let stream = TcpStream::connect(address)?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                exchange(stream, path)
            }
            Endpoint::Unix(name) => {
                let stream = UnixStream::connect(name)?;
                stream.set_read_timeout(Some(HANG_TIMEOUT))?;
                exchange(stream, path)
            }
        }
    }

    /// Asserts that the response to a `GET` of `path` has the status `code` and contains `text`.
    #[track_caller]
    pub(crate) fn assert_response(&self, path: &str, code: u16, text: &str) -> io::Result<()> {
        let response = self.get(path)?;
        assert!(
            response.starts_with(&format!("HTTP/1.1 {code}")) && response.contains(text),
            "expected {code} with {text:?} from {path}, got: {response}"
        );
        Ok(())
    }
}

fn exchange(mut stream: impl Read + Write, path: &str) -> io::Result<String> {
    write!(stream, "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")?;
    io::read_to_string(stream)
}
