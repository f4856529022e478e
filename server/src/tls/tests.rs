//! Tests that run both ends of a TLS connection on one executor.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;

use bytes::BytesMut;
use futures_io::{AsyncRead, AsyncWrite};
use futures_lite::future;
use net::tls::protocol::{Protocol, TlsOptions};
use service::ClientId;
use tuning::profile::{self, IoBackendKind};

use super::*;
use crate::config::{SelfSignedCert, TlsInfo};
use crate::runtime::listen;
use crate::runtime::{BlockingPool, JobKind, Listener, Stream};
use crate::telemetry::logging::Options;

/// A handshake timeout that no test reaches, even on a busy machine.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

async fn read(stream: &mut Stream, buffer: &mut [u8]) -> usize {
    poll_fn(|context| Pin::new(&mut *stream).poll_read(context, buffer)).await.unwrap()
}

async fn append(stream: &mut Stream, buffer: &mut [u8], out: &mut BytesMut) -> usize {
    poll_fn(|context| stream.poll_append(context, buffer, out)).await.unwrap()
}

async fn write(stream: &mut Stream, mut bytes: &[u8]) {
    while !bytes.is_empty() {
        let sent = poll_fn(|context| Pin::new(&mut *stream).poll_write(context, bytes)).await.unwrap();
        bytes = &bytes[sent..];
    }
    poll_fn(|context| Pin::new(&mut *stream).poll_flush(context)).await.unwrap();
}

/// Discards received bytes until the other side closes or resets the connection.
async fn wait_until_closed(stream: &mut Stream) {
    let mut buffer = [0; 4096];
    while let Ok(1..) = poll_fn(|context| Pin::new(&mut *stream).poll_read(context, &mut buffer)).await {}
}

fn listen_on_loopback(runtime: Runtime) -> (Listener, SocketAddr) {
    let listener = listen::Listener::bind("127.0.0.1:0".parse().unwrap(), false).unwrap();
    let address = listener.local_address().unwrap();
    (runtime.listen(listener), address)
}

