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

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok};

/// The first argument that makes the `process` program run [`restrict_and_exec`] instead of a check.
pub const LAUNCHER_ARG: &str = "no-io-uring-launcher";

/// The name of each restriction, and text that the server's message about it must contain.
const RESTRICTIONS: [(&str, &str); 2] =
    [("io_uring", "seccomp profile: allow io_uring_setup"), ("memlock", "(ulimit -l, LimitMEMLOCK=")];

/// The beginning of the fallback warning.
const WARNING: &str = "io_uring is not available; falling back to the epoll backend";
/// The files that the warning must refer the operator to.
const REMEDIES: [&str; 3] =
    ["tuning/host/seccomp.json", "tuning/host/kontiki.service", "docs/guides/tuning.md"];

/// The maximum wait for a server to exit when io_uring is required but unavailable.
const EXIT_TIMEOUT: Duration = HANG_TIMEOUT;

/// For each restriction, runs the server three times on the same data: unrestricted, restricted, and
/// unrestricted again.
pub fn run(binary: &Binary) -> CheckResult {
    for (restriction, expected_text) in RESTRICTIONS {
        let restricted = with_restriction(binary, restriction)?;
        let mut site = Site::new("no-io-uring")?;
        for (run_number, binary) in [binary, &restricted, binary].into_iter().enumerate() {
            let server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
            if run_number == 1 {
                check_warning(&server.log(), expected_text)?;
            }
            check_keys(&server, run_number)?;
            // Kill the server, so that the next run has to recover a WAL written by the other I/O backend.
            site = server.kill()?;
        }
        check_fallback_disabled(&restricted, expected_text)?;
    }
    Ok(format!(
        "under {} restrictions the server warned, served, and shared its data with an unrestricted server",
        RESTRICTIONS.len()
    ))
}

/// Returns a copy of `binary` that starts under the named restriction.
pub(super) fn with_restriction(binary: &Binary, restriction: &str) -> Result<Binary> {
    let this = std::env::current_exe()?.display().to_string();
    let launcher = vec![this, LAUNCHER_ARG.to_owned(), restriction.to_owned()];
    Ok(Binary { launcher, ..binary.clone() })
}

fn check_warning(log: &[String], expected_text: &str) -> Result<()> {
    let warning = log.iter().find(|line| line.contains(WARNING));
    let complete = warning.is_some_and(|line| {
        line.contains(expected_text) && REMEDIES.iter().all(|remedy| line.contains(remedy))
    });
    assert!(complete, "the warning should contain {expected_text:?} and {REMEDIES:?}, but is {warning:?}");
    Ok(())
}

/// Checks that the keys of all earlier runs are present, and writes the key of this run.
fn check_keys(server: &Server, run_number: usize) -> Result<()> {
    let mut client = Client::open(server.client())?;
    for earlier in 0..run_number {
        let key = format!("run{earlier}");
        let found = expect_ok(client.range(&get(key.as_str())))?;
        assert!(found.kvs.len() == 1, "{key} is missing in run {run_number}");
    }
    let key = format!("run{run_number}");
    expect_ok(client.put(key.as_bytes(), b"value"))?;
    Ok(())
}

/// Checks that the server exits with an explanation if `--kontiki-io-backend=io_uring` forbids the fallback.
fn check_fallback_disabled(restricted: &Binary, expected_text: &str) -> Result<()> {
    let site = Site::new("io-uring-required")?;
    let mut flags = site.flags();
    flags.push("--kontiki-io-backend=io_uring".to_owned());
    let exit = restricted.run(&flags.iter().map(String::as_str).collect::<Vec<_>>(), EXIT_TIMEOUT)?;
    let is_reported = exit
        .output
        .iter()
        .any(|line| line.contains("--kontiki-io-backend=io_uring: ") && line.contains(expected_text));
    let code = exit.status.code();
    assert!(
        code == Some(1) && is_reported,
        "expected exit code 1 and {expected_text:?}, got {code:?}: {:?}",
        exit.output
    );
    Ok(())
}

/// Installs a restriction and replaces this process with another program.
///
/// `arguments` are the name of the restriction, the program and its arguments. The function returns only on
/// failure, with an error message.
pub fn restrict_and_exec(arguments: &[String]) -> String {
    let [restriction, program, rest @ ..] = arguments else {
        return "expected a restriction and a program to run".to_owned();
    };
    let restricted = match restriction.as_str() {
        "io_uring" => deny_io_uring().map_err(|error| error.to_string()),
        "memlock" => deny_locked_memory().map_err(|error| error.to_string()),
        "no-ipc-lock" => {
            drop_ipc_lock();
            Ok(())
        }
        _ => Err(format!("unknown restriction {restriction}")),
    };
    match restricted {
        Ok(()) => Command::new(program).args(rest).exec().to_string(),
        Err(error) => error,
    }
}

fn deny_io_uring() -> Result<(), Box<dyn std::error::Error>> {
    let calls = [libc::SYS_io_uring_setup, libc::SYS_io_uring_enter, libc::SYS_io_uring_register];
    let rules: BTreeMap<_, _> = calls.into_iter().map(|call| (call, Vec::new())).collect();
    let deny = SeccompAction::Errno(libc::EPERM.unsigned_abs());
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, deny, std::env::consts::ARCH.try_into()?)?;
    Ok(apply_filter(&BpfProgram::try_from(filter)?)?)
}

/// Makes the limit on locked memory apply, which it does not to a process with `CAP_IPC_LOCK`.
fn drop_ipc_lock() {
    // This fails for an unprivileged process, which does not have the capability in the first place.
    let _ = remove_capability_from_bounding_set(CapabilitySet::IPC_LOCK);
}

fn deny_locked_memory() -> std::io::Result<()> {
    drop_ipc_lock();
    Ok(setrlimit(Resource::Memlock, Rlimit { current: Some(0), maximum: Some(0) })?)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use kontiki_tests::harness::scratch::workspace;

    /// Checks the seccomp profile that is shipped for container runtimes. Only rules without conditions on
    /// arguments are considered.
    #[test]
    fn seccomp_profile_allows_io_uring_and_has_no_duplicates() {
        let text = std::fs::read(workspace().join("tuning/host/seccomp.json")).unwrap();
        let profile: serde_json::Value = serde_json::from_slice(&text).unwrap();
        assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
        let rules = profile["syscalls"].as_array().unwrap();
        let unconditional =
            rules.iter().filter(|rule| rule["action"] == "SCMP_ACT_ALLOW" && rule["args"].is_null());
        let names: Vec<&str> = unconditional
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
