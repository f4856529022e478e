//! Starts the server with settings that existing deployments use, and checks what its clients then get.

use std::process::Command;

use crate::process::{Server, kontiki};

fn start(flags: &[&str]) -> Server {
    Server::start(Command::new(kontiki()), flags).unwrap()
}

/// Enables authentication, and returns the HTTP response to a login.
fn log_in(server: &Server) -> String {
    const ROOT: &str = r#"{"name":"root","password":"secret"}"#;
    server.post("/v3/auth/user/add", ROOT);
    server.post("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#);
    server.post("/v3/auth/enable", "{}");
    server.post("/v3/auth/authenticate", ROOT)
}

#[test]
fn jwt_needs_only_the_private_key() {
    // The first key in this file is an RSA key.
    let key = concat!(env!("CARGO_MANIFEST_DIR"), "/../service/tests/fixtures/jwt/keys.pem");
    let server = start(&[&format!("--auth-token=jwt,priv-key={key},sign-method=RS256,ttl=10m,other=1")]);
    assert!(server.log.contains(r#""msg":"unknown JWT options","keys":["other"]"#), "{}", server.log);
    let response = log_in(&server);
    assert!(response.contains(r#""token":"eyJ"#), "{response}");
}

#[test]
fn empty_token_type_disables_logins_with_a_password() {
    let response = log_in(&start(&["--auth-token="]));
    assert!(response.contains("authentication failed, invalid user ID or password"), "{response}");
}

#[test]
fn keys_only_range_has_the_lease_on_every_thread_and_in_every_version() {
    const RANGE: &str = r#"{"key":"aw==","keys_only":true}"#;
    for version in ["--kontiki-etcd-version=3.6", "--kontiki-etcd-version=3.7"] {
        for threads in ["--kontiki-threads=1", "--kontiki-threads=2"] {
            let server = start(&[version, threads]);
            server.post("/v3/lease/grant", r#"{"ID":7,"TTL":600}"#);
            server.post("/v3/kv/put", r#"{"key":"aw==","value":"dg==","lease":7}"#);
            let read = format!(r#"{{"request_range":{RANGE}}}"#);
            for (path, body) in [
                ("/v3/kv/range", RANGE.to_owned()),
                ("/v3/kv/txn", format!(r#"{{"success":[{read}]}}"#)),
                ("/v3/kv/txn", format!(r#"{{"success":[{{"request_put":{{"key":"bA=="}}}},{read}]}}"#)),
            ] {
                let response = server.post(path, &body);
                assert!(response.contains(r#""version":"1","lease":"7""#), "{version} {threads}: {response}");
            }
        }
    }
}

#[test]
fn request_limit_above_the_supported_one_causes_only_a_warning() {
    let (flag, warning) = ("--max-request-bytes=104857600", "50331648 bytes (48 MiB) are rejected");
    let server = start(&[flag]);
    assert!(server.log.contains(warning) && server.put().is_ok(), "{}", server.log);

    let dir = tempfile::tempdir().unwrap();
    let check = Command::new(kontiki()).args(["check-config", flag]).current_dir(&dir).output().unwrap();
    assert!(check.status.success() && String::from_utf8_lossy(&check.stderr).contains(warning), "{check:?}");
}

#[test]
fn check_config_fails_if_a_demand_for_certificates_has_no_effect() {
    let dir = tempfile::tempdir().unwrap();
    let check = Command::new(kontiki())
        .args(["check-config", "--client-cert-auth"])
        .current_dir(&dir)
        .output()
        .unwrap();
    assert_eq!(check.status.code(), Some(1), "{check:?}");
    assert!(
        String::from_utf8_lossy(&check.stderr).contains("error: --client-cert-auth has no effect"),
        "{check:?}"
    );
}

#[test]
fn v2_discovery_flag_stops_only_a_new_member() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = format!("--data-dir={}", dir.path().display());
    let with_discovery =
        || Server::start(Command::new(kontiki()), &[&data_dir, "--discovery=http://127.0.0.1:1/t"]);
    assert!(with_discovery().err().unwrap().contains("--discovery is not supported for a new member"));
    drop(start(&[&data_dir]));
    assert_eq!(with_discovery().unwrap().put(), Ok(()));
}

/// Debian's unit for etcd adds `default` to the directory that operators know as etcd's.
#[test]
fn no_cluster_is_founded_above_another_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    drop(start(&[&format!("--data-dir={}/default", dir.path().display())]));
    let data_dir = format!("--data-dir={}", dir.path().display());
    let advice = format!("set --data-dir to {}/default", dir.path().display());
    let log = Server::start(Command::new(kontiki()), &[&data_dir]).err().unwrap();
    assert!(log.contains(&advice) && !dir.path().join("member").exists(), "{log}");

    let check = |flag| Command::new(kontiki()).args(["check-config", &data_dir, flag]).output().unwrap();
    let founding = check("--initial-cluster-state=new");
    assert!(String::from_utf8_lossy(&founding.stderr).contains(&advice), "{founding:?}");
    let joining = check("--initial-cluster-state=existing");
    assert!(!founding.status.success() && joining.status.success(), "{joining:?}");
}
