//! Predicts whether a member can be switched from etcd, while etcd is still serving. `kontiki migrate check`
//! prints the results.
//!
//! Once a majority has been switched, the way back costs a second pause. These checks find what would otherwise
//! fail only then. They change nothing. The configuration is checked by `dry_run`, and the data by the code
//! of the import. `members` contacts the peer URLs, `proxy` looks for an HTTP proxy in front of them, and `quorum`
//! works out which server has a majority after the switch.

mod members;
mod proxy;
mod quorum;
mod report;

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use client::HttpResponse;
use datadir::{DataDirError, DirState, member_dir};
use migration::import::{DatabaseSummary, ImportError, ImportPreview, QuotaUsage, check_snap_is_movable};
use migration::rehearsal::{DirectoryUse, Unfit, predict_switch, recorded_difference};
use net::gocompat::url::Url;
use net::tls::expiry::ExpiryState;
use rustls::pki_types::UnixTime;
use tuning::probe::{limits, ring};
use tuning::profile::IoBackendKind;

pub use self::report::{CheckResult, CheckStatus, ReportCheck};
use super::dry_run::{DryRun, dry_run};
use super::etcd_probe::EtcdProbe;
use crate::config::Config;
use crate::config::flags::{FURTHER_DOCUMENTS, LogField, UNKNOWN_KEY};
use crate::lifecycle::error::RunError;
use crate::lifecycle::settings::apply_limits;
use crate::telemetry::logging::Logger;

/// The programs that read or delete etcd's own files, by the end of the data directory that they give etcd.
const MANAGERS: [(&str, &str); 4] = [
    ("data/new.etcd", "Gardener's etcdbrctl"),
    ("k3s/server/db/etcd", "k3s"),
    ("rke2/server/db/etcd", "RKE2"),
    ("k0s/etcd", "k0s"),
];

/// The percentage of the quota at which a store fails the check. It is lower than that of the import, because the
/// store grows until the switch, and a refused import prolongs the pause.
const QUOTA_PERCENT_MAX: u64 = 90;

/// Checks whether the etcd member that runs with `config` can be switched to Kontiki, and passes each result
/// to `report`. A check is left out if one that it depends on has failed. The warnings that a start would log
/// are written to `log`.
///
/// The call blocks while it reads the whole database, and while it waits for the members to respond.
pub fn check_migration(config: &Config, log: &Logger, report: ReportCheck<'_>) {
    let directory = check_directory(config);
    let is_etcd = directory.status != CheckStatus::Failed;
    report(directory);
    if !is_etcd {
        return;
    }
    check_config_file(config, report);
    // These ports are just as open under etcd, so they are no reason against the switch.
    config.open_port_warnings.iter().for_each(|warning| report(CheckResult::warning("Flags", warning)));
    match dry_run(config, log) {
        Ok(found) => {
            report(check_flags(config));
            check_certificates(&found, report);
        }
        Err(failure) => report(CheckResult::failed("Flags", failure.cause())),
    }
    report(check_owner(&config.data_dir));
    report(check_file_system(&config.data_dir));
    if let Some(manager) = manager_of(&config.data_dir) {
        let detail = format!(
            "{manager} uses a data directory of this name. It reads etcd's own files, and can delete or \
             replace Kontiki's; do not switch a member that it manages"
        );
        report(CheckResult::failed("Manager", detail));
    }
    let preview = check_data(config, report);
    let summary = preview.as_ref().and_then(|preview| check_rows(config, preview, report));
    let responses = preview.as_ref().map(|preview| members::check(config, preview, summary, log, report));
    if let Some(preview) = &preview {
        check_in_use(config, preview, responses.as_deref().unwrap_or_default(), report);
    }
    check_rehearsal(config, preview.is_some(), report);
    let members = preview.iter().flat_map(ImportPreview::members);
    let environment = proxy::ProxyEnvironment::read(|name| std::env::var(name).ok());
    proxy::check(config, members, &responses.unwrap_or_default(), &environment, report);
}

