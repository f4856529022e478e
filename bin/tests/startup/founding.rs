//! Checks the marker with which the systemd unit forbids a second founding. The tests run the unit's own commands,
//! with the marker in a temporary directory.

use std::process::Command;

use crate::process::{Server, kontiki};

const UNIT: &str = include_str!("../../../deploy/host/kontiki.service");
const PURGE: &str = include_str!("../../../deploy/host/debian/postrm");
const VARIABLE: &str = "KONTIKI_NO_NEW_CLUSTER_FILE";

/// Runs the commands that systemd runs once the server is ready.
fn finish_start(marker: &str) {
    // The prefixes ignore a failure, and run the command as root outside the sandbox.
    for line in UNIT.lines().filter_map(|line| line.strip_prefix("ExecStartPost=-+")) {
        assert!(!line.contains("/etc"), "{line}");
        let mut words = line.split(' ').map(|word| word.replace(&format!("${{{VARIABLE}}}"), marker));
        assert!(Command::new(words.next().unwrap()).args(words).status().unwrap().success(), "{line}");
    }
}

#[test]
fn unit_does_not_start_an_empty_member_beside_the_data_of_etcd() {
    assert!(UNIT.contains("\nExecStartPre=+/usr/local/libexec/kontiki/check-etcd-data\n"));
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().to_str().unwrap();
    // The script looks for etcd's files in the temporary directory instead of the host's.
    let script = include_str!("../../../deploy/host/check-etcd-data")
        .replace("/var/lib/etcd", &format!("{root}/etcd"))
        .replace("/etc/default/etcd", &format!("{root}/defaults"));
    let starts = || {
        let mut command = Command::new("/bin/sh");
        command
            .args(["-c", &script])
            .env("ETCD_DATA_DIR", format!("{root}/own"))
            .output()
            .unwrap()
            .status
            .success()
    };
    assert!(starts());
    std::fs::create_dir_all(format!("{root}/etcd/member/snap/db")).unwrap();
    assert!(!starts());
    std::fs::create_dir_all(format!("{root}/own/member/identity")).unwrap();
    assert!(starts());
}

#[test]
fn member_that_has_been_ready_founds_no_second_cluster_until_the_marker_is_removed() {
    let dir = tempfile::tempdir().unwrap();
    let marker = format!("{}/it's etc/marker", dir.path().display());
    let data_dir = |name: &str| format!("--data-dir={}/{name}", dir.path().display());
    let command = || {
        let mut command = Command::new(kontiki());
        command.env(VARIABLE, &marker);
        command
    };
    let server = Server::start(command(), &[&data_dir("data")]).unwrap();
    finish_start(&marker);
    drop(server);
    assert_eq!(Server::start(command(), &[&data_dir("data")]).unwrap().put(), Ok(()));
    finish_start(&marker);

    let log = Server::start(command(), &[&data_dir("empty")]).err().unwrap();
    assert!(log.contains("etc/marker") && !log.contains("fatal"), "{log}");
    assert!(!dir.path().join("empty").exists());
    let check = command().args(["check-config", &data_dir("empty")]).output().unwrap();
    assert_eq!(check.status.code(), Some(1), "{check:?}");

    let message = String::from_utf8(check.stderr).unwrap();
    let advice = message.split('`').nth(1).unwrap();
    assert!(Command::new("bash").args(["-c", advice]).status().unwrap().success(), "{advice}");
    assert_eq!(Server::start(command(), &[&data_dir("empty")]).unwrap().put(), Ok(()));
}

#[test]
fn purge_removes_the_marker_of_the_unit() {
    let setting = format!("Environment={VARIABLE}=");
    let marker = UNIT.lines().find_map(|line| line.strip_prefix(&setting)).unwrap();
    assert!(PURGE.contains(&format!("rm -f {marker}\n")), "{marker}");
}
