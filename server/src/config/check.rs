//! Validation of flag values, and the settings that are derived from several flags.
//!
//! The checks and their order are etcd's, so that a configuration with several mistakes reports the same
//! error in both servers. [`logging`] and [`verify`] cover what etcd checks before it starts
//! (`failed to verify flags`). The functions after them compute what etcd computes while it starts.

use std::time::Duration;

use client::{Credentials, Endpoint};
use net::gocompat::duration::GoDuration;
use net::gocompat::url::{self, Url};

use super::error::ConfigError;
use super::flags::{DeferredLog, FlagValues, gate_enabled};
use super::security::TlsInfo;
use super::settings::{AutoCompaction, Discovery, HostInfo, SrvDiscovery, V3Discovery};
use super::support;
use crate::telemetry::logging::{self, Format, Level};

const ELECTION_MS_MAX: u64 = 50_000;
const SAMPLING_RATE_MAX: i64 = 1_000_000;
const DEFAULT_NAME: &str = "default";

/// Returns the level, format and outputs of the log. This corresponds to etcd's `config_logging.go`.
pub(super) fn logging(values: &FlagValues) -> Result<logging::Options, ConfigError> {
    // etcd runs these two checks before it sets up its logger, so their errors take precedence.
    support::check_conflicts(values)?;
    if values.text("discovery-fallback") == "proxy" {
        return Err(ConfigError::ProxyFallback);
    }
    match values.text("logger") {
        "zap" => {}
        "capnslog" => return Err(ConfigError::CapnslogRemoved),
        other => return Err(ConfigError::UnknownLogger(other.to_owned())),
    }
    let names = values.sorted_list("log-outputs");
    if names.iter().all(|name| name.is_empty()) {
        return Err(ConfigError::EmptyLogOutput);
    }
    if names.len() > 1 && names.iter().any(|name| name == "default") {
        return Err(ConfigError::DefaultAmongLogOutputs);
    }
    let rotation = if values.bool("enable-log-rotation") {
        // As in etcd, `systemd/journal` counts as a file here.
        let files =
            names.iter().filter(|name| !["default", "stderr", "stdout"].contains(&name.as_str())).count();
        if files > 1 || (files == 0 && names.len() <= 1) {
            return Err(ConfigError::RotationNeedsOneFile);
        }
        Some(super::log_rotation::parse(values.text("log-rotation-config-json"), None)?)
    } else {
        None
    };
    let level = values.text("log-level");
    let level = Level::parse(level).ok_or_else(|| ConfigError::UnknownLogLevel(level.to_owned()))?;
    let format = match values.text("log-format") {
        "json" | "" => Format::Json,
        "console" => Format::Console,
        other => return Err(ConfigError::UnknownLogFormat(other.to_owned())),
    };
    Ok(logging::Options { level, format, outputs: super::log_outputs::parse(&names, rotation)? })
}

/// Checks the values against each other, like etcd's `Validate`. Warnings are appended to `deferred_logs`.
pub(super) fn verify(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) -> Result<(), ConfigError> {
    check_urls(values, deferred_logs)?;
    check_discovery(values)?;
    check_timing(values)?;
    if advertise_client_is_missing(values) {
        return Err(ConfigError::AdvertiseClientUrlsMissing);
    }
    match values.text("auto-compaction-mode") {
        "periodic" | "revision" => {}
        "" => return Err(ConfigError::UndefinedCompactionMode),
        other => return Err(ConfigError::UnknownCompactionMode(other.to_owned())),
    }
    check_features(values, deferred_logs)?;
    if values.text("name") == DEFAULT_NAME {
        let msg = "it isn't recommended to use default name, please set a value for --name. Note that etcd \
                   might run into issue when multiple members have the same default name";
        let warning = DeferredLog::new(Level::Warn, msg).with("name", DEFAULT_NAME);
        deferred_logs.push(if values.is_set("initial-cluster") { warning } else { warning.routine() });
    }
    check_tls_versions(values)?;
    let both = ["experimental-warning-unary-request-duration", "warning-unary-request-duration"];
    if both.iter().all(|name| values.duration(name).nanos() != 0 && values.is_set(name)) {
        return Err(ConfigError::WarningDurationConflict);
    }
    Ok(())
}

