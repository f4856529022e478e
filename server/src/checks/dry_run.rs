//! The checks of a start that can be made without binding a port, contacting a member or writing a file.
//! `kontiki check-config` runs them.

use std::io;
use std::path::Path;

use datadir::{DirState, member_dir};
use net::gocompat::url::Scheme;
use net::tls::expiry::CertificateExpiry;
use rustix::fs::{Access, FsWord, PROC_SUPER_MAGIC, access, statfs};
use rustix::io::Errno;
use rustls::pki_types::UnixTime;

use super::certificate_check::{self, CertificateProblem};
use crate::bootstrap::check_first_start;
use crate::config::Config;
use crate::config::flags::StartupError;
use crate::lifecycle::error::RunError;
use crate::lifecycle::listeners::resolve;
use crate::lifecycle::startup::{check_host, inspect_data_dir, load_jwt, load_tls};
use crate::telemetry::logging::{Logger, Output};
use crate::tls::ExpiryLog;

/// The result of [`dry_run`] for a configuration with which a member would start.
#[derive(Debug)]
pub struct DryRun {
    /// The contents of the data directory.
    pub state: DirState,
    /// Whether the member has no data, and founds a cluster unless the other members know it.
    pub may_found: bool,
    /// The configured certificate that expires first, if there is one.
    pub first_expiry: Option<CertificateExpiry>,
    /// The reasons why TLS connections would fail. They do not prevent a start.
    pub certificate_problems: Vec<CertificateProblem>,
}

/// Checks whether a member could start with `config`. Warnings are written to `log`, except for
/// [`Config::open_port_warnings`], which the caller must report.
///
/// The checks cover the limits of this process, the data directory, the log files, the TLS files, the key for
/// tokens and the listen URLs. For a new member they also cover the clustering flags, which may resolve host names.
///
/// # Errors
///
/// Returns the first error that a start would report.
pub fn dry_run(config: &Config, log: &Logger) -> Result<DryRun, StartupError> {
    tuning::probe::limits::prepare();
    let messages =
        config.deferred_logs.iter().filter(|message| !config.open_port_warnings.contains(&message.msg));
    messages.for_each(|message| message.log(log));
    check(config, log).map_err(RunError::into_startup_error)
}

fn check(config: &Config, log: &Logger) -> Result<DryRun, RunError> {
    for output in config.log.outputs.iter().chain(config.audit.as_ref().map(|audit| &audit.output)) {
        match output {
            Output::File(path) | Output::RotatedFile(path, _) if path.is_dir() => {
                return Err(RunError::NotWritable(path.clone(), io::ErrorKind::IsADirectory.into()));
            }
            Output::File(path) => check_writable(path, 1)?,
            Output::RotatedFile(path, _) => check_writable(path, usize::MAX)?,
            Output::Stderr | Output::Stdout => {}
        }
    }
    check_host(config, log)?;
    let state = inspect_data_dir(config, log)?;
    let mut expiries = Vec::new();
    // Automatic TLS reads no configured file, and loading it would generate a certificate.
    for tls in [&config.peer_tls, &config.client_tls].into_iter().filter(|tls| tls.self_signed.is_none()) {
        if let Some((_, configs)) = load_tls(config, tls, "read the TLS files", log)? {
            expiries.extend(configs.expiries);
        }
    }
    ExpiryLog::default().observe(UnixTime::now().as_secs(), &expiries, log);
    let is_new = matches!(state, DirState::Fresh | DirState::Unfinished);
    let certificate_problems = certificate_check::check(config, is_new, UnixTime::now(), log);
    load_jwt(config, log)?;
    let (clients, peers) = (&config.listen_client_urls, &config.listen_peer_urls);
    for url in
        [clients, &config.listen_client_http_urls, peers, &config.listen_metrics_urls].into_iter().flatten()
    {
        if matches!(url.scheme(), Scheme::Http | Scheme::Https) {
            resolve(url)?;
        }
    }
    let may_found = is_new && check_first_start(config, log).map_err(RunError::Bootstrap)?;
    for dir in config.wal_dir.iter().chain([&member_dir(&config.data_dir)]) {
        check_writable(dir, usize::MAX)?;
    }
    Ok(DryRun {
        state,
        may_found,
        certificate_problems,
        first_expiry: expiries.into_iter().min_by_key(|expiry| expiry.not_after_unix_seconds),
    })
}

/// Checks that `path` can be written, or could be created together with its parents. At most `created_max`
/// components at its end may be missing.
fn check_writable(path: &Path, created_max: usize) -> Result<(), RunError> {
    let check = || {
        let path = std::path::absolute(path)?;
        for existing in path.ancestors().take(created_max.saturating_add(1)) {
            match access(existing, Access::WRITE_OK) {
                Err(Errno::NOENT) => {}
                Ok(()) if existing != path && is_kernel_file_system(existing) => {
                    return Err(io::Error::other("its file system cannot hold new files"));
                }
                result => return Ok(result?),
            }
        }
        Err(Errno::NOENT.into())
    };
    check().map_err(|error| RunError::NotWritable(path.to_owned(), error))
}

/// Returns whether `dir` is in `/proc` or `/sys`, where `access` reports that root may write.
fn is_kernel_file_system(dir: &Path) -> bool {
    const SYSFS_MAGIC: FsWord = 0x6265_6572;
    statfs(dir).is_ok_and(|stat| [PROC_SUPER_MAGIC, SYSFS_MAGIC].contains(&stat.f_type))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_writable_only_if_it_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("file"), "").unwrap();
        for (path, created_max, is_writable) in [
            ("file", 0, true),
            ("a/b", 2, true),
            ("a/b", 1, false),
            ("file/a", 2, false),
            ("/proc/audit.log", 1, false),
            ("/proc/a/audit.log", usize::MAX, false),
            ("/sys/audit.log", 1, false),
        ] {
            assert_eq!(check_writable(&dir.path().join(path), created_max).is_ok(), is_writable, "{path}");
        }
    }
}