async fn connect(runtime: Runtime, server: SocketAddr) -> Stream {
    match runtime {
        Runtime::Uring => runtime
            .dial(crate::runtime::dial::dial(&crate::runtime::dial::Address::Tcp(server)).unwrap())
            .unwrap(),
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
    let (listener, server) = listen_on_loopback(runtime);
    let (acceptor, connector) =
        open_with_timeout(runtime, log, ConnectionKind::Peer, Some(files), UNREACHABLE_TIMEOUT);
    runtime.spawn_local(async move {
        let stream = acceptor.accept(listener.accept().await.unwrap(), &[]).await.unwrap();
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

        write(&mut stream, &bytes).await;
        let mut appended = BytesMut::new();
        while appended.len() < bytes.len() {
            assert_ne!(append(&mut stream, &mut buffer, &mut appended).await, 0);
        }
        assert!(appended == bytes, "an appended message of {len} bytes was corrupted in transit");
    }
    poll_fn(|context| Pin::new(&mut stream).poll_close(context)).await.unwrap();
    assert_eq!(append(&mut stream, &mut [0; 100], &mut BytesMut::new()).await, 0);
}

/// Runs `test` once on each I/O backend, with a self-signed certificate for `localhost`.
fn on_both_io_backends(test: impl AsyncFn(Runtime, (TlsFiles, TlsConfigs), &Logger)) {
    let dir = tempfile::tempdir().unwrap();
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
    let self_signed = SelfSignedCert {
        dir: dir.path().join("own"),
        member: dir.path().to_owned(),
        hosts: vec!["localhost".to_owned()],
        years: 1,
    };
    let security = TlsInfo { self_signed: Some(self_signed), ..TlsInfo::default() };
    let (protocol, _) = Protocol::new(&TlsOptions::default()).unwrap();
    for backend in [IoBackendKind::Epoll, IoBackendKind::IoUring] {
        // Some hosts do not allow io_uring.
        if profile::decide(&profile::Host::probe(dir.path(), None), Some(backend)).is_err() {
            continue;
        }
        let runtime = if backend == IoBackendKind::IoUring { Runtime::Uring } else { Runtime::Epoll };
        let files = TlsFiles::open(&security, &protocol, &log).unwrap();
        runtime.run(test(runtime, files, &log)).unwrap();
    }
}

#[test]
fn data_is_echoed_over_tls_on_both_io_backends() {
    on_both_io_backends(echo_over_tls);
}

/// Returns the first message of a handshake, as a client with these settings sends it.
fn client_hello(configs: &TlsConfigs) -> Vec<u8> {
    let mut hello = Vec::new();
    configs.client.connect("localhost").unwrap().write_tls(&mut hello).unwrap();
    hello
}

/// The client stays connected and silent, so only the timeout can end the handshake, however slow the machine
/// is.
#[test]
fn handshake_that_stops_halfway_ends_with_the_timeout() {
    on_both_io_backends(async |runtime, files, log| {
        let hello = client_hello(&files.1);
        let (listener, server) = listen_on_loopback(runtime);
        let timeout = Duration::from_millis(20);
        let (acceptor, _) = open_with_timeout(runtime, log, ConnectionKind::Client, Some(files), timeout);
        // The server waits in different places for the rest of the first message and for the later messages.
        for sent in [&hello[..hello.len() / 2], &hello[..]] {
            let mut client = connect(runtime, server).await;
            write(&mut client, sent).await;
            let Err(error) = acceptor.accept(listener.accept().await.unwrap(), &[]).await else {
                panic!("the handshake succeeded after only {} bytes", sent.len())
            };
            assert_eq!(error.to_string(), "i/o timeout");
            wait_until_closed(&mut client).await;
        }
    });
}

#[test]
fn another_client_is_served_while_a_handshake_is_stalled() {
    on_both_io_backends(async |runtime, files, log| {
        let hello = client_hello(&files.1);
        let (listener, server) = listen_on_loopback(runtime);
        let (acceptor, connector) =
            open_with_timeout(runtime, log, ConnectionKind::Client, Some(files), UNREACHABLE_TIMEOUT);
        let mut stalled_client = connect(runtime, server).await;
        let stalled_socket = listener.accept().await.unwrap();
        let stalled_handshake = async {
            let error = acceptor.accept(stalled_socket, &[]).await.err();
            panic!("the stalled handshake ended before the other client was served (error: {error:?})")
        };
        let other_client = async {
            // The server's reply shows that the first handshake has started. Its client never continues it.
            write(&mut stalled_client, &hello).await;
            assert_ne!(read(&mut stalled_client, &mut [0; 1]).await, 0);

            let outgoing = connect(runtime, server).await;
            let incoming = listener.accept().await.unwrap();
            let (client, accepted) =
                future::zip(connector.connect(outgoing, "localhost"), acceptor.accept(incoming, &[])).await;
            let (mut client, mut accepted) = (client.unwrap(), accepted.unwrap());
            write(&mut client, b"x").await;
            let mut received = [0; 1];
            assert_eq!(read(&mut accepted, &mut received).await, 1);
            assert_eq!(&received, b"x");
        };
        future::or(stalled_handshake, other_client).await;
    });
}

/// Regression test: in a reconnect storm, clients gave up while their last step waited for everyone's signatures.
#[test]
fn last_step_goes_before_the_signatures_for_other_clients() {
    on_both_io_backends(async |runtime, files, log| {
        let mut session = files.1.client.connect("localhost").unwrap();
        let (listener, server) = listen_on_loopback(runtime);
        let (acceptor, _) =
            open_with_timeout(runtime, log, ConnectionKind::Client, Some(files), UNREACHABLE_TIMEOUT);
        let mut client = connect(runtime, server).await;
        let socket = listener.accept().await.unwrap();
        let storm = async {
            let (mut flight, mut buffer) = (Vec::new(), [0; 1024]);
            session.write_tls(&mut flight).unwrap();
            write(&mut client, &std::mem::take(&mut flight)).await;
            while session.is_handshaking() {
                let len = read(&mut client, &mut buffer).await;
                session.read_tls(&mut &buffer[..len]).unwrap();
                session.process_new_packets().unwrap();
            }
            let mut slots: Vec<_> =
                std::iter::from_fn(|| BlockingPool::try_reserve(JobKind::ClientHandshake)).collect();
            let mut signatures = Vec::new();
            for host in 0..1000 {
                let other = ClientId::named(&host.to_string());
                let mut wait = Box::pin(BlockingPool::reserve_for(JobKind::ClientHandshake, other));
                assert!(future::poll_once(&mut wait).await.is_none());
                signatures.push(wait);
            }
            while session.wants_write() {
                session.write_tls(&mut flight).unwrap();
            }
            write(&mut client, &flight).await;
            for wait in signatures {
                runtime.yield_to_io().await;
                slots.pop();
                let Some(slot) = future::poll_once(wait).await else { return true };
                slots.push(slot);
            }
            false
        };
        let (accepted, has_gone_first) = future::zip(acceptor.accept(socket, &[]), storm).await;
        accepted.unwrap();
        assert!(has_gone_first);
    });
}

#[test]
fn no_step_starts_for_a_client_that_has_disconnected() {
    on_both_io_backends(async |runtime, files, log| {
        let hello = client_hello(&files.1);
        let (listener, server) = listen_on_loopback(runtime);
        let (acceptor, _) =
            open_with_timeout(runtime, log, ConnectionKind::Client, Some(files), UNREACHABLE_TIMEOUT);
        let mut slots = Vec::new();
        for are_slots_taken in [false, true] {
            // While all slots are taken, the handshake can end only by leaving the queue.
            while are_slots_taken
                && let Some(slot) = future::poll_once(BlockingPool::reserve(JobKind::ClientHandshake)).await
            {
                slots.push(slot);
            }
            // The client closes only its sending side, so that it would see a reply.
            let mut client = connect(runtime, server).await;
            write(&mut client, &hello).await;
            poll_fn(|context| Pin::new(&mut client).poll_close(context)).await.unwrap();
            let socket = listener.accept().await.unwrap();
            while !socket.has_disconnected() {
                runtime.yield_to_io().await;
            }
            assert_eq!(acceptor.accept(socket, &[]).await.unwrap_err().to_string(), "EOF");
            assert_eq!(read(&mut client, &mut [0; 1]).await, 0, "the server has computed a reply");
        }
    });
}

#[test]
fn no_step_starts_after_the_time_limit() {
    on_both_io_backends(async |runtime, (_, configs), log| {
        let hello = client_hello(&configs);
        let (listener, server) = listen_on_loopback(runtime);
        let configs = SharedConfigs::new(configs, false);
        let tls = TlsState::new(runtime, log.clone(), ConnectionKind::Client, configs, Duration::ZERO);
        let mut client = connect(runtime, server).await;
        write(&mut client, &hello).await;
        let failure = handshake::accept(&tls, listener.accept().await.unwrap(), &[]).await.unwrap_err();
        assert_eq!(failure.message, "i/o timeout");
        assert_eq!(read(&mut client, &mut [0; 1]).await, 0, "the server has computed a reply");
    });
}

#[test]
fn alert_of_a_client_that_has_disconnected_is_reported() {
    const UNKNOWN_CA_ALERT: &[u8] = &[21, 3, 3, 0, 2, 2, 48];
    on_both_io_backends(async |runtime, files, log| {
        let hello = client_hello(&files.1);
        let (listener, server) = listen_on_loopback(runtime);
        let (acceptor, _) =
            open_with_timeout(runtime, log, ConnectionKind::Client, Some(files), UNREACHABLE_TIMEOUT);
        let mut client = connect(runtime, server).await;
        let reject = async {
            write(&mut client, &hello).await;
            read(&mut client, &mut [0; 1]).await;
            write(&mut client, UNKNOWN_CA_ALERT).await;
            poll_fn(|context| Pin::new(&mut client).poll_close(context)).await.unwrap();
        };
        let (accepted, ()) =
            future::zip(acceptor.accept(listener.accept().await.unwrap(), &[]), reject).await;
        assert_eq!(accepted.unwrap_err().to_string(), "remote error: tls: unknown certificate authority");
    });
}

#[test]
fn acceptor_of_a_frontend_thread_follows_the_reloads_of_another() {
    on_both_io_backends(async |runtime, files, log| {
        let mut reloaded = files.1.clone();
        reloaded.expiries.push(net::tls::expiry::CertificateExpiry::default());
        let (acceptor, _) = open(runtime, log, ConnectionKind::Client, Some(files));
        let frontend = TlsAcceptor::for_frontend(runtime, log, acceptor.configs());
        assert_ne!(frontend.expiries(), reloaded.expiries);
        acceptor.configs().unwrap().replace(reloaded.clone());
        assert_eq!(frontend.expiries(), reloaded.expiries);
    });
}

/// Runs a handshake in memory, and returns whether the server side of `configs` accepts its client side.
fn accepts_itself(configs: &TlsConfigs) -> bool {
    let mut client = configs.client.connect("localhost").unwrap();
    let (mut acceptor, mut bytes) = (rustls::server::Acceptor::default(), Vec::new());
    client.write_tls(&mut bytes).unwrap();
    acceptor.read_tls(&mut &bytes[..]).unwrap();
    let Ok(Some(accepted)) = acceptor.accept() else { panic!("the hello is complete") };
    let config = configs.server.as_ref().unwrap().config_for(&accepted.client_hello());
    let Ok(server) = accepted.into_connection(config) else { panic!("the hello is valid") };
    let (mut server, mut client) = (rustls::Connection::from(server), rustls::Connection::from(client));
    let (mut sender, mut receiver) = (&mut server, &mut client);
    while sender.wants_write() {
        bytes.clear();
        sender.write_tls(&mut bytes).unwrap();
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).unwrap();
            if receiver.process_new_packets().is_err() {
                return false;
            }
        }
        (sender, receiver) = (receiver, sender);
    }
    !server.is_handshaking()
}

