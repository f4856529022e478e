//! Checks how the server process starts and exits: invalid command lines, environment variables, SIGTERM, and
//! ports or data directories that it must not use.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Instant;

use crate::differential::build::get;
use crate::harness::client::Client;
use crate::harness::server::{Binary, STOP_MAX, Server, Site};

use super::targets::Targets;
use super::{Failure, HANG_TIMEOUT, SHUTDOWN_TARGET, Verdict, answered, ensure};

/// A command line with which the process must exit instead of serving.
struct Refusal {
    args: &'static [&'static str],
    env: &'static [(&'static str, &'static str)],
    code: i32,
    /// Text that some line of the output must contain.
    says: &'static str,
}

const fn refusal(args: &'static [&'static str], code: i32, says: &'static str) -> Refusal {
    Refusal { args, env: &[], code, says }
}

/// The exit codes and texts are those of etcd 3.6.16.
const REFUSALS: &[Refusal] = &[
    refusal(&["--version"], 0, "etcd Version: 3.6."),
    refusal(&["--help"], 0, "--unsafe-no-fsync"),
    refusal(&["-h"], 0, "--data-dir"),
    refusal(&["--nope"], 2, "flag provided but not defined: -nope"),
    refusal(&["--enable-v2"], 2, "flag provided but not defined: -enable-v2"),
    refusal(&["--feature-gates=Foo=true"], 2, "unrecognized feature gate: Foo"),
    refusal(&["--initial-cluster-state=foo"], 2, "invalid value \"foo\" for flag -initial-cluster-state"),
    refusal(&["--election-timeout=x"], 2, "invalid value \"x\" for flag -election-timeout"),
    refusal(&["--pre-vote=maybe"], 2, "invalid boolean value \"maybe\" for -pre-vote"),
    refusal(&["stray"], 1, "\\\"stray\\\" is not a valid flag"),
    refusal(
        &["--listen-client-urls=http://127.0.0.1:1"],
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    refusal(
        &["--heartbeat-interval=500"],
        1,
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]",
    ),
    refusal(&["--election-timeout=60000"], 1, "is too long, and should be set less than 50000ms"),
    refusal(&["--heartbeat-interval=0"], 1, "--heartbeat-interval must be >0 (set to 0ms)"),
    refusal(&["--auto-compaction-mode=x"], 1, "unknown auto-compaction-mode \\\"x\\\""),
    refusal(&["--listen-peer-urls=http://name:1"], 1, "expected IP in URL for binding (http://name:1)"),
    Refusal {
        args: &["--name=a"],
        env: &[("ETCD_NAME", "b")],
        code: 1,
        says: "conflicting environment variable is shadowed by corresponding command-line flag",
    },
];

/// Runs every case. If `is_etcd` is set, skips the cases that apply only to Kontiki.
///
/// # Errors
///
/// Fails with a list of all cases that did not pass.
pub fn run(binary: &Binary, etcd: bool, targets: &mut Targets) -> Verdict {
    let mut wrong = Vec::new();
    let mut count = 0;
    let mut note = |name: &str, result: Result<(), Failure>| {
        count += 1;
        if let Err(failure) = result {
            wrong.push(format!("{name}: {failure}"));
        }
    };
    for refusal in REFUSALS {
        note(&format!("{:?}", refusal.args), refuse(binary, refusal));
    }
    note("SIGTERM", terminate(binary, targets));
    note("second server on the same port", same_port(binary));
    note("environment", environment(binary));
    if !etcd {
        note("help command", refuse(binary, &refusal(&["help"], 0, "--unsafe-no-fsync")));
        note("unknown command", refuse(binary, &refusal(&["nope"], 2, "unrecognized subcommand")));
        note("second server on the same data", same_data(binary));
        note("etcd's data directory", foreign(binary, "member/snap/db"));
        note("a directory of unknown files", foreign(binary, "precious.txt"));
        note("data of an older and of a newer format", other_formats(binary));
    }
    if wrong.is_empty() { Ok(format!("{count} checks")) } else { Err(Failure::Wrong(wrong.join("\n"))) }
}

fn refuse(binary: &Binary, refusal: &Refusal) -> Result<(), Failure> {
    // If the server does start, it must not create its default data directory in the working directory.
    let site = Site::new("flags")?;
    let dir = format!("--data-dir={}", site.data_dir().display());
    let mut args = refusal.args.to_vec();
    if refusal.code == 1 {
        args.insert(0, &dir);
    }
    let ended = binary.run_with(&args, refusal.env, HANG_TIMEOUT)?;
    let code = ended.status.code();
    let says = ended.output.iter().any(|line| line.contains(refusal.says));
    ensure(code == Some(refusal.code) && says, || {
        let last = &ended.output[ended.output.len().saturating_sub(3)..];
        format!(
            "expected exit code {} and {:?}, got {code:?}; last lines: {last:#?}",
            refusal.code, refusal.says
        )
    })
}

