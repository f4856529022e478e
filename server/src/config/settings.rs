//! [`Config`], the types of its fields, and the facts about the host that go into it.

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use client::{Credentials, Endpoint};
use engine::replica::CheckSchedule;
use net::gocompat::url::Url;
use net::tls::protocol::Protocol;
use service::http::status::FlagReport;
use tuning::profile::{IoBackendKind, WalSync};

use super::flags::{DeferredLog, Gate, IgnoredSetting, StartupError};
use super::security::TlsInfo;
use crate::telemetry::audit::AuditOptions;
use crate::telemetry::logging::{self, Logger};
use crate::telemetry::tracing::TracingSettings;
use crate::version::EtcdVersion;

/// The text of etcd's log message that lists the command-line arguments.
pub(super) const RUNNING: &str = "Running: ";

/// The facts about the host that affect the configuration.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostInfo {
    /// The source address of the host's default route. As in etcd, it is advertised instead of localhost
    /// when a listener is bound to 0.0.0.0.
    pub default_address: Option<IpAddr>,
    /// Whether standard error is a person's terminal. If it is, and no log flag is set, the log is plain
    /// text.
    pub is_terminal: bool,
}

/// A validated server configuration. It can be created only by [`load`](super::load).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The name of this member.
    pub name: String,
    /// The data directory: `--data-dir`, or `<name>.etcd` by default.
    pub data_dir: PathBuf,
    /// The WAL directory, if it is not in its default place inside the data directory.
    pub wal_dir: Option<PathBuf>,
    /// The allowed TLS versions and cipher suites.
    pub tls: Protocol,
    /// The cipher suites named by `--cipher-suites`. The list is empty if the flag is not set.
    pub cipher_suites: Vec<String>,
    /// The TLS settings for peer connections.
    pub peer_tls: TlsInfo,
    /// The TLS settings for client connections. They are empty if no client or metrics listener uses TLS.
    pub client_tls: TlsInfo,
    /// The URLs on which the server listens for clients. The list is never empty.
    pub listen_client_urls: Vec<Url>,
    /// The URLs on which the server listens for HTTP clients only. If the list is empty, HTTP is served on
    /// `listen_client_urls`.
    pub listen_client_http_urls: Vec<Url>,
    /// Additional URLs that serve only metrics and health checks.
    pub listen_metrics_urls: Vec<Url>,
    /// The URLs on which the server listens for other members. The list is never empty.
    pub listen_peer_urls: Vec<Url>,
    /// The URLs that clients should use to reach this member.
    pub advertise_client_urls: Vec<Url>,
    /// The URLs that other members should use to reach this member. The member ID is a hash of them.
    pub initial_advertise_peer_urls: Vec<Url>,
    /// The effective `--initial-cluster`. [`bootstrap`](crate::bootstrap) parses it when the data directory
    /// is new.
    pub initial_cluster: String,
    /// Whether `--initial-cluster` was not set. This affects only a hint in an error message.
    pub initial_cluster_is_default: bool,
    /// Whether a member with a new data directory creates a cluster or joins one.
    pub initial_cluster_state: ClusterState,
    /// The peer URLs in `--kontiki-join`. If there are any, they take the place of the other clustering flags.
    pub join_urls: Vec<Url>,
    /// The settings that do not apply because of the configuration file. Some of them still forbid founding a cluster.
    pub ignored_settings: Vec<IgnoredSetting>,
    /// The file whose existence forbids founding a cluster. The systemd unit creates it once the member is ready.
    pub no_new_cluster_file: Option<PathBuf>,
    /// How a new member finds the other members, if `--initial-cluster` does not list them.
    pub discovery: Option<Discovery>,
    /// Whether to remove all other members at startup and continue as a single-member cluster.
    pub force_new_cluster: bool,
    /// The token that is hashed into the IDs, so that clusters with the same URLs get different IDs.
    pub initial_cluster_token: String,
    /// Whether to reject membership changes that would cause a loss of quorum.
    pub strict_reconfig_check: bool,
    /// Whether Raft runs a pre-vote round before it starts an election.
    pub pre_vote: bool,
    /// The Raft heartbeat interval, at least 1 ms.
    pub heartbeat_interval: Duration,
    /// The Raft election timeout, between 5 heartbeat intervals and 50 s.
    pub election_timeout: Duration,
    /// The value of `--snapshot-count`, which in etcd is the number of entries between snapshots. Kontiki
    /// only reports it.
    pub snapshot_count: u64,
    /// The maximum number of Raft entries that are kept for lagging followers.
    pub snapshot_catchup_entries: u64,
    /// The data size in bytes at which the writes that have filled the store are refused. `None` disables the quota.
    pub quota_backend_bytes: Option<u64>,
    /// Whether the member disarms the NOSPACE alarms when a database that reached the quota has room again.
    pub auto_clear_no_space: bool,
    /// The maximum number of operations in one transaction.
    pub max_txn_ops: u64,
    /// The maximum size of one request in bytes, at most 48 MiB.
    pub max_request_bytes: u64,
    /// The maximum number of concurrent streams per connection, or `None` if the flag was not set.
    pub max_concurrent_streams: Option<u32>,
    /// The gRPC keepalive settings for client connections.
    pub keepalive: Keepalive,
    /// The options of listening sockets.
    pub socket: SocketOptions,
    /// The origins from which browsers may send cross-origin requests.
    pub cors: AllowList,
    /// The values of the `Host` header that are accepted in HTTP requests without TLS.
    pub host_whitelist: AllowList,
    /// The hosts that `--host-whitelist` names, whether or not it also has a `*`.
    pub whitelisted_hosts: Vec<String>,
    /// Whether the JSON gateway is served under `/v3`.
    pub enable_grpc_gateway: bool,
    /// Whether the whole index is locked in memory.
    pub memory_mlock: bool,
    /// The settings of distributed tracing, or `None` if it is off.
    pub tracing: Option<TracingSettings>,
    /// The level of detail of the exported metrics.
    pub metrics: MetricsDetail,
    /// The automatic compaction policy.
    pub auto_compaction: AutoCompaction,
    /// The interval between progress notifications on an idle watch, at least 100 ms.
    pub watch_progress_notify_interval: Duration,
    /// A warning is logged for requests that take longer than this to apply.
    pub warning_apply_duration: Duration,
    /// A warning is logged for unary requests that take longer than this.
    pub warning_unary_request_duration: Duration,
    /// The number of parts of a key that the slow request log and the usage report show. 0 hides keys entirely.
    pub key_prefix_depth: usize,
    /// How often the leader compares the members' data hashes to detect corruption.
    pub corruption_checks: CheckSchedule,
    /// The time between two passes of the scrub, or `None` if it is disabled.
    pub scrub_interval: Option<Duration>,
    /// The limit on the memory that all threads together hold for client connections, in bytes.
    pub client_memory_bytes: u64,
    /// The size of the most recently written history that stays in the process's own memory, in bytes, or `None`
    /// if it follows from the memory limit.
    pub history_cache_bytes: Option<u64>,
    /// The maximum size of the WAL segments that are kept only for lagging followers, in bytes.
    pub catch_up_wal_bytes: u64,
    /// Whether a member compares its data hash with the other members before it serves clients.
    pub initial_corrupt_check: bool,
    /// The maximum number of learners in the cluster.
    pub max_learners: i64,
    /// The type of authentication token, `simple` or `jwt`, followed by its comma-separated options. An
    /// empty type disables tokens.
    pub auth_token: String,
    /// The bcrypt cost for hashing passwords, from 4 to 31.
    pub bcrypt_cost: u32,
    /// The time after which an unused authentication token expires.
    pub auth_token_ttl: Duration,
    /// The etcd version that the member reports and behaves as.
    pub etcd_version: EtcdVersion,
    /// Every feature gate of that version, sorted by name, with whether it is enabled.
    pub feature_gates: Vec<(Gate, bool)>,
    /// Whether to skip syncing to disk, so that a crash can lose acknowledged writes.
    pub unsafe_no_fsync: bool,
    /// The I/O backend that must be used, or `None` to choose one that works on the host.
    pub io_backend: Option<IoBackendKind>,
    /// The number of threads that serve clients, including the replica thread, or `None` to choose according
    /// to the host.
    pub threads: Option<usize>,
    /// The requested method for making WAL writes durable, or `None` to choose it for the host.
    pub wal_sync: Option<WalSync>,
    /// The settings of the audit log, or `None` if there is none.
    pub audit: Option<AuditOptions>,
    /// The values of the test-only flags.
    pub test: TestSettings,
    /// The level, format and outputs of the server's log.
    pub log: logging::Options,
    /// The path of the configuration file, if the settings come from one.
    pub config_file: Option<String>,
    /// The warnings among `deferred_logs` about a port that admits more clients or peers than a flag demands.
    pub open_port_warnings: Vec<String>,
    /// Messages produced while loading the configuration, to be logged in order once the logger is open.
    pub deferred_logs: Vec<DeferredLog>,
    /// The values of all flags without secrets, for `/status/config`.
    pub redacted_flags: Vec<FlagReport>,
}

