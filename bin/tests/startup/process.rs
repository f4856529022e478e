//! Runs a server process until it is ready or has exited, and sends requests to it.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use client::{Client, Endpoint, block_on};
use net::pb::etcdserverpb::PutRequest;
use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};

/// Returns the path of the server under test: `KONTIKI_BIN` if set, and otherwise the program that Cargo has
/// built for these tests.
pub(crate) fn kontiki() -> String {
    std::env::var("KONTIKI_BIN").unwrap_or_else(|_| env!("CARGO_BIN_EXE_kontiki").to_owned())
}

/// The time after which a server counts as hung. It only keeps a failing test from hanging.
pub(crate) const HANG_TIMEOUT: Duration = Duration::from_secs(120);

/// A server process, which is killed when this value is dropped.
pub(crate) struct Server {
    process: Child,
    /// The address of the first client listener.
    pub address: String,
    lines: Receiver<String>,
    /// The log up to the moment at which the server became ready.
    pub log: String,
    _dir: tempfile::TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            self.lines.iter().for_each(|line| eprintln!("{line}"));
        }
    }
}

impl Server {
    /// Runs `command` with `flags` and a new data directory, and does not wait for it. A flag in `flags`
    /// replaces the default for the data directory or for a URL.
    pub(crate) fn launch(command: Command, flags: &[&str]) -> Server {
        let (output, input) = std::io::pipe().unwrap();
        Server::launch_with_output(command, flags, input.into(), output)
    }

    /// Works like [`Server::launch`], but gives the server a terminal as its standard error.
    pub(crate) fn launch_on_terminal(command: Command, flags: &[&str]) -> Server {
        let options = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
        let output = openpt(options).unwrap();
        unlockpt(&output).unwrap();
        let terminal = ioctl_tiocgptpeer(&output, options).unwrap();
        Server::launch_with_output(command, flags, terminal.into(), File::from(output))
    }

    fn launch_with_output(
        mut command: Command,
        flags: &[&str],
        stderr: Stdio,
        output: impl Read + Send + 'static,
    ) -> Server {
        let dir = tempfile::tempdir().unwrap();
        let process = command
            .arg("--data-dir")
            .arg(dir.path().join("data"))
            .args(["--listen-client-urls=http://127.0.0.1:0", "--advertise-client-urls=http://127.0.0.1:0"])
            .args(["--listen-peer-urls=http://127.0.0.1:0", "--bcrypt-cost=4"])
            .args(flags)
            .stdout(Stdio::null())
            .stderr(stderr)
            .spawn()
            .unwrap();
        let (sender, lines) = channel();
        std::thread::spawn(move || {
            BufReader::new(output).lines().map_while(Result::ok).try_for_each(|line| sender.send(line))
        });
        Server { process, address: String::new(), lines, log: String::new(), _dir: dir }
    }

    /// Works like [`Server::launch`], but returns the server once it is ready, or its output if it refuses to
    /// start.
    pub(crate) fn start(command: Command, flags: &[&str]) -> Result<Server, String> {
        let mut server = Server::launch(command, flags);
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            let line = match server.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => panic!("{flags:?}: the server hangs:\n{}", server.log),
                Err(RecvTimeoutError::Disconnected) => break,
            };
            server.log += &format!("{line}\n");
            if line.contains("serving client traffic")
                && let Some((_, address)) = line.split_once(r#""address":""#)
            {
                server.address = address.trim_end_matches(['"', '}']).to_owned();
                return Ok(server);
            }
        }
        let status = server.process.wait().unwrap();
        let is_refusal = matches!(status.code(), Some(1 | 2)) && !server.log.contains("panicked");
        assert!(is_refusal, "{flags:?}: the server ended with {status}:\n{}", server.log);
        Err(std::mem::take(&mut server.log))
    }

    /// Sends SIGTERM to the server.
    pub(crate) fn terminate(&self) {
        kill_process(Pid::from_child(&self.process), Signal::TERM).unwrap();
    }

    /// Waits for a log line that contains `text`, and returns the lines before it.
    pub(crate) fn read_log_until(&self, text: &str) -> Vec<String> {
        let next = || self.lines.recv_timeout(HANG_TIMEOUT).expect("the server logs the expected line");
        std::iter::repeat_with(next).take_while(|line| !line.contains(text)).collect()
    }

    /// Waits until the server has logged `text`, and returns everything that it has logged so far.
    pub(crate) fn wait_for(&mut self, text: &str) -> &str {
        let deadline = Instant::now() + HANG_TIMEOUT;
        while !self.log.contains(text) {
            let line = self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now()));
            let line = line.unwrap_or_else(|_| panic!("the server did not log {text:?}:\n{}", self.log));
            self.log += &format!("{line}\n");
        }
        &self.log
    }

    /// Stops the server with SIGTERM if it is still running, and returns its whole log.
    pub(crate) fn stop(mut self) -> String {
        self.terminate();
        while let Ok(line) = self.lines.recv_timeout(HANG_TIMEOUT) {
            self.log += &format!("{line}\n");
        }
        std::mem::take(&mut self.log)
    }

    /// Writes a key over gRPC.
    pub(crate) fn put(&self) -> Result<(), String> {
        let client = Client::new(vec![Endpoint::parse(&self.address, false)]);
        let request = PutRequest { key: "key".into(), value: "value".into(), ..PutRequest::default() };
        block_on(client.put(&request)).map(drop).map_err(|error| error.to_string())
    }

    /// Sends a request to the JSON gateway, and returns the whole HTTP response.
    pub(crate) fn post(&self, path: &str, body: &str) -> String {
        self.post_with_headers(path, "", body)
    }

    /// Works like [`Server::post`], but adds `headers`, each of which must end with CRLF.
    pub(crate) fn post_with_headers(&self, path: &str, headers: &str, body: &str) -> String {
        let mut connection = TcpStream::connect(&self.address).unwrap();
        connection.set_read_timeout(Some(HANG_TIMEOUT)).unwrap();
        let head = format!("POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {}", body.len());
        connection.write_all(format!("{head}\r\n{headers}\r\n{body}").as_bytes()).unwrap();
        let mut response = String::new();
        connection.read_to_string(&mut response).unwrap();
        response
    }
}
