//! Checks that the output on a terminal is readable, and has the texts that programs wait for.

use std::net::TcpListener;
use std::process::Command;

use crate::process::{Server, kontiki};

fn launch(env: &[(&str, &str)], flags: &[&str]) -> Server {
    let mut command = Command::new(kontiki());
    command.env_clear().envs(env.iter().copied());
    Server::launch_on_terminal(command, flags)
}

#[test]
fn start_compaction_and_shutdown_have_etcds_texts() {
    let mut server = launch(&[("TERM", "xterm")], &[]);
    server.wait_for("ready to serve client requests");
    let log = server.wait_for("serving client traffic insecurely");
    server.address = log.rsplit_once("address=").unwrap().1.trim().to_owned();
    server.put().unwrap();
    server.post("/v3/kv/compaction", r#"{"revision":2}"#);
    server.wait_for("finished scheduled compaction");
    let log = server.stop();
    assert!(log.contains("received signal; shutting down") && log.contains("closed etcd server"), "{log}");
    assert!(log.contains("Status page") && !log.contains("{\"") && !log.contains("became leader"), "{log}");
}

#[test]
fn startup_errors_have_their_cause_and_etcds_message() {
    let occupied = TcpListener::bind("127.0.0.1:0").unwrap();
    let port_in_use = format!("--listen-client-urls=http://{}", occupied.local_addr().unwrap());
    for (flag, cause, last_text) in [
        ("--election-timeout=1", "--election-timeout[1ms] should be at least", "failed to verify flags"),
        (&port_in_use, "listen tcp ", "discovery failed"),
        ("--name=a", "conflicting environment variable is shadowed", "ETCD_NAME"),
    ] {
        let mut server = launch(&[("HOME", "/"), ("ETCD_NAME", "b")], &[flag]);
        let log = server.wait_for(last_text);
        assert!(log.contains(&format!(" error: cannot start: {cause}")) && !log.contains("{\""), "{log}");
    }
}

/// etcd's test framework starts the server in this way, and searches for fields of the JSON log.
#[test]
fn terminal_without_a_session_gets_json() {
    let mut server = launch(&[("PATH", "/bin")], &["--snapshot-catchup-entries=1000"]);
    let log = server.wait_for("ready to serve client requests");
    assert!(log.lines().all(|line| line.starts_with(r#"{"level":"#)), "{log}");
    assert!(log.contains(r#""snapshot-catchup-entries":1000"#), "{log}");
}
