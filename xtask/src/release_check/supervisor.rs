//! Runs the steps of one check with their output in a log file, shows progress, and ends a check that hangs.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};

use super::results::Outcome;
use crate::step::Step;

/// The time without output after which a step is considered to hang. It is longer than the limits of the Go
/// test suites, which print nothing until they end, and which explain a hang better.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(45 * 60);

/// The longest silence of a step in the background, which may get little CPU time for a long while.
pub(super) const BACKGROUND_SILENCE_MAX: Duration = Duration::from_secs(150 * 60);

/// The time that the processes of a step get to clean up between SIGTERM and SIGKILL.
const CLEANUP_TIME: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(300);

/// Variables with which a developer narrows a test down, or lets it rewrite what it expects. A check must not
/// inherit them from the caller's shell.
const DEVELOPER_VARIABLES: [&str; 7] = [
    "ONLY",
    "UPDATE_DOCS",
    "PROPTEST_CASES",
    "CARGO_TARGET_DIR",
    "KONTIKI_TEST_FLAGS",
    "KONTIKI_TEST_MINUTES",
    "KONTIKI_TEST_BACKUP_MB",
];

/// Runs `steps` in order until one fails, writes their output to `log`, and returns the outcome.
///
/// Progress is printed under the check's `name`. A step that cannot be started, or that writes nothing for
/// `silence_max`, has failed.
pub(super) fn run(name: &str, steps: &[Step], log: &Path, silence_max: Duration) -> io::Result<Outcome> {
    let (mut file, start, mut cpu_time) = (File::create(log)?, Instant::now(), Duration::ZERO);
    let mut passed = true;
    for step in steps {
        writeln!(file, "$ {step}")?;
        let mut command = step.command(&DEVELOPER_VARIABLES);
        // A failed property test would otherwise add a file to the working tree, which ends the run.
        command.env("PROPTEST_DISABLE_FAILURE_PERSISTENCE", "1");
        // Each crate is compiled once, so the data for incremental builds would only cost time and space.
        command.env("CARGO_INCREMENTAL", "0");
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file.try_clone()?);
        let failure = match command.spawn() {
            Ok(child) => match supervise(name, child, log, silence_max, &mut cpu_time)? {
                Some(status) if status.success() => continue,
                Some(status) => status.to_string(),
                None => format!("no output for {} s", silence_max.as_secs()),
            },
            Err(error) => format!("cannot start: {error}"),
        };
        writeln!(file, "FAILED ({failure}): {step}")?;
        passed = false;
        break;
    }
    Ok(Outcome { passed, seconds: start.elapsed().as_secs(), cpu_seconds: cpu_time.as_secs() })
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

/// Waits for `child` and returns its status, or `None` if it was ended because `log` had stopped growing. If it ends
/// by itself, its CPU time is added to `cpu_time`.
fn supervise(
    name: &str,
    mut child: Child,
    log: &Path,
    silence_max: Duration,
    cpu_time: &mut Duration,
) -> io::Result<Option<ExitStatus>> {
    let (mut log_bytes, mut last_output, mut last_progress) = (0, Instant::now(), Instant::now());
    while last_output.elapsed() < silence_max {
        // The child stays a zombie until its times have been read.
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        if waitid(WaitId::Pid(Pid::from_child(&child)), options)?.is_some() {
            *cpu_time += read_cpu_time(&fs::read_to_string(format!("/proc/{}/stat", child.id()))?);
            return child.wait().map(Some);
        }
        let bytes = log.metadata()?.len();
        if bytes != log_bytes {
            log_bytes = bytes;
            last_output = Instant::now();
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

/// Returns the CPU time of a process and of the descendants that have been waited for, given its `/proc/PID/stat`.
fn read_cpu_time(stat: &str) -> Duration {
    // Fields 14 to 17 are utime, stime, cutime and cstime. Field 2 is the name, which may contain spaces.
    let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(4);
    let ticks: u64 = fields.filter_map(|field| field.parse::<u64>().ok()).sum();
    Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second())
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
        (
            run("check", steps, log.path(), silence_max).unwrap().passed,
            fs::read_to_string(log.path()).unwrap(),
        )
    }

    #[test]
    fn steps_run_until_one_fails() {
        let steps = [Step::new("echo", ["one"]), Step::new("false", []), Step::new("echo", ["two"])];
        let expected = "$ echo one\none\n$ false\nFAILED (exit status: 1): false\n";
        assert_eq!(run_steps(&steps, SILENCE_MAX), (false, expected.to_owned()));
        assert!(run_steps(&steps[..1], SILENCE_MAX).0);
    }

    #[test]
    fn cpu_time_includes_that_of_the_children() {
        let second = rustix::param::clock_ticks_per_second();
        let stat = format!("7 (a) b) Z 1 7 7 0 -1 4 90 80 70 60 {second} {second} {second} {second} 20 0 1");
        assert_eq!(read_cpu_time(&stat), Duration::from_secs(4));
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
