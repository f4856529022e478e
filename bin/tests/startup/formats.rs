//! Opens a data directory and restores backups that were recorded in the formats of release 0.1.
//!
//! `tests/fixtures/record.py` has made the files, and has recorded how the member that wrote them answered a
//! list of reads. The reads cover keys, their history, a compaction, leases, users and roles.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::process::{Server, kontiki};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/0.1");
const IDENTITY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../backup/fixtures/first.identity");

fn unpack() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = zstd::Decoder::new(File::open(format!("{FIXTURE}.tar.zst")).unwrap()).unwrap();
    tar::Archive::new(archive).unpack(&dir).unwrap();
    dir
}

/// Runs a subcommand in `dir`, and checks that it succeeds.
fn run(dir: &TempDir, args: &[&str]) {
    let output = Command::new(kontiki()).args(args).current_dir(dir).output().unwrap();
    assert!(output.status.success(), "{args:?}: {output:?}");
}

fn start(data_dir: &Path) -> Server {
    Server::start(Command::new(kontiki()), &[&format!("--data-dir={}", data_dir.display())]).unwrap()
}

fn body(response: &str) -> Value {
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    serde_json::from_str(body).unwrap()
}

/// Sends a request to the JSON gateway as `user`, and returns the body of the response.
fn call(server: &Server, user: &str, path: &str, request: &Value) -> Value {
    let credentials = json!({"name": user, "password": "secret"});
    let login = body(&server.post("/v3/auth/authenticate", &credentials.to_string()));
    let token = login["token"].as_str().unwrap_or_else(|| panic!("{user} cannot log in: {login}"));
    let header = format!("Authorization: {token}\r\n");
    body(&server.post_with_headers(&format!("/v3/{path}"), &header, &request.to_string()))
}

fn check_recorded_reads(server: &Server) {
    for line in fs::read_to_string(format!("{FIXTURE}.jsonl")).unwrap().lines() {
        let read: Value = serde_json::from_str(line).unwrap();
        let mut response =
            call(server, read["user"].as_str().unwrap(), read["path"].as_str().unwrap(), &read["request"]);
        // The Raft term and the remaining time of a lease change with each start.
        response.as_object_mut().unwrap().retain(|field, _| field != "header" && field != "TTL");
        assert_eq!(response, read["response"], "{line}");
    }
}

#[test]
fn data_directory_is_served_and_survives_a_restart() {
    let dir = unpack();
    run(&dir, &["utl", "verify", "data"]);
    for _ in 0..2 {
        let server = start(&dir.path().join("data"));
        check_recorded_reads(&server);
        let members = call(&server, "root", "cluster/member/list", &json!({}));
        assert_eq!(members["members"][0]["peerURLs"], json!(["http://localhost:2380"]), "{members}");
        server.stop();
    }
    // A repair would give the same responses, although the index or the history was not understood.
    let files = fs::read_dir(dir.path().join("data/member")).unwrap().map(|file| file.unwrap().file_name());
    let repairs: Vec<_> = files.filter(|name| name.to_string_lossy().starts_with("repaired.")).collect();
    assert!(repairs.is_empty(), "{repairs:?}");
}

#[test]
fn plain_and_encrypted_backups_are_restored() {
    for target in ["backup", "encrypted-backup"] {
        let dir = unpack();
        run(&dir, &["backup", "verify", "--from", target, "--identity", IDENTITY]);
        run(&dir, &["backup", "restore", "--from", target, "--identity", IDENTITY, "--data-dir", "restored"]);
        check_recorded_reads(&start(&dir.path().join("restored")));
    }
}
