//! Turns an [`Invocation`] into a [`Config`], or into the reason why no server is started.

use std::path::PathBuf;
use std::time::Duration;

use engine::replica::CheckSchedule;
use tuning::profile::{IoBackendKind, WalSync};

use super::error::ConfigError;
use super::flags::{self, DeferredLog, EarlyExit, FlagValues, Invocation, Outcome, StartupError};
use super::settings::{
    AllowList, ClusterState, Config, HostInfo, Keepalive, MetricsDetail, RUNNING, SocketOptions, TestSettings,
};
use super::{audit, check, security, security_warnings, support};
use crate::telemetry::logging::{self, Level};
use crate::telemetry::tracing::TracingSettings;
use crate::version::EtcdVersion;

/// The quota when `--quota-backend-bytes` is 0, as in etcd.
const QUOTA_BYTES_DEFAULT: u64 = 2 * 1024 * 1024 * 1024;

/// The interval of watch progress notifications when the flag is 0, as in etcd.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);
/// The shortest interval of watch progress notifications, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The threshold for warnings about slow unary requests when the flag is 0, as in etcd.
const WARNING_UNARY_DEFAULT: Duration = Duration::from_millis(300);

/// The lifetime of an unused authentication token when the flag is 0, as in etcd.
const TOKEN_TTL_DEFAULT: Duration = Duration::from_secs(300);

/// The longest lifetime of an unused authentication token. Like every other duration, it is at most Go's
/// longest, about 292 years, so that it can be added to the current time.
const TOKEN_TTL_MAX: Duration = Duration::from_nanos(i64::MAX as u64);

/// The number of entries kept for lagging followers when the flag is 0, as in etcd.
const CATCHUP_ENTRIES_DEFAULT: u64 = 5000;

/// gRPC's own keepalive settings, which etcd leaves in effect if a flag is not positive.
const KEEPALIVE_DEFAULT: Keepalive = Keepalive {
    min_time: Duration::from_secs(5 * 60),
    interval: Duration::from_secs(2 * 60 * 60),
    timeout: Duration::from_secs(20),
};

/// The shortest interval between the server's keepalive pings, as in gRPC.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The flags of which any one turns off the short output on a terminal.
const LOG_FLAGS: [&str; 4] = ["logger", "log-outputs", "log-level", "log-format"];

/// The variable that names [`Config::no_new_cluster_file`]. It belongs to the service and not to the member, so it
/// has no flag, and a configuration file does not replace it.
const NO_NEW_CLUSTER_FILE: &str = "KONTIKI_NO_NEW_CLUSTER_FILE";

/// The result of [`load`], which tells the process what to do next.
#[derive(Debug)]
pub enum Loaded {
    /// Start a server with this configuration.
    Serve(Box<Config>),
    /// Print the help and exit with status 0. The caller prints it, because the help also lists the
    /// subcommands, which this crate does not know.
    Help,
    /// Print the given text and exit.
    EarlyExit(EarlyExit),
    /// Open a logger with these options, log the error, and exit with status 1.
    Failed(StartupError, logging::Options),
}

/// Reads the flags, environment variables and configuration file of `invocation`, and validates them.
pub fn load(invocation: &Invocation<'_>, host: &HostInfo) -> Loaded {
    let running = DeferredLog::new(Level::Info, RUNNING)
        .with("args", flags::redact_args([&[invocation.program.to_owned()], invocation.args].concat()));
    let default_log = if host.is_terminal { logging::Options::for_terminal() } else { Default::default() };
    let values = match flags::read(invocation) {
        Outcome::Serve(values) => values,
        Outcome::Help => return Loaded::Help,
        Outcome::EarlyExit(exit) => return Loaded::EarlyExit(exit),
        Outcome::Failed(failure) => {
            return Loaded::Failed(with_running(failure, running), default_log);
        }
    };
    let log = match check::logging(&values) {
        Ok(log) if LOG_FLAGS.iter().any(|name| values.is_set(name)) => log,
        Ok(_) => default_log,
        Err(error @ ConfigError::UnknownLogLevel(_)) => return Loaded::EarlyExit(unknown_level(&error)),
        Err(error) => {
            // If a configuration file is invalid, etcd does not log the messages about loading it.
            let deferred_logs = if values.config_file.is_some() { Vec::new() } else { values.deferred_logs };
            let failure = with_running(StartupError::verify(deferred_logs, error.to_string()), running);
            return Loaded::Failed(failure, default_log);
        }
    };
    let marker = invocation.env.iter().find(|(name, path)| name == NO_NEW_CLUSTER_FILE && !path.is_empty());
    let no_new_cluster_file = marker.map(|(_, path)| PathBuf::from(path));
    match validate_and_build(values, &log, host, running) {
        Ok(config) => Loaded::Serve(Box::new(Config { no_new_cluster_file, ..config })),
        Err(failure) => Loaded::Failed(failure, log),
    }
}

