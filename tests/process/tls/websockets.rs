//! Checks watches over WebSockets on a TLS port, with each I/O backend and with frontend threads.

use std::io::{Read, Write};

use serde_json::json;

use kontiki_tests::harness::certificates;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::websocket::WebSocketClient;

use super::super::{Failure, ensure, expect_ok};
use super::{Fixture, expect_success};

/// A request that watches the key `a`.
const WATCH: &str = r#"{"create_request":{"key":"YQ=="}}"#;

/// Checks that a long event arrives intact, and that the common name of the client's certificate does not
/// replace a token.
pub(super) fn serve_watches(binary: &Binary) -> Result<String> {
    for flag in ["--kontiki-threads=3", "--kontiki-io-backend=epoll"] {
        let fixture = Fixture::start(binary, |dir, _| {
            let ca = format!("--trusted-ca-file={}", dir.join("ca.crt").display());
            vec![ca, "--client-cert-auth".into(), "--bcrypt-cost=4".into(), flag.into()]
        })?;
        let mut watch = open(&fixture)?;
        watch.send(WATCH)?;
        let created = watch.receive()?;
        assert!(created["result"]["created"] == true, "{flag}: {created}");
        expect_ok(Client::open(fixture.server.client())?.put(b"a", &b"AAA".repeat(100_000)))?;
        let value = watch.receive()?["result"]["events"][0]["kv"]["value"].take();
        assert!(value == json!("QUFB".repeat(100_000)), "{flag}: a long event was corrupted");

        // The certificate's common name is `root`.
        for args in [&["user", "add", "root:password"][..], &["auth", "enable"], &["get", "a"]] {
            expect_success(fixture.etcdctl(Some(&fixture.client_files), args)?)?;
        }
        let mut anonymous = open(&fixture)?;
        anonymous.send(WATCH)?;
        let refusal = anonymous.receive()?.to_string();
        assert!(refusal.contains("user name is empty"), "{flag}: without a token: {refusal}");
    }
    Ok("WebSockets work".to_owned())
}

fn open(fixture: &Fixture) -> Result<WebSocketClient<impl Read + Write + use<>>> {
    let config = certificates::client(&fixture.authority, Some(&fixture.client), &["http/1.1"]);
    let stream = HttpsConn::open(fixture.tls_address, &config)?.into_stream();
    Ok(WebSocketClient::open(stream, "GET /v3/watch", &[])?)
}
