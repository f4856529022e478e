//! Checks what the server prints on a terminal, and that `kontiki check-config` agrees with a start.
//!
//! The terminal is provided by `script` from util-linux.

use std::net::TcpListener;
use std::path::Path;

use rustix::process::{Pid, Signal, kill_process_group};

use kontiki_tests::harness::certificates::CertificateAuthority;
use kontiki_tests::harness::server::{Binary, Site};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, require_kontiki};

/// Starts the server on a terminal, and runs `kontiki check-config` on valid and invalid configurations.
pub fn run(binary: &Binary) -> CheckResult {
    require_kontiki(binary, "terminal")?;
    terminal_gets_readable_lines(binary)?;
    let count = check_config_agrees_with_a_start(binary)?;
    Ok(format!(
        "readable output on a terminal; check-config and a start reject the same {count} configurations"
    ))
}

/// Runs the server with its standard streams on a new terminal until it prints `last_line`, and returns its output.
/// `flags` is shell code.
fn output_on_terminal(binary: &Binary, site: &Site, flags: &str, last_line: &str) -> Result<String> {
    let words =
        [binary.path.display().to_string()].into_iter().chain(site.flags()).chain(binary.flags.clone());
    let words: Vec<String> = words.map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect();
    // The shell leads a process group, and stays alive so that its ID cannot be reused.
    let command = format!("echo $$; {} {flags}; sleep 600", words.join(" "));
    let env = Binary::at("env", Path::new("/usr/bin/env"), "install coreutils")?;
    let mut script =
        env.spawn(["SHELL=/bin/sh", "script", "--quiet", "--flush", "--command", &command, "/dev/null"])?;
    let has_line = script.wait_for_line(last_line, HANG_TIMEOUT);
    let lines = script.lines();
    if let Some(group) = lines.first().and_then(|line| Pid::from_raw(line.trim().parse().ok()?)) {
        kill_process_group(group, Signal::KILL)?;
        script.wait(HANG_TIMEOUT)?;
    }
    let text = lines.join("\n");
    ensure(has_line, || format!("with {flags:?}, the server did not print {last_line:?}:\n{text}"))
        .map(|()| text)
}