/// Rejects an unknown `--log-level`. The text goes to standard error, because there is no logger yet.
fn unknown_level(error: &ConfigError) -> EarlyExit {
    EarlyExit { stdout: String::new(), stderr: format!("invalid value for --log-level: {error}\n"), code: 2 }
}

fn with_running(mut failure: StartupError, running: DeferredLog) -> StartupError {
    // In etcd, a conflict between a flag and its environment variable stops startup before the arguments are
    // logged.
    if failure.error_log.level != Level::Fatal {
        failure.deferred_logs.push(running);
    }
    failure
}

/// Validates `values` and builds the configuration.
///
/// Messages are collected in etcd's order: validation warnings, deprecated flags, `Running: `, and then the
/// error, if any.
fn validate_and_build(
    mut values: FlagValues,
    log: &logging::Options,
    host: &HostInfo,
    running: DeferredLog,
) -> Result<Config, StartupError> {
    let from_file = values.config_file.is_some();
    let mut source_logs = std::mem::take(&mut values.deferred_logs);
    let mut deferred_logs = if from_file { Vec::new() } else { std::mem::take(&mut source_logs) };
    let verified = check::verify(&values, &mut deferred_logs);
    // If a configuration file is invalid, etcd does not log the messages about loading it.
    if !from_file || verified.is_ok() {
        deferred_logs.append(&mut source_logs);
        support::log_deprecated(&values, &mut deferred_logs);
    }
    deferred_logs.push(running);
    if let Err(error) = verified.and_then(|()| support::check_token_type(&values)) {
        let mut failure = StartupError::verify(deferred_logs, error.to_string());
        // etcd logs this one error twice, under two different messages.
        if error == ConfigError::AdvertiseClientUrlsMissing {
            let error = failure.error().to_owned();
            failure.deferred_logs.push(failure.error_log.routine());
            failure.error_log =
                DeferredLog::new(Level::Warn, "advertise client URLs are not set").with("error", error);
        }
        return Err(failure);
    }
    support::log_ineffective(&values, &mut deferred_logs);
    match build(&values, log, host, &mut deferred_logs) {
        Ok(config) => {
            let open_port_warnings = security_warnings::log(&values, &config, &mut deferred_logs);
            if let Some(tracing) = &config.tracing {
                support::log_tracing_address(&tracing.address, &mut deferred_logs);
            }
            Ok(Config { deferred_logs, open_port_warnings, ..config })
        }
        // etcd reports this error under a message of its own.
        Err(error @ ConfigError::ZeroCertValidity) => {
            Err(StartupError { deferred_logs, ..StartupError::own(error.to_string()) })
        }
        Err(error) => Err(StartupError::start(deferred_logs, error.to_string())),
    }
}

