//! One page from another member, before there is an executor: a blocking GET.
//!
//! HTTP/1.0 on purpose: the answer never comes in chunks, and where it does not tell its length it ends with the
//! connection. How a connection is made is the caller's ([`Connect`]), so that a page may come through TLS.

use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use net::gocompat::url::{Scheme, Url};

/// The longest answer. A list of a hundred members has 20 KiB.
const ANSWER_LEN_MAX: usize = 1 << 20;

/// Headers of an answer that are read.
const HEADERS_MAX: usize = 32;

/// An open connection. Its reads and writes end in time by themselves.
pub trait Connection: Read + Write {}

impl<T: Read + Write> Connection for T {}

/// Opens a connection to where a URL leads, of which no step takes longer than so much.
pub type Connect<'a> = &'a dyn Fn(&Url, Duration) -> io::Result<Box<dyn Connection>>;

/// An answer, whatever its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// Names in lower case, and values.
    headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Page {
    /// Asks `url` for `path`.
    pub fn get(connect: Connect<'_>, url: &Url, path: &str, timeout: Duration) -> io::Result<Page> {
        let deadline = Instant::now() + timeout;
        let mut connection = connect(url, timeout)?;
        let host = if url.host().is_empty() { "localhost" } else { url.address() };
        connection.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n").as_bytes())?;
        let (mut answer, mut chunk) = (Vec::new(), [0; 4096]);
        loop {
            let len = connection.read(&mut chunk)?;
            if len == 0 {
                return Page::parse(&answer).ok_or_else(|| io::Error::other("the answer is not HTTP"));
            }
            answer.extend_from_slice(&chunk[..len]);
            // An etcd may take five seconds to close what it has answered.
            if let Some(page) = Page::parse(&answer).filter(Page::is_whole) {
                return Ok(page);
            }
            if answer.len() > ANSWER_LEN_MAX {
                return Err(io::Error::other(format!("the answer is longer than {ANSWER_LEN_MAX} bytes")));
            }
            if Instant::now() > deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
        }
    }

    /// The value of a header.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(found, _)| found == name).map(|(_, value)| value.as_str())
    }

    /// Whether it has as many bytes as it says.
    fn is_whole(&self) -> bool {
        let len = self.header("content-length").and_then(|len| len.parse::<usize>().ok());
        len.is_some_and(|len| self.body.len() >= len)
    }

    fn parse(answer: &[u8]) -> Option<Page> {
        let mut headers = [httparse::EMPTY_HEADER; HEADERS_MAX];
        let mut head = httparse::Response::new(&mut headers);
        let httparse::Status::Complete(len) = head.parse(answer).ok()? else { return None };
        let text = |value: &[u8]| String::from_utf8_lossy(value).into_owned();
        let headers =
            head.headers.iter().map(|header| (header.name.to_ascii_lowercase(), text(header.value)));
        Some(Page { headers: headers.collect(), body: answer[len..].to_vec() })
    }
}

/// A [`Connect`] that leaves TLS to others.
pub fn connect_plainly(url: &Url, timeout: Duration) -> io::Result<Box<dyn Connection>> {
    if matches!(url.scheme(), Scheme::Unix | Scheme::Unixs) {
        let stream = UnixStream::connect(url.address())?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        return Ok(Box::new(stream));
    }
    let mut last = io::Error::other("its host has no address");
    for address in url.address().to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, timeout) {
            Ok(stream) => {
                stream.set_read_timeout(Some(timeout))?;
                stream.set_write_timeout(Some(timeout))?;
                return Ok(Box::new(stream));
            }
            Err(error) => last = error,
        }
    }
    Err(last)
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Takes a request and gives the page of that path.
    pub struct Canned {
        pub asked: Vec<u8>,
        /// Paths and whole answers.
        pub pages: Vec<(String, String)>,
        pub answer: Option<io::Cursor<String>>,
    }

    impl Write for Canned {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.asked.write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    impl Read for Canned {
        fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
            let answer = self.answer.get_or_insert_with(|| {
                assert!(self.asked.ends_with(b"\r\n\r\n"), "the request comes first");
                let asks =
                    |(path, _): &&(String, String)| self.asked.starts_with(format!("GET {path} ").as_bytes());
                io::Cursor::new(self.pages.iter().find(asks).map_or(String::new(), |(_, page)| page.clone()))
            });
            answer.read(bytes)
        }
    }

    fn get(answer: &str) -> io::Result<Page> {
        let connect = |_: &Url, _| -> io::Result<Box<dyn Connection>> {
            let pages = vec![("/members".to_owned(), answer.to_owned())];
            Ok(Box::new(Canned { asked: Vec::new(), pages, answer: None }))
        };
        Page::get(&connect, &Url::parse("http://10.0.0.1:2380").unwrap(), "/members", Duration::from_secs(1))
    }

    /// Gives one byte at a time, and then nothing for longer than anybody waits.
    struct Open(io::Cursor<&'static str>);

    impl Read for Open {
        fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
            match self.0.read(&mut bytes[..1])? {
                0 => Err(io::ErrorKind::WouldBlock.into()),
                len => Ok(len),
            }
        }
    }

    impl Write for Open {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Real etcd does so for up to five seconds, and was taken for nobody.
    #[test]
    fn an_answer_that_tells_its_length_ends_before_the_connection() {
        let get = |answer: &'static str| {
            let connect = |_: &Url, _| -> io::Result<Box<dyn Connection>> {
                Ok(Box::new(Open(io::Cursor::new(answer))))
            };
            let url = Url::parse("http://10.0.0.1:2380").unwrap();
            Page::get(&connect, &url, "/members", Duration::from_secs(1)).map(|page| page.body)
        };
        assert_eq!(get("HTTP/1.0 200 OK\r\nContent-Length: 3\r\n\r\n[]\n").unwrap(), b"[]\n");
        for part in ["HTTP/1.0 200 OK\r\nContent-Length: 4\r\n\r\n[]\n", "HTTP/1.0 200 OK\r\n\r\n[]\n"] {
            assert_eq!(get(part).unwrap_err().kind(), io::ErrorKind::WouldBlock, "{part:?}");
        }
    }

    #[test]
    fn pages_and_what_is_none() {
        let page = get("HTTP/1.0 200 OK\r\nX-Etcd-Cluster-Id: c1\r\nDate: today\r\n\r\n[]\n").unwrap();
        assert_eq!((page.header("x-etcd-cluster-id"), page.header("server")), (Some("c1"), None));
        assert_eq!(page.body, b"[]\n");
        for nonsense in ["", "HTTP/1.0 200 OK\r\nX", "\0kontiki", "HTTP/1.1"] {
            assert!(get(nonsense).is_err(), "{nonsense:?}");
        }
        let endless = format!("HTTP/1.0 200 OK\r\n\r\n{}", "x".repeat(ANSWER_LEN_MAX));
        assert_eq!(get(&endless).unwrap_err().to_string(), "the answer is longer than 1048576 bytes");
    }
}