fn check_urls(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) -> Result<(), ConfigError> {
    for name in ["listen-peer-urls", "listen-client-urls", "listen-client-http-urls"] {
        values.urls(name).iter().try_for_each(check_listen_url)?;
    }
    if values.urls("listen-client-http-urls").is_empty() {
        let msg = "Running http and grpc server on single port. This is not recommended for production.";
        deferred_logs.push(DeferredLog::new(Level::Warn, msg).routine());
    }
    let grpc_urls = values.urls_or_default("listen-client-urls");
    let shared = |url: &&Url| grpc_urls.iter().any(|other| other.address() == url.address());
    if let Some(url) = values.urls("listen-client-http-urls").iter().find(shared) {
        return Err(ConfigError::SharedClientAndHttpUrl(url.clone()));
    }
    values.urls("listen-metrics-urls").iter().try_for_each(check_listen_url)?;
    let advertised = [
        ("initial-advertise-peer-urls", values.urls("initial-advertise-peer-urls")),
        ("advertise-client-urls", advertise_client_urls(values)),
    ];
    for (name, urls) in advertised {
        if let Err(error) = urls.iter().try_for_each(Url::check_host) {
            let reason = error.to_string();
            return Err(ConfigError::InvalidAdvertiseUrl { flag: name, urls: url::join(&urls), reason });
        }
    }
    Ok(())
}

fn check_listen_url(url: &Url) -> Result<(), ConfigError> {
    url.check_bind().map_err(|error| ConfigError::InvalidListenUrl(error.to_string()))
}

fn check_discovery(values: &FlagValues) -> Result<(), ConfigError> {
    let is_non_empty = |name: &&str| !values.text(name).is_empty();
    let methods = [
        !values.text("discovery").is_empty(),
        !initial_cluster_text(values).is_empty(),
        !values.text("discovery-srv").is_empty(),
        !values.text("discovery-endpoints").is_empty(),
    ];
    if methods.iter().filter(|is_set| **is_set).count() > 1 {
        return Err(ConfigError::MultipleBootstrapFlags);
    }
    const V3: &[&str] = &[
        "discovery-endpoints",
        "discovery-token",
        "discovery-cert",
        "discovery-key",
        "discovery-cacert",
        "discovery-user",
        "discovery-password",
    ];
    if is_non_empty(&"discovery-proxy") && V3.iter().any(is_non_empty) {
        return Err(ConfigError::V2AndV3Discovery);
    }
    if is_non_empty(&"discovery-token") != is_non_empty(&"discovery-endpoints") {
        return Err(ConfigError::UnpairedFlags("discovery-token", "discovery-endpoints"));
    }
    if is_non_empty(&"discovery-cert") != is_non_empty(&"discovery-key") {
        return Err(ConfigError::UnpairedFlags("discovery-cert", "discovery-key"));
    }
    if values.list("discovery-endpoints").iter().any(|endpoint| endpoint.trim().is_empty()) {
        Err(ConfigError::EmptyDiscoveryEndpoint)
    } else {
        Ok(())
    }
}

fn check_timing(values: &FlagValues) -> Result<(), ConfigError> {
    let (heartbeat_ms, election_ms) = (values.uint("heartbeat-interval"), values.uint("election-timeout"));
    for (name, ms) in [("heartbeat-interval", heartbeat_ms), ("election-timeout", election_ms)] {
        if ms == 0 {
            return Err(ConfigError::ZeroInterval(name));
        }
    }
    if heartbeat_ms.saturating_mul(5) > election_ms {
        return Err(ConfigError::ElectionTimeoutTooShort { election_ms, heartbeat_ms });
    }
    if election_ms > ELECTION_MS_MAX {
        Err(ConfigError::ElectionTimeoutTooLong { election_ms, max_ms: ELECTION_MS_MAX })
    } else {
        Ok(())
    }
}