/// The values of the test-only flags. In a build without the Cargo feature `test-flags`, they are the
/// defaults.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TestSettings {
    /// Whether the trial of the io_uring runtime panics on purpose, for tests of the fallback.
    pub fail_io_uring: bool,
    /// The number of applied entries after which a checkpoint is due, or `None` for the engine's default.
    pub checkpoint_entries: Option<u64>,
    /// The file in which all disk operations are recorded.
    pub record_disk: Option<PathBuf>,
    /// A delay added to every read that misses the cache.
    pub stall_reads: Duration,
}

/// The value of `--initial-cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterState {
    /// The member is one of the initial members of a new cluster.
    New,
    /// The member joins a cluster that is already running.
    Existing,
}

/// The mechanism by which the members of a new cluster find each other.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Discovery {
    /// The members are listed in DNS SRV records.
    Srv(SrvDiscovery),
    /// The members register with a v2 discovery service. This is not implemented, so only a member that
    /// already has data can start.
    V2,
    /// The members register with a v3 discovery service.
    V3(V3Discovery),
}

/// The settings for DNS discovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvDiscovery {
    /// The domain under which the SRV records are looked up.
    pub domain: String,
    /// The suffix of the service name, from `--discovery-srv-name`.
    pub service: Option<String>,
}

/// The settings for v3 discovery, in which the members register with an existing etcd cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct V3Discovery {
    /// The token that identifies the new cluster at the discovery service.
    pub token: String,
    /// The endpoints of the discovery service.
    pub endpoints: Vec<Endpoint>,
    /// The TLS settings for secure endpoints.
    pub tls_info: Box<TlsInfo>,
    /// The timeout of one request to one endpoint.
    pub timeout: Duration,
    /// The user to authenticate as, if any.
    pub credentials: Option<Credentials>,
}

