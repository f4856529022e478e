//! Assembles the reports of the status endpoints (`service::http::status`).
//!
//! A report is assembled on demand from one `ReplicaStatus` and from the metrics registry, so it adds nothing
//! to the cost of other requests.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use engine::membership::id::is_of_joiner;
use engine::replica::{Condition, Direction, StuckCause, TransferProgress, dispute_advice};
use engine::request::AlarmKind;
use engine::types::{Member, MemberId};
use net::tls::connected::FaultyClient;
use net::tls::expiry::CertificateExpiry;
use net::usage::UsageReport;
use service::http::status::space::{MemberSpace, free_space, next_step};
use service::http::status::{
    AlarmReport, BackupReport, FlagReport, MemberReport, RaftReport, ReceivedBackup, ScrubReport,
    SnapshotReport, StatusReport, StoreReport,
};
use service::rpc::health_report::stuck_report;
use tuning::profile::IoBackendKind;

use super::backups::BackupReports;
use crate::config::Config;
use crate::member_settings::KnownSettings;
use crate::telemetry::logging::{printable, redact_urls};
use crate::telemetry::metrics::{Metrics, MetricsSummary};
use crate::telemetry::space::NAMED_FILLERS_MAX;
use crate::telemetry::status::ReplicaStatus;
use crate::version::{self, EtcdVersion};

/// The data for the status endpoints that is in neither the replica nor the metrics. All threads share it.
pub(crate) struct StatusSource {
    name: String,
    etcd_version: EtcdVersion,
    io_backend: IoBackendKind,
    scrub_interval: Option<Duration>,
    started_at: Instant,
    flags: Vec<FlagReport>,
    backups: Mutex<BackupReports>,
    certificates: Mutex<Vec<CertificateExpiry>>,
    tls_reload_errors: Mutex<Vec<String>>,
    faulty_clients: Mutex<Vec<FaultyClient>>,
    settings: Arc<KnownSettings>,
    has_http_listeners: bool,
    needs_compaction: AtomicBool,
    key_prefix_depth: usize,
}

impl StatusSource {
    /// Describes a member that is starting now, and enforces `quota_bytes`.
    pub(crate) fn new(config: &Config, quota_bytes: Option<u64>, io_backend: IoBackendKind) -> StatusSource {
        StatusSource {
            name: config.name.clone(),
            etcd_version: config.etcd_version,
            io_backend,
            scrub_interval: config.scrub_interval,
            started_at: Instant::now(),
            flags: config.redacted_flags.clone(),
            backups: Mutex::default(),
            certificates: Mutex::default(),
            tls_reload_errors: Mutex::default(),
            faulty_clients: Mutex::default(),
            settings: Arc::new(KnownSettings::new(config, quota_bytes)),
            has_http_listeners: !config.listen_client_http_urls.is_empty(),
            needs_compaction: AtomicBool::new(false),
            key_prefix_depth: config.key_prefix_depth,
        }
    }

    /// Returns the values of the member's flags, without secrets.
    pub(crate) fn flags(&self) -> &[FlagReport] {
        &self.flags
    }

    /// Stores the report of a backup process, which has just arrived.
    pub(crate) fn set_backup(&self, report: BackupReport) {
        let received = ReceivedBackup { report, received_unix_ms: unix_ms() };
        self.backups.lock().unwrap_or_else(PoisonError::into_inner).insert(received);
    }

    /// Replaces the list of the certificate files in use.
    pub(crate) fn set_certificates(&self, certificates: Vec<CertificateExpiry>) {
        *self.certificates.lock().unwrap_or_else(PoisonError::into_inner) = certificates;
    }

    /// Replaces the reasons why the TLS files cannot be reloaded.
    pub(crate) fn set_tls_reload_errors(&self, errors: Vec<String>) {
        *self.tls_reload_errors.lock().unwrap_or_else(PoisonError::into_inner) = errors;
    }

    /// Replaces the list of the connected clients whose certificates need attention.
    pub(crate) fn set_faulty_clients(&self, clients: Vec<FaultyClient>) {
        *self.faulty_clients.lock().unwrap_or_else(PoisonError::into_inner) = clients;
    }

    /// Returns the settings that this member exchanges with its peers.
    pub(crate) fn settings(&self) -> Arc<KnownSettings> {
        Arc::clone(&self.settings)
    }

