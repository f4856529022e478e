//! Opens the data directories and restores the backups that the releases since 0.1.0 have recorded.
//!
//! `tests/fixtures/record.py` has made the files, and has recorded how the member that wrote them answered a
//! list of reads. The reads cover keys, their history, a compaction, leases, users, roles, members and alarms.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::process::{Server, kontiki};

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
/// The oldest release whose files must be understood.
const OLDEST_RELEASE: &str = "0.1.0";
const MEMBER_LIST: &str = "cluster/member/list";
const IDENTITY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../backup/fixtures/first.identity");

/// Returns the directory of each release that has a fixture.
fn fixtures() -> Vec<PathBuf> {
    let entries = fs::read_dir(FIXTURES).unwrap().map(|entry| entry.unwrap().path());
    let fixtures: Vec<PathBuf> = entries.filter(|path| path.is_dir()).collect();
    assert!(
        fixtures.iter().any(|path| path.ends_with(OLDEST_RELEASE)),
        "{OLDEST_RELEASE} must keep its fixture"
    );
    fixtures
}

fn unpack(fixture: &Path) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let archive = zstd::Decoder::new(File::open(fixture.join("files.tar.zst")).unwrap()).unwrap();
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

/// Repeats the recorded reads. A restore starts a new cluster, so it has other members.
fn check_recorded_reads(fixture: &Path, server: &Server, is_restored: bool) {
    // The Raft term and the remaining time of a lease change with each start, and the client URLs are flags.
    let lasting_part = |mut response: Value| {
        response.as_object_mut().unwrap().retain(|field, _| field != "header" && field != "TTL");
        for member in response.get_mut("members").and_then(Value::as_array_mut).into_iter().flatten() {
            member.as_object_mut().unwrap().remove("clientURLs");
        }
        response
    };
    for line in fs::read_to_string(fixture.join("reads.jsonl")).unwrap().lines() {
        let read: Value = serde_json::from_str(line).unwrap();
        let [user, path] = ["user", "path"].map(|field| read[field].as_str().unwrap());
        if !(is_restored && path == MEMBER_LIST) {
            let response = call(server, user, path, &read["request"]);
            assert_eq!(lasting_part(response), lasting_part(read["response"].clone()), "{fixture:?}: {line}");
        }
    }
}

#[test]
fn current_formats_have_a_fixture() {
    let output = Command::new("sh").arg(format!("{FIXTURES}/formats.sh")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(
        fixtures().iter().any(|fixture| fs::read(fixture.join("formats.txt")).unwrap() == output.stdout),
        "no fixture has these format numbers. Add one beside the others, as \"Formats\" in CONTRIBUTING.md \
         describes. If a constant has only moved, correct the newest formats.txt.\n{}",
        String::from_utf8_lossy(&output.stdout)
    );
}

#[test]
fn data_directory_is_served_and_survives_a_restart() {
    for fixture in fixtures() {
        let dir = unpack(&fixture);
        run(&dir, &["utl", "verify", "data"]);
        for _ in 0..2 {
            let server = start(&dir.path().join("data"));
            check_recorded_reads(&fixture, &server, false);
            server.stop();
        }
        // A repair would give the same responses, although the index or the history was not understood.
        let files =
            fs::read_dir(dir.path().join("data/member")).unwrap().map(|file| file.unwrap().file_name());
        let repairs: Vec<_> = files.filter(|name| name.to_string_lossy().starts_with("repaired.")).collect();
        assert!(repairs.is_empty(), "{fixture:?}: {repairs:?}");
    }
}

#[test]
fn plain_and_encrypted_backups_are_restored() {
    for fixture in fixtures() {
        for target in ["backup", "encrypted-backup"] {
            let dir = unpack(&fixture);
            run(&dir, &["backup", "verify", "--from", target, "--identity", IDENTITY]);
            let flags = ["--identity", IDENTITY, "--data-dir=restored", "--bump-revision=0"];
            run(&dir, &[&["backup", "restore", "--from", target][..], &flags].concat());
            check_recorded_reads(&fixture, &start(&dir.path().join("restored")), true);
        }
    }
}
