//! The table of all server flags.
//!
//! Each entry gives the flag's name, type, default, level of support and help text. The name of the
//! environment variable is derived from the flag's name. Names, defaults and meanings are those of etcd 3.6,
//! except for the flags that begin with `kontiki-`.
//!
//! A flag for a feature that Kontiki lacks is accepted, and a log message says what happens instead.
//!
//! After changing the table, regenerate `docs/reference/flags.md` with `UPDATE_DOCS=1 cargo test -p
//! kontiki-server flag_reference`.

use super::kind::ValueKind;

/// The definition of one flag.
#[derive(Clone, Copy, Debug)]
pub struct Flag {
    /// The name without leading dashes.
    pub name: &'static str,
    /// The type of the value.
    pub kind: ValueKind,
    /// The default value, in the syntax of the command line.
    pub default: &'static str,
    /// The extent to which Kontiki implements the flag.
    pub support: Support,
    /// The help text, as one paragraph. It is empty for obsolete flags.
    pub help: &'static str,
}

/// The extent to which Kontiki implements a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// The flag works as it does in etcd, or is one of Kontiki's own.
    Supported,
    /// The flag tunes a mechanism that Kontiki does not have. A non-default value is logged at info level
    /// with the given reason.
    NoEffect(&'static str),
    /// The feature is missing, but it is safe to run without it. A non-default value is logged as a warning
    /// with the given consequence.
    NotImplemented(&'static str),
    /// The flag is a deprecated alias of the named flag.
    RenamedTo(&'static str),
    /// The flag is a deprecated way to set the named feature gate.
    ReplacedByGate(&'static str),
    /// The flag belongs to a much older etcd release. It is ignored and is not shown in the help.
    Obsolete,
    /// The flag exposes internals or injects delays for tests. It exists only in a build with the Cargo
    /// feature `test-flags`. It is not shown in the help, and using it logs a warning.
    TestOnly,
}

use Support::{NoEffect, NotImplemented, Obsolete, RenamedTo, ReplacedByGate, Supported};
use ValueKind::{
    AnyOf, Bool, Duration, Gates, Ignored, Int, List, OneOf, Origins, Set, Text, Uint, Uint32, Urls,
};

/// Returns the name of the environment variable that sets the flag `name`.
pub fn env_var_name(name: &str) -> String {
    format!("ETCD_{}", name.to_ascii_uppercase().replace('-', "_"))
}

/// Returns the definition of the flag `name`.
pub(super) fn find(name: &str) -> Option<&'static Flag> {
    all_flags().find(|flag| flag.name == name)
}

/// Returns all flags in the order of the help.
pub fn all_flags() -> impl Iterator<Item = &'static Flag> {
    SECTIONS.iter().flat_map(|(_, flags)| flags.iter())
}

const fn define(
    name: &'static str,
    kind: ValueKind,
    default: &'static str,
    support: Support,
    help: &'static str,
) -> Flag {
    Flag { name, kind, default, support, help }
}

/// Defines a deprecated flag. `kind` must be the type of the flag or feature gate that replaces it.
const fn deprecated(name: &'static str, kind: ValueKind, default: &'static str, support: Support) -> Flag {
    define(name, kind, default, support, "Deprecated.")
}

const fn obsolete(name: &'static str) -> Flag {
    define(name, Ignored, "", Obsolete, "")
}

const NO_BBOLT: Support = NoEffect("Kontiki does not use bbolt, and batches writes at the speed of the disk");
const NO_V2_DISCOVERY: Support = NotImplemented(
    "a member that has data starts without it, and a new member needs --discovery-endpoints instead",
);
const NO_DISCOVERY_TUNING: Support =
    NoEffect("each discovery request uses a new connection and is limited by --discovery-request-timeout");
const NO_PPROF: Support = NotImplemented(
    "no profiling data is served; record a flame graph with perf, as in docs/guides/monitoring.md",
);
const NO_PEER_TIMEOUT: Support =
    NoEffect("Kontiki reconnects to a member that is silent for three election timeouts");
const NO_COMPACTION_TUNING: Support =
    NoEffect("Kontiki adjusts the rate at which it reclaims compacted data automatically");

/// All flags, grouped under the headings of the help.
#[rustfmt::skip]
pub const SECTIONS: &[(&str, &[Flag])] = &[
    ("Member", &[
        define("name", Text, "default", Supported,
            "Human-readable name of this member. It must match this member's entry in --initial-cluster."),
        define("data-dir", Text, "", Supported,
            "Path of the data directory. If it is not set, NAME.etcd in the working directory is used, \
             where NAME is the value of --name."),
        define("wal-dir", Text, "", Supported,
            "Directory for the write-ahead log (WAL), for example on a dedicated disk. If it is not set, \
             the WAL is stored in the data directory."),
        define("snapshot-count", Uint, "10000",
            NoEffect("Kontiki schedules its checkpoints automatically"),
            "Number of committed entries after which etcd takes a snapshot."),
        define("heartbeat-interval", Uint, "100", Supported,
            "Interval between the leader's heartbeats, in milliseconds."),
        define("election-timeout", Uint, "1000", Supported,
            "Time without a heartbeat after which a follower starts an election, in milliseconds. It must \
             be at least five times --heartbeat-interval and at most 50000."),
        define("initial-election-tick-advance", Bool, "true",
            NoEffect("a single member elects itself immediately, and a larger cluster that restarts \
                      elects a leader as soon as all voters are connected"),
            "Shorten the first election timeout after startup."),
        define("listen-peer-urls", Urls, "http://localhost:2380", Supported,
            "Comma-separated URLs on which to listen for other members."),
        define("listen-client-urls", Urls, "http://localhost:2379", Supported,
            "Comma-separated URLs on which to listen for clients. They serve gRPC, and also HTTP unless \
             --listen-client-http-urls is set. If you set this flag, also set --advertise-client-urls."),
        define("listen-client-http-urls", Urls, "", Supported,
            "Comma-separated URLs on which to listen for HTTP clients only. If this flag is set, \
             --listen-client-urls serves only gRPC."),
        define("max-snapshots", Uint, "5", NoEffect("Kontiki keeps no snapshot files"),
            "Deprecated. Maximum number of snapshot files to keep."),
        define("max-wals", Uint, "5",
            NoEffect("Kontiki recycles WAL files as soon as they are no longer needed"),
            "Maximum number of WAL files to keep."),
        define("memory-mlock", Bool, "false", Supported,
            "Lock the index in memory so that it cannot be swapped out. The values of keys are not locked."),
        define("quota-backend-bytes", Int, "0", Supported,
            "Data size, in bytes, at which the writes that have filled the store are refused. \
             Others may add a fifth before the NOSPACE alarm is raised. 0 means 2 GiB, \
             and a negative value disables the quota."),
        define("backend-bbolt-freelist-type", Text, "map", NO_BBOLT,
            "Type of bbolt's free list: map or array."),
        define("backend-batch-interval", Duration, "0s", NO_BBOLT,
            "Maximum time before bbolt commits a batch."),
        define("backend-batch-limit", Int, "0", NO_BBOLT,
            "Maximum number of operations before bbolt commits a batch."),
        define("max-txn-ops", Uint, "128", Supported,
            "Maximum number of operations in one transaction."),
        define("max-request-bytes", Uint, "1572864", Supported,
            "Maximum size of a client request, in bytes. A value above 50331648 (48 MiB) is lowered to \
             that, with a warning."),
        define("max-concurrent-streams", Uint32, "4294967295", Supported,
            "Maximum number of concurrent streams on one client connection. 0 means no limit."),
        define("grpc-keepalive-min-time", Duration, "5s", Supported,
            "Minimum time that a client must wait between its keepalive pings. 0 means 5m."),
        define("grpc-keepalive-interval", Duration, "2h0m0s", Supported,
            "Interval between the keepalive pings that the server sends to a client, at least 1s. If this \
             flag or --grpc-keepalive-timeout is 0, both have their default values."),
        define("grpc-keepalive-timeout", Duration, "20s", Supported,
            "Time that a client has to acknowledge a keepalive ping before its connection is closed."),
        define("socket-reuse-port", Bool, "false", Supported,
            "Set SO_REUSEPORT on listening sockets, so that another socket can bind the same port."),
        define("socket-reuse-address", Bool, "false",
            NoEffect("listening sockets always have SO_REUSEADDR, as they do in etcd"),
            "Set SO_REUSEADDR on listening sockets, so that a port can be bound while old connections are \
             in TIME_WAIT."),
        define("enable-grpc-gateway", Bool, "true", Supported,
            "Serve the JSON gateway for the v3 API under /v3."),
        define("raft-read-timeout", Duration, "5s", NO_PEER_TIMEOUT,
            "Read timeout on peer connections."),
        define("raft-write-timeout", Duration, "5s", NO_PEER_TIMEOUT,
            "Write timeout on peer connections."),
        define("feature-gates", Gates, "", Supported,
            "Comma-separated feature gates to enable or disable, such as InitialCorruptCheck=true. Kontiki \
             implements CompactHashCheck, InitialCorruptCheck and LeaseCheckpoint; the other gates are \
             accepted and have no effect."),
    ]),
    ("Clustering", &[
        define("initial-advertise-peer-urls", Urls, "http://localhost:2380", Supported,
            "Comma-separated URLs at which the other members can reach this member."),
        define("initial-cluster", Text, "default=http://localhost:2380", Supported,
            "Comma-separated NAME=URL pairs that list all members and their peer URLs. The flag is used \
             only when the data directory is new."),
        define("initial-cluster-state", OneOf(&["new", "existing"]), "new", Supported,
            "Use new to create a cluster, or existing to join a running cluster to which this member has \
             been added. The flag is used only when the data directory is new."),
        define("initial-cluster-token", Text, "etcd-cluster", Supported,
            "Token that is hashed into the cluster ID and member IDs of a new cluster. Use the same token \
             on all members, and different tokens for different clusters."),
        define("advertise-client-urls", Urls, "http://localhost:2379", Supported,
            "Comma-separated URLs at which clients can reach this member."),
        define("discovery", Text, "", NO_V2_DISCOVERY,
            "URL of a v2 discovery service."),
        define("discovery-token", Text, "", Supported,
            "Token that identifies the new cluster at a v3 discovery service. It requires \
             --discovery-endpoints."),
        define("discovery-endpoints", Set, "", Supported,
            "Comma-separated endpoints of the etcd cluster that acts as the v3 discovery service."),
        define("discovery-dial-timeout", Duration, "2s", NO_DISCOVERY_TUNING,
            "Timeout for connecting to the discovery service."),
        define("discovery-request-timeout", Duration, "5s", Supported,
            "Timeout of one request to the discovery service, including the time to connect."),
        define("discovery-keepalive-time", Duration, "2s", NO_DISCOVERY_TUNING,
            "Interval between keepalive pings to the discovery service."),
        define("discovery-keepalive-timeout", Duration, "6s", NO_DISCOVERY_TUNING,
            "Time that the discovery service has to acknowledge a keepalive ping."),
        define("discovery-insecure-transport", Bool, "true", Supported,
            "Connect without TLS to discovery endpoints that have no URL scheme, unless another discovery \
             TLS flag is set."),
        define("discovery-insecure-skip-tls-verify", Bool, "false", Supported,
            "Accept any server certificate from the discovery service. This is insecure."),
        define("discovery-cert", Text, "", Supported,
            "Path of the client certificate to present to the discovery service."),
        define("discovery-key", Text, "", Supported,
            "Path of the private key for --discovery-cert."),
        define("discovery-cacert", Text, "", Supported,
            "Path of the CA certificates that verify the discovery service."),
        define("discovery-user", Text, "", Supported,
            "User for authentication at the discovery service, as NAME or NAME:PASSWORD."),
        define("discovery-password", Text, "", Supported,
            "Password for --discovery-user."),
        define("discovery-fallback", OneOf(&["exit", "proxy"]), "exit", Supported,
            "Action to take if discovery fails. Only exit is supported."),
        define("discovery-proxy", Text, "", NoEffect("Kontiki has no v2 discovery"),
            "HTTP proxy for traffic to a v2 discovery service."),
        define("discovery-srv", Text, "", Supported,
            "DNS domain whose SRV records list the members of a new cluster."),
        define("discovery-srv-name", Text, "", Supported,
            "Suffix of the SRV service name, which distinguishes several clusters in one DNS domain."),
        define("strict-reconfig-check", Bool, "true", Supported,
            "Reject membership changes that would cause a loss of quorum."),
        define("pre-vote", Bool, "true", Supported,
            "Start an election only after a majority has confirmed that it would grant its vote. This \
             keeps a member that rejoins after a partition from disrupting the cluster."),
        define("auto-compaction-retention", Text, "0", Supported,
            "Amount of history that automatic compaction keeps. In periodic mode it is a duration such as \
             30m, or a number of hours. In revision mode it is a number of revisions. 0 disables automatic \
             compaction."),
        define("auto-compaction-mode", Text, "periodic", Supported,
            "Meaning of --auto-compaction-retention: periodic for a time span, or revision for a number of \
             revisions."),
        define("v2-deprecation",
            AnyOf(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]), "",
            NoEffect("Kontiki has no v2 store"),
            "Deprecated. Stage of the removal of etcd's v2 store."),
    ]),
    ("Security", &[
        define("cert-file", Text, "", Supported,
            "Path of the TLS certificate that the server presents to clients."),
        define("key-file", Text, "", Supported,
            "Path of the private key for --cert-file."),
        define("client-cert-auth", Bool, "false", Supported,
            "Require clients to present a certificate that is signed by a trusted CA."),
        define("client-cert-file", Text, "", Supported,
            "Path of the certificate to present when the server acts as a client. If it is not set, \
             --cert-file is used."),
        define("client-key-file", Text, "", Supported,
            "Path of the private key for --client-cert-file."),
        define("client-crl-file", Text, "", Supported,
            "Path of the revocation list for client certificates, in DER or PEM format. In a configuration \
             file, use the key crl-file under client-transport-security."),
        define("client-cert-allowed-hostname", List, "", Supported,
            "Comma-separated host names. A client certificate must be valid for one of them. As in etcd, a name is \
             not a pattern: a wildcard allows only a certificate with the same wildcard."),
        define("trusted-ca-file", Text, "", Supported,
            "Path of the CA certificates that verify clients. Setting this flag makes client certificates \
             mandatory."),
        define("auto-tls", Bool, "false", Supported,
            "Serve clients with a self-signed certificate that is generated in the data directory. The \
             flag is ignored if --cert-file is set."),
        define("peer-cert-file", Text, "", Supported,
            "Path of the TLS certificate that this member presents to other members."),
        define("peer-key-file", Text, "", Supported,
            "Path of the private key for --peer-cert-file."),
        define("peer-client-cert-auth", Bool, "false", Supported,
            "Require connecting members to present a certificate that is signed by a trusted CA."),
        define("peer-client-cert-file", Text, "", Supported,
            "Path of the certificate to present when connecting to other members. If it is not set, \
             --peer-cert-file is used."),
        define("peer-client-key-file", Text, "", Supported,
            "Path of the private key for --peer-client-cert-file."),
        define("peer-trusted-ca-file", Text, "", Supported,
            "Path of the CA certificates that verify other members. Setting this flag makes certificates \
             mandatory for connecting members."),
        define("peer-crl-file", Text, "", Supported,
            "Path of the revocation list for the certificates of other members, in DER or PEM format. In a \
             configuration file, use the key crl-file under peer-transport-security."),
        define("peer-cert-allowed-cn", List, "", Supported,
            "Comma-separated common names. Another member's certificate must have one of them."),
        define("peer-cert-allowed-hostname", List, "", Supported,
            "Comma-separated host names. Another member's certificate must be valid for one of them. As in etcd, a name is \
             not a pattern: a wildcard allows only a certificate with the same wildcard."),
        define("peer-auto-tls", Bool, "false", Supported,
            "Encrypt peer traffic with a self-signed certificate that is generated in the data directory. \
             Members are not authenticated. The flag is ignored if --peer-cert-file is set."),
        define("peer-skip-client-san-verification", Bool, "false", Supported,
            "Do not check that a connecting member's IP address matches the subject alternative names in \
             its certificate."),
        define("self-signed-cert-validity", Uint, "1", Supported,
            "Validity period, in years, of the certificates that --auto-tls and --peer-auto-tls generate."),
        define("cipher-suites", List, "", Supported,
            "Comma-separated TLS 1.2 cipher suites to allow, by their Go names. If the flag is not set, \
             all supported suites are allowed."),
        define("tls-min-version", Text, "TLS1.2", Supported,
            "Lowest TLS version to allow: TLS1.2 or TLS1.3."),
        define("tls-max-version", Text, "", Supported,
            "Highest TLS version to allow: TLS1.2 or TLS1.3. If the flag is not set, TLS1.3 is the \
             highest."),
        define("cors", Origins, "*", Supported,
            "Comma-separated origins whose web pages may use the API. With *, other origins can only read \
             the health and version endpoints."),
        define("host-whitelist", Set, "*", Supported,
            "Comma-separated host names that are accepted in the Host header of HTTP requests without TLS. \
             * allows all names, except that a web page on this host needs an IP address, localhost, an \
             advertised name, or one that is listed beside the *."),
    ]),
    ("Auth", &[
        define("auth-token", Text, "simple", Supported,
            "Type of authentication token, simple or jwt, followed by comma-separated options. An empty \
             value disables logins with a password."),
        define("bcrypt-cost", Uint, "10", Supported,
            "Cost of the bcrypt algorithm that hashes passwords, from 4 to 31."),
        define("auth-token-ttl", Uint, "300", Supported,
            "Time after which an unused simple token expires, in seconds. 0 means 300."),
    ]),
    ("Profiling and Monitoring", &[
        define("enable-pprof", Bool, "false", NO_PPROF,
            "Serve profiling data under /debug/pprof."),
        define("metrics", Text, "basic", Supported,
            "Level of detail of the metrics: basic, or extensive to add histograms of gRPC handling time."),
        define("listen-metrics-urls", Urls, "", Supported,
            "Comma-separated additional URLs that serve only metrics and health checks."),
        define("warning-apply-duration", Duration, "100ms", Supported,
            "Log a warning when a request takes longer than this duration to apply."),
        define("warning-unary-request-duration", Duration, "300ms", Supported,
            "Log a warning when a unary request takes longer than this duration. 0 means 300ms."),
        define("enable-distributed-tracing", Bool, "false", Supported,
            "Export traces to an OpenTelemetry collector."),
        define("distributed-tracing-address", Text, "localhost:4317", Supported,
            "Host and port at which the collector accepts OTLP over gRPC, without TLS."),
        define("distributed-tracing-service-name", Text, "etcd", Supported,
            "Service name to report in traces."),
        define("distributed-tracing-instance-id", Text, "", Supported,
            "Instance ID to report in traces."),
        define("distributed-tracing-sampling-rate", Int, "0", Supported,
            "Number of calls to trace out of every million that are not part of a client's trace."),
    ]),
    ("Logging", &[
        define("logger", Text, "zap", Supported,
            "Logging implementation. Only zap, which selects etcd's structured log format, is supported."),
        define("log-outputs", Set, "default", Supported,
            "Comma-separated log destinations: stderr, stdout, paths or file URLs. The values default and \
             systemd/journal mean stderr, and /dev/null discards all log messages."),
        define("log-level", Text, "info", Supported,
            "Lowest level of the messages to log: debug, info, warn, error, dpanic, panic or fatal."),
        define("log-format", Text, "json", Supported,
            "Format of log messages: json or console."),
        define("enable-log-rotation", Bool, "false", Supported,
            "Rotate the log file that is named in --log-outputs."),
        define("log-rotation-config-json", Text,
            r#"{"maxsize": 100, "maxage": 0, "maxbackups": 0, "localtime": false, "compress": false}"#,
            Supported,
            "Settings for log rotation, in JSON: the size of a file in MiB, the age in days and the number of \
             backups to keep (0 means no limit), whether their names have the local time, and whether they \
             are compressed."),
    ]),
    ("Features", &[
        define("corrupt-check-time", Duration, "0s", Supported,
            "Interval at which the leader compares the data hashes of all members to detect corruption. 0 \
             disables the check."),
        define("compact-hash-check-time", Duration, "1m0s", Supported,
            "Interval at which the leader compares the hashes that members compute during compaction. The \
             check requires the CompactHashCheck feature gate."),
        define("compaction-batch-limit", Int, "0", NO_COMPACTION_TUNING,
            "Maximum number of revisions that one compaction batch deletes. 0 means 1000."),
        define("compaction-sleep-interval", Duration, "0s", NO_COMPACTION_TUNING,
            "Pause between compaction batches. 0 means 10ms."),
        define("watch-progress-notify-interval", Duration, "0s", Supported,
            "Interval between progress notifications on idle watches that request them. 0 means 10m, and \
             values below 100ms are raised to 100ms."),
        define("bootstrap-defrag-threshold-megabytes", Uint, "0",
            NoEffect("Kontiki never needs defragmentation"),
            "Defragment at startup if that would free at least this many megabytes."),
        define("max-learners", Int, "1", Supported,
            "Maximum number of learners in the cluster."),
        define("downgrade-check-time", Duration, "5s", NoEffect("Kontiki never has a downgrade in progress"),
            "Interval between checks of the status of a downgrade."),
        define("snapshot-catchup-entries", Uint, "5000", Supported,
            "Number of Raft entries before the last checkpoint that are kept in the WAL, so that a follower \
             that was down can catch up without a snapshot. --kontiki-catch-up-wal-bytes limits their size. 0 \
             means 5000."),
    ]),
    ("Unsafe", &[
        define("force-new-cluster", Bool, "false", Supported,
            "Remove all other members at startup and continue as a single-member cluster with this \
             member's data. Use it only to recover from a permanent loss of quorum, and remove it afterwards. \
             The start fails if those members have a leader and list this member's peer URL."),
        define("unsafe-no-fsync", Bool, "false", Supported,
            "Do not sync writes to disk. A crash may lose acknowledged writes."),
    ]),
    ("Kontiki", &[
        define("kontiki-join", Urls, "", Supported,
            "Comma-separated peer URLs of members of a running cluster, in place of the --initial-cluster flags. \
             A member without data joins that cluster, and replaces a silent member of the same name. It never \
             founds a cluster. A voter ignores the flag."),
        define("kontiki-etcd-version", OneOf(&["3.6", "3.7"]), "3.7", Supported,
            "Version of etcd that the member reports and behaves as: 3.7 or 3.6. It does not affect the \
             stored data, so it can be changed at any restart."),
        define("kontiki-io-backend", OneOf(&["auto", "io_uring", "epoll"]), "auto", Supported,
            "I/O backend for sockets and the WAL: io_uring, epoll or auto. The epoll backend is slower, \
             but works where io_uring is not available. The value auto selects io_uring if the host \
             supports it."),
        define("kontiki-threads", Uint, "0", Supported,
            "Number of threads that serve clients, including the thread that runs Raft and writes the WAL. \
             Values above 32 mean 32. With 3 or more, one further thread replicates writes. 0 chooses a \
             number that suits the host."),
        define("kontiki-wal-sync", OneOf(&["auto", "dsync", "fdatasync"]), "auto", Supported,
            "Method that makes WAL writes durable: dsync writes with O_DSYNC, fdatasync calls fdatasync \
             after each write, and auto chooses by measuring the disk at startup. On file systems other \
             than ext4 and XFS, the server always uses fdatasync."),
        define("kontiki-auto-clear-nospace", Bool, "false", Supported,
            "Disarm the NOSPACE alarm once a compaction has shrunk the database by a tenth, and to less than \
             90% of its quota."),
        define("kontiki-scrub-interval", Duration, "24h0m0s", Supported,
            "Time between two passes of the scrub, which reads the index and the history from disk to find \
             damage. The first pass starts at most five minutes after startup. 0 disables the scrub."),
        define("kontiki-client-memory-bytes", Uint, "0", Supported,
            "Maximum memory that all threads together hold for client connections, in bytes. Above it, \
             calls of the client that holds the most fail with RESOURCE_EXHAUSTED. 0 stands for a third \
             of what the memory limit of the cgroup leaves beside the index, or without such a limit for an \
             eighth of the host's memory, between 512 MiB and 2 GiB. The limit is always at least four \
             times the size limit of a gRPC message."),
        define("kontiki-history-cache-bytes", Uint, "16777216", Supported,
            "Size of the most recently written keys and values that the server keeps in its own memory, in \
             bytes. Older ones are read from the kernel's page cache, which the kernel can reclaim. With \
             less than 1 GiB of memory, the default shrinks in proportion."),
        define("kontiki-catch-up-wal-bytes", Uint, "2147483648", Supported,
            "Maximum disk space for older WAL segments that are kept so that followers can catch up, in bytes. \
             It should hold what clients write while a snapshot is sent and installed. At most half of the \
             free space is used. With 0, a follower that lags by more than --snapshot-catchup-entries gets a \
             snapshot."),
        define("kontiki-audit-log", Text, "", Supported,
            "Destination of the audit log: the path of a file, stdout or stderr. It gets one JSON line for each \
             login, denied call, snapshot download, and change of users, roles or members."),
        define("kontiki-audit-write-prefixes", List, "", Supported,
            "Comma-separated key prefixes under which the audit log also records writes. * means all keys."),
        define("kontiki-audit-read-prefixes", List, "", Supported,
            "Comma-separated key prefixes under which the audit log also records reads and new watchers. * \
             means all keys."),
        define("kontiki-audit-log-rotation-config-json", Text, r#"{"maxsize": 100, "maxbackups": 10}"#, Supported,
            "Rotation of the audit log's file, in the format of --log-rotation-config-json. Ten older files are kept \
             unless it sets maxbackups or maxage."),
        define("kontiki-client-cert-allowed-cn", List, "", Supported,
            "Comma-separated common names. A client certificate must have one of them. In a configuration \
             file, use the key allowed-cn under client-transport-security."),
        define("kontiki-key-prefix-depth", Uint, "2", Supported,
            "Number of slash-separated parts of a key that the slow request log, kontiki top and the status \
             page show as its prefix. The last part of a key is never shown. 0 hides all prefixes."),
    ]),
    #[cfg(feature = "test-flags")]
    ("Tests", &[
        define("kontiki-checkpoint-entries", Uint, "300000", Support::TestOnly,
            "Maximum number of applied entries between two checkpoints of the index."),
        define("kontiki-fail-io-uring", Bool, "false", Support::TestOnly,
            "Make the trial run of the io_uring runtime panic at startup."),
        define("kontiki-record-disk", Text, "", Support::TestOnly,
            "Path of a new file, outside the data directory, in which all disk operations are recorded."),
        define("kontiki-stall-reads", Duration, "0s", Support::TestOnly,
            "Delay to add to every read that misses the cache and goes to the disk."),
    ]),
    ("Other", &[
        define("config-file", Text, "", Supported,
            "Path of a YAML or JSON configuration file. If it is set, all other flags and environment \
             variables are ignored, but --initial-cluster-state=existing and --kontiki-join still forbid \
             founding a cluster."),
        define("version", Bool, "false", Supported,
            "Print the version and exit."),
    ]),
    ("Deprecated", &[
        deprecated("experimental-compact-hash-check-time", Duration, "1m0s",
            RenamedTo("compact-hash-check-time")),
        deprecated("experimental-corrupt-check-time", Duration, "0s", RenamedTo("corrupt-check-time")),
        deprecated("experimental-compaction-batch-limit", Int, "0", RenamedTo("compaction-batch-limit")),
        deprecated("experimental-watch-progress-notify-interval", Duration, "0s",
            RenamedTo("watch-progress-notify-interval")),
        deprecated("experimental-warning-apply-duration", Duration, "0s",
            RenamedTo("warning-apply-duration")),
        deprecated("experimental-bootstrap-defrag-threshold-megabytes", Uint, "0",
            RenamedTo("bootstrap-defrag-threshold-megabytes")),
        deprecated("experimental-memory-mlock", Bool, "false", RenamedTo("memory-mlock")),
        deprecated("experimental-snapshot-catchup-entries", Uint, "5000",
            RenamedTo("snapshot-catchup-entries")),
        deprecated("experimental-compaction-sleep-interval", Duration, "0s",
            RenamedTo("compaction-sleep-interval")),
        deprecated("experimental-downgrade-check-time", Duration, "5s", RenamedTo("downgrade-check-time")),
        deprecated("experimental-peer-skip-client-san-verification", Bool, "false",
            RenamedTo("peer-skip-client-san-verification")),
        deprecated("experimental-enable-distributed-tracing", Bool, "false",
            RenamedTo("enable-distributed-tracing")),
        deprecated("experimental-distributed-tracing-address", Text, "localhost:4317",
            RenamedTo("distributed-tracing-address")),
        deprecated("experimental-distributed-tracing-service-name", Text, "etcd",
            RenamedTo("distributed-tracing-service-name")),
        deprecated("experimental-distributed-tracing-instance-id", Text, "",
            RenamedTo("distributed-tracing-instance-id")),
        deprecated("experimental-distributed-tracing-sampling-rate", Int, "0",
            RenamedTo("distributed-tracing-sampling-rate")),
        deprecated("experimental-warning-unary-request-duration", Duration, "0s",
            RenamedTo("warning-unary-request-duration")),
        deprecated("experimental-stop-grpc-service-on-defrag", Bool, "false",
            ReplacedByGate("StopGRPCServiceOnDefrag")),
        deprecated("experimental-initial-corrupt-check", Bool, "false",
            ReplacedByGate("InitialCorruptCheck")),
        deprecated("experimental-compact-hash-check-enabled", Bool, "false",
            ReplacedByGate("CompactHashCheck")),
        deprecated("experimental-txn-mode-write-with-shared-buffer", Bool, "true",
            ReplacedByGate("TxnModeWriteWithSharedBuffer")),
        deprecated("experimental-enable-lease-checkpoint", Bool, "false", ReplacedByGate("LeaseCheckpoint")),
        deprecated("experimental-enable-lease-checkpoint-persist", Bool, "false",
            ReplacedByGate("LeaseCheckpointPersist")),
    ]),
    ("Obsolete", &[
        obsolete("cluster-active-size"), obsolete("cluster-remove-delay"), obsolete("cluster-sync-interval"),
        obsolete("config"), obsolete("force"), obsolete("max-result-buffer"), obsolete("max-retry-attempts"),
        obsolete("peer-heartbeat-interval"), obsolete("peer-election-timeout"), obsolete("retry-interval"),
        obsolete("snapshot"), obsolete("v"), obsolete("vv"), obsolete("test.coverprofile"),
        obsolete("test.outputdir"),
    ]),
];
