//! Checks how the server process starts and exits: invalid command lines, environment variables, SIGTERM, and
//! ports or data directories that it must not use.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::subject;

/// Defines one test for each command line with which the process must exit instead of serving. Each entry has
/// the arguments, the exit code, and a text that some line of the output must contain.
macro_rules! exit_tests {
    ($subject:path: $($name:ident: $args:expr => $code:literal, $text:literal;)+) => {$(
        #[test]
        fn $name() -> Result<()> {
            check_exit(&$subject()?, &$args, &[], $code, $text)
        }
    )+};
}

// The exit codes and texts are those of etcd 3.7.
exit_tests! { subject::default:
    version_is_printed: ["--version"] => 0, "etcd Version: 3.7.";
    long_help_is_printed: ["--help"] => 0, "--unsafe-no-fsync";
    short_help_is_printed: ["-h"] => 0, "--data-dir";
    unknown_flag_is_rejected: ["--nope"] => 2, "flag provided but not defined: -nope";
    removed_flag_is_rejected: ["--enable-v2"] => 2, "flag provided but not defined: -enable-v2";
    unknown_feature_gate_is_rejected: ["--feature-gates=Foo=true"] => 2, "unrecognized feature gate: Foo";
    invalid_choice_is_rejected: ["--initial-cluster-state=foo"]
        => 2, "invalid value \"foo\" for flag -initial-cluster-state";
    invalid_number_is_rejected: ["--election-timeout=x"]
        => 2, "invalid value \"x\" for flag -election-timeout";
    invalid_boolean_is_rejected: ["--pre-vote=maybe"] => 2, "invalid boolean value \"maybe\" for -pre-vote";
    stray_argument_is_rejected: ["stray"] => 1, "\\\"stray\\\" is not a valid flag";
    listen_url_requires_an_advertised_url: ["--listen-client-urls=http://127.0.0.1:1"]
        => 1, "--advertise-client-urls is required when --listen-client-urls is set explicitly";
    long_heartbeat_interval_is_rejected: ["--heartbeat-interval=500"]
        => 1, "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]";
    long_election_timeout_is_rejected: ["--election-timeout=60000"]
        => 1, "is too long, and should be set less than 50000ms";
    zero_heartbeat_interval_is_rejected: ["--heartbeat-interval=0"]
        => 1, "--heartbeat-interval must be >0 (set to 0ms)";
    unknown_compaction_mode_is_rejected: ["--auto-compaction-mode=x"]
        => 1, "unknown auto-compaction-mode \\\"x\\\"";
    host_name_in_a_listen_url_is_rejected: ["--listen-peer-urls=http://name:1"]
        => 1, "expected IP in URL for binding (http://name:1)";
    invalid_log_rotation_is_rejected:
        ["--enable-log-rotation", "--log-outputs=stderr,stdout", "--log-rotation-config-json=[1]"]
        => 1, "invalid log rotation config: json: cannot unmarshal array into Go value";
}

exit_tests! { subject::kontiki:
    help_command_lists_the_flags: ["help"] => 0, "--unsafe-no-fsync";
    unknown_command_is_rejected: ["nope"] => 2, "unrecognized subcommand";
}

#[test]
fn variable_that_conflicts_with_a_flag_is_rejected() -> Result<()> {
    let text = "conflicting environment variable is shadowed by corresponding command-line flag";
    check_exit(&subject::default()?, &["--name=a"], &[("ETCD_NAME", "b")], 1, text)
}

fn check_exit(binary: &Binary, args: &[&str], env: &[(&str, &str)], code: i32, text: &str) -> Result<()> {
    // If the server does start, it must not create its default data directory in the working directory.
    let site = Site::new("flags")?;
    let dir = format!("--data-dir={}", site.data_dir().display());
    let mut args = args.to_vec();
    if code == 1 {
        args.insert(0, &dir);
    }
    let exit = binary.run_with_env(&args, env, HANG_TIMEOUT)?;
    let last = &exit.output[exit.output.len().saturating_sub(3)..];
    assert_eq!(exit.status.code(), Some(code), "last lines: {last:#?}");
    assert!(exit.output.iter().any(|line| line.contains(text)), "expected {text:?}; last lines: {last:#?}");
    Ok(())
}

