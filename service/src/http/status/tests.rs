//! Tests of the routing and the access rules of the status endpoints, over HTTP/1.1.

use std::cell::RefCell;

use super::*;
use crate::http::endpoints::Traffic;
use crate::http::serve::tests::exchange_on;

thread_local! {
    static BACKUP: RefCell<Option<BackupReport>> = const { RefCell::new(None) };
}

/// A member with authentication, whose tokens are the names of its users `root` and `ann`.
pub(crate) struct FakeStatus;

impl StatusBackend for FakeStatus {
    async fn authorize_root(&self, token: Option<&[u8]>) -> Result<(), ApiError> {
        match token {
            None => Err(ApiError::UserEmpty),
            Some(b"root") => Ok(()),
            Some(b"ann") => Err(ApiError::PermissionDenied),
            Some(_) => Err(ApiError::InvalidAuthToken),
        }
    }

    async fn report(&self) -> Option<StatusReport> {
        Some(StatusReport::default())
    }

    fn flags(&self) -> &[FlagReport] {
        &[]
    }

    fn set_backup(&self, report: BackupReport) {
        BACKUP.set(Some(report));
    }
}

const ROOT: &str = "Authorization: root\r\n";
const JSON: &str = "Content-Type: application/json\r\n";
const REPORT: &str = r#"{"revision":7,"complete_until_unix_ms":2,"snapshot_unix_ms":1,"target":"/b",
    "founding_id":"a","abandoned_revision":0}"#;
const PROTECTED: [&str; 3] = ["GET /status/data", "GET /status/config", "POST /status/backup"];

fn client_port() -> Port {
    Port::Client(AccessPolicy::default(), Traffic::Both)
}

/// Sends one request, and returns the status code of the response.
fn status_of(port: &Port, line: &str, headers: &[&str], body: &str) -> u16 {
    let (headers, len) = (headers.concat(), body.len());
    let head = format!("{line} HTTP/1.1\r\nHost: a\r\n{headers}Content-Length: {len}\r\n\r\n");
    let output = exchange_on(port, &head, body);
    assert!(!output.contains("Access-Control"), "{output}");
    output["HTTP/1.1 ".len()..][..3].parse().unwrap()
}

#[test]
fn only_root_may_read_or_report() {
    for line in PROTECTED {
        let status = |authorization| status_of(&client_port(), line, &[JSON, authorization], REPORT);
        assert_eq!(["", "Authorization: old\r\n", "Authorization: ann\r\n"].map(status), [401, 401, 403]);
        assert_eq!(BACKUP.take(), None);
        let success = if line.starts_with("GET") { 200 } else { 204 };
        assert_eq!([ROOT, "Authorization: Bearer root\r\n"].map(status), [success; 2], "{line}");
    }
    assert_eq!(BACKUP.take().map(|report| report.revision), Some(7));
}

#[test]
fn anyone_may_read_the_health_of_this_member_and_nothing_else() {
    let output = exchange_on(&client_port(), "GET /status/health HTTP/1.1\r\nHost: a\r\n\r\n", "");
    assert!(
        output.ends_with(r#"{"name":"","member_id":"","stuck":null,"shedding":null,"is_starting":false,"is_leaderless":true,"is_auth_enabled":false}"#),
        "{output}"
    );
    assert_eq!(status_of(&client_port(), "GET /status/health", &["Origin: http://b\r\n"], ""), 403);
}

#[test]
fn other_ports_and_other_hosts_are_not_served() {
    let whitelist = AccessPolicy { hosts: vec!["localhost".into()], ..AccessPolicy::default() };
    for (port, expected) in
        [(Port::Metrics, 404), (Port::Peer, 404), (Port::Client(whitelist, Traffic::Both), 421)]
    {
        for line in PROTECTED.into_iter().chain(["POST /status/login"]) {
            assert_eq!(status_of(&port, line, &[ROOT, JSON], REPORT), expected, "{line} on {port:?}");
        }
    }
}

#[test]
fn other_sites_cannot_post() {
    for path in [BACKUP_PATH, "/status/login"] {
        assert_eq!(status_of(&client_port(), &format!("OPTIONS {path}"), &[], ""), 405);
        let post = |headers: &[&str]| status_of(&client_port(), &format!("POST {path}"), headers, REPORT);
        assert_eq!(post(&[ROOT]), 415);
        for content_type in ["text/plain", "multipart/form-data", "application/json; a=b, text/plain"] {
            assert_eq!(post(&[ROOT, &format!("Content-Type: {content_type}\r\n")]), 415, "{content_type}");
        }
    }
    assert_eq!(BACKUP.take(), None);
}

#[test]
fn invalid_and_oversized_reports_are_not_stored() {
    let post = |body: &str| status_of(&client_port(), "POST /status/backup", &[ROOT, JSON], body);
    assert_eq!(["", "{}", "[1]"].map(post), [400; 3]);
    assert_eq!(post(&format!("{REPORT:0$}", BODY_BYTES_MAX + 1)), 413);
    assert_eq!(BACKUP.take(), None);
    assert_eq!(post(&format!("{REPORT:BODY_BYTES_MAX$}")), 204);
}

#[test]
fn files_of_the_page_are_public_on_client_ports_only() {
    for Asset { path, text, .. } in ASSETS {
        let output = exchange_on(&client_port(), &format!("GET {path} HTTP/1.1\r\nHost: a\r\n\r\n"), "");
        assert!(
            output.ends_with(text) && output.contains("Content-Security-Policy: default-src 'none';"),
            "{path}"
        );
        for port in [Port::Metrics, Port::Peer] {
            assert_eq!(status_of(&port, &format!("GET {path}"), &[], ""), 404, "{path} on {port:?}");
        }
    }
    assert_eq!(status_of(&client_port(), "GET /status/", &[], ""), 307);
}

#[test]
fn other_origins_get_the_page_but_no_data() {
    for header in ["Origin: http://b\r\n", "Origin: null\r\n", "Sec-Fetch-Site: same-site\r\n"] {
        for line in PROTECTED.into_iter().chain(["POST /status/login", "OPTIONS /status/backup"]) {
            assert_eq!(
                status_of(&client_port(), line, &[ROOT, JSON, header], REPORT),
                403,
                "{line} {header}"
            );
        }
        assert_eq!(status_of(&client_port(), "GET /status", &[header], ""), 200);
    }
    assert_eq!(BACKUP.take(), None);
    let own = [ROOT, "Origin: http://a\r\nSec-Fetch-Site: same-origin\r\n"];
    assert_eq!(status_of(&client_port(), "GET /status/data", &own, ""), 200);
}
