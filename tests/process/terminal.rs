//! Checks what the server prints on a terminal, and that `kontiki check-config` agrees with a start.
//!
//! The terminal is provided by `script` from util-linux.

use std::net::TcpListener;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use rustix::process::{Pid, Signal, kill_process_group};

use kontiki_tests::harness::certificates::CertificateAuthority;
use kontiki_tests::harness::server::{Binary, READY, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::subject;

/// Runs the server with its standard streams on a new terminal until it has printed all `expected` texts, and
/// returns its output. `flags` is shell code.
fn output_on_terminal(site: &Site, flags: &str, expected: &[&str]) -> Result<String> {
    let binary = subject::kontiki()?;
    let words =
        [binary.path.display().to_string()].into_iter().chain(site.flags()).chain(binary.flags.clone());
    let words: Vec<String> = words.map(|word| format!("'{}'", word.replace('\'', r"'\''"))).collect();
    // The shell leads a process group, and stays alive so that its ID cannot be reused.
    let command = format!("echo $$; {} {flags}; sleep 600", words.join(" "));
    let env = Binary::at("env", Path::new("/usr/bin/env"), "install coreutils")?;
    let version = env.run(&["script", "--version"], HANG_TIMEOUT)?;
    ensure!(version.status.success(), "cannot run `script`; install util-linux: {:?}", version.output);
    let mut script =
        env.spawn(["SHELL=/bin/sh", "script", "--quiet", "--flush", "--command", &command, "/dev/null"])?;
    let missing = expected.iter().find(|text| !script.wait_for_line(text, HANG_TIMEOUT));
    let lines = script.lines();
    if let Some(group) = lines.first().and_then(|line| Pid::from_raw(line.trim().parse().ok()?)) {
        kill_process_group(group, Signal::KILL)?;
        script.wait(HANG_TIMEOUT)?;
    }
    let text = lines.join("\n");
    assert_eq!(missing, None, "with {flags:?}, the output lacks a text:\n{text}");
    Ok(text)
}

/// The readable output must include [`READY`], because programs that start etcd on a terminal wait for it.
#[test]
fn start_on_a_terminal_prints_readable_lines() -> Result<()> {
    let site = Site::new("terminal")?;
    let expected = [
        READY,
        &format!("Status page     http://{}/status", site.client()),
        &format!("Data directory  {}", site.data_dir().display()),
        &format!("Peers           http://{}", site.peer()),
        "I/O backend",
        " warning: --enable-pprof",
    ];
    let text = output_on_terminal(&site, "--enable-pprof", &expected)?;
    assert!(
        !text.contains("{\"") && !text.contains("single port"),
        "the output has JSON or routine warnings:\n{text}"
    );
    Ok(())
}

#[test]
fn greeting_escapes_control_characters() -> Result<()> {
    let site = Site::new("terminal")?;
    let flag = format!("'--data-dir={}'\"$(printf '\\033[2J')\"", site.data_dir().display());
    let text = output_on_terminal(&site, &flag, &[READY, "\\u{1b}[2J"])?;
    assert!(!text.contains("\u{1b}[2J"), "the path has reached the terminal unescaped: {text:?}");
    Ok(())
}

#[test]
fn error_on_a_terminal_is_readable() -> Result<()> {
    let text =
        output_on_terminal(&Site::new("terminal")?, "--election-timeout=1", &[" error: cannot start: "])?;
    assert!(!text.contains("{\""), "the error is printed as JSON:\n{text}");
    Ok(())
}

#[test]
fn log_flags_and_pipes_select_json() -> Result<()> {
    for flags in ["--log-level=info", "--log-format=json", "--log-outputs=stderr", "2>&1 | cat"] {
        let text = output_on_terminal(&Site::new("terminal")?, flags, &[&format!(r#""msg":"{READY}""#)])?;
        assert!(!text.contains("Status page"), "with {flags:?}, the log is not only JSON:\n{text}");
    }
    Ok(())
}

/// A site whose directory holds the files that the tests of `check-config` refer to.
struct ConfigSite {
    binary: Binary,
    site: Site,
    dir: PathBuf,
    /// The flag that makes the client port use TLS.
    https: String,
}

impl ConfigSite {
    fn new() -> Result<ConfigSite> {
        let mut site = Site::new("check-config")?;
        let dir = site.scratch().path().to_owned();
        let authority = CertificateAuthority::new("ours");
        std::fs::write(dir.join("ca.crt"), authority.pem())?;
        authority.issue("a", &["localhost"]).write(&dir, "a")?;
        authority.issue("b", &["localhost"]).write(&dir, "b")?;
        std::fs::create_dir_all(dir.join("foreign/member"))?;
        std::fs::write(dir.join("foreign/member/file"), "text")?;
        std::fs::write(dir.join("invalid.yaml"), "election-timeout: 1\n")?;
        let https = format!("--listen-client-urls=https://{}", site.client());
        Ok(ConfigSite { binary: subject::kontiki()?, site, dir, https })
    }

    /// Runs `command` with the site's flags and with `flags`, in which `DIR` stands for the directory.
    /// Returns the exit code and the output.
    fn run(&self, command: &[&str], flags: &str) -> Result<(Option<i32>, String)> {
        let own = flags.split(' ').map(|flag| flag.replace("DIR", &self.dir.display().to_string()));
        let flags: Vec<String> = self.site.flags().into_iter().chain(own).collect();
        let args: Vec<&str> = command.iter().copied().chain(flags.iter().map(String::as_str)).collect();
        let result = self.binary.run(&args, HANG_TIMEOUT)?;
        Ok((result.status.code(), result.output.join("\n")))
    }
}

#[test]
fn check_config_binds_no_port_and_creates_no_file() -> Result<()> {
    let config @ ConfigSite { site, dir, https, .. } = &ConfigSite::new()?;
    // The port is in use, so the command would fail if it tried to bind it.
    let (_occupied, entries) = (TcpListener::bind(site.client())?, dir.read_dir()?.count());
    for flags in ["--auto-tls", "--cert-file=DIR/a.crt --key-file=DIR/a.key --log-outputs=DIR/log"] {
        let (code, text) = config.run(&["check-config"], &format!("{https} {flags}"))?;
        assert!(code == Some(0) && text.contains("is valid"), "check-config rejects {flags}:\n{text}");
        assert_eq!(dir.read_dir()?.count(), entries, "check-config {flags} has created a file");
    }
    Ok(())
}

#[test]
fn check_config_warns_about_names_that_peers_or_clients_may_reject() -> Result<()> {
    let config @ ConfigSite { https, .. } = &ConfigSite::new()?;
    let files = "--cert-file=DIR/a.crt --key-file=DIR/a.key --peer-cert-file=DIR/a.crt \
                 --peer-key-file=DIR/a.key --peer-trusted-ca-file=DIR/ca.crt --listen-peer-urls=https://127.0.0.1:1";
    for (host, allowed) in [("localhost", "a"), ("127.0.0.1", "a"), ("localhost", "b")] {
        let flags =
            format!("{files} --advertise-client-urls=https://{host}:1 --peer-cert-allowed-cn={allowed}");
        let (code, text) = config.run(&["check-config"], &format!("{https} {flags}"))?;
        let expected = [host != "localhost", allowed != "a"];
        let found = ["does not cover an advertised URL", "reject CN=a"].map(|part| text.contains(part));
        assert!(code == Some(0) && found == expected, "check-config {flags} printed:\n{text}");
    }
    Ok(())
}

#[test]
fn check_config_rejects_the_same_configurations_as_a_start() -> Result<()> {
    let config @ ConfigSite { https, .. } = &ConfigSite::new()?;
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
        let ((code, text), (start_code, log)) =
            (config.run(&["check-config"], flags)?, config.run(&[], flags)?);
        assert!(
            code == start_code && code != Some(0) && text.contains(reason) && log.contains(reason),
            "with {flags}, check-config ended with {code:?}:\n{text}\nand a start with {start_code:?}:\n{log}"
        );
        assert!(
            !text.contains("hunter2") && !log.contains("hunter2"),
            "a password is revealed:\n{text}\n{log}"
        );
    }
    Ok(())
}
