//! Checks how the server process starts and exits: invalid command lines, environment variables, SIGTERM, and
//! ports or data directories that it must not use.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::time::Instant;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, SERVER_STOP_TIMEOUT, Server, Site};

use super::targets::Targets;
use super::{CheckResult, Failure, HANG_TIMEOUT, SHUTDOWN_TARGET, ensure, expect_ok, memory_lock};

/// A command line with which the process must exit instead of serving.
struct ExitCase {
    args: &'static [&'static str],
    env: &'static [(&'static str, &'static str)],
    code: i32,
    /// Text that some line of the output must contain.
    expected_text: &'static str,
}

const fn exit_case(args: &'static [&'static str], code: i32, expected_text: &'static str) -> ExitCase {
    ExitCase { args, env: &[], code, expected_text }
}

/// The exit codes and texts are those of etcd 3.7.2.
const EXIT_CASES: &[ExitCase] = &[
    exit_case(&["--version"], 0, "etcd Version: 3.7."),
    exit_case(&["--help"], 0, "--unsafe-no-fsync"),
    exit_case(&["-h"], 0, "--data-dir"),
    exit_case(&["--nope"], 2, "flag provided but not defined: -nope"),
    exit_case(&["--enable-v2"], 2, "flag provided but not defined: -enable-v2"),
    exit_case(&["--feature-gates=Foo=true"], 2, "unrecognized feature gate: Foo"),
    exit_case(&["--initial-cluster-state=foo"], 2, "invalid value \"foo\" for flag -initial-cluster-state"),
    exit_case(&["--election-timeout=x"], 2, "invalid value \"x\" for flag -election-timeout"),
    exit_case(&["--pre-vote=maybe"], 2, "invalid boolean value \"maybe\" for -pre-vote"),
    exit_case(&["stray"], 1, "\\\"stray\\\" is not a valid flag"),
    exit_case(
        &["--listen-client-urls=http://127.0.0.1:1"],
        1,
        "--advertise-client-urls is required when --listen-client-urls is set explicitly",
    ),
    exit_case(
        &["--heartbeat-interval=500"],
        1,
        "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]",
    ),
    exit_case(&["--election-timeout=60000"], 1, "is too long, and should be set less than 50000ms"),
    exit_case(&["--heartbeat-interval=0"], 1, "--heartbeat-interval must be >0 (set to 0ms)"),
    exit_case(&["--auto-compaction-mode=x"], 1, "unknown auto-compaction-mode \\\"x\\\""),
    exit_case(&["--listen-peer-urls=http://name:1"], 1, "expected IP in URL for binding (http://name:1)"),
    exit_case(
        &["--enable-log-rotation", "--log-outputs=stderr,stdout", "--log-rotation-config-json=[1]"],
        1,
        "invalid log rotation config: json: cannot unmarshal array into Go value",
    ),
    ExitCase {
        args: &["--name=a"],
        env: &[("ETCD_NAME", "b")],
        code: 1,
        expected_text: "conflicting environment variable is shadowed by corresponding command-line flag",
    },
];

/// Runs every case. If `is_etcd` is set, skips the cases that apply only to Kontiki.
pub fn run(binary: &Binary, is_etcd: bool, targets: &mut Targets) -> CheckResult {
    let mut failures = Vec::new();
    let mut count = 0;
    let mut record = |name: &str, result: Result<()>| {
        count += 1;
        if let Err(failure) = result {
            failures.push(format!("{name}: {failure}"));
        }
    };
    for case in EXIT_CASES {
        record(&format!("{:?}", case.args), check_exit_case(binary, case));
    }
    record("SIGTERM", terminate(binary, targets));
    record("second server on the same port", same_port(binary));
    record("environment", environment(binary));
    if !is_etcd {
        record("help command", check_exit_case(binary, &exit_case(&["help"], 0, "--unsafe-no-fsync")));
        record(
            "unknown command",
            check_exit_case(binary, &exit_case(&["nope"], 2, "unrecognized subcommand")),
        );
        record("--memory-mlock without locked memory", memory_lock::fails_without_locked_memory(binary));
        record("--memory-mlock", memory_lock::locks_the_index_as_far_as_allowed(binary));
        record("second server on the same data", same_data(binary));
        record("a damaged data directory of etcd", foreign_data_dir(binary, "member/snap/db"));
        record("a directory of unknown files", foreign_data_dir(binary, "member/precious.txt"));
        record("data of an older and of a newer format", other_formats(binary));
    }
    if failures.is_empty() {
        Ok(format!("{count} checks"))
    } else {
        Err(Failure::Violation(failures.join("\n")))
    }
}