fn check_directory(config: &Config) -> CheckResult {
    const SUBJECT: &str = "Data directory";
    let dir = config.data_dir.display();
    let problem = match datadir::inspect(&config.data_dir, config.wal_dir.as_deref()).map(|found| found.state)
    {
        Ok(DirState::Etcd) if migration::import::is_owned_by_etcd(&config.data_dir) => {
            return CheckResult::passed(SUBJECT, format!("{dir} holds an etcd member"));
        }
        Ok(DirState::Etcd) => format!(
            "an import or a rollback of {dir} was interrupted; start Kontiki, or run `kontiki migrate rollback`"
        ),
        Ok(DirState::Initialized(_)) => {
            format!("{dir} already holds a Kontiki member; run this check on the nodes that still have etcd")
        }
        Ok(DirState::Fresh | DirState::Unfinished) => {
            match datadir::check_no_member_nearby(&config.data_dir) {
                Err(DataDirError::MemberBelow(_, other) | DataDirError::LengthenedPath(_, other)) => {
                    format!("{dir} holds no member, but {} does; set --data-dir to that", other.display())
                }
                _ => format!("{dir} holds no member; give this command etcd's flags and ETCD_* variables"),
            }
        }
        Err(error) => error.to_string(),
    };
    CheckResult::failed(SUBJECT, problem)
}

/// etcd's open connections outlive its certificates, but the switch makes new ones.
fn check_certificates(found: &DryRun, report: ReportCheck<'_>) {
    const SUBJECT: &str = "Certificates";
    let (problems, now) = (&found.certificate_problems, UnixTime::now().as_secs());
    problems.iter().for_each(|problem| report(CheckResult::failed(SUBJECT, problem)));
    if let Some(expiry) = found.first_expiry.as_ref().filter(|_| problems.is_empty()) {
        report(match expiry.state(now) {
            ExpiryState::Valid => CheckResult::passed(SUBJECT, expiry.describe(now)),
            _ => CheckResult::warning(SUBJECT, expiry.describe(now)),
        });
    }
}

/// Reports the parts of the configuration file that are ignored.
fn check_config_file(config: &Config, report: ReportCheck<'_>) {
    for message in &config.deferred_logs {
        if [UNKNOWN_KEY, FURTHER_DOCUMENTS].contains(&message.msg.as_str()) {
            let fields = message.fields.iter().filter_map(|(name, value)| match value {
                LogField::Text(text) => Some(format!("; {name}: {text}")),
                LogField::List(_) => None,
            });
            report(CheckResult::warning("Flags", message.msg.clone() + &fields.collect::<String>()));
        }
    }
}

/// Makes the checks of the flags that `dry_run` leaves out.
fn check_flags(config: &Config) -> CheckResult {
    const SUBJECT: &str = "Flags";
    if config.force_new_cluster {
        return CheckResult::failed(SUBJECT, "--force-new-cluster would remove the other members; remove it");
    }
    if config.io_backend == Some(IoBackendKind::IoUring)
        && let Err(error) = ring::allowed().and_then(|()| limits::check_memlock(limits::memlock_bytes()))
    {
        return CheckResult::failed(SUBJECT, RunError::UringUnavailable(error.0));
    }
    CheckResult::passed(SUBJECT, "Kontiki accepts the flags and the files that they name")
}

/// The other checks use the permissions of this process, so they hold only for a server of the same user.
fn check_owner(data_dir: &Path) -> CheckResult {
    const SUBJECT: &str = "Owner";
    let (member, user) = (member_dir(data_dir), rustix::process::geteuid().as_raw());
    match member.metadata().map(|metadata| metadata.uid()) {
        Ok(owner) if owner == user => {
            CheckResult::passed(SUBJECT, format!("the data belongs to the current user, {user}"))
        }
        Ok(owner) => CheckResult::warning(
            SUBJECT,
            format!(
                "the data belongs to user {owner}, but user {user} runs this check; make sure that Kontiki's \
                 user can write to the data and read the TLS files"
            ),
        ),
        Err(error) => CheckResult::failed(SUBJECT, DataDirError::Io(member, "find the owner of", error)),
    }
}

