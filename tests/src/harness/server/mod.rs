//! Runs one etcd-compatible server as a child process.
//!
//! A [`Binary`] names the program, a [`Site`] is the data directory and the ports that a server keeps across
//! restarts, and a [`Server`] is a process running at a site. The server is configured only through etcd's
//! flags, its readiness is detected from its log, and it is stopped by its process ID.

mod child;
mod system_service;

use std::ffi::OsString;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;

use crate::harness::certificates::{self, CertificateAuthority};
use crate::harness::scratch::{Scratch, free_ports, workspace};
use crate::harness::wire::TlsPort;

pub use child::Process;

/// The log message with which a server announces that it accepts requests.
pub const READY: &str = "ready to serve client requests";
/// Time allowed for a server to become ready. It only detects hangs: a debug build on a busy machine needs
/// several seconds.
pub const SERVER_START_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for a server to exit after SIGTERM. It only detects hangs.
pub const SERVER_STOP_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of attempts to start a server. Another process may take a chosen port before the server binds it.
const START_ATTEMPTS: usize = 3;
/// The beginnings of the arguments that a packaged server cannot honour. It has no test-only flags, and it is linked
/// statically.
const NEED_TEST_BUILD: [&str; 5] = [
    "--kontiki-checkpoint-entries",
    "--kontiki-fail-io-uring",
    "--kontiki-record-disk",
    "--kontiki-stall-reads",
    "LD_PRELOAD=",
];

/// A server program and the way to start it.
#[derive(Clone, Debug)]
pub struct Binary {
    /// The name used in reports and in the names of temporary directories.
    pub name: String,
    /// The path of the executable.
    pub path: PathBuf,
    /// Flags that are added whenever the program is started as a server.
    pub flags: Vec<String>,
    /// A wrapper command, such as `nsenter` and its arguments, that must `exec` the executable. Empty if the
    /// executable is started directly.
    pub launcher: Vec<String>,
    /// Whether the program is killed if it makes a system call outside systemd's group `@system-service`. This does not
    /// apply with a launcher other than `env`, which may need such calls itself.
    pub has_system_call_filter: bool,
}

impl Binary {
    /// Returns etcd 3.7: the program `etcd` in `ETCD_DIR` if set, and in `tests/borrowed/bin/etcd37`
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist.
    pub fn etcd() -> Result<Binary, StartError> {
        Binary::etcd_in("ETCD_DIR", "etcd37")
    }

    /// Returns etcd 3.6: the program `etcd` in `ETCD36_DIR` if set, and in `tests/borrowed/bin/etcd36`
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist.
    pub fn etcd_3_6() -> Result<Binary, StartError> {
        Binary::etcd_in("ETCD36_DIR", "etcd36")
    }

    /// Returns etcd 3.5: the program `etcd` in `ETCD35_DIR` if set, and in `tests/borrowed/bin/etcd35`
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist.
    pub fn etcd_3_5() -> Result<Binary, StartError> {
        Binary::etcd_in("ETCD35_DIR", "etcd35")
    }

    /// Returns etcd 3.4: the program `etcd` in `ETCD34_DIR` if set, and in `tests/borrowed/bin/etcd34`
    /// otherwise.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist.
    pub fn etcd_3_4() -> Result<Binary, StartError> {
        Binary::etcd_in("ETCD34_DIR", "etcd34")
    }

    fn etcd_in(variable: &str, release: &str) -> Result<Binary, StartError> {
        let dir = match std::env::var_os(variable) {
            Some(dir) => PathBuf::from(dir),
            None => workspace().join("tests/borrowed/bin").join(release),
        };
        let hint = format!("run tests/borrowed/get-etcd.sh {release}, or set {variable}");
        Binary::at("etcd", &dir.join("etcd"), &hint)
    }