/// Checks that the server exits on SIGTERM by re-raising the signal, as etcd does.
#[test]
fn sigterm_is_raised_again_after_the_shutdown() -> Result<()> {
    let server = Server::start(&subject::default()?, &[])?;
    expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
    let (status, _) = server.terminate()?;
    assert_eq!(status.and_then(|status| status.signal()), Some(libc::SIGTERM), "the status is {status:?}");
    Ok(())
}

#[test]
fn second_server_on_the_same_port_exits() -> Result<()> {
    let binary = &subject::default()?;
    let server = Server::start(binary, &[])?;
    let other = Site::new("same-port")?;
    let mut flags = other.flags();
    let client = format!("http://{}", server.client());
    flags.retain(|flag| !flag.starts_with("--listen-client-urls"));
    flags.push(format!("--listen-client-urls={client}"));
    expect_startup_error(binary, &flags, "address already in use")
}

#[test]
fn second_server_on_the_same_data_exits() -> Result<()> {
    let binary = &subject::kontiki()?;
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

#[test]
fn environment_variable_sets_a_flag() -> Result<()> {
    let binary = &subject::default()?;
    let site = Site::new("environment")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let exit = binary.run_with_env(&flags, &[("ETCD_HEARTBEAT_INTERVAL", "500")], HANG_TIMEOUT)?;
    let is_reported = exit.output.iter().any(|line| line.contains("--heartbeat-interval[500ms]"));
    let code = exit.status.code();
    assert!(code == Some(1) && is_reported, "ETCD_HEARTBEAT_INTERVAL was ignored; exit code {code:?}");
    Ok(())
}

#[test]
fn damaged_data_directory_of_etcd_is_left_alone() -> Result<()> {
    check_foreign_data_dir(&subject::kontiki()?, "member/snap/db")
}

#[test]
fn data_directory_with_unknown_files_is_left_alone() -> Result<()> {
    check_foreign_data_dir(&subject::kontiki()?, "member/precious.txt")
}

/// Checks that the server rejects a data directory that contains a foreign `file`, and does not modify it.
fn check_foreign_data_dir(binary: &Binary, file: &str) -> Result<()> {
    let site = Site::new("foreign")?;
    let path = site.data_dir().join(file);
    fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
    fs::write(&path, b"not ours")?;
    let flags = site.flags();
    let flags = flags.iter().map(String::as_str).collect::<Vec<_>>();
    let exit = binary.run(&flags, HANG_TIMEOUT)?;
    assert_eq!(exit.status.code(), Some(1), "{:#?}", exit.output);
    let kept = fs::read(&path).is_ok_and(|bytes| bytes == b"not ours");
    let entries = fs::read_dir(site.data_dir())?.count();
    assert!(kept && entries == 1, "the directory was modified ({file} intact: {kept}, entries: {entries})");
    Ok(())
}

/// Checks that a data directory in an older or a newer format is rejected without being modified.
#[test]
fn older_and_newer_formats_are_rejected() -> Result<()> {
    let binary = &subject::kontiki()?;
    let server = Server::start(binary, &[])?;
    expect_ok(Client::open(server.client())?.put(b"key", b"value"))?;
    let (_, site) = server.terminate()?;
    // The layout is documented in `datadir/src/identity.rs`. Format 1 ends after the IDs.
    let path = site.member_dir().join("identity");
    let intact = fs::read(&path)?;
    let in_format = |format: u8| {
        let mut bytes = intact[..32].to_vec();
        bytes[8] = format;
        [&bytes[..], &crc32fast::hash(&bytes).to_le_bytes()].concat()
    };
    for format in [1, 99] {
        fs::write(&path, in_format(format))?;
        let message = format!("format {format}, but this release reads only format 2; use the release");
        expect_startup_error(binary, &site.flags(), &message)?;
        assert_eq!(fs::read(&path)?, in_format(format), "the rejected identity file was modified");
    }
    fs::write(&path, &intact)?;
    let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
    let found = expect_ok(Client::open(server.client())?.range(&get("key")))?;
    assert_eq!(found.kvs.len(), 1, "the key is missing after the rejected starts: {found:?}");
    Ok(())
}
