//! Tests that run both ends of a TLS connection on one executor.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;

use futures_io::{AsyncRead, AsyncWrite};
use net::listen;
use net::tls::protocol::{Protocol, TlsOptions};
use tuning::profile::{self, IoBackendKind};

use super::*;
use crate::config::{SelfSignedCert, TlsInfo};
use crate::runtime::Stream;
use crate::telemetry::logging::Options;

async fn read(stream: &mut Stream, buffer: &mut [u8]) -> usize {
    poll_fn(|context| Pin::new(&mut *stream).poll_read(context, buffer)).await.unwrap()
}

async fn write(stream: &mut Stream, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let sent = poll_fn(|context| Pin::new(&mut *stream).poll_write(context, bytes)).await.unwrap();
        bytes = &bytes[sent..];
    }
    poll_fn(|context| Pin::new(&mut *stream).poll_flush(context)).await.unwrap();
}

async fn connect(runtime: Runtime, server: SocketAddr) -> Stream {
    match runtime {
        Runtime::Uring => Stream::Uring(glommio::net::TcpStream::connect(server).await.unwrap()),
        Runtime::Epoll => Stream::Epoll(tokio::net::TcpStream::connect(server).await.unwrap()),
    }
}

/// Echoes all received bytes until the other side closes the connection.
async fn echo(mut stream: Stream) {
    let mut buffer = vec![0; 256 << 10];
    loop {
        let len = read(&mut stream, &mut buffer).await;
        if len == 0 {
            return;
        }
        write(&mut stream, &buffer[..len]).await;
    }
}

async fn echo_over_tls(runtime: Runtime, files: (TlsFiles, TlsConfigs), log: &Logger) {
    let listener = listen::Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
    let server = listener.local_address().unwrap();
    let listener = runtime.listen(listener).unwrap();
    let (acceptor, connector) = open(runtime, log, ConnectionKind::Peer, Some(files));
    runtime.spawn_local(async move {
        let stream = acceptor.accept(listener.accept().await.unwrap()).await.unwrap();
        assert_eq!(stream.peer_certificate(), None);
        echo(stream).await;
    });
    let mut stream = connector.connect(connect(runtime, server).await, "localhost").await.unwrap();
    assert!(stream.peer_certificate().is_some());
    // The messages range from less than one TLS record to more than is buffered at once. They are read into
    // buffers of various sizes.
    for (len, buffer_len) in [(1, 10), (1000, 1 << 20), (50_000, 999), (100_000, 4096), (300_000, 100_000)] {
        let bytes: Vec<u8> = (0..len).map(|n: u32| (n * 7) as u8).collect();
        write(&mut stream, &bytes).await;
        let (mut buffer, mut received) = (vec![0; buffer_len], Vec::new());
        while received.len() < bytes.len() {
            let len = read(&mut stream, &mut buffer).await;
            assert_ne!(len, 0, "the connection closed after {} of {} bytes", received.len(), bytes.len());
            received.extend_from_slice(&buffer[..len]);
        }
        assert!(received == bytes, "a message of {len} bytes was corrupted in transit");
    }
}

#[test]
fn data_is_echoed_over_tls_on_both_io_backends() {
    let dir = tempfile::tempdir().unwrap();
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
    let self_signed =
        SelfSignedCert { dir: dir.path().join("own"), hosts: vec!["localhost".to_owned()], years: 1 };
    let security = TlsInfo { self_signed: Some(self_signed), ..TlsInfo::default() };
    let (protocol, _) = Protocol::new(&TlsOptions::default()).unwrap();
    for backend in [IoBackendKind::Epoll, IoBackendKind::IoUring] {
        // Some hosts do not allow io_uring.
        let Ok(profile) = profile::decide(&profile::Host::probe(dir.path()), Some(backend)) else { continue };
        let runtime = if backend == IoBackendKind::IoUring { Runtime::Uring } else { Runtime::Epoll };
        let files = TlsFiles::open(&security, &protocol, &log).unwrap();
        runtime.run(&profile, echo_over_tls(runtime, files, &log)).unwrap();
    }
}
