//! The checks of a start that can be made without binding a port, contacting a member or writing a file.
//! `kontiki check-config` runs them.

use std::io;
use std::path::Path;

use net::gocompat::url::Scheme;
use net::tls::expiry::CertificateExpiry;
use net::tls::names::CertNames;
use rustix::fs::{Access, access};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};

use super::error::RunError;
use super::listeners::resolve;
use super::startup::{check_host, inspect_data_dir, load_jwt, load_tls};
use crate::bootstrap::check_cluster_flags;
use crate::config::flags::StartupError;
use crate::config::{ClusterState, Config};
use crate::datadir::{DirState, check_no_member_below, member_dir};
use crate::telemetry::logging::{Logger, Output};
use crate::tls::ExpiryLog;

/// The result of [`dry_run`] for a valid configuration.
#[derive(Debug)]
pub struct DryRun {
    /// The contents of the data directory.
    pub state: DirState,
    /// The configured certificate that expires first, if there is one.
    pub first_expiry: Option<CertificateExpiry>,
}

/// Checks whether a member could start with `config`. Warnings are written to `log`.
///
/// The checks cover the limits of this process, the data directory, the log files, the TLS files, the key for
/// tokens and the listen URLs. For a new member they also cover the clustering flags, which may resolve host names.
///
/// # Errors
///
/// Returns the first error that a start would report.
pub fn dry_run(config: &Config, log: &Logger) -> Result<DryRun, StartupError> {
    tuning::probe::limits::prepare();
    config.deferred_logs.iter().for_each(|message| message.log(log));
    check(config, log).map_err(|error| error.into_startup_error(config))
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
    check_host(config)?;
    let state = inspect_data_dir(config, log)?;
    let mut expiries = Vec::new();
    // Automatic TLS reads no configured file, and loading it would generate a certificate.
    for tls in [&config.peer_tls, &config.client_tls].into_iter().filter(|tls| tls.self_signed.is_none()) {
        if let Some((_, configs)) = load_tls(config, tls, "read the TLS files", log)? {
            expiries.extend(configs.expiries);
        }
    }
    ExpiryLog::default().observe(UnixTime::now().as_secs(), &expiries, log);
    warn_about_names(config, log);
    load_jwt(config, log)?;
    let (clients, peers) = (&config.listen_client_urls, &config.listen_peer_urls);
    for url in
        [clients, &config.listen_client_http_urls, peers, &config.listen_metrics_urls].into_iter().flatten()
    {
        if matches!(url.scheme(), Scheme::Http | Scheme::Https) {
            resolve(url)?;
        }
    }
    if matches!(state, DirState::Fresh | DirState::Unfinished) {
        check_cluster_flags(config, log).map_err(RunError::Bootstrap)?;
        if config.initial_cluster_state == ClusterState::New {
            check_no_member_below(&config.data_dir).map_err(RunError::data_dir)?;
        }
    }
    for dir in config.wal_dir.iter().chain([&member_dir(&config.data_dir)]) {
        check_writable(dir, usize::MAX)?;
    }
    Ok(DryRun {
        state,
        first_expiry: expiries.into_iter().min_by_key(|expiry| expiry.not_after_unix_seconds),
    })
}

/// Warns if clients or peers are likely to reject the names in the member's certificates. These are not errors,
/// because a proxy may present another certificate, and the other members may allow other names.
fn warn_about_names(config: &Config, log: &Logger) {
    let peer = &config.peer_tls;
    for (file, urls) in [
        (&config.client_tls.cert_file, &config.advertise_client_urls),
        (&peer.cert_file, &config.initial_advertise_peer_urls),
    ] {
        let Ok(certificate) = CertificateDer::from_pem_file(file) else { continue };
        let names = CertNames::of(&certificate);
        for url in urls.iter().filter(|url| url.scheme() == Scheme::Https) {
            if let Ok(host) = ServerName::try_from(url.host())
                && let Err(error) = names.check_host(&host)
            {
                log.warn(
                    "the certificate does not cover an advertised URL; add the host to its alternative names",
                    &[("file", file), ("error", &error.to_string())],
                );
            }
        }
    }
    let file = if peer.client_cert_file.is_empty() { &peer.cert_file } else { &peer.client_cert_file };
    if let Ok(certificate) = CertificateDer::from_pem_file(file)
        && let Err(error) = peer.allowed.check(&certificate)
    {
        log.warn(
            "--peer-cert-allowed-cn or --peer-cert-allowed-hostname excludes this member's own certificate, so \
             members with the same flag will reject it",
            &[("file", file), ("common-name", &error.names.common_name)],
        );
    }
}

/// Checks that `path` can be written, or could be created together with its parents. At most `created_max`
/// components at its end may be missing.
fn check_writable(path: &Path, created_max: usize) -> Result<(), RunError> {
    let check = || {
        let path = std::path::absolute(path)?;
        let mut results =
            path.ancestors().take(created_max.saturating_add(1)).map(|dir| access(dir, Access::WRITE_OK));
        let found = results.find(|result| *result != Err(rustix::io::Errno::NOENT));
        found.unwrap_or(Err(rustix::io::Errno::NOENT)).map_err(io::Error::from)
    };
    check().map_err(|error| RunError::NotWritable(path.to_owned(), error))
}