#[test]
fn member_that_cannot_verify_certificates_starts_and_rejects_them_until_its_files_are_valid() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let key = rcgen::KeyPair::generate().unwrap();
    let params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    let certificate = params.self_signed(&key).unwrap().pem();
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2100, 1, 1),
        crl_number: rcgen::SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    let list = list.signed_by(&rcgen::Issuer::from_params(&params, &key)).unwrap().pem().unwrap();
    let write_valid_files = || {
        let key = key.serialize_pem();
        for (name, text) in [("cert", &certificate), ("key", &key), ("ca", &certificate), ("crl", &list)] {
            std::fs::write(path(name), text).unwrap();
        }
    };
    let tls_info = TlsInfo {
        cert_file: path("cert"),
        key_file: path("key"),
        trusted_ca_file: path("ca"),
        crl_file: path("crl"),
        skip_server_verification: true,
        ..TlsInfo::default()
    };
    let (protocol, _) = Protocol::new(&TlsOptions::default()).unwrap();
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
    for (name, contents) in [("ca", Some("")), ("crl", Some("")), ("crl", Some("text")), ("crl", None)] {
        write_valid_files();
        match contents {
            Some(contents) => std::fs::write(path(name), contents).unwrap(),
            None => std::fs::remove_file(path(name)).unwrap(),
        }
        let (mut files, configs) = TlsFiles::open(&tls_info, &protocol, &log).unwrap();
        assert!(!accepts_itself(&configs), "{name}: {contents:?}");
        write_valid_files();
        assert!(accepts_itself(&files.reload_if_changed().unwrap().unwrap()), "{name}: {contents:?}");
    }

    // A lasting failure to reload names the file that is unusable now, until all are corrected.
    let (mut files, _) = TlsFiles::open(&tls_info, &protocol, &log).unwrap();
    let mut poll = || {
        files.reload_if_changed();
        files.error().map(str::to_owned)
    };
    std::fs::remove_file(path("cert")).unwrap();
    assert_eq!(poll(), None);
    for name in ["cert", "key", "ca", "crl"] {
        write_valid_files();
        std::fs::write(path(name), "text").unwrap();
        let error = poll();
        assert!(error.as_ref().is_some_and(|error| error.contains(&path(name))), "{name}: {error:?}");
    }
    write_valid_files();
    assert_eq!(poll(), None);
}