fn check_exit_case(binary: &Binary, case: &ExitCase) -> Result<()> {
    // If the server does start, it must not create its default data directory in the working directory.
    let site = Site::new("flags")?;
    let dir = format!("--data-dir={}", site.data_dir().display());
    let mut args = case.args.to_vec();
    if case.code == 1 {
        args.insert(0, &dir);
    }
    let exit = binary.run_with_env(&args, case.env, HANG_TIMEOUT)?;
    let code = exit.status.code();
    let expected_text = exit.output.iter().any(|line| line.contains(case.expected_text));
    assert!(code == Some(case.code) && expected_text, "{}", {
        let last = &exit.output[exit.output.len().saturating_sub(3)..];
        format!(
            "expected exit code {} and {:?}, got {code:?}; last lines: {last:#?}",
            case.code, case.expected_text
        )
    });
    Ok(())
}

/// Checks that the server exits on SIGTERM by re-raising the signal, as etcd does.
fn terminate(binary: &Binary, targets: &mut Targets) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    expect_ok(client.put(b"key", b"value"))?;
    drop(client);
    let start = Instant::now();
    let (status, _) = server.terminate()?;
    targets.at_most("shutdown time", start.elapsed(), SHUTDOWN_TARGET);
    let signal = status.and_then(|status| status.signal());
    assert!(
        signal == Some(15),
        "expected termination by SIGTERM within {SERVER_STOP_TIMEOUT:?}, got {status:?}"
    );
    Ok(())
}

fn same_port(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let other = Site::new("same-port")?;
    let mut flags = other.flags();
    let client = format!("http://{}", server.client());
    flags.retain(|flag| !flag.starts_with("--listen-client-urls"));
    flags.push(format!("--listen-client-urls={client}"));
    expect_startup_error(binary, &flags, "address already in use")
}

fn same_data(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let other = Site::new("same-data")?;
    let mut flags = other.flags();
    flags.retain(|flag| !flag.starts_with("--data-dir"));
    flags.push(format!("--data-dir={}", server.site().data_dir().display()));
    expect_startup_error(binary, &flags, "")?;
    let mut client = Client::open(server.client())?;
    let response = client.put(b"still", b"here")?;
    assert!(response.is_ok(), "the first server stopped serving: {response:?}");
    Ok(())
}

/// Checks that a server started with `flags` exits with code 1 and prints `expected_text`.
fn expect_startup_error(binary: &Binary, flags: &[String], expected_text: &str) -> Result<()> {
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    // The server waits up to 10 s for the lock on the data directory.
    let exit = binary.run(&flags, HANG_TIMEOUT * 2)?;
    let code = exit.status.code();
    let is_reported = exit.output.iter().any(|line| line.contains(expected_text));
    assert!(code == Some(1) && is_reported, "expected exit code 1 and {expected_text:?}, got {code:?}");
    Ok(())
}

fn environment(binary: &Binary) -> Result<()> {
    let site = Site::new("environment")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let exit = binary.run_with_env(&flags, &[("ETCD_HEARTBEAT_INTERVAL", "500")], HANG_TIMEOUT)?;
    let is_reported = exit.output.iter().any(|line| line.contains("--heartbeat-interval[500ms]"));
    let code = exit.status.code();
    assert!(code == Some(1) && is_reported, "ETCD_HEARTBEAT_INTERVAL was ignored; exit code {code:?}");
    Ok(())
}

/// Checks that the server rejects a data directory that contains a foreign `file`, and does not modify it.
fn foreign_data_dir(binary: &Binary, file: &str) -> Result<()> {
    let site = Site::new("foreign")?;
    let path = site.data_dir().join(file);
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    fs::write(&path, b"not ours")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let exit = binary.run(&flags, HANG_TIMEOUT)?;
    let code = exit.status.code();
    assert!(code == Some(1), "expected exit code 1, got {code:?}");
    let kept = fs::read(&path).is_ok_and(|bytes| bytes == b"not ours");
    let entries = fs::read_dir(site.data_dir())?.count();
    assert!(kept && entries == 1, "the directory was modified ({file} intact: {kept}, entries: {entries})");
    Ok(())
}

/// Checks that a data directory in an older format is served, and that one in a newer format is rejected
/// without being modified.
fn other_formats(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
    let (_, site) = server.terminate()?;
    // The layout is documented in `server/src/datadir/identity.rs`. Format 1 ends after the IDs.
    let path = site.member_dir().join("identity");
    let ids = fs::read(&path)?[..32].to_vec();
    let in_format = |format: u8| {
        let mut bytes = ids.clone();
        bytes[8] = format;
        [&bytes[..], &crc32fast::hash(&bytes).to_le_bytes()].concat()
    };
    fs::write(&path, in_format(99))?;
    expect_startup_error(binary, &site.flags(), "format 99, of a newer release")?;
    assert!(fs::read(&path)? == in_format(99), "the rejected identity file was modified");
    fs::write(&path, in_format(1))?;
    let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
    let found = expect_ok(Client::open(server.client())?.range(&get("key")))?;
    assert!(found.kvs.len() == 1, "the key is missing with format 1: {found:?}");
    Ok(())
}
