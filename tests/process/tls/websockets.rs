//! Checks watches over WebSockets on a TLS port, with each I/O backend and with frontend threads.

use std::io::{Read, Write};

use anyhow::Result;
use kontiki_tests::harness::certificates;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::tls_server::TlsServer;
use kontiki_tests::harness::websocket::WebSocketClient;
use serde_json::json;

use super::etcdctl;

/// A request that watches the key `a`.
const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;

test_with!(watch_is_served_by_frontend_threads:
    kontiki,
    #[ignore = "repeats a test in another configuration"] io_uring,
    #[ignore = "repeats a test in another configuration"] epoll,
);

fn watch_is_served_by_frontend_threads(binary: &Binary) -> Result<()> {
    check_watch(binary, "--kontiki-threads=3")
}

test_with!(watch_is_served_on_epoll:
    kontiki,
    #[ignore = "repeats a test in another configuration"] frontend_thread,
);

fn watch_is_served_on_epoll(binary: &Binary) -> Result<()> {
    check_watch(binary, "--kontiki-io-backend=epoll")
}

/// Checks that a long event arrives intact, and that the common name of the client's certificate does not
/// replace a token.
fn check_watch(binary: &Binary, flag: &str) -> Result<()> {
    let fixture = TlsServer::start(binary, |dir, _| {
        let ca = format!("--trusted-ca-file={}", dir.join("ca.crt").display());
        vec![ca, "--client-cert-auth".into(), "--bcrypt-cost=4".into(), flag.into()]
    })?;
    let mut watch = open(&fixture)?;
    watch.send(WATCH)?;
    let created = watch.receive()?;
    assert_eq!(created["result"]["created"], true, "{created}");
    expect_ok(Client::open(fixture.server.client())?.put(b"a", &b"AAA".repeat(100_000)))?;
    let value = watch.receive()?["result"]["events"][0]["kv"]["value"].take();
    assert!(value == json!("QUFB".repeat(100_000)), "a long event was corrupted");

    // The certificate's common name is `root`.
    for args in [&["user", "add", "root:password"][..], &["auth", "enable"], &["get", "a"]] {
        etcdctl(&fixture, Some(&fixture.client_files), args)?;
    }
    let mut anonymous = open(&fixture)?;
    anonymous.send(WATCH)?;
    let refusal = anonymous.receive()?.to_string();
    assert!(refusal.contains("user name is empty"), "without a token: {refusal}");
    Ok(())
}

fn open(fixture: &TlsServer) -> Result<WebSocketClient<impl Read + Write + use<>>> {
    let config = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let stream = HttpsConn::open(fixture.tls_address, &config)?.into_stream();
    Ok(WebSocketClient::open(stream, "GET /v3/watch", &[])?)
}
