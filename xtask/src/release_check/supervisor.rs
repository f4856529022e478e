//! Runs the steps of one check with their output in a log file, shows progress, and ends a check that hangs.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use crate::step::Step;

/// The time without output after which a step is considered to hang. It is longer than the limits of the Go
/// test suites, which print nothing until they end, and which explain a hang better.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(45 * 60);

/// The time that the processes of a step get to clean up between SIGTERM and SIGKILL.
const CLEANUP_TIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(300);

/// Variables with which a developer narrows a test down, or lets it rewrite what it expects. A check must not
/// inherit them from the caller's shell.
const DEVELOPER_VARIABLES: [&str; 4] = ["ONLY", "UPDATE_DOCS", "PROPTEST_CASES", "CARGO_TARGET_DIR"];

/// Runs `steps` in order until one fails, writes their output to `log`, and returns whether all succeeded.
///
/// Progress is printed under the check's `name`. A step that cannot be started, or that writes nothing for `silence_max`, has failed.
pub(super) fn run(name: &str, steps: &[Step], log: &Path, silence_max: Duration) -> io::Result<bool> {
    let mut file = File::create(log)?;
    for step in steps {
        writeln!(file, "$ {step}")?;
        let mut command = step.command(&DEVELOPER_VARIABLES);
        // A failed property test would otherwise add a file to the working tree, which ends the run.
        command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        let failure = match command.spawn() {
            Ok(child) => match supervise(name, child, log, silence_max)? {
                Some(status) if status.success() => continue,
                Some(status) => status.to_string(),
                None => format!("no output for {} s", silence_max.as_secs()),
            },
            Err(error) => format!("cannot start: {error}"),
        };
        writeln!(file, "FAILED ({failure}): {step}")?;
        return Ok(false);
    }
    Ok(true)
}

/// Returns the last `count` lines of the file `log`.
pub(super) fn last_lines(log: &Path, count: usize) -> io::Result<Vec<String>> {
    let bytes = fs::read(log)?;
    let text = String::from_utf8_lossy(&bytes);
    let mut lines: Vec<String> =
        text.lines().rev().take(count).map(|line| line.chars().take(200).collect()).collect();
    lines.reverse();
    Ok(lines)
}

/// Waits for `child` and returns its status, or `None` if it was ended because `log` had stopped growing.
fn supervise(
    name: &str,
    mut child: Child,
    log: &Path,
    silence_max: Duration,
) -> io::Result<Option<ExitStatus>> {
    let (mut log_bytes, mut last_output, mut last_progress) = (0, Instant::now(), Instant::now());
    while last_output.elapsed() < silence_max {
        if let Some(status) = child.try_wait()? {
            return Ok(Some(status));
        }
        let bytes = log.metadata()?.len();
        if bytes != log_bytes {
            (log_bytes, last_output) = (bytes, Instant::now());
        }
        if last_progress.elapsed() >= PROGRESS_INTERVAL {
            println!("{name}: still running: {}", last_lines(log, 1)?.concat());
            last_progress = Instant::now();
        }
        thread::sleep(POLL_INTERVAL);
    }

    // The step shares our process group, so that Ctrl-C reaches it. Its processes must therefore be looked
    // up.
    let signal_all = |child: &Child, signal| {
        for process in with_descendants(Pid::from_child(child)) {
            // The process may have exited meanwhile.
            let _ = kill_process(process, signal);
        }
    };
    signal_all(&child, Signal::TERM);
    let deadline = Instant::now() + CLEANUP_TIME;
    while child.try_wait()?.is_none() {
        if Instant::now() >= deadline {
            signal_all(&child, Signal::KILL);
        }
        thread::sleep(POLL_INTERVAL);
    }
    Ok(None)
}

/// Returns `process`, its children, their children, and so on.
fn with_descendants(process: Pid) -> Vec<Pid> {
    let threads =
        fs::read_dir(format!("/proc/{}/task", process.as_raw_nonzero())).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    let children = children.split_whitespace().filter_map(|child| Pid::from_raw(child.parse().ok()?));
    [process].into_iter().chain(children.flat_map(with_descendants)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_steps(steps: &[Step], silence_max: Duration) -> (bool, String) {
        let log = tempfile::NamedTempFile::new().unwrap();
        (run("check", steps, log.path(), silence_max).unwrap(), fs::read_to_string(log.path()).unwrap())
    }

    #[test]
    fn steps_run_until_one_fails() {
        let steps = [Step::new("echo", ["one"]), Step::new("false", []), Step::new("echo", ["two"])];
        let expected = "$ echo one\none\n$ false\nFAILED (exit status: 1): false\n";
        assert_eq!(run_steps(&steps, SILENCE_MAX), (false, expected.to_owned()));
        assert!(run_steps(&steps[..1], SILENCE_MAX).0);
    }

    #[test]
    fn missing_program_is_a_failure() {
        let (passed, log) = run_steps(&[Step::new("kontiki-no-such-program", [])], SILENCE_MAX);
        assert!(!passed && log.contains("cannot start"), "{log}");
    }

    #[test]
    fn silent_step_is_ended() {
        let (passed, log) = run_steps(&[Step::new("sleep", ["600"])], Duration::ZERO);
        assert!(!passed && log.contains("no output for"), "{log}");
    }
}