    /// Adds to `report` the settings of its member, whose ID is `id`, as far as this member, `local_id`, knows them.
    fn with_settings(&self, report: MemberReport, id: MemberId, local_id: MemberId) -> MemberReport {
        let settings =
            if id == local_id { Some(self.settings.own().clone()) } else { self.settings.of_peer(id) };
        let quota_bytes = settings.as_ref().map(|settings| settings.quota_bytes);
        let is_http = |url: &String| url.starts_with("http://") || url.starts_with("https://");
        let http_url = match settings {
            Some(settings) => Some(settings.http_url).filter(is_http),
            // The other member probably has the same flags, with which its client URLs serve only gRPC.
            None if self.has_http_listeners => None,
            None => report.client_urls.iter().find(|url| is_http(url)).cloned(),
        };
        MemberReport { quota_bytes, http_url, ..report }
    }

    /// Records whether the member warns that its history is not being compacted.
    pub(crate) fn set_needs_compaction(&self, needs_compaction: bool) {
        self.needs_compaction.store(needs_compaction, Ordering::Relaxed);
    }

    /// Returns the number of parts of a key that may be shown.
    pub(crate) fn key_prefix_depth(&self) -> usize {
        self.key_prefix_depth
    }

    /// Describes the store in `status`, without what only a backup knows of it.
    pub(crate) fn store_report(&self, status: &ReplicaStatus) -> StoreReport {
        let needs_compaction = self.needs_compaction.load(Ordering::Relaxed);
        let fillers = status.space.fillers.iter().take(NAMED_FILLERS_MAX);
        let store = StoreReport {
            revision: status.revision.0,
            compact_revision: status.compact_revision.0,
            keys: status.keys,
            size_bytes: status.db_size_bytes,
            in_use_bytes: status.db_size_in_use_bytes,
            quota_bytes: status.quota_bytes,
            needs_compaction,
            fillers: fillers.map(|filler| filler.report(self.key_prefix_depth)).collect(),
            remedy: status.space.remedy(needs_compaction),
            ..StoreReport::default()
        };
        let is_disk_full =
            status.conditions.contains(&(status.member_id, Condition::Stuck(StuckCause::DiskFull)));
        let own = MemberSpace { name: printable(self.name.as_bytes()), store, is_disk_full };
        let has_alarm = status.alarms.iter().any(|(_, kind)| *kind == AlarmKind::NoSpace);
        StoreReport { advice: space_advice(&own, has_alarm, status.members.len() > 1), ..own.store }
    }

    /// Builds the report from a `status` that has just been captured.
    pub(crate) fn report(
        &self,
        status: &ReplicaStatus,
        metrics: &Metrics,
        usage: UsageReport,
    ) -> StatusReport {
        let summary = metrics.summary();
        let alarms = status.alarms.iter();
        let member = |member: &Member| {
            self.with_settings(member_report(member, status, &summary), member.id, status.member_id)
        };
        let members = status.members.iter().map(member).collect();
        let voters = &status.raft.conf_state.voters;
        let founding = status.founding.map(|founding| founding.id);
        let backups = self.backups.lock().unwrap_or_else(PoisonError::into_inner);
        StatusReport {
            time_unix_ms: unix_ms(),
            uptime_ms: self.started_at.elapsed().as_millis() as u64,
            name: self.name.clone(),
            member_id: hex(status.member_id),
            cluster_id: hex(status.cluster_id),
            kontiki_version: version::KONTIKI.to_owned(),
            etcd_version: self.etcd_version.release().to_owned(),
            io_backend: self.io_backend.to_string(),
            raft: RaftReport {
                term: status.raft.hard_state.term.0,
                leader_id: status.raft.leader.map(|leader| hex(leader.0)),
                last_index: status.raft.last_index.0,
                commit_index: status.commit_index,
                applied_index: status.applied_index,
                proposals_pending: status.proposals_pending as u64,
                leader_changes: metrics.leader_changes.get(),
                is_recovering: status.raft.recovering,
                voters: voters.len() as u64,
                repairing_voters: voters.iter().filter(|id| is_repairing(**id, status)).count() as u64,
            },
            members,
            shedding: status.shedding.map(stuck_report),
            dispute: status.claimant.map(dispute_advice),
            is_starting: status.is_starting,
            data_loss: status.data_loss,
            alarms: alarms
                .map(|(id, kind)| AlarmReport { member_id: hex(id), kind: kind.name().into() })
                .collect(),
            store: StoreReport {
                // A member that has not caught up may be below any revision.
                fallen_from_revision: backups
                    .fallen_from(founding, status.revision.0, unix_ms())
                    .filter(|_| !status.is_starting && status.data_loss.is_none()),
                ..self.store_report(status)
            },
            reads: summary.reads,
            writes: summary.writes,
            failed_requests: summary.failed_requests,
            wal_syncs: summary.wal_syncs,
            watches: summary.watches,
            usage,
            scrub: ScrubReport {
                interval_seconds: self.scrub_interval.map(|interval| interval.as_secs()),
                progress_permille: status.scrub.progress_permille,
                completed_unix_ms: summary.scrub_completed_unix_ms,
            },
            certificates: self.certificates.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            tls_reload_errors: self.tls_reload_errors.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            faulty_clients: self.faulty_clients.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            is_auth_enabled: status.is_auth_enabled,
            backup: backups.of(founding).cloned(),
        }
    }
}

