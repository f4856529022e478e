//! Tries every numeric and duration flag of the flag table at zero, beside zero and at both ends of its
//! range.

use std::process::Command;

use server::config::flags::{Flag, Support, ValueKind, all_flags};

use crate::process::{Server, kontiki};

const INTEGERS: [&str; 5] = ["-9223372036854775808", "-1", "0", "1", "9223372036854775807"];
const DURATIONS: [&str; 5] = ["-9223372036854775808ns", "-1ns", "0s", "1ns", "9223372036854775807ns"];

/// The number of servers that run at once. Most of a start is spent waiting for the disk.
const SERVERS: usize = 4;

fn values(flag: &Flag) -> Vec<&'static str> {
    match flag.kind {
        ValueKind::Int => INTEGERS.to_vec(),
        ValueKind::Uint => vec!["-1", "0", "1", "18446744073709551615"],
        ValueKind::Uint32 => vec!["-1", "0", "1", "4294967295"],
        ValueKind::Duration => DURATIONS.to_vec(),
        _ if flag.name == "auto-compaction-retention" => [INTEGERS, DURATIONS].concat(),
        _ => Vec::new(),
    }
}

/// Returns the settings under which `flag` takes effect. The flag is tried once with each of them.
fn contexts(flag: &Flag) -> &'static [&'static str] {
    let name = match flag.support {
        Support::RenamedTo(name) => name,
        _ => flag.name,
    };
    match name {
        "auto-compaction-retention" => {
            &["--auto-compaction-mode=periodic", "--auto-compaction-mode=revision"]
        }
        "compact-hash-check-time" => &["--feature-gates=CompactHashCheck=true"],
        "self-signed-cert-validity" => &["--peer-auto-tls"],
        _ => &["--name=test"],
    }
}

#[test]
fn proxy_commands_point_to_etcd() {
    for name in ["gateway", "grpc-proxy"] {
        let output = Command::new(kontiki()).args([name, "start", "--endpoints=a:1"]).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(1), "{stderr}");
        assert!(stderr.contains(&format!("Run `etcd {name}`")), "{stderr}");
    }
}

#[test]
fn commands_of_etcdctl_point_to_it() {
    for line in ["compact 5", "--endpoints a:1 compaction 5", "help compaction"] {
        let output = Command::new(kontiki()).args(line.split(' ')).output().unwrap();
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{stderr}");
        assert!(stderr.contains("run `etcdctl compaction`"), "{stderr}");
    }
}

fn check(name: &str, value: &str, context: &str) {
    let argument = format!("--{name}={value}");
    let server = match Server::start(Command::new(kontiki()), &[&argument, context]) {
        Ok(server) => server,
        Err(output) => {
            // The arguments are logged in any case, so that line does not count as naming the flag.
            let mut messages = output.lines().filter(|line| !line.contains(r#""args":"#));
            // Some of etcd's errors use the name of the Go field, such as `CompactionRetention`.
            let words = name.trim_start_matches("experimental-").trim_start_matches("auto-").replace('-', "");
            let is_named = messages.any(|line| line.to_lowercase().replace('-', "").contains(&words));
            return assert!(is_named, "{argument}: the refusal does not name the flag:\n{output}");
        }
    };
    let expected_error = match (name, value) {
        ("max-request-bytes", "0" | "1") => Some("request is too large"),
        ("quota-backend-bytes", "1") => Some("database space exceeded"),
        _ => None,
    };
    match (server.put(), expected_error) {
        (Ok(()), None) => {}
        (Err(error), Some(expected)) if error.contains(expected) => return,
        (outcome, _) => panic!("{argument}: the put returned {outcome:?}"),
    }
    // Some flags take effect only when a token is issued.
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"root","password":"secret"}"#),
        ("/v3/auth/user/grant", r#"{"user":"root","role":"root"}"#),
        ("/v3/auth/enable", "{}"),
        ("/v3/auth/authenticate", r#"{"name":"root","password":"secret"}"#),
    ] {
        let response = server.post(path, body);
        assert_eq!(response.split(' ').nth(1), Some("200"), "{argument}: {path}: {response}");
    }
}

#[test]
fn every_numeric_flag_value_is_served_or_refused_by_name() {
    let mut cases = Vec::new();
    for flag in all_flags() {
        for value in values(flag) {
            cases.extend(contexts(flag).iter().map(|context| (flag.name, value, *context)));
        }
    }
    assert!(cases.len() > 150, "the flag table yields only {} cases", cases.len());
    std::thread::scope(|scope| {
        for share in cases.chunks(cases.len().div_ceil(SERVERS)) {
            scope.spawn(move || share.iter().for_each(|(name, value, context)| check(name, value, context)));
        }
    });
}
