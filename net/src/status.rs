//! The JSON documents of the status endpoints.
//!
//! Member IDs and the cluster ID are hexadecimal strings, because JavaScript cannot represent every 64-bit
//! number. Times are milliseconds since the Unix epoch. Counters are totals since the process started, so a
//! reader computes a rate from two reports. A reader ignores fields that it does not know.

use serde::{Deserialize, Serialize};

use crate::pb::member_health::StuckReport;
use crate::tls::connected::{CertificateFault, FaultyClient};
use crate::tls::expiry::CertificateExpiry;
use crate::usage::UsageReport;

/// The number of committed entries that a member must lack to be reported as behind. A learner that lacks fewer has
/// caught up. The status page has the same number.
pub const LAG_WARNING_ENTRIES: u64 = 10_000;

/// The state of one member at one moment, as served by `GET /status/data`. It contains no values of keys.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct StatusReport {
    /// The time of the report by the member's clock.
    pub time_unix_ms: u64,
    /// The time since the member started, by a clock that cannot be set. Use it to compute rates.
    pub uptime_ms: u64,
    /// The name of this member.
    pub name: String,
    /// The ID of this member.
    pub member_id: String,
    /// The ID of the cluster.
    pub cluster_id: String,
    /// The release of Kontiki.
    pub kontiki_version: String,
    /// The etcd release that the member presents to clients.
    pub etcd_version: String,
    /// The I/O backend: `io_uring` or `epoll`.
    pub io_backend: String,
    /// This member's part in the consensus.
    pub raft: RaftReport,
    /// All members, including this one, in ascending order of ID.
    pub members: Vec<MemberReport>,
    /// The reason why this member sends its clients to the other members, if it does.
    pub shedding: Option<StuckReport>,
    /// The advice for the operator, if the cluster serves no keys because a member has the data of an earlier founding.
    pub dispute: Option<String>,
    /// Whether this member serves no keys yet, because it has not caught up since it started.
    pub is_starting: bool,
    /// The data that this member has lost, until another member has supplied it.
    pub data_loss: Option<DataLoss>,
    /// The active alarms of all members.
    pub alarms: Vec<AlarmReport>,
    /// The size of the store.
    pub store: StoreReport,
    /// The durations of the ranges and read-only transactions that this member has served.
    pub reads: HistogramReport,
    /// The durations of the other requests in `etcd_server_request_duration_seconds`, which are mostly writes.
    /// Logins and other requests that hash a password are left out.
    pub writes: HistogramReport,
    /// The number of `reads` and `writes` that failed.
    pub failed_requests: u64,
    /// The durations of the operations that made a WAL block durable.
    pub wal_syncs: HistogramReport,
    /// The watches that this member serves.
    pub watches: WatchReport,
    /// The busiest clients and key prefixes of this member during the last few seconds.
    pub usage: UsageReport,
    /// The background verification of the data on disk.
    pub scrub: ScrubReport,
    /// The latest report about a backup of this member's founding, or `None` if there has been none since the member
    /// started.
    pub backup: Option<ReceivedBackup>,
    /// The expiry of each certificate file, in the version that the member has loaded.
    pub certificates: Vec<CertificateExpiry>,
    /// The reasons why the TLS files on disk cannot be reloaded, each of which names its files.
    pub tls_reload_errors: Vec<String>,
    /// The connected clients whose certificates need attention, most urgent first and at most five.
    pub faulty_clients: Vec<FaultyClient>,
    /// Whether authentication is enabled.
    pub is_auth_enabled: bool,
}

/// The kind of data that a member has lost. The names are those of the label `kind` of `kontiki_repair_in_progress`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DataLoss {
    /// Entries or votes are lost, as they also are with an empty data directory. The member does not vote until a leader
    /// has repaired it.
    Wal,
    /// The index or the history is damaged. The member still votes, and needs a snapshot from any intact member.
    Store,
}

/// The part of a [`StatusReport`] that anyone may read, as served by `GET /status/health`. It says why a member
/// cannot serve, even if that member refuses calls or cannot check a password. It must reveal no more about the member's
/// state than `/metrics` does, which needs no user either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HealthSummary {
    /// The name of this member.
    pub name: String,
    /// The ID of this member.
    pub member_id: String,
    /// The cause, if this member is stuck.
    pub stuck: Option<StuckReport>,
    /// The reason why this member sends its clients to the other members, if it does. It continues to do so while it
    /// catches up after it was stuck.
    pub shedding: Option<StuckReport>,
    /// Whether this member serves no keys yet, because it has not caught up since it started.
    #[serde(default)]
    pub is_starting: bool,
    /// The data that this member has lost, until another member has supplied it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_loss: Option<DataLoss>,
    /// Whether the TLS files on disk cannot be reloaded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_tls_reload_failing: bool,
    /// The most urgent fault among the certificates of the connected clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_fault: Option<CertificateFault>,
    /// Whether this member has no leader to which it is connected, so that it cannot check a password.
    #[serde(default)]
    pub is_leaderless: bool,
    /// Whether authentication is enabled, which the response to any request without a user also shows.
    #[serde(default)]
    pub is_auth_enabled: bool,
}