fn check_file_system(data_dir: &Path) -> CheckResult {
    const SUBJECT: &str = "File system";
    match check_snap_is_movable(data_dir) {
        Ok(()) => CheckResult::passed(SUBJECT, "member/snap is not a mount point"),
        Err(error) => CheckResult::failed(SUBJECT, error),
    }
}

/// Returns the program whose conventions the path of `data_dir` follows, if it is unsafe with Kontiki.
fn manager_of(data_dir: &Path) -> Option<&'static str> {
    MANAGERS.iter().find(|(path, _)| data_dir.ends_with(path)).map(|(_, name)| *name)
}

/// Checks the WAL, the version and the membership as the import does. Returns the member if they are accepted.
fn check_data(config: &Config, report: ReportCheck<'_>) -> Option<ImportPreview> {
    let preview = match ImportPreview::read(&config.data_dir, config.wal_dir.as_deref(), apply_limits(config))
    {
        Ok(preview) => preview,
        Err(error) => {
            let is_version = matches!(error, ImportError::Version(..) | ImportError::Downgrade(_));
            report(CheckResult::failed(if is_version { "etcd version" } else { "Raft state" }, error));
            return None;
        }
    };
    let version =
        Some(preview.cluster_version()).filter(|version| !version.is_empty()).unwrap_or("not recorded");
    report(CheckResult::passed(
        "etcd version",
        format!("the cluster version is {version}, and no downgrade is enabled"),
    ));
    if !["3.6.", "3.7."].iter().any(|release| version.starts_with(release)) {
        let detail = "after the trial, the way back leads only to etcd 3.6 or 3.7, and not to 3.5";
        report(CheckResult::warning("etcd version", detail));
    }
    let (member, cluster) = (preview.member_id(), preview.cluster_id());
    report(CheckResult::passed(
        "Raft state",
        format!("the import accepts member {member:x} of cluster {cluster:x}"),
    ));
    preview.warnings().iter().for_each(|warning| report(CheckResult::warning("Raft state", warning)));
    Some(preview)
}

/// Checks that the files are those of the running member. `responses` are those from the members' peer URLs.
fn check_in_use(
    config: &Config,
    preview: &ImportPreview,
    responses: &[(Url, HttpResponse)],
    report: ReportCheck<'_>,
) {
    const SUBJECT: &str = "Data directory";
    let Some(member) = preview.members().find(|member| member.id == preview.member_id()) else { return };
    let (dir, probe) = (config.data_dir.display(), EtcdProbe::new(config));
    let mut peer_urls = member.peer_urls.iter().filter_map(|url| Url::parse(url).ok());
    let is_running = peer_urls.any(|url| responses.iter().any(|(reached, _)| *reached == url));
    report(match preview.check_in_use(&|| probe.ask(member)) {
        Ok(DirectoryUse::InUse) => CheckResult::passed(SUBJECT, format!("the running etcd uses {dir}")),
        Ok(DirectoryUse::Abandoned(evidence)) => {
            CheckResult::failed(SUBJECT, format!("etcd does not use {dir}: {evidence}"))
        }
        // The check of the members has reported that this one is down.
        Ok(DirectoryUse::Unknown | DirectoryUse::Doubtful) if !is_running => return,
        Ok(DirectoryUse::Unknown | DirectoryUse::Doubtful) => CheckResult::warning(
            SUBJECT,
            format!(
                "cannot tell whether etcd uses {dir}, because it writes nothing there, and its /metrics give no \
                 commit index; run this check while a client writes"
            ),
        ),
        Err(error) => CheckResult::failed(SUBJECT, error),
    });
}

