//! Both ends of a connection on one executor.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;

use futures_io::{AsyncRead, AsyncWrite};
use net::listen;
use net::tls::protocol::{Protocol, Wishes};
use tuning::profile::{self, Driver};

use super::*;
use crate::config::{OwnCertificate, Security};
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
        Runtime::Ring => Stream::Ring(glommio::net::TcpStream::connect(server).await.unwrap()),
        Runtime::Portable => Stream::Portable(tokio::net::TcpStream::connect(server).await.unwrap()),
    }
}

/// Sends back what comes, until nothing does.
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

async fn talk(runtime: Runtime, files: (Files, Ends), log: &Logger) {
    let listener = listen::Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
    let server = listener.local_address().unwrap();
    let listener = runtime.listen(listener).unwrap();
    let (door, dialer) = open(runtime, log, Kind::Peer, Some(files));
    runtime.spawn_local(async move {
        let stream = door.accept(listener.accept().await.unwrap()).await.unwrap();
        assert_eq!(stream.peer_certificate(), None);
        echo(stream).await;
    });
    let mut stream = dialer.secure(connect(runtime, server).await, "localhost").await.unwrap();
    assert!(stream.peer_certificate().is_some());
    // Less than a record, a few of them, more than waits at once; into buffers of every kind.
    for (len, room) in [(1, 10), (1000, 1 << 20), (50_000, 999), (100_000, 4096), (300_000, 100_000)] {
        let bytes: Vec<u8> = (0..len).map(|n: u32| (n * 7) as u8).collect();
        write(&mut stream, &bytes).await;
        let (mut buffer, mut got) = (vec![0; room], Vec::new());
        while got.len() < bytes.len() {
            let len = read(&mut stream, &mut buffer).await;
            assert_ne!(len, 0, "it ended after {} of {} bytes", got.len(), bytes.len());
            got.extend_from_slice(&buffer[..len]);
        }
        assert!(got == bytes, "{len} bytes changed on their way");
    }
}

#[test]
fn bytes_pass_both_ways_on_either_driver() {
    let dir = tempfile::tempdir().unwrap();
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
    let own = OwnCertificate { dir: dir.path().join("own"), hosts: vec!["localhost".to_owned()], years: 1 };
    let security = Security { own: Some(own), ..Security::default() };
    let (protocol, _) = Protocol::new(&Wishes::default()).unwrap();
    for driver in [Driver::Portable, Driver::Ring] {
        // Some hosts refuse io_uring.
        let Ok(profile) = profile::decide(&profile::Host::probe(dir.path()), Some(driver)) else { continue };
        let runtime = if driver == Driver::Ring { Runtime::Ring } else { Runtime::Portable };
        let files = Files::open(&security, &protocol, &log).unwrap();
        runtime.run(&profile, talk(runtime, files, &log)).unwrap();
    }
}
