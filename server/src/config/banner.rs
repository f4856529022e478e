//! The log message `starting an etcd server`, which records the configuration at startup.
//!
//! The field names are etcd's, because scripts search for individual fields. Fields for features that Kontiki
//! does not have are omitted.

use super::settings::{AllowList, AutoCompaction, ClusterState, Config};
use crate::telemetry::logging::{Logger, Value};
use crate::version;

impl Config {
    /// Logs the configuration. `member_initialized` is true if the data directory already held a member.
    pub fn log_start(&self, log: &Logger, member_initialized: bool) {
        let (mode, retention) = match self.auto_compaction {
            AutoCompaction::Off => ("periodic", "0s".to_owned()),
            AutoCompaction::Periodic(duration) => {
                ("periodic", net::gocompat::duration::GoDuration::from(duration).to_string())
            }
            AutoCompaction::Revision(count) => ("revision", count.to_string()),
        };
        let state = match self.initial_cluster_state {
            ClusterState::New => "new",
            ClusterState::Existing => "existing",
        };
        let quota = self.quota_backend_bytes.map_or(-1, |bytes| i64::try_from(bytes).unwrap_or(i64::MAX));
        let wal_dir = self.wal_dir.clone().unwrap_or_default();
        let gates: Vec<String> =
            self.feature_gates.iter().map(|(gate, on)| format!("{}={on}", gate.name)).collect();
        let fields: &[(&str, &dyn Value)] = &[
            ("etcd-version", &self.etcd_version.release()),
            ("kontiki-version", &version::KONTIKI),
            ("member-initialized", &member_initialized),
            ("name", &self.name),
            ("data-dir", &self.data_dir),
            ("wal-dir", &wal_dir),
            ("heartbeat-interval", &self.heartbeat_interval),
            ("election-timeout", &self.election_timeout),
            ("snapshot-count", &self.snapshot_count),
            ("snapshot-catchup-entries", &self.snapshot_catchup_entries),
            ("initial-advertise-peer-urls", &self.initial_advertise_peer_urls),
            ("listen-peer-urls", &self.listen_peer_urls),
            ("advertise-client-urls", &self.advertise_client_urls),
            ("listen-client-urls", &self.listen_client_urls),
            ("listen-metrics-urls", &self.listen_metrics_urls),
            ("cors", &self.cors.names()),
            ("host-whitelist", &self.host_whitelist.names()),
            ("initial-cluster", &self.initial_cluster),
            ("initial-cluster-state", &state),
            ("initial-cluster-token", &self.initial_cluster_token),
            ("strict-reconfig-check", &self.strict_reconfig_check),
            ("pre-vote", &self.pre_vote),
            ("quota-backend-bytes", &quota),
            ("max-request-bytes", &self.max_request_bytes),
            ("max-concurrent-streams", &self.max_concurrent_streams.unwrap_or(u32::MAX)),
            ("feature-gates", &gates.join(",")),
            ("auto-compaction-mode", &mode),
            ("auto-compaction-retention", &retention),
            ("max-learners", &self.max_learners),
            ("unsafe-no-fsync", &self.unsafe_no_fsync),
            ("v2-deprecation", &"write-only"),
        ];
        log.info("starting an etcd server", fields);
    }
}

impl AllowList {
    /// Returns the list in the form in which it is given on the command line.
    fn names(&self) -> Vec<String> {
        match self {
            AllowList::Any => vec!["*".to_owned()],
            AllowList::Only(names) => names.clone(),
        }
    }
}