fn check_features(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) -> Result<(), ConfigError> {
    if values.bool(support::effective_name(values, "enable-distributed-tracing")) {
        match values.int(support::effective_name(values, "distributed-tracing-sampling-rate")) {
            ..0 => return Err(ConfigError::NegativeSamplingRate),
            0..=SAMPLING_RATE_MAX => {}
            _ => return Err(ConfigError::SamplingRateTooHigh(SAMPLING_RATE_MAX)),
        }
    }
    let gates = support::gates(values);
    let [checkpoint, persist] =
        ["LeaseCheckpoint", "LeaseCheckpointPersist"].map(|gate| gate_enabled(&gates, gate));
    if checkpoint && !persist {
        let msg = "Detected that checkpointing is enabled without persistence. Consider enabling feature \
                   gate LeaseCheckpointPersist";
        deferred_logs.push(DeferredLog::new(Level::Warn, msg));
    }
    if persist && !checkpoint {
        return Err(ConfigError::PersistWithoutCheckpoint);
    }
    for name in ["experimental-compact-hash-check-time", "compact-hash-check-time"] {
        let duration = values.duration(name);
        if duration <= GoDuration::default() {
            return Err(ConfigError::NonPositiveDuration(name, duration));
        }
    }
    Ok(())
}

fn check_tls_versions(values: &FlagValues) -> Result<(), ConfigError> {
    let (min, max) = (values.text("tls-min-version"), values.text("tls-max-version"));
    for version in [min, max] {
        if !["", "TLS1.2", "TLS1.3"].contains(&version) {
            return Err(ConfigError::UnknownTlsVersion(version.to_owned()));
        }
    }
    if !max.is_empty() && min > max {
        return Err(ConfigError::TlsVersionsReversed { min: min.to_owned(), max: max.to_owned() });
    }
    if min == "TLS1.3" && !values.text("cipher-suites").is_empty() {
        Err(ConfigError::CipherSuitesWithTls13)
    } else {
        Ok(())
    }
}

/// Returns true if `--listen-client-urls` is set without `--advertise-client-urls`. A configuration file may
/// omit the latter; flags and environment variables may not.
fn advertise_client_is_missing(values: &FlagValues) -> bool {
    values.config_file.is_none()
        && values.is_set("listen-client-urls")
        && !values.is_set("advertise-client-urls")
}

fn advertise_client_urls(values: &FlagValues) -> Vec<Url> {
    if advertise_client_is_missing(values) {
        Vec::new()
    } else {
        values.urls_or_default("advertise-client-urls")
    }
}

/// Returns the advertised peer URLs and client URLs, like etcd's `UpdateDefaultClusterFromName`.
///
/// If the first listen URL is on 0.0.0.0 and the advertised URL equals its default, which names localhost,
/// the host's own address is advertised instead.
pub(super) fn advertised(
    values: &FlagValues,
    host: &HostInfo,
    deferred_logs: &mut Vec<DeferredLog>,
) -> (Vec<Url>, Vec<Url>) {
    let mut peer = values.urls_or_default("initial-advertise-peer-urls");
    let mut client = advertise_client_urls(values);
    let Some(address) = host.default_address else { return (peer, client) };
    let mut is_used = false;
    for (urls, name, listen) in [
        (&mut peer, "initial-advertise-peer-urls", "listen-peer-urls"),
        (&mut client, "advertise-client-urls", "listen-client-urls"),
    ] {
        let listen = values.urls_or_default(listen);
        if *urls == FlagValues::default().urls(name) && listen[0].host() == "0.0.0.0" {
            let host = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
            let url = format!("http://{host}:{}", listen[0].port());
            *urls = vec![Url::parse(&url).expect("an IP address and a port form a valid URL")];
            is_used = true;
        }
    }
    if is_used {
        let entry = DeferredLog::new(Level::Info, "detected default host for advertise");
        deferred_logs.push(entry.with("host", address.to_string()));
    }
    (peer, client)
}

/// Returns the value of `--initial-cluster`. Its default does not apply if a discovery flag is set.
fn initial_cluster_text(values: &FlagValues) -> &str {
    let discovery_flags = ["discovery", "discovery-srv", "discovery-srv-name", "discovery-endpoints"];
    if !values.is_set("initial-cluster") && discovery_flags.iter().any(|name| !values.text(name).is_empty()) {
        ""
    } else {
        values.text("initial-cluster")
    }
}