/// Checks that the server exits on SIGTERM by re-raising the signal, as etcd does.
fn terminate(binary: &Binary, targets: &mut Targets) -> Result<(), Failure> {
    let server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    answered(client.put(b"key", b"value"))?;
    drop(client);
    let start = Instant::now();
    let (status, _) = server.terminate()?;
    targets.at_most("shutdown time", start.elapsed(), SHUTDOWN_TARGET);
    let signal = status.and_then(|status| status.signal());
    ensure(signal == Some(15), || {
        format!("expected termination by SIGTERM within {STOP_MAX:?}, got {status:?}")
    })
}

fn same_port(binary: &Binary) -> Result<(), Failure> {
    let server = Server::start(binary, &[])?;
    let other = Site::new("same-port")?;
    let mut flags = other.flags();
    let client = format!("http://{}", server.client());
    flags.retain(|flag| !flag.starts_with("--listen-client-urls"));
    flags.push(format!("--listen-client-urls={client}"));
    second(binary, &flags, "address already in use")
}

fn same_data(binary: &Binary) -> Result<(), Failure> {
    let server = Server::start(binary, &[])?;
    let other = Site::new("same-data")?;
    let mut flags = other.flags();
    flags.retain(|flag| !flag.starts_with("--data-dir"));
    flags.push(format!("--data-dir={}", server.site().data_dir().display()));
    second(binary, &flags, "")?;
    let mut client = Client::open(server.client())?;
    let answer = client.put(b"still", b"here")?;
    ensure(answer.is_ok(), || format!("the first server stopped serving: {answer:?}"))
}

/// Checks that a server started with `flags` exits with code 1 and prints `expected_text`.
fn second(binary: &Binary, flags: &[String], says: &str) -> Result<(), Failure> {
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    // The server waits up to 10 s for the lock on the data directory.
    let ended = binary.run(&flags, HANG_TIMEOUT * 2)?;
    let code = ended.status.code();
    let said = ended.output.iter().any(|line| line.contains(says));
    ensure(code == Some(1) && said, || format!("expected exit code 1 and {says:?}, got {code:?}"))
}

fn environment(binary: &Binary) -> Result<(), Failure> {
    let site = Site::new("environment")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let ended = binary.run_with(&flags, &[("ETCD_HEARTBEAT_INTERVAL", "500")], HANG_TIMEOUT)?;
    let said = ended.output.iter().any(|line| line.contains("--heartbeat-interval[500ms]"));
    let code = ended.status.code();
    ensure(code == Some(1) && said, || format!("ETCD_HEARTBEAT_INTERVAL was ignored; exit code {code:?}"))
}

/// Checks that the server rejects a data directory that contains a foreign `file`, and does not modify it.
fn foreign(binary: &Binary, file: &str) -> Result<(), Failure> {
    let site = Site::new("foreign")?;
    let path = site.data_dir().join(file);
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    fs::write(&path, b"not ours")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let ended = binary.run(&flags, HANG_TIMEOUT)?;
    let code = ended.status.code();
    ensure(code == Some(1), || format!("expected exit code 1, got {code:?}"))?;
    let kept = fs::read(&path).is_ok_and(|bytes| bytes == b"not ours");
    let entries = fs::read_dir(site.data_dir())?.count();
    ensure(kept && entries == 1, || {
        format!("the directory was modified ({file} intact: {kept}, entries: {entries})")
    })
}

/// Checks that a data directory in an older format is served, and that one in a newer format is rejected
/// without being modified.
fn other_formats(binary: &Binary) -> Result<(), Failure> {
    let server = Server::start(binary, &[])?;
    answered(Client::open(server.client())?.put(b"key", b"value"))?;
    let (_, site) = server.terminate()?;
    // The layout is documented in `server/src/datadir/identity.rs`. Format 1 ends after the IDs.
    let path = site.data_dir().join("identity");
    let ids = fs::read(&path)?[..32].to_vec();
    let in_format = |format: u8| {
        let mut bytes = ids.clone();
        bytes[8] = format;
        [&bytes[..], &crc32fast::hash(&bytes).to_le_bytes()].concat()
    };
    fs::write(&path, in_format(99))?;
    second(binary, &site.flags(), "format 99, of a newer release")?;
    ensure(fs::read(&path)? == in_format(99), || "the rejected identity file was modified".to_owned())?;
    fs::write(&path, in_format(1))?;
    let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
    let found = answered(Client::open(server.client())?.range(&get("key")))?;
    ensure(found.kvs.len() == 1, || format!("the key is missing with format 1: {found:?}"))
}