#[test]
fn damaged_block_is_named_at_the_start_and_only_a_new_one_prevents_a_reload() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let issued = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    let (certificate, key) = (issued.cert.pem(), issued.signing_key.serialize_pem());
    let tls_info = TlsInfo {
        cert_file: path("cert"),
        key_file: path("key"),
        trusted_ca_file: path("ca"),
        ..TlsInfo::default()
    };
    let (protocol, _) = Protocol::new(&TlsOptions::default()).unwrap();
    let outputs = vec![crate::telemetry::logging::Output::File(path("log").into())];
    let log = Logger::open(&Options { outputs, ..Options::default() }).unwrap();
    let contents = [("cert", &certificate), ("key", &key), ("ca", &certificate)];
    let write = |name: &str, text: &str| std::fs::write(path(name), text).unwrap();
    for (name, intact) in contents {
        contents.iter().for_each(|(name, text)| write(name, text));
        let (old_damage, new_damage) = (&intact[..100], &intact[..120]);
        write(name, &format!("{old_damage}\n{intact}"));
        let (mut files, configs) = TlsFiles::open(&tls_info, &protocol, &log).unwrap();
        assert!(accepts_itself(&configs), "{name}");
        log.flush();
        let text = std::fs::read_to_string(path("log")).unwrap();
        let warning = text.lines().last().unwrap();
        assert!(warning.contains(&path(name)) && warning.contains("block at line 1 "), "{warning}");

        write(name, &format!("{intact}\n{old_damage}"));
        assert!(accepts_itself(&files.reload_if_changed().unwrap().unwrap()), "{name}");
        write(name, &format!("{intact}{new_damage}"));
        assert!(files.reload_if_changed().is_none(), "{name}");
        let error = files.reload_if_changed().unwrap().unwrap_err().to_string();
        assert!(error.contains(&path(name)), "{error}");
    }
}

