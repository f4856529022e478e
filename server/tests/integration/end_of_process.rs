//! Tests how the process exits after a signal or a last log message, as its parent sees it.
//!
//! Each test runs this test binary again as a child process. An environment variable selects the child's
//! behaviour.

use std::io::{BufRead, BufReader};
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Resource, Rlimit, Signal, kill_process, setrlimit};
use server::process::signals::Signals;
use server::telemetry::logging::{Logger, Options};

const ROLE: &str = "KONTIKI_TEST_ROLE";

/// The entry point of the child process. It does nothing in a normal test run.
///
/// | role | behaviour |
/// |---|---|
/// | `fails` | logs 100 messages and exits with an error |
/// | `panics` | panics on a second thread |
/// | `starting` | waits for a signal without enabling graceful shutdown |
/// | `exits` | waits for a signal and then terminates with it |
/// | `hangs` | waits for a signal and then sleeps forever |
#[test]
fn child() {
    let Ok(role) = std::env::var(ROLE) else { return };
    if role == "fails" {
        let log = Logger::open(&Options::default()).unwrap();
        (0..100).for_each(|n| log.info("before", &[("n", &n)]));
        log.exit("discovery failed", &[("error", &"no")]);
    }
    if role == "panics" {
        setrlimit(Resource::Core, Rlimit { current: Some(0), maximum: Some(0) }).unwrap();
        Logger::open(&Options::default()).unwrap().report_panics();
        std::thread::spawn(|| panic!("on purpose")).join().unwrap_err();
    }
    let signals = Signals::install().unwrap();
    if role != "starting" {
        signals.enable_graceful_shutdown();
    }
    println!("\nready");
    let signal = signals.wait().unwrap();
    println!("\ncaught");
    match role.as_str() {
        "exits" => signal.terminate_process(),
        _ => loop {
            std::thread::sleep(Duration::from_secs(60));
        },
    }
}

struct ChildProcess {
    child: Child,
    lines: BufReader<std::process::ChildStdout>,
}

fn child_as(role: &str) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command.args(["--exact", "end_of_process::child", "--nocapture"]).env(ROLE, role);
    command
}

impl ChildProcess {
    fn start(role: &str) -> ChildProcess {
        let mut child = child_as(role).stdout(Stdio::piped()).spawn().unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap());
        let mut process = ChildProcess { child, lines };
        process.await_line("ready");
        process
    }

    fn await_line(&mut self, expected: &str) {
        let mut line = String::new();
        while line.trim() != expected {
            line.clear();
            assert_ne!(
                self.lines.read_line(&mut line).unwrap(),
                0,
                "the child exited before it printed {expected}"
            );
        }
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).unwrap();
    }

    fn wait(mut self) -> ExitStatus {
        self.child.wait().unwrap()
    }
}

#[test]
fn process_terminates_with_the_signal_that_it_received() {
    for (signal, number) in [(Signal::TERM, 15), (Signal::INT, 2)] {
        let process = ChildProcess::start("exits");
        process.signal(signal);
        assert_eq!(process.wait().signal(), Some(number));
    }
}

/// This is the case while a new member is waiting for its peers during bootstrap.
#[test]
fn signal_before_graceful_shutdown_is_enabled_terminates_immediately() {
    let process = ChildProcess::start("starting");
    process.signal(Signal::TERM);
    assert_eq!(process.wait().signal(), Some(15));
}

#[test]
fn second_signal_terminates_immediately() {
    let mut process = ChildProcess::start("hangs");
    process.signal(Signal::TERM);
    process.await_line("caught");
    process.signal(Signal::INT);
    assert_eq!(process.wait().signal(), Some(2));
}

#[test]
fn last_message_is_written_before_the_process_exits() {
    let output = child_as("fails").output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    let stderr = String::from_utf8(output.stderr).unwrap();
    let lines: Vec<&str> = stderr.lines().filter(|line| line.starts_with('{')).collect();
    assert_eq!(lines.len(), 101);
    assert!(
        lines[100].contains("\"level\":\"error\"") && lines[100].ends_with("\"error\":\"no\"}"),
        "{}",
        lines[100]
    );
}

#[test]
fn panic_is_logged_as_an_error_and_aborts_the_process() {
    let output = child_as("panics").output().unwrap();
    assert_eq!(output.status.signal(), Some(6));
    let message: serde_json::Value = serde_json::from_slice(&output.stderr).unwrap();
    assert_eq!((&message["level"], &message["error"]), (&"error".into(), &"on purpose".into()));
}