/// Reports a difference that a rehearsal has found. Otherwise it reports whether the switch would use a prepared store, if
/// the member `is_importable`.
fn check_rehearsal(config: &Config, is_importable: bool, report: ReportCheck<'_>) {
    const SUBJECT: &str = "Rehearsal";
    if let Some(difference) = recorded_difference(&config.data_dir) {
        let detail = format!(
            "the prepared store differs from etcd's database: {difference}; run `kontiki migrate prepare` with these \
             flags for advice"
        );
        return report(CheckResult::failed(SUBJECT, detail));
    } else if !is_importable {
        return;
    }
    let in_full = |reason| format!("the switch would import in full, because {reason}");
    report(match predict_switch(&config.data_dir, config.wal_dir.as_deref(), apply_limits(config)) {
        Ok(Ok(compared)) => CheckResult::passed(
            SUBJECT,
            format!("the switch would use the prepared store, which is at entry {}", compared.index),
        ),
        Ok(Err(reason @ Unfit::Absent)) => CheckResult::passed(SUBJECT, in_full(reason)),
        Ok(Err(reason @ Unfit::TooLarge(_))) => CheckResult::warning(
            SUBJECT,
            in_full(reason) + "; start Kontiki with a larger --quota-backend-bytes",
        ),
        Ok(Err(reason)) => CheckResult::warning(
            SUBJECT,
            in_full(reason) + "; run `kontiki migrate prepare --follow` with these flags until the switch",
        ),
        Err(error) => CheckResult::warning(SUBJECT, error),
    });
}

fn check_rows(config: &Config, preview: &ImportPreview, report: ReportCheck<'_>) -> Option<DatabaseSummary> {
    const SUBJECT: &str = "Database";
    let mebibytes = |bytes: u64| bytes.div_ceil(1 << 20);
    let checked = preview.check_database();
    let summary = checked.map_err(|error| report(CheckResult::failed(SUBJECT, error))).ok()?;
    let size = mebibytes(summary.size_bytes);
    report(CheckResult::passed(SUBJECT, format!("the import accepts its contents of {size} MiB")));
    summary.warnings.iter().for_each(|warning| report(CheckResult::warning(SUBJECT, warning)));
    if summary.has_alarm {
        let detail = "an alarm stops the writes; see `etcdctl alarm list`, remove its cause, and disarm it";
        report(CheckResult::failed(SUBJECT, detail));
    }
    let usage = QuotaUsage { store_bytes: summary.store_bytes, quota_bytes: config.quota_backend_bytes };
    report(match usage.percent() {
        QUOTA_PERCENT_MAX.. => CheckResult::failed("Quota", usage),
        _ if usage.deserves_warning() => CheckResult::warning("Quota", usage),
        _ => CheckResult::passed("Quota", format!("the store of {} MiB fits", mebibytes(usage.store_bytes))),
    });
    report(match preview.check_space(summary.size_bytes.max(summary.store_bytes)) {
        Ok((needed, false)) => CheckResult::unchecked(
            "Free space",
            format!(
                "the import needs about {} MiB, and the file system does not report its free space",
                mebibytes(needed)
            ),
        ),
        Ok((needed, true)) => CheckResult::passed(
            "Free space",
            format!("the import needs about {} MiB, which are free", mebibytes(needed)),
        ),
        Err(error) => CheckResult::failed("Free space", error),
    });
    Some(summary)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_is_recognized_by_its_default_directory() {
        for (dir, manager) in [
            ("/var/etcd/data/new.etcd", Some("Gardener's etcdbrctl")),
            ("/var/lib/rancher/rke2/server/db/etcd/", Some("RKE2")),
            ("/var/lib/k0s/etcd", Some("k0s")),
            ("/var/lib/etcd", None),
            ("/bitnami/etcd/data", None),
            ("new.etcd", None),
        ] {
            assert_eq!(manager_of(Path::new(dir)), manager, "{dir}");
        }
    }
}