/// Returns the next step for a member that lacks space. It does not know the sizes and the quotas of its peers, so it
/// leaves the decision to disarm the alarm to `kontiki status`.
fn space_advice(own: &MemberSpace, has_alarm: bool, has_peers: bool) -> Option<String> {
    if has_alarm && has_peers && !own.lacks_room() && !own.is_disk_full {
        return Some("This member has room. Next, run `kontiki status`, which checks the others.".into());
    }
    let step = next_step(std::slice::from_ref(own), has_alarm);
    step.or_else(|| own.store.remedy.map(|_| free_space(&own.store)))
}

/// Returns whether the member `id` has reported that it is repairing or verifying its data. Members in their trial after
/// an import report the same condition, although nothing is wrong with their data.
fn is_repairing(id: MemberId, status: &ReplicaStatus) -> bool {
    !status.is_unverified && status.conditions.contains(&(id, Condition::Repairing))
}

fn member_report(member: &Member, status: &ReplicaStatus, summary: &MetricsSummary) -> MemberReport {
    let follower = status.raft.followers.iter().find(|follower| follower.id == member.id);
    // A new leader starts with a match index of zero, whatever the follower has.
    let match_index = follower.map(|follower| follower.match_index.0).filter(|index| *index > 0);
    let redact = |urls: &[String]| urls.iter().map(|url| redact_urls(url).into_owned()).collect();
    let transfer = status.snapshot_transfers.iter().find(|transfer| match transfer.direction {
        Direction::Send => transfer.peer == member.id,
        Direction::Receive => status.member_id == member.id,
    });
    let condition = status.conditions.iter().find(|(id, _)| *id == member.id);
    MemberReport {
        id: hex(member.id),
        name: member.name.clone(),
        client_urls: redact(&member.client_urls),
        peer_urls: redact(&member.peer_urls),
        http_url: None,
        quota_bytes: None,
        is_learner: member.is_learner,
        is_joining: member.is_learner && is_of_joiner(member.id),
        awaits_promotion: status.learners_awaiting_promotion().any(|id| id == member.id),
        is_connected: member.id == status.member_id || summary.connected_peers.contains(&hex(member.id)),
        is_inactive: status.inactive_followers.contains(&member.id),
        is_repairing: is_repairing(member.id, status),
        is_of_other_founding: summary.peers_of_other_foundings.contains(&hex(member.id)),
        stuck: condition.and_then(|(_, condition)| condition.stuck()).map(stuck_report),
        lag_entries: match_index.map(|index| status.commit_index.saturating_sub(index)),
        snapshot: transfer.map(snapshot_report),
    }
}

fn snapshot_report(transfer: &TransferProgress) -> SnapshotReport {
    SnapshotReport {
        bytes: transfer.bytes,
        size_bytes: transfer.size_bytes,
        elapsed_ms: transfer.started_at.elapsed().as_millis() as u64,
        is_stalled: transfer.is_stalled,
    }
}

fn hex(id: impl std::fmt::LowerHex) -> String {
    format!("{id:x}")
}

fn unix_ms() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64
}
