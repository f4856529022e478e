//! The errors of an invalid configuration.

use net::gocompat::duration::GoDuration;
use net::gocompat::url::Url;

/// The reason why a set of flag values is not a valid configuration.
///
/// Unless a variant is marked as Kontiki's own, its message is copied from etcd 3.6 byte for byte, including
/// spelling mistakes, because scripts and operators search for these texts.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ConfigError {
    // Deprecated flags.
    #[error(
        "cannot specify both flags: --{old}={old_value} and --feature-gates={gate}={gate_value} at the \
         same time, please just use --feature-gates={gate}={gate_value}"
    )]
    GateConflict { old: &'static str, old_value: bool, gate: &'static str, gate_value: bool },
    #[error("cannot set --{old} and --{new} at the same time, please use --{new} only")]
    AliasConflict { old: &'static str, new: &'static str },
    #[error(
        "both --experimental-warning-unary-request-duration and --warning-unary-request-duration flags are \
         set. Use only --warning-unary-request-duration"
    )]
    WarningDurationConflict,

    // Logging.
    #[error("--logger=capnslog is removed in v3.5")]
    CapnslogRemoved,
    #[error("unknown logger option {0:?}")]
    UnknownLogger(String),
    #[error("open sink \"\": open : no such file or directory")]
    EmptyLogOutput,
    #[error("open sink {url:?}: {reason}; write file:///PATH, or only the path")]
    InvalidLogUrl { url: String, reason: &'static str },
    #[error("multi logoutput for \"default\" is not supported yet")]
    DefaultAmongLogOutputs,
    // The text before the parenthesis is etcd's, although it names a flag that does not exist.
    #[error(
        "--log-outputs requires a single file path when --log-rotate-config-json is defined (the flags \
         are --enable-log-rotation and --log-rotation-config-json)"
    )]
    RotationNeedsOneFile,
    #[error("improperly formatted log rotation config: {0}")]
    RotationSyntax(String),
    #[error("invalid log rotation config: json: cannot unmarshal {found} into Go {target}")]
    RotationType { found: String, target: String },
    #[error("unrecognized level: {0:?}")]
    UnknownLogLevel(String),
    #[error("unknown log format: {0}, supported values json, console")]
    UnknownLogFormat(String),

    // URLs.
    #[error("{0}")]
    InvalidListenUrl(String),
    #[error("cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {0}")]
    SharedClientAndHttpUrl(Url),
    #[error("--{flag} {urls:?} must be \"host:port\" ({reason})")]
    InvalidAdvertiseUrl { flag: &'static str, urls: String, reason: String },
    #[error("--advertise-client-urls is required when --listen-client-urls is set explicitly")]
    AdvertiseClientUrlsMissing,

    // Discovery.
    #[error("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"")]
    ProxyFallback,
    #[error(
        "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \"discovery\", \
         \"discovery-endpoints\" or \"discovery-srv\""
    )]
    MultipleBootstrapFlags,
    #[error(
        "both v2 discovery settings (discovery, discovery-proxy) and v3 discovery settings \
         (discovery-token, discovery-endpoints, discovery-cert, discovery-key, discovery-cacert, \
         discovery-user, discovery-password) are set"
    )]
    V2AndV3Discovery,
    #[error("both --{0} and --{1} must be set")]
    UnpairedFlags(&'static str, &'static str),
    #[error("--discovery-endpoints must not contain empty endpoints")]
    EmptyDiscoveryEndpoint,

    // Raft timing.
    #[error("--{0} must be >0 (set to 0ms)")]
    ZeroInterval(&'static str),
    #[error(
        "--election-timeout[{election_ms}ms] should be at least as 5 times as \
         --heartbeat-interval[{heartbeat_ms}ms]"
    )]
    ElectionTimeoutTooShort { election_ms: u64, heartbeat_ms: u64 },
    #[error("--election-timeout[{election_ms}ms] is too long, and should be set less than {max_ms}ms")]
    ElectionTimeoutTooLong { election_ms: u64, max_ms: u64 },

    // Compaction and optional features.
    #[error("undefined auto-compaction-mode")]
    UndefinedCompactionMode,
    #[error("unknown auto-compaction-mode {0:?}")]
    UnknownCompactionMode(String),
    #[error("error parsing CompactionRetention: {0}")]
    InvalidRetention(String),
    #[error("distributed tracing configurition is not valid: (tracing sampling rate must be positive)")]
    NegativeSamplingRate,
    #[error("distributed tracing configurition is not valid: (tracing sampling rate must be less than {0})")]
    SamplingRateTooHigh(i64),
    #[error("enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint")]
    PersistWithoutCheckpoint,
    #[error("--{0} must be >0 (set to {1})")]
    NonPositiveDuration(&'static str, GoDuration),

    // The audit log. These messages are Kontiki's own.
    #[error("--{0} has no effect without an audit log; set --kontiki-audit-log to a file, stdout or stderr")]
    AuditLogMissing(&'static str),
    #[error("--kontiki-audit-log and --log-outputs both name {0}; give the audit log a file of its own")]
    AuditLogShared(String),
    #[error(
        "--{flag} has the invalid prefix {prefix:?}; separate prefixes with single commas and no spaces, and \
         use * only by itself, for all keys"
    )]
    AuditPrefix { flag: &'static str, prefix: String },
    #[error("--kontiki-audit-log-rotation-config-json: {0}")]
    AuditRotation(Box<ConfigError>),

    // Errors in the TLS settings.
    #[error("unexpected TLS version {0:?} (must be one of: TLS1.2, TLS1.3)")]
    UnknownTlsVersion(String),
    #[error("min version ({min}) is greater than max version ({max})")]
    TlsVersionsReversed { min: String, max: String },
    #[error("cipher suites cannot be configured when only TLS1.3 is enabled")]
    CipherSuitesWithTls13,
    #[error("{0}")]
    InvalidCipherSuites(String),
    #[error("cannot listen on TLS for {0}: KeyFile and CertFile are not presented")]
    PeerCertMissing(String),
    #[error("TLS key/cert (--cert-file, --key-file) must be provided for client url {0} with HTTPS scheme")]
    ClientCertMissing(Url),
    #[error("client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url")]
    MetricsCertMissing,
    #[error("AllowedCNs and AllowedHostnames are mutually exclusive (cns=[{names}], hostnames=[{hosts}])")]
    AllowedNamesConflict { names: String, hosts: String },
    #[error("selfSignedCertValidity is invalid,it should be greater than 0")]
    ZeroCertValidity,
    #[error("KeyFile and CertFile must both be present[key: {key}, cert: {cert}]")]
    UnpairedCert { key: String, cert: String },
    #[error(
        "ClientKeyFile and ClientCertFile must both be present or both absent: key: {key}, cert: {cert}]"
    )]
    UnpairedClientCert { key: String, cert: String },

    // etcd also rejects this value, but the message is Kontiki's own.
    #[error("--auth-token={0} is not supported: the token type must be simple or jwt")]
    UnsupportedTokenType(String),
}