/// Builds the configuration from values that passed validation.
///
/// The errors returned here are the ones that etcd detects later, while it starts the server.
fn build(
    values: &FlagValues,
    log: &logging::Options,
    host: &HostInfo,
    deferred_logs: &mut Vec<DeferredLog>,
) -> Result<Config, ConfigError> {
    let effective_name = |name: &'static str| support::effective_name(values, name);
    let duration = |name: &'static str| values.duration(effective_name(name)).to_std();
    let optional = |duration: Duration| (!duration.is_zero()).then_some(duration);
    let name = values.text("name").to_owned();
    let data_dir = match values.text("data-dir") {
        "" => {
            let dir = format!("{name}.etcd");
            let entry = DeferredLog::new(Level::Warn, "'data-dir' was empty; using default").routine();
            deferred_logs.push(entry.with("data-dir", dir.as_str()));
            dir
        }
        dir => dir.to_owned(),
    };
    let (advertise_peer, advertise_client_urls) = check::advertised(values, host, deferred_logs);
    let gates = support::gates(values);
    let (ping_interval, ping_timeout) = optional(duration("grpc-keepalive-interval"))
        .zip(optional(duration("grpc-keepalive-timeout")))
        .unwrap_or((KEEPALIVE_DEFAULT.interval, KEEPALIVE_DEFAULT.timeout));
    let (tls, peer_tls, client_tls) = security::tls_settings(values, &data_dir, deferred_logs)?;
    let etcd_version = EtcdVersion::from_name(values.text("kontiki-etcd-version"))
        .expect("the flag accepts only the names of versions");
    Ok(Config {
        tls,
        cipher_suites: values.list("cipher-suites"),
        peer_tls,
        client_tls,
        data_dir: data_dir.into(),
        wal_dir: Some(values.text("wal-dir")).filter(|dir| !dir.is_empty()).map(PathBuf::from),
        listen_client_urls: values.urls_or_default("listen-client-urls"),
        listen_client_http_urls: values.urls("listen-client-http-urls"),
        listen_metrics_urls: values.urls("listen-metrics-urls"),
        advertise_client_urls,
        initial_cluster: check::initial_cluster(values, &advertise_peer),
        initial_cluster_is_default: !values.is_set("initial-cluster"),
        initial_cluster_state: match values.text("initial-cluster-state") {
            "existing" => ClusterState::Existing,
            _ => ClusterState::New,
        },
        join_urls: values.urls("kontiki-join"),
        ignored_settings: values.ignored.clone(),
        no_new_cluster_file: None,
        discovery: check::discovery(values),
        force_new_cluster: values.bool("force-new-cluster"),
        initial_cluster_token: values.text("initial-cluster-token").to_owned(),
        initial_advertise_peer_urls: advertise_peer,
        strict_reconfig_check: values.bool("strict-reconfig-check"),
        pre_vote: values.bool("pre-vote"),
        listen_peer_urls: values.urls_or_default("listen-peer-urls"),
        heartbeat_interval: Duration::from_millis(values.uint("heartbeat-interval")),
        election_timeout: Duration::from_millis(values.uint("election-timeout")),
        snapshot_count: values.uint("snapshot-count"),
        snapshot_catchup_entries: match values.uint(effective_name("snapshot-catchup-entries")) {
            0 => CATCHUP_ENTRIES_DEFAULT,
            entries => entries,
        },
        quota_backend_bytes: match values.int("quota-backend-bytes") {
            0 => Some(QUOTA_BYTES_DEFAULT),
            bytes => u64::try_from(bytes).ok(),
        },
        max_txn_ops: values.uint("max-txn-ops"),
        max_request_bytes: support::max_request_bytes(values, deferred_logs),
        max_concurrent_streams: u32::try_from(values.uint("max-concurrent-streams"))
            .ok()
            .filter(|count| *count > 0 && values.is_set("max-concurrent-streams")),
        keepalive: Keepalive {
            min_time: optional(duration("grpc-keepalive-min-time")).unwrap_or(KEEPALIVE_DEFAULT.min_time),
            interval: ping_interval.max(KEEPALIVE_INTERVAL_MIN),
            timeout: ping_timeout,
        },
        socket: SocketOptions { reuse_port: values.bool("socket-reuse-port") },
        cors: AllowList::from_names(values.sorted_list("cors")),
        host_whitelist: AllowList::from_names(values.sorted_list("host-whitelist")),
        whitelisted_hosts: values
            .sorted_list("host-whitelist")
            .into_iter()
            .filter(|host| host != "*")
            .collect(),
        enable_grpc_gateway: values.bool("enable-grpc-gateway"),
        memory_mlock: values.bool(support::effective_name(values, "memory-mlock")),
        tracing: values.bool(effective_name("enable-distributed-tracing")).then(|| TracingSettings {
            address: values.text(effective_name("distributed-tracing-address")).to_owned(),
            service_name: values.text(effective_name("distributed-tracing-service-name")).to_owned(),
            instance_id: values.text(effective_name("distributed-tracing-instance-id")).to_owned(),
            samples_per_million: values
                .int(effective_name("distributed-tracing-sampling-rate"))
                .unsigned_abs(),
        }),
        metrics: match values.text("metrics") {
            "extensive" => MetricsDetail::Extensive,
            _ => MetricsDetail::Basic,
        },
        auto_compaction: check::auto_compaction(values)?,
        watch_progress_notify_interval: optional(duration("watch-progress-notify-interval"))
            .map_or(PROGRESS_INTERVAL_DEFAULT, |interval| interval.max(PROGRESS_INTERVAL_MIN)),
        warning_apply_duration: duration("warning-apply-duration"),
        warning_unary_request_duration: optional(duration("warning-unary-request-duration"))
            .unwrap_or(WARNING_UNARY_DEFAULT),
        key_prefix_depth: values.uint("kontiki-key-prefix-depth") as usize,
        corruption_checks: CheckSchedule {
            revision_interval: optional(duration("corrupt-check-time")),
            compaction_interval: flags::gate_enabled(&gates, "CompactHashCheck")
                .then(|| duration("compact-hash-check-time")),
        },
        auto_clear_no_space: values.bool("kontiki-auto-clear-nospace"),
        scrub_interval: optional(duration("kontiki-scrub-interval")),
        history_cache_bytes: values
            .is_set("kontiki-history-cache-bytes")
            .then(|| values.uint("kontiki-history-cache-bytes")),
        catch_up_wal_bytes: values.uint("kontiki-catch-up-wal-bytes"),
        client_memory_bytes: values.uint("kontiki-client-memory-bytes"),
        initial_corrupt_check: flags::gate_enabled(&gates, "InitialCorruptCheck"),
        max_learners: values.int("max-learners"),
        auth_token: values.text("auth-token").to_owned(),
        bcrypt_cost: check::bcrypt_cost(values, deferred_logs),
        auth_token_ttl: optional(Duration::from_secs(values.uint("auth-token-ttl")))
            .map_or(TOKEN_TTL_DEFAULT, |ttl| ttl.min(TOKEN_TTL_MAX)),
        etcd_version,
        feature_gates: flags::GATES
            .iter()
            .filter(|gate| gate.since <= etcd_version)
            .map(|gate| (*gate, flags::gate_enabled(&gates, gate.name)))
            .collect(),
        unsafe_no_fsync: values.bool("unsafe-no-fsync"),
        io_backend: match values.text("kontiki-io-backend") {
            "io_uring" => Some(IoBackendKind::IoUring),
            "epoll" => Some(IoBackendKind::Epoll),
            _ => None,
        },
        threads: Some(values.uint("kontiki-threads") as usize).filter(|count| *count > 0),
        wal_sync: match values.text("kontiki-wal-sync") {
            "dsync" => Some(WalSync::Dsync),
            "fdatasync" => Some(WalSync::Fdatasync),
            _ => None,
        },
        audit: audit::options(values, log)?,
        test: test_settings(values),
        log: log.clone(),
        config_file: values.config_file.clone(),
        open_port_warnings: Vec::new(),
        deferred_logs: Vec::new(),
        redacted_flags: flags::redact_flags(values),
        name,
    })
}

/// Reads the test-only flags, if this build has them.
fn test_settings(values: &FlagValues) -> TestSettings {
    if !cfg!(feature = "test-flags") {
        return TestSettings::default();
    }
    TestSettings {
        fail_io_uring: values.bool("kontiki-fail-io-uring"),
        checkpoint_entries: values
            .is_set("kontiki-checkpoint-entries")
            .then(|| values.uint("kontiki-checkpoint-entries")),
        record_disk: Some(values.text("kontiki-record-disk"))
            .filter(|file| !file.is_empty())
            .map(PathBuf::from),
        stall_reads: values.duration("kontiki-stall-reads").to_std(),
    }
}