    /// Returns the server under test: `KONTIKI_BIN` if set, and otherwise the more recently built of
    /// `target/release/kontiki` and `target/debug/kontiki`. If `KONTIKI_TEST_BIN` is set too, that program takes the
    /// place of `KONTIKI_BIN` for each process that has a test-only flag or a preloaded library.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist.
    pub fn subject() -> Result<Binary, StartError> {
        let path = match std::env::var_os("KONTIKI_BIN") {
            Some(path) => PathBuf::from(path),
            None => newest_build(),
        };
        Binary::at("kontiki", &path, "run cargo build, or set KONTIKI_BIN")
    }

    /// Returns the program at `path`.
    ///
    /// # Errors
    ///
    /// Returns [`StartError::Missing`] if the file does not exist. The error includes `hint`, which should
    /// tell the user how to get the program.
    pub fn at(name: &str, path: &Path, hint: &str) -> Result<Binary, StartError> {
        if !path.is_file() {
            return Err(StartError::Missing { path: path.to_path_buf(), hint: hint.to_owned() });
        }
        Ok(Binary {
            name: name.to_owned(),
            path: path.to_path_buf(),
            flags: Vec::new(),
            launcher: Vec::new(),
            has_system_call_filter: false,
        })
    }

    /// Returns the same program with `flags` added to each of its starts as a server.
    pub fn with_flags(mut self, flags: &[&str]) -> Binary {
        self.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        self
    }

    /// Returns whether the program identifies itself as Kontiki. Hostile input is sent to no other software.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be run.
    pub fn is_kontiki(&self) -> io::Result<bool> {
        let version = self.run(&["--version"], SERVER_START_TIMEOUT)?.output;
        Ok(version.iter().any(|line| line.starts_with("Kontiki Version:")))
    }

    /// Runs the program with `args` until it exits, and returns its exit status and output.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be spawned, or if it is still running after `limit`. It is then killed.
    pub fn run(&self, args: &[&str], limit: Duration) -> io::Result<ProcessOutput> {
        self.run_with_env(args, &[], limit)
    }

    /// Runs the program like [`Binary::run`], with the additional environment variables `env`.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be spawned, or if it is still running after `limit`. It is then killed.
    pub fn run_with_env(
        &self,
        args: &[&str],
        env: &[(&str, &str)],
        limit: Duration,
    ) -> io::Result<ProcessOutput> {
        let mut command = self.command(args.iter().map(|&arg| arg.into()));
        let mut process = self.spawn_command(command.envs(env.iter().copied()))?;
        let status = process.wait(limit)?.ok_or_else(|| {
            let lines = process.lines().join("\n");
            io::Error::new(io::ErrorKind::TimedOut, format!("still running after {limit:?}: {lines}"))
        })?;
        Ok(ProcessOutput { status, output: process.lines() })
    }

    /// Starts the program with `args` and returns immediately.
    ///
    /// # Errors
    ///
    /// Fails if the program cannot be spawned.
    pub fn spawn(&self, args: impl IntoIterator<Item = impl Into<OsString>>) -> io::Result<Process> {
        self.spawn_command(&mut self.command(args.into_iter().map(Into::into)))
    }

    fn spawn_command(&self, command: &mut Command) -> io::Result<Process> {
        let is_filtered =
            self.has_system_call_filter && self.launcher.first().is_none_or(|program| program == "env");
        if is_filtered { system_service::spawn(command) } else { command.spawn() }.map(Process::new)
    }

    fn executable(&self, args: &[OsString]) -> OsString {
        let mut words =
            args.iter().filter_map(|arg| arg.to_str()).chain(self.launcher.iter().map(String::as_str));
        let needs_test_build = words.any(|word| NEED_TEST_BUILD.iter().any(|start| word.starts_with(start)));
        let is_subject = std::env::var_os("KONTIKI_BIN").is_some_and(|path| self.path == Path::new(&path));
        let test_build = std::env::var_os("KONTIKI_TEST_BIN").filter(|_| is_subject && needs_test_build);
        test_build.unwrap_or_else(|| self.path.clone().into_os_string())
    }

