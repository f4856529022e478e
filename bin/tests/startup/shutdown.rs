//! Checks that a server which is shutting down refuses new connections.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::process::Command;

use crate::process::{Server, kontiki};

/// The HTTP/2 connection preface, followed by an empty SETTINGS frame.
const HTTP2_HELLO: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Starts a server with `flags`, stops it, and connects to it while it is waiting for a client to leave.
fn check(flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(kontiki());
    command.current_dir(dir.path());
    let urls = "--listen-client-urls=http://127.0.0.1:0,unix://client:1";
    let server = Server::start(command, &[flags, &[urls]].concat()).unwrap();
    let socket_file = dir.path().join("client:1");
    let mut tcp_client = TcpStream::connect(&server.address).unwrap();
    let mut unix_client = UnixStream::connect(&socket_file).unwrap();
    tcp_client.write_all(HTTP2_HELLO).unwrap();
    unix_client.write_all(HTTP2_HELLO).unwrap();
    tcp_client.read_exact(&mut [0]).unwrap();
    unix_client.read_exact(&mut [0]).unwrap();

    server.terminate();
    let mut log = server.read_log_until("closing etcd server");
    let tcp_error = TcpStream::connect(&server.address).unwrap_err();
    assert_eq!(tcp_error.kind(), ErrorKind::ConnectionRefused, "{flags:?}");
    assert_eq!(UnixStream::connect(&socket_file).unwrap_err().kind(), ErrorKind::NotFound, "{flags:?}");

    drop((tcp_client, unix_client));
    log.extend(server.read_log_until("closed etcd server"));
    assert!(!log.iter().any(|line| line.contains("failed to accept")), "{flags:?}: {log:#?}");
}

#[test]
fn new_connections_are_refused_during_shutdown() {
    for backend in ["--kontiki-io-backend=auto", "--kontiki-io-backend=epoll"] {
        for threads in ["--kontiki-threads=1", "--kontiki-threads=3"] {
            check(&[backend, threads]);
        }
    }
}
