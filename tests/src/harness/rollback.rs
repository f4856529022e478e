//! Gives the data directory of a stopped Kontiki member to etcd, with `kontiki migrate rollback`.

use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::harness::server::Binary;

/// The time after which a command is considered to hang. It allows for a large store.
const TIMEOUT: Duration = Duration::from_secs(900);

/// Converts a member's directory for the release of `etcd`. `flags` are those with which `subject` has run the
/// member, apart from its own [`Binary::flags`].
///
/// # Errors
///
/// Fails with the output of the command unless its exit status is 0.
pub fn roll_back(subject: &Binary, etcd: &Binary, flags: &[String]) -> Result<()> {
    let version = minor_version(etcd)?;
    let mut args = vec!["migrate", "rollback", "--etcd-version", &version];
    args.extend(flags.iter().chain(&subject.flags).map(String::as_str));
    let exit = subject.run(&args, TIMEOUT)?;
    ensure!(exit.status.success(), "{args:?} ended with {}:\n{}", exit.status, exit.output.join("\n"));
    Ok(())
}

/// Returns the version of `etcd` without its patch number, such as `3.7`.
///
/// # Errors
///
/// Fails if `etcd` cannot be run, or prints no version.
pub fn minor_version(etcd: &Binary) -> Result<String> {
    let output = etcd.run(&["--version"], TIMEOUT)?.output;
    let version = output.iter().find_map(|line| line.strip_prefix("etcd Version: ")?.rsplit_once('.'));
    Ok(version.with_context(|| format!("etcd has printed no version: {output:?}"))?.0.to_owned())
}