    fn command(&self, args: impl Iterator<Item = OsString>) -> Command {
        let args: Vec<OsString> = args.collect();
        let mut command_line = self.launcher.iter().map(OsString::from).chain([self.executable(&args)]);
        let mut command =
            Command::new(command_line.next().expect("the command line contains at least the executable"));
        command.args(command_line);
        // An inherited variable such as ETCD_NAME would conflict with a flag and prevent the server from
        // starting.
        for (key, _) in std::env::vars_os() {
            if key.to_string_lossy().starts_with("ETCD_") {
                command.env_remove(key);
            }
        }
        command.args(args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

fn newest_build() -> PathBuf {
    let builds = ["release", "debug"].map(|profile| workspace().join("target").join(profile).join("kontiki"));
    let modified = |path: &PathBuf| path.metadata().and_then(|meta| meta.modified()).ok();
    builds.into_iter().max_by_key(modified).expect("there are two candidates")
}

/// The result of a process that exited on its own.
#[derive(Debug)]
pub struct ProcessOutput {
    /// The exit status.
    pub status: ExitStatus,
    /// The lines written to standard output and standard error.
    pub output: Vec<String>,
}

/// An error that prevented a server from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The executable does not exist.
    #[error("{} does not exist: {hint}", path.display())]
    Missing {
        /// The path at which it was expected.
        path: PathBuf,
        /// Advice on how to get it.
        hint: String,
    },
    /// The process exited before it became ready.
    #[error("the server exited during startup with {status}:\n{}", tail(log))]
    Exited {
        /// The exit status.
        status: ExitStatus,
        /// The output of the process. The error message shows only the last lines.
        log: Vec<String>,
    },
    /// The process did not become ready in time.
    #[error("the server was not ready after {limit:?}:\n{}", tail(log))]
    Timeout {
        /// The time that was allowed.
        limit: Duration,
        /// The output of the process. The error message shows only the last lines.
        log: Vec<String>,
    },
    /// An I/O operation failed, such as creating the directory or spawning the process.
    #[error(transparent)]
    Io(#[from] io::Error),
}

fn tail(log: &[String]) -> String {
    log[log.len().saturating_sub(12)..].join("\n")
}

/// The directory and ports of a server. A site outlives the process, so that a restart can use the same ones.
#[derive(Debug)]
pub struct Site {
    scratch: Scratch,
    client: u16,
    peer: u16,
    /// The client port and the flags for the certificates, at a site with TLS.
    tls: Option<Box<(TlsPort, Vec<String>)>>,
}

impl Site {
    /// Creates a site with a new temporary directory and two free ports.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created or no ports are free.
    pub fn new(name: &str) -> io::Result<Site> {
        let [client, peer] = free_ports()?;
        Ok(Site { scratch: Scratch::new(name)?, client, peer, tls: None })
    }

    /// Creates a site in an existing directory, for example one that holds a copied data directory.
    ///
    /// # Errors
    ///
    /// Fails if no ports are free.
    pub fn with_scratch(scratch: Scratch) -> io::Result<Site> {
        let [client, peer] = free_ports()?;
        Ok(Site { scratch, client, peer, tls: None })
    }

    /// Makes clients and peers use mutual TLS, with a certificate from `authority` that identifies no user.
    ///
    /// # Errors
    ///
    /// Fails if the certificates cannot be written.
    pub fn require_tls(&mut self, authority: &CertificateAuthority) -> io::Result<()> {
        let issued = authority.issue("member", &["localhost", "127.0.0.1"]);
        let (files, ca) = (issued.write(self.scratch.path(), "member")?, self.scratch.path().join("ca.crt"));
        std::fs::write(&ca, authority.pem())?;
        let port = TlsPort::register(self.client(), certificates::client(authority, Some(&issued), &["h2"]));
        // The trusted authority alone makes the server require a certificate. It then takes no user from it.
        let flags = [files.mutual_tls_flags(&ca), vec!["--client-cert-auth=false".to_owned()]].concat();
        self.tls = Some(Box::new((port, flags)));
        Ok(())
    }

    /// Returns the URL of the client or peer `address` of this site.
    pub fn url(&self, address: SocketAddr) -> String {
        format!("{}://{address}", if self.tls.is_some() { "https" } else { "http" })
    }

    /// Returns the temporary directory that contains the data directory.
    pub fn scratch(&mut self) -> &mut Scratch {
        &mut self.scratch
    }

    /// Returns the value of `--data-dir`.
    pub fn data_dir(&self) -> PathBuf {
        self.scratch.path().join("data")
    }

    /// Returns the directory that holds the member's files.
    pub fn member_dir(&self) -> PathBuf {
        self.data_dir().join("member")
    }

    /// Returns the client address.
    pub fn client(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.client).into()
    }

    /// Returns the peer address.
    pub fn peer(&self) -> SocketAddr {
        (Ipv4Addr::LOCALHOST, self.peer).into()
    }

    /// Returns the flags that run a single-member cluster at this site.
    pub fn flags(&self) -> Vec<String> {
        let (client, peer) = (self.url(self.client()), self.url(self.peer()));
        let flags = [
            "--name=m0".into(),
            format!("--data-dir={}", self.data_dir().display()),
            format!("--listen-client-urls={client}"),
            format!("--advertise-client-urls={client}"),
            format!("--listen-peer-urls={peer}"),
            format!("--initial-advertise-peer-urls={peer}"),
            format!("--initial-cluster=m0={peer}"),
        ];
        flags.into_iter().chain(self.tls.iter().flat_map(|tls| tls.1.clone())).collect()
    }
}

/// A server process and its site. Dropping it kills the process and deletes the directory.
#[derive(Debug)]
pub struct Server {
    process: Process,
    site: Site,
}

impl Server {
    /// Starts `binary` at a new site with the additional `flags`, and waits until it is ready.
    ///
    /// If a port turns out to be in use, the start is retried with other ports.
    ///
    /// # Errors
    ///
    /// Fails if the site cannot be created, or if the server exits or does not become ready in time.
    pub fn start(binary: &Binary, flags: &[&str]) -> Result<Server, StartError> {
        Server::start_with_authority(binary, flags, None)
    }

    /// Works like [`Server::start`]. With an `authority`, the site [requires TLS](Site::require_tls).
    ///
    /// # Errors
    ///
    /// See [`Server::start`].
    pub fn start_with_authority(
        binary: &Binary,
        flags: &[&str],
        authority: Option<&CertificateAuthority>,
    ) -> Result<Server, StartError> {
        let mut attempt = 1;
        loop {
            let mut site = Site::new(&binary.name)?;
            authority.map(|authority| site.require_tls(authority)).transpose()?;
            match Server::start_at(binary, site, flags) {
                Err((StartError::Exited { log, .. }, _))
                    if attempt < START_ATTEMPTS
                        && log.iter().any(|line| line.contains("address already in use")) =>
                {
                    attempt += 1;
                }
                result => return result.map_err(|(error, _)| error),
            }
        }
    }

    /// Starts `binary` at `site` with the additional `flags`, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the server cannot be spawned, exits, or does not become ready in time. The site is returned
    /// with the error.
    pub fn start_at(binary: &Binary, site: Site, flags: &[&str]) -> Result<Server, (StartError, Site)> {
        match launch(binary, &site, flags) {
            Ok(process) => Ok(Server { process, site }),
            Err(error) => Err((error, site)),
        }
    }

    /// Starts `binary` at `site` without waiting for it to become ready.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn launch(binary: &Binary, site: Site, flags: &[&str]) -> io::Result<Server> {
        Ok(Server { process: spawn(binary, &site, flags)?, site })
    }

    /// Starts `binary` with exactly `args`, ignoring the flags of `site` and of `binary`. Does not wait for
    /// it to become ready.
    ///
    /// # Errors
    ///
    /// Fails if the process cannot be spawned.
    pub fn launch_with_args(binary: &Binary, site: Site, args: &[String]) -> io::Result<Server> {
        Ok(Server { process: binary.spawn(args)?, site })
    }

    /// Kills the server with SIGKILL, starts `binary` at the same site, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the old process cannot be killed or the new one does not become ready.
    pub fn kill_and_restart(&mut self, binary: &Binary) -> Result<(), StartError> {
        self.process.kill()?;
        self.process = launch(binary, &self.site, &[])?;
        Ok(())
    }

    /// Stops the server with SIGTERM, starts `binary` at the same site, and waits until it is ready.
    ///
    /// # Errors
    ///
    /// Fails if the old process does not exit within [`SERVER_STOP_TIMEOUT`] or the new one does not become
    /// ready.
    pub fn restart(&mut self, binary: &Binary) -> Result<(), StartError> {
        if self.process.terminate()?.is_none() {
            let text = format!("{} did not exit within {SERVER_STOP_TIMEOUT:?} of SIGTERM", binary.name);
            return Err(io::Error::new(io::ErrorKind::TimedOut, text).into());
        }
        self.process = launch(binary, &self.site, &[])?;
        Ok(())
    }

    /// Returns the client address.
    pub fn client(&self) -> SocketAddr {
        self.site.client()
    }

    /// Returns the server's directory and ports.
    pub fn site(&self) -> &Site {
        &self.site
    }

    /// Returns the server's process.
    pub fn process(&self) -> &Process {
        &self.process
    }

    /// Returns the process ID.
    pub fn id(&self) -> u32 {
        self.process.id()
    }

    /// Returns all lines that the current process has written so far.
    pub fn log(&self) -> Vec<String> {
        self.process.lines()
    }

    /// Waits up to `limit` for a log line that contains `text`, and returns whether there is one.
    pub fn wait_for_line(&self, text: &str, limit: Duration) -> bool {
        self.process.wait_for_line(text, limit)
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Kills the server with SIGKILL, which gives it no chance to flush anything, and returns its site.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn kill(mut self) -> io::Result<Site> {
        self.process.kill()?;
        Ok(self.site)
    }

    /// Stops the server with SIGTERM and returns its exit status and its site.
    ///
    /// The status is `None` if the process did not exit within [`SERVER_STOP_TIMEOUT`] and was killed.
    ///
    /// # Errors
    ///
    /// Fails if the signal cannot be sent.
    pub fn terminate(mut self) -> io::Result<(Option<ExitStatus>, Site)> {
        let status = self.process.terminate()?;
        Ok((status, self.site))
    }
}

fn launch(binary: &Binary, site: &Site, flags: &[&str]) -> Result<Process, StartError> {
    let mut process = spawn(binary, site, flags)?;
    process.wait_ready(SERVER_START_TIMEOUT)?;
    Ok(process)
}

fn spawn(binary: &Binary, site: &Site, flags: &[&str]) -> io::Result<Process> {
    let args = site.flags().into_iter().chain(binary.flags.iter().cloned());
    binary.spawn(args.chain(flags.iter().map(|&flag| flag.to_owned())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell() -> Binary {
        Binary::at("sh", Path::new("/bin/sh"), "a POSIX shell is needed").unwrap()
    }

    #[test]
    fn run_collects_output_and_exit_status() {
        let result = shell().run(&["-c", "echo out; echo err >&2; exit 3"], SERVER_STOP_TIMEOUT).unwrap();
        assert_eq!(result.status.code(), Some(3));
        let mut output = result.output;
        output.sort();
        assert_eq!(output, ["err", "out"]);
    }

    #[test]
    fn run_kills_a_process_that_exceeds_its_time_limit() {
        let error = shell().run(&["-c", "exec sleep 60"], Duration::from_millis(50)).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[test]
    fn missing_program_error_includes_the_hint() {
        let error = Binary::at("x", Path::new("/nowhere/x"), "build it").unwrap_err();
        assert_eq!(error.to_string(), "/nowhere/x does not exist: build it");
    }
}