impl From<StatusReport> for HealthSummary {
    fn from(report: StatusReport) -> HealthSummary {
        let is_tls_reload_failing = !report.tls_reload_errors.is_empty();
        let client_fault = report.faulty_clients.first().map(|client| client.fault);
        // A learner never campaigns, so it goes on naming a leader that has gone.
        let is_gone =
            |id: &String| report.members.iter().any(|member| member.id == *id && !member.is_connected);
        let is_leaderless = report.raft.leader_id.as_ref().is_none_or(is_gone);
        let StatusReport {
            name, member_id, members, shedding, is_starting, data_loss, is_auth_enabled, ..
        } = report;
        let stuck = members.into_iter().find(|member| member.id == member_id).and_then(|own| own.stuck);
        HealthSummary {
            name,
            member_id,
            stuck,
            shedding,
            is_starting,
            data_loss,
            is_tls_reload_failing,
            client_fault,
            is_leaderless,
            is_auth_enabled,
        }
    }
}

/// The Raft state of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RaftReport {
    /// The current term.
    pub term: u64,
    /// The ID of the leader, if this member knows one.
    pub leader_id: Option<String>,
    /// The index of the last entry in this member's log.
    pub last_index: u64,
    /// The index of the last entry that this member knows to be committed.
    pub commit_index: u64,
    /// The index of the last entry that this member has applied.
    pub applied_index: u64,
    /// The number of writes that this member has accepted and not yet responded to.
    pub proposals_pending: u64,
    /// The number of leader changes that this member has seen, including the first election.
    pub leader_changes: u64,
    /// Whether this member has lost acknowledged entries and is fetching them from the leader.
    pub is_recovering: bool,
    /// The number of voters. A member knows it even if its list of members is damaged.
    pub voters: u64,
    /// The number of voters, including this member, that have recently reported that they are repairing or verifying
    /// their data.
    pub repairing_voters: u64,
}

/// One member of the cluster, as the reporting member sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberReport {
    /// The member's ID.
    pub id: String,
    /// The member's name. It is empty until the member has started for the first time.
    pub name: String,
    /// The advertised client URLs, without credentials.
    pub client_urls: Vec<String>,
    /// The advertised peer URLs, without credentials.
    pub peer_urls: Vec<String>,
    /// The URL below which the member serves HTTP, if it is known and other hosts can reach it.
    pub http_url: Option<String>,
    /// The member's storage quota, which is 0 if it has none. It is unknown until the member has been connected.
    pub quota_bytes: Option<u64>,
    /// Whether the member is a learner.
    pub is_learner: bool,
    /// Whether the member is a learner that `--kontiki-join` has added. While it has that flag, it asks for its own promotion.
    pub is_joining: bool,
    /// Whether the member is a learner that has caught up. Only the leader knows it.
    pub awaits_promotion: bool,
    /// Whether the reporting member has a connection to this one. It is true for the reporting member itself.
    pub is_connected: bool,
    /// Whether this follower has been silent for an election timeout or is repairing its data. Only the leader
    /// knows it. A process that hangs is inactive although its connections stay open.
    pub is_inactive: bool,
    /// Whether the member has recently reported that it is repairing or verifying its data.
    pub is_repairing: bool,
    /// Whether the process at the member's peer URL runs, but belongs to another founding or another cluster.
    pub is_of_other_founding: bool,
    /// The cause, if the member has recently reported that it is stuck.
    pub stuck: Option<StuckReport>,
    /// The number of committed entries that this follower has not acknowledged. Only the leader knows it, and
    /// only after the follower has acknowledged an entry in the current term.
    pub lag_entries: Option<u64>,
    /// The progress of the Raft snapshot that this member is receiving, if any. Only the leader and the member
    /// itself know it.
    pub snapshot: Option<SnapshotReport>,
}

/// The progress of a Raft snapshot on its way to a member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SnapshotReport {
    /// The bytes that the member has received.
    pub bytes: u64,
    /// The estimated size of the snapshot, which is at least `bytes`.
    pub size_bytes: u64,
    /// The time since the transfer began.
    pub elapsed_ms: u64,
    /// Whether the transfer has made no progress for several election timeouts.
    pub is_stalled: bool,
}