/// Returns configurations with a self-signed certificate, whose serial number is 7, for each of `revoked_serials`.
fn configs_revoking<const N: usize>(revoked_serials: [u64; N], log: &Logger) -> [TlsConfigs; N] {
    let dir = tempfile::tempdir().unwrap();
    let write = |name: &str, text: String| {
        std::fs::write(dir.path().join(name), text).unwrap();
        dir.path().join(name).display().to_string()
    };
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(["localhost".to_owned()]).unwrap();
    params.serial_number = Some(7.into());
    let cert_file = write("cert", params.self_signed(&key).unwrap().pem());
    let key_file = write("key", key.serialize_pem());
    let tls_info = TlsInfo { trusted_ca_file: cert_file.clone(), cert_file, key_file, ..TlsInfo::default() };
    let (protocol, _) = Protocol::new(&TlsOptions::default()).unwrap();
    revoked_serials.map(|revoked_serial| {
        let list = rcgen::CertificateRevocationListParams {
            this_update: rcgen::date_time_ymd(2020, 1, 1),
            next_update: rcgen::date_time_ymd(2100, 1, 1),
            crl_number: rcgen::SerialNumber::from(1),
            issuing_distribution_point: None,
            revoked_certs: vec![rcgen::RevokedCertParams {
                serial_number: revoked_serial.into(),
                revocation_time: rcgen::date_time_ymd(2020, 1, 1),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: rcgen::KeyIdMethod::Sha256,
        };
        let list = list.signed_by(&rcgen::Issuer::from_params(&params, &key)).unwrap().pem().unwrap();
        let tls_info = TlsInfo { crl_file: write("crl", list), ..tls_info.clone() };
        TlsFiles::open(&tls_info, &protocol, log).unwrap().1
    })
}

/// The listener in this test does not revoke the certificate, so only the dialer can reject the connection.
#[test]
fn dialer_rejects_a_listener_whose_certificate_is_revoked() {
    let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
    let [other, own] = configs_revoking([8, 7], &log);
    assert!(accepts_itself(&other));
    assert!(!accepts_itself(&TlsConfigs { client: own.client, ..other }));
}

#[test]
fn new_list_ends_the_accepted_and_the_dialled_connections_that_it_revokes() {
    on_both_io_backends(async |runtime, _, log| {
        let [other, own] = configs_revoking([8, 7], log);
        let (listener, server) = listen_on_loopback(runtime);
        for revoking_side in 0..2 {
            let sides = [(); 2].map(|()| {
                let configs = SharedConfigs::new(other.clone(), false);
                TlsState::new(runtime, log.clone(), ConnectionKind::Peer, configs, UNREACHABLE_TIMEOUT)
            });
            let open = async || {
                let dialled = handshake::connect(&sides[0], connect(runtime, server).await, "localhost");
                let accepted = handshake::accept(&sides[1], listener.accept().await.unwrap(), &[]);
                future::zip(dialled, accepted).await
            };
            let (Ok(mut dialled), Ok(mut accepted)) = open().await else { panic!("a handshake has failed") };
            // A connection that has been closed is forgotten, because its descriptor may be reused.
            drop(open().await);
            let configs = &sides[revoking_side].configs;
            assert_eq!(configs.replace(other.clone()), 0);
            write(&mut dialled, b"x").await;
            assert_eq!(read(&mut accepted, &mut [0]).await, 1);

            // Both ends are waiting for input when another thread reloads the list.
            let closed = future::zip(wait_until_closed(&mut dialled), wait_until_closed(&mut accepted));
            let (shared, revoking) = (configs.clone(), own.clone());
            let reload = async { runtime.spawn_blocking(move || shared.replace(revoking)).await };
            assert_eq!(future::zip(closed, reload).await.1, 1);

            // A handshake that has begun before the reload verifies with the previous list.
            configs.replace(TlsConfigs { revoked: own.revoked.clone(), ..other.clone() });
            let outcomes: [_; 2] = open().await.into();
            let failure = outcomes[revoking_side].as_ref().unwrap_err();
            assert_eq!(failure.message, "transport: certificate serial 07 revoked");
        }
    });
}