fn terminal_gets_readable_lines(binary: &Binary) -> Result<()> {
    let output =
        |site: &Site, flags: &str, last_line: &str| output_on_terminal(binary, site, flags, last_line);
    let site = Site::new("terminal")?;
    let text = output(&site, "--enable-pprof", "Ready to serve client requests.")?;
    let status_page = format!("Status page     http://{}/status", site.client());
    let data_dir = format!("Data directory  {}", site.data_dir().display());
    for part in [
        &status_page,
        &data_dir,
        &format!("Peers           http://{}", site.peer()),
        "I/O backend",
        " warning: --enable-pprof",
    ] {
        assert!(text.contains(part), "the output lacks {part:?}:\n{text}");
    }
    assert!(
        !text.contains("{\"") && !text.contains("single port"),
        "the output has JSON or routine warnings:\n{text}"
    );

    let text = output(&Site::new("terminal")?, "--election-timeout=1", " error: cannot start: ")?;
    assert!(!text.contains("{\""), "the error is printed as JSON:\n{text}");
    for flags in ["--log-level=info", "--log-format=json", "--log-outputs=stderr", "2>&1 | cat"] {
        let text = output(&Site::new("terminal")?, flags, r#""msg":"ready to serve client requests""#)?;
        assert!(!text.contains("Status page"), "with {flags:?}, the log is not only JSON:\n{text}");
    }
    Ok(())
}

/// Returns the number of invalid configurations that were tried.
fn check_config_agrees_with_a_start(binary: &Binary) -> Result<usize> {
    let mut site = Site::new("check-config")?;
    let dir = site.scratch().path().to_owned();
    let authority = CertificateAuthority::new("ours");
    authority.issue("a", &["localhost"]).write(&dir, "a")?;
    authority.issue("b", &["localhost"]).write(&dir, "b")?;
    std::fs::create_dir_all(dir.join("foreign/member"))?;
    std::fs::write(dir.join("foreign/member/file"), "text")?;
    std::fs::write(dir.join("invalid.yaml"), "election-timeout: 1\n")?;
    let run = |command: &[&str], flags: &str| -> Result<(Option<i32>, String)> {
        let own = flags.split(' ').map(|flag| flag.replace("DIR", &dir.display().to_string()));
        let flags: Vec<String> = site.flags().into_iter().chain(own).collect();
        let args: Vec<&str> = command.iter().copied().chain(flags.iter().map(String::as_str)).collect();
        let result = binary.run(&args, HANG_TIMEOUT)?;
        Ok((result.status.code(), result.output.join("\n")))
    };
    let https = format!("--listen-client-urls=https://{}", site.client());

    // The port is in use, so the check would fail if it tried to bind it.
    let (occupied, entries) = (TcpListener::bind(site.client())?, dir.read_dir()?.count());
    for flags in ["--auto-tls", "--cert-file=DIR/a.crt --key-file=DIR/a.key --log-outputs=DIR/log"] {
        let (code, text) = run(&["check-config"], &format!("{https} {flags}"))?;
        assert!(code == Some(0) && text.contains("is valid"), "check-config rejects {flags}:\n{text}");
        assert!(dir.read_dir()?.count() == entries, "check-config {flags} has created a file");
    }
    drop(occupied);

    let files =
        "--cert-file=DIR/a.crt --key-file=DIR/a.key --peer-cert-file=DIR/a.crt --peer-key-file=DIR/a.key";
    for (host, allowed, warns) in [("localhost", "a", false), ("127.0.0.1", "b", true)] {
        let flags =
            format!("{files} --advertise-client-urls=https://{host}:1 --peer-cert-allowed-cn={allowed}");
        let (code, text) = run(&["check-config"], &format!("{https} {flags}"))?;
        let found =
            ["does not cover an advertised URL", "excludes this member"].map(|part| text.contains(part));
        assert!(code == Some(0) && found == [warns; 2], "check-config {flags} printed:\n{text}");
    }

    let invalid = [
        ("--no-such-flag", "no-such-flag"),
        ("--election-timeout=1", "election-timeout"),
        ("--config-file=DIR/invalid.yaml", "election-timeout"),
        ("--config-file=DIR/absent.yaml", "absent.yaml"),
        (&format!("{https} --cert-file=DIR/a.crt --key-file=DIR/b.key"), "b.key"),
        (
            &format!("{https} --cert-file=DIR/a.crt --key-file=DIR/a.key --trusted-ca-file=DIR/absent.crt"),
            "absent.crt",
        ),
        ("--auth-token=jwt,priv-key=DIR/absent.key,sign-method=RS256", "--auth-token=jwt"),
        ("--initial-cluster=other=http://127.0.0.1:1", "local name"),
        ("--initial-cluster=m0=http://u:hunter2@127.0.0.1:1", "[redacted]@127.0.0.1:1"),
        ("--listen-client-urls=http://u:hunter2@no-port", "[redacted]@no-port"),
        ("--data-dir=DIR/foreign", "foreign"),
        ("--log-outputs=DIR/absent/log", "absent/log"),
    ];
    for (flags, reason) in invalid {
        let ((code, text), (start_code, log)) = (run(&["check-config"], flags)?, run(&[], flags)?);
        assert!(
            code == start_code && code != Some(0) && text.contains(reason) && log.contains(reason),
            "with {flags}, check-config ended with {code:?}:\n{text}\nand a start with {start_code:?}:\n{log}"
        );
        assert!(
            !text.contains("hunter2") && !log.contains("hunter2"),
            "a password is revealed:\n{text}\n{log}"
        );
    }
    Ok(invalid.len())
}