/// An active alarm.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlarmReport {
    /// The ID of the member that the alarm applies to.
    pub member_id: String,
    /// `NOSPACE` or `CORRUPT`.
    pub kind: String,
}

/// The revisions and the size of one member's store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreReport {
    /// The current revision.
    pub revision: i64,
    /// A higher revision that a backup process has seen before the cluster was emptied or restored, if there is one.
    pub fallen_from_revision: Option<i64>,
    /// The revision of the last compaction, or -1 if there has been none.
    pub compact_revision: i64,
    /// The number of keys at the current revision.
    pub keys: u64,
    /// The size of the database, including compacted data that has not been reclaimed yet.
    pub size_bytes: u64,
    /// The size of the database without compacted data.
    pub in_use_bytes: u64,
    /// The storage quota, or `None` if there is none.
    pub quota_bytes: Option<i64>,
    /// Whether the store is growing towards its quota for lack of compaction.
    pub needs_compaction: bool,
    /// The writes that the member refuses because they have filled the store, largest first and at most five. During
    /// the NOSPACE alarm, which stops all writes, only the largest is listed.
    pub fillers: Vec<FillerReport>,
    /// The action that would shrink the store. It is `None` while the store is far from its quota.
    pub remedy: Option<SpaceRemedy>,
    /// The next step for the operator, as far as this member can tell, if the store is near its quota or the NOSPACE
    /// alarm is active.
    pub advice: Option<String>,
}

/// Writes that a member refuses because they have filled its store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FillerReport {
    /// A printable phrase such as `new keys under "/registry/pods/"`. It has only as much of the prefix as
    /// `--kontiki-key-prefix-depth` allows.
    pub writes: String,
    /// The space that they have taken since the store came close to its quota.
    pub growth_bytes: u64,
}

/// The action that would shrink a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SpaceRemedy {
    /// Old versions take the space.
    Compact,
    /// Current keys take the space.
    DeleteKeys,
    /// Leases take the space.
    RevokeLeases,
}

/// A Prometheus histogram of durations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistogramReport {
    /// The number of durations.
    pub count: u64,
    /// The sum of all durations.
    pub sum_seconds: f64,
    /// Pairs of a bound in seconds and the number of durations up to that bound, in ascending order. The list
    /// may be empty while `count` is zero.
    pub buckets: Vec<(f64, u64)>,
}

/// The watches of one member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WatchReport {
    /// The number of watch streams.
    pub streams: u64,
    /// The number of watchers on all streams.
    pub watchers: u64,
    /// The number of watchers that are catching up from the history.
    pub unsynced: u64,
    /// The number of events that have been sent.
    pub events: u64,
}

/// The state of one member's scrub.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ScrubReport {
    /// The configured interval between passes, or `None` if the scrub is disabled.
    pub interval_seconds: Option<u64>,
    /// The estimated part of the current pass that is done, from 0 to 1000, or `None` between passes.
    pub progress_permille: Option<u16>,
    /// The time at which a pass last completed, or `None` if none has since the member started.
    pub completed_unix_ms: Option<u64>,
}

/// The progress of a backup process, which it sends to `POST /status/backup` on every member every few seconds.
///
/// A member keeps only the latest report about each founding, and only in memory. The JSON text may be at most
/// 4 KiB long.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupReport {
    /// The newest revision that can be restored from the backup.
    pub revision: i64,
    /// The time up to which the backup is known to be complete. It also advances while nothing is written.
    pub complete_until_unix_ms: u64,
    /// The time of the newest full snapshot.
    pub snapshot_unix_ms: u64,
    /// The place to which the backup is written, such as `s3://bucket/prefix`. It must contain no credentials.
    pub target: String,
    /// The founding whose data the backup holds, in hexadecimal, or `0` if it is unknown.
    pub founding_id: String,
    /// The highest revision in the target's backups of stores that have been restored, emptied or replaced, or 0.
    pub abandoned_revision: i64,
}

/// A [`BackupReport`] that a member has received.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReceivedBackup {
    /// The report, whose times are by the clock of the backup process.
    #[serde(flatten)]
    pub report: BackupReport,
    /// The time at which the report arrived, by the member's clock.
    pub received_unix_ms: u64,
}

/// The value of one server flag. `GET /status/config` serves a list of these.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct FlagReport {
    /// The name without leading dashes.
    pub name: String,
    /// The value in the syntax of the command line, or `[redacted]` if it may hold a secret.
    pub value: String,
    /// Whether the command line, the environment or the configuration file set the flag.
    pub is_set: bool,
}