/// Returns the effective `--initial-cluster`. If the member has a name and the flag has its default value,
/// the cluster consists of this member at its advertised peer URLs.
pub(super) fn initial_cluster(values: &FlagValues, advertise_peer: &[Url]) -> String {
    let (name, text) = (values.text("name"), initial_cluster_text(values));
    if name == DEFAULT_NAME || text != FlagValues::default().text("initial-cluster") {
        return text.to_owned();
    }
    let name = if name.is_empty() { DEFAULT_NAME } else { name };
    advertise_peer.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Returns the discovery settings, or `None` if the members come from `--initial-cluster`.
pub(super) fn discovery(values: &FlagValues) -> Option<Discovery> {
    let text = |name| Some(values.text(name)).filter(|text| !text.is_empty()).map(str::to_owned);
    if let Some(domain) = text("discovery-srv") {
        return Some(Discovery::Srv(SrvDiscovery { domain, service: text("discovery-srv-name") }));
    }
    if text("discovery").is_some() {
        return Some(Discovery::V2);
    }
    let token = text("discovery-token")?;
    let credentials = text("discovery-user").map(|user| {
        // Without `--discovery-password`, the user flag may have the form `name:password`.
        match (text("discovery-password"), user.split_once(':')) {
            (None, Some((name, password))) => {
                Credentials { user: name.to_owned(), password: password.to_owned() }
            }
            (password, _) => Credentials { user, password: password.unwrap_or_default() },
        }
    });
    let tls_info = TlsInfo {
        client_cert_file: text("discovery-cert").unwrap_or_default(),
        client_key_file: text("discovery-key").unwrap_or_default(),
        trusted_ca_file: text("discovery-cacert").unwrap_or_default(),
        skip_server_verification: values.bool("discovery-insecure-skip-tls-verify"),
        ..TlsInfo::default()
    };
    // As in etcd's client, an endpoint without a scheme uses TLS if any of the TLS flags is set.
    let wants_tls = tls_info != TlsInfo::default() || !values.bool("discovery-insecure-transport");
    let endpoint = |text: &String| Endpoint::parse(text, wants_tls);
    Some(Discovery::V3(V3Discovery {
        token,
        endpoints: values.sorted_list("discovery-endpoints").iter().map(endpoint).collect(),
        tls_info: Box::new(tls_info),
        timeout: values.duration("discovery-request-timeout").to_std(),
        credentials,
    }))
}

/// Returns `--bcrypt-cost`. A value outside 4 to 31 is replaced by the default, with a warning.
pub(super) fn bcrypt_cost(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) -> u32 {
    const DEFAULT: u32 = 10;
    match values.uint("bcrypt-cost") {
        cost @ 4..=31 => cost as u32,
        cost => {
            let msg = "use default bcrypt cost instead of the invalid given cost";
            deferred_logs.push(DeferredLog::new(Level::Warn, msg).with("given-cost", cost.to_string()));
            DEFAULT
        }
    }
}

/// Parses `--auto-compaction-retention`. A plain number means hours in periodic mode and revisions in
/// revision mode. Any other value must be a Go duration.
pub(super) fn auto_compaction(values: &FlagValues) -> Result<AutoCompaction, ConfigError> {
    const HOUR_NANOS: i64 = 3_600_000_000_000;
    let text = match values.text("auto-compaction-retention") {
        "" => "0",
        text => text,
    };
    let is_revision = values.text("auto-compaction-mode") == "revision";
    // etcd uses `strconv.Atoi` here, which accepts only decimal digits, unlike the numeric flags.
    let plain = text.parse::<i64>().ok().filter(|count| *count >= 0);
    let amount = match plain {
        Some(count) if is_revision => count,
        Some(hours) => hours.saturating_mul(HOUR_NANOS),
        None => {
            GoDuration::parse(text).map_err(|error| ConfigError::InvalidRetention(error.to_string()))?.nanos()
        }
    };
    Ok(match u64::try_from(amount) {
        Err(_) | Ok(0) => AutoCompaction::Off,
        Ok(revisions) if is_revision => AutoCompaction::Revision(revisions),
        Ok(nanos) => AutoCompaction::Periodic(Duration::from_nanos(nanos)),
    })
}
