//! Checks that the server falls back to epoll, with a helpful warning, on a host that denies io_uring.
//!
//! Two real restrictions are tested: a seccomp filter like those of container runtimes, and a locked-memory
//! limit of zero. The `process` program runs itself as a launcher ([`restrict_and_exec`]) to install the
//! restriction before it executes the server.

use std::collections::BTreeMap;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, setrlimit};
use rustix::thread::{CapabilitySet, remove_capability_from_bounding_set};
use seccompiler::{BpfProgram, SeccompAction, SeccompFilter, apply_filter};

use crate::differential::build::get;
use crate::harness::client::Client;
use crate::harness::server::{Binary, Server, Site};

use super::{Failure, HANG_TIMEOUT, Verdict, answered, ensure};

/// The first argument that makes the `process` program run [`restrict_and_exec`] instead of a check.
pub const LAUNCHER: &str = "no-io-uring-launcher";

/// The name of each restriction, and text that the server's message about it must contain.
const REFUSALS: [(&str, &str); 2] =
    [("io_uring", "seccomp profile: allow io_uring_setup"), ("memlock", "(ulimit -l, LimitMEMLOCK=")];

/// The beginning of the fallback warning.
const WARNING: &str = "io_uring is not available; falling back to the epoll backend";
/// The files that the warning must refer the operator to.
const CURES: [&str; 3] =
    ["tuning/host/seccomp.json", "tuning/host/kontiki.service", "docs/internals/io-backends.md"];

/// The maximum wait for a server to exit when io_uring is required but unavailable.
const RUN_MAX: Duration = HANG_TIMEOUT;

/// For each restriction, runs the server three times on the same data: unrestricted, restricted, and
/// unrestricted again.
///
/// # Errors
///
/// Fails if the warning is missing or incomplete, if a key is lost, or if the restricted server starts
/// despite `--kontiki-driver=io_uring`.
pub fn run(binary: &Binary) -> Verdict {
    for (refusal, says) in REFUSALS {
        let refused = under(binary, refusal)?;
        let mut site = Site::new("no-io-uring")?;
        for (turn, binary) in [binary, &refused, binary].into_iter().enumerate() {
            let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
            if turn == 1 {
                check_warning(&server.log(), says)?;
            }
            check_keys(&server, turn)?;
            // Kill the server, so that the next run has to recover a WAL written by the other I/O backend.
            site = server.kill()?;
        }
        insist(&refused, says)?;
    }
    Ok(format!(
        "under {} restrictions the server warned, served, and shared its data with an unrestricted server",
        REFUSALS.len()
    ))
}

/// Returns a copy of `binary` that starts under the named restriction.
fn under(binary: &Binary, refusal: &str) -> Result<Binary, Failure> {
    let this = std::env::current_exe()?.display().to_string();
    let launcher = vec![this, LAUNCHER.to_owned(), refusal.to_owned()];
    Ok(Binary { launcher, ..binary.clone() })
}

fn check_warning(log: &[String], says: &str) -> Result<(), Failure> {
    let warning = log.iter().find(|line| line.contains(WARNING));
    let complete =
        warning.is_some_and(|line| line.contains(says) && CURES.iter().all(|cure| line.contains(cure)));
    ensure(complete, || format!("the warning should contain {says:?} and {CURES:?}, but is {warning:?}"))
}

/// Checks that the keys of all earlier runs are present, and writes the key of this run.
fn check_keys(server: &Server, turn: usize) -> Result<(), Failure> {
    let mut client = Client::open(server.client())?;
    for earlier in 0..turn {
        let key = format!("run{earlier}");
        let found = answered(client.range(&get(key.as_str())))?;
        ensure(found.kvs.len() == 1, || format!("{key} is missing in run {turn}"))?;
    }
    let key = format!("run{turn}");
    answered(client.put(key.as_bytes(), b"value"))?;
    Ok(())
}

/// Checks that the server exits with an explanation if `--kontiki-driver=io_uring` forbids the fallback.
fn insist(refused: &Binary, says: &str) -> Result<(), Failure> {
    let site = Site::new("io-uring-required")?;
    let mut flags = site.flags();
    flags.push("--kontiki-driver=io_uring".to_owned());
    let ended = refused.run(&flags.iter().map(String::as_str).collect::<Vec<_>>(), RUN_MAX)?;
    let said =
        ended.output.iter().any(|line| line.contains("--kontiki-driver=io_uring: ") && line.contains(says));
    let code = ended.status.code();
    ensure(code == Some(1) && said, || {
        format!("expected exit code 1 and {says:?}, got {code:?}: {:?}", ended.output)
    })
}

/// Installs a restriction and replaces this process with another program.
///
/// `arguments` are the name of the restriction, the program and its arguments. The function returns only on
/// failure, with an error message.
pub fn refuse_and_exec(arguments: &[String]) -> String {
    let [refusal, program, rest @ ..] = arguments else {
        return "expected a restriction and a program to run".to_owned();
    };
    let refused = match refusal.as_str() {
        "io_uring" => refuse_ring().map_err(|error| error.to_string()),
        "memlock" => refuse_memory().map_err(|error| error.to_string()),
        _ => Err(format!("unknown restriction {refusal}")),
    };
    match refused {
        Ok(()) => Command::new(program).args(rest).exec().to_string(),
        Err(error) => error,
    }
}

fn refuse_ring() -> Result<(), Box<dyn std::error::Error>> {
    let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let rules: BTreeMap<_, _> = calls.into_iter().map(|call| (call, Vec::new())).collect();
    let refuse = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, refuse, std::env::consts::ARCH.try_into()?)?;
    Ok(apply_filter(&BpfProgram::try_from(filter)?)?)
}

fn refuse_memory() -> std::io::Result<()> {
    // The limit does not apply to a process with `CAP_IPC_LOCK`. Dropping the capability fails for an
    // unprivileged process, which does not have it in the first place.
    let _ = remove_capability_from_bounding_set(CapabilitySet::IPC_LOCK);
    Ok(setrlimit(Resource::Memlock, Rlimit { current: Some(0), maximum: Some(0) })?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::harness::scratch::workspace;

    /// Checks the seccomp profile that is shipped for container runtimes. Only rules without conditions on
    /// arguments are considered.
    #[test]
    fn seccomp_profile_allows_io_uring_and_has_no_duplicates() {
        let text = std::fs::read(workspace().join("tuning/host/seccomp.json")).unwrap();
        let profile: serde_json::Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
        let rules = profile["syscalls"].as_array().unwrap();
        let free = rules.iter().filter(|rule| rule["action"] == "SCMP_ACT_ALLOW" && rule["args"].is_null());
        let names: Vec<&str> = free
            .flat_map(|rule| rule["names"].as_array().unwrap())
            .map(|name| name.as_str().unwrap())
            .collect();
        let set: BTreeSet<&str> = names.iter().copied().collect();
        assert_eq!(set.len(), names.len());
        for name in
            ["io_uring_setup", "io_uring_enter", "io_uring_register", "epoll_wait", "fdatasync", "mlock"]
        {
            assert!(set.contains(name), "{name}");
        }
    }
}