/// The gRPC keepalive settings for client connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Keepalive {
    /// The minimum time that a client must wait between its pings.
    pub min_time: Duration,
    /// The interval between the server's pings to a client.
    pub interval: Duration,
    /// The time that a client has to acknowledge a ping.
    pub timeout: Duration,
}

/// The options of listening sockets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketOptions {
    /// Whether to set `SO_REUSEPORT`.
    pub reuse_port: bool,
}

/// A list of accepted origins or host names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AllowList {
    /// Every name is accepted. This is the result of `*` or an empty list.
    Any,
    /// Only the listed names are accepted. The list is sorted.
    Only(Vec<String>),
}

impl AllowList {
    pub(super) fn from_names(names: Vec<String>) -> AllowList {
        if names.is_empty() || names.iter().any(|name| name == "*") {
            AllowList::Any
        } else {
            AllowList::Only(names)
        }
    }

    /// Returns true if `name` is accepted.
    pub fn allows(&self, name: &str) -> bool {
        match self {
            AllowList::Any => true,
            AllowList::Only(names) => names.iter().any(|allowed| allowed == name),
        }
    }
}

/// The value of `--metrics`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricsDetail {
    /// All metrics except the histograms of gRPC handling time.
    Basic,
    /// All metrics, including the histograms of gRPC handling time.
    Extensive,
}

/// The automatic compaction policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// Automatic compaction is disabled.
    Off,
    /// Revisions older than this duration are compacted.
    Periodic(Duration),
    /// This many of the latest revisions are kept, and older ones are compacted.
    Revision(u64),
}

impl Config {
    /// Opens the logger that this configuration describes, together with its audit log.
    ///
    /// # Errors
    ///
    /// Fails if a log output cannot be opened. The caller should report the error by other means and exit
    /// with status 1.
    pub fn open_log(&self) -> Result<Logger, StartupError> {
        let with_audit = |log: Logger| match &self.audit {
            Some(audit) => log.with_audit(&audit.output),
            None => Ok(log),
        };
        Logger::open(&self.log).and_then(with_audit).map_err(|error| {
            let running = self.deferred_logs.iter().filter(|entry| entry.msg == RUNNING).cloned().collect();
            StartupError::verify(running, error.to_string())
        })
    }

    /// Returns true if the feature gate `name` is enabled.
    ///
    /// # Panics
    ///
    /// Panics if `name` is not in [`GATES`](super::flags::GATES).
    pub fn is_gate_enabled(&self, name: &str) -> bool {
        let (_, on) = self
            .feature_gates
            .iter()
            .find(|(gate, _)| gate.name == name)
            .expect("the feature gate is listed in GATES");
        *on
    }

    /// Returns how long a request may wait for the cluster. This is etcd's `ReqTimeout`.
    pub fn request_timeout(&self) -> Duration {
        Duration::from_secs(5) + 2 * self.election_timeout
    }

    /// Returns the election timeout as a number of heartbeat intervals, which is at least 5.
    pub fn election_ticks(&self) -> u32 {
        u32::try_from(self.election_timeout.as_millis() / self.heartbeat_interval.as_millis())
            .expect("the election timeout is at most 50000 ms")
    }
}
