//! Tests of configuration loading. The expected error texts were recorded from etcd 3.6.16.

use std::time::Duration;

use client::Credentials;
use engine::replica::CheckSchedule;
use tuning::profile::IoBackendKind;

use super::flags::{DeferredLog, Invocation, StartupError};
use super::*;
use crate::telemetry::logging::{self, Format, Level, Output};

fn loaded(line: &str, yaml: &str, env: &[(&str, &str)], host: &HostInfo) -> Loaded {
    loaded_args(line.split_whitespace().map(str::to_owned).collect(), yaml, env, host)
}

fn loaded_args(args: Vec<String>, yaml: &str, env: &[(&str, &str)], host: &HostInfo) -> Loaded {
    let env: Vec<(String, String)> = env.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
    let read_file = |_: &str| Ok(yaml.as_bytes().to_vec());
    load(&Invocation { program: "kontiki", args: &args, env: &env, read_file: &read_file }, host)
}

fn config(line: &str) -> Config {
    match loaded(line, "", &[], &HostInfo::default()) {
        Loaded::Serve(config) => *config,
        other => panic!("{line}: {other:?}"),
    }
}

fn file_config(yaml: &str) -> Config {
    match loaded("--config-file=c.yml", yaml, &[], &HostInfo::default()) {
        Loaded::Serve(config) => *config,
        other => panic!("{yaml}: {other:?}"),
    }
}

fn failure(line: &str) -> StartupError {
    match loaded(line, "", &[], &HostInfo::default()) {
        Loaded::Failed(failure, _) => failure,
        other => panic!("{line}: {other:?}"),
    }
}

fn messages(deferred_logs: &[DeferredLog]) -> Vec<&str> {
    deferred_logs.iter().map(|entry| entry.msg.as_str()).collect()
}

#[test]
fn audit_flags_that_would_lose_lines_are_rejected() {
    assert_eq!(config("").audit, None);
    let audit = config("--kontiki-audit-log=stdout --kontiki-audit-read-prefixes=/a/,*").audit.unwrap();
    assert_eq!((audit.output, audit.prefixes.reads), (Output::Stdout, vec![vec![], b"/a/".to_vec()]));
    for (line, expected) in [
        ("--kontiki-audit-write-prefixes=/a", "write-prefixes has no effect"),
        ("--kontiki-audit-log=a --kontiki-audit-read-prefixes=/a/*", "invalid prefix"),
        ("--kontiki-audit-log=a --kontiki-audit-read-prefixes=/a,", "invalid prefix"),
        ("--kontiki-audit-log=a --log-outputs=./a", "a file of its own"),
        ("--kontiki-audit-log=a --kontiki-audit-log-rotation-config-json={", "end of JSON input"),
    ] {
        assert!(failure(line).error().contains(expected), "{line}");
    }
}

#[test]
fn audit_log_keeps_ten_older_files_unless_their_number_or_age_is_set() {
    for (json, expected) in [
        (r#"{"maxsize":1}"#, Some(10)),
        (r#"{"maxage":0}"#, Some(10)),
        (r#"{"maxbackups":3}"#, Some(3)),
        (r#"{"maxbackups":0}"#, None),
        (r#"{"maxage":365}"#, None),
    ] {
        let line = format!("--kontiki-audit-log=a --kontiki-audit-log-rotation-config-json={json}");
        let Output::RotatedFile(_, rotation) = config(&line).audit.unwrap().output else { panic!("{json}") };
        assert_eq!(rotation.backups_max, expected, "{json}");
    }
}

#[test]
fn tracing_address_that_cannot_be_dialled_has_a_warning() {
    let addresses = ["a:1", "http://[::1]:1", "unix:///a", "", "a", "a:b", "a:0", "unix://"];
    for (number, address) in addresses.into_iter().enumerate() {
        let line = format!("--enable-distributed-tracing --distributed-tracing-address={address}");
        assert_eq!(flags_with_warnings(&line).len(), usize::from(number >= 3), "{address}");
    }
}

/// etcd 3.6.16 logs each of these errors as `failed to verify flags` and exits with status 1.
#[test]
fn validation_errors_match_etcd() {
    let cases: &[(&str, &str)] = &[
        (
            "--listen-client-urls=http://127.0.0.1:1",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            "--listen-client-urls=",
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            "--listen-client-urls=http://foo:1 --advertise-client-urls=http://foo:1",
            "expected IP in URL for binding (http://foo:1)",
        ),
        ("--listen-peer-urls=http://name:2379", "expected IP in URL for binding (http://name:2379)"),
        (
            "--advertise-client-urls=http://:2379",
            "--advertise-client-urls \"http://:2379\" must be \"host:port\" (unexpected empty host \
             (http://:2379))",
        ),
        (
            "--heartbeat-interval=500",
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]",
        ),
        (
            "--election-timeout=60000",
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        ("--heartbeat-interval=0", "--heartbeat-interval must be >0 (set to 0ms)"),
        ("--election-timeout=0", "--election-timeout must be >0 (set to 0ms)"),
        (
            "--discovery=a --initial-cluster=default=http://localhost:2380",
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery\", \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        ("--discovery-token=a", "both --discovery-token and --discovery-endpoints must be set"),
        ("--discovery-cert=c", "both --discovery-cert and --discovery-key must be set"),
        (
            "--discovery-fallback=proxy",
            "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
        ),
        ("--auto-compaction-mode=x", "unknown auto-compaction-mode \"x\""),
        ("--auto-compaction-mode=", "undefined auto-compaction-mode"),
        (
            "--feature-gates=LeaseCheckpointPersist=true",
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ),
        (
            "--experimental-initial-corrupt-check --feature-gates=InitialCorruptCheck=true",
            "cannot specify both flags: --experimental-initial-corrupt-check=true and \
             --feature-gates=InitialCorruptCheck=true at the same time, please just use \
             --feature-gates=InitialCorruptCheck=true",
        ),
        (
            "--experimental-corrupt-check-time=1s --corrupt-check-time=1s",
            "cannot set --experimental-corrupt-check-time and --corrupt-check-time at the same time, please \
             use --corrupt-check-time only",
        ),
        (
            "--experimental-warning-unary-request-duration=1s --warning-unary-request-duration=1s",
            "both --experimental-warning-unary-request-duration and --warning-unary-request-duration flags \
             are set. Use only --warning-unary-request-duration",
        ),
        ("--compact-hash-check-time=0", "--compact-hash-check-time must be >0 (set to 0s)"),
        ("--logger=capnslog", "--logger=capnslog is removed in v3.5"),
        ("--log-outputs=", "open sink \"\": open : no such file or directory"),
        ("--logger=foo", "unknown logger option \"foo\""),
        ("--log-format=xml", "unknown log format: xml, supported values json, console"),
        ("--log-outputs=default,stderr", "multi logoutput for \"default\" is not supported yet"),
        (
            "--enable-log-rotation",
            "--log-outputs requires a single file path when --log-rotate-config-json is defined (the flags \
             are --enable-log-rotation and --log-rotation-config-json)",
        ),
        (
            "--tls-min-version=TLS1.3 --tls-max-version=TLS1.2",
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        ("--tls-min-version=TLS1.1", "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)"),
        (
            "--tls-min-version=TLS1.3 --cipher-suites=A",
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
        (
            "--enable-distributed-tracing --experimental-distributed-tracing-sampling-rate=-1",
            "distributed tracing configurition is not valid: (tracing sampling rate must be positive)",
        ),
    ];
    for (line, error) in cases {
        let failure = failure(line);
        assert_eq!(failure.error(), *error, "{line}");
        assert_eq!(failure.error_log.level, Level::Warn, "{line}");
        assert!(messages(&failure.deferred_logs).contains(&"Running: "), "{line}");
    }
}

/// etcd 3.6.16 logs each of these errors as the fatal `discovery failed` and exits with status 1.
#[test]
fn startup_errors_match_etcd() {
    let cases: &[(&str, &str)] = &[
        (
            "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1",
            "TLS key/cert (--cert-file, --key-file) must be provided for client url https://127.0.0.1:1 \
             with HTTPS scheme",
        ),
        (
            "--listen-peer-urls=https://127.0.0.1:2",
            "cannot listen on TLS for 127.0.0.1:2: KeyFile and CertFile are not presented",
        ),
        (
            "--listen-metrics-urls=https://127.0.0.1:3",
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
        ),
        (
            "--auto-compaction-retention=abc",
            "error parsing CompactionRetention: time: invalid duration \"abc\"",
        ),
        (
            "--auto-compaction-retention=-5 --auto-compaction-mode=revision",
            "error parsing CompactionRetention: time: missing unit in duration \"-5\"",
        ),
        (
            "--auto-compaction-retention=0x10",
            "error parsing CompactionRetention: time: unknown unit \"x\" in duration \"0x10\"",
        ),
    ];
    for (line, error) in cases {
        let failure = failure(line);
        assert_eq!((failure.error(), failure.error_log.level), (*error, Level::Fatal), "{line}");
        assert_eq!(failure.error_log.msg, "discovery failed");
    }
}

#[test]
fn zero_certificate_validity_is_not_a_discovery_failure() {
    let line = "--peer-auto-tls --listen-peer-urls=https://127.0.0.1:2 --self-signed-cert-validity=0";
    assert_eq!(failure(line).error_log.msg, "failed to start");
}

#[test]
fn unknown_token_type_is_rejected() {
    assert!(failure("--auth-token=none").error().starts_with("--auth-token=none is not supported: "));
}

#[test]
fn unsupported_settings_that_are_safe_to_start_with_are_accepted() {
    assert_eq!(config("--discovery=http://a --discovery-proxy=http://b").discovery, Some(Discovery::V2));
    assert_eq!(config("--auth-token=").auth_token, "");
    file_config("v2-deprecation: not-yet");
    let weak = "--tls-max-version=TLS1.2 --cipher-suites=TLS_RSA_WITH_AES_128_CBC_SHA";
    config(weak);
    let failure = failure(&format!("{weak} --peer-auto-tls"));
    assert!(failure.error().starts_with("none of the configured cipher suites is supported"));
}

#[test]
fn request_limit_above_48_mib_is_lowered_with_a_warning() {
    const LIMIT: u64 = 48 << 20;
    for bytes in [LIMIT, LIMIT + 1, 50 << 20, 100 << 20, i64::MAX as u64, u64::MAX] {
        for config in [
            config(&format!("--max-request-bytes={bytes}")),
            file_config(&format!("max-request-bytes: {bytes}")),
        ] {
            let is_warning =
                |entry: &DeferredLog| entry.level == Level::Warn && entry.msg.contains("(48 MiB)");
            let has_warning = config.deferred_logs.iter().any(is_warning);
            assert_eq!((config.max_request_bytes, has_warning), (LIMIT, bytes > LIMIT), "{bytes}");
        }
    }
}

#[test]
fn discovery_flags_are_parsed() {
    assert_eq!(config("").discovery, None);
    let srv = |service: Option<&str>| {
        Some(Discovery::Srv(SrvDiscovery { domain: "a.b".into(), service: service.map(str::to_owned) }))
    };
    assert_eq!(config("--discovery-srv=a.b").discovery, srv(None));
    assert_eq!(config("--discovery-srv=a.b --discovery-srv-name=c").discovery, srv(Some("c")));
    let v3_discovery = |line: &str| {
        let line = format!("--discovery-token=t --discovery-endpoints=http://a:1,b:2,https://c:3 {line}");
        match config(&line).discovery {
            Some(Discovery::V3(v3_discovery)) => v3_discovery,
            other => panic!("{other:?}"),
        }
    };
    let found = v3_discovery("");
    let addresses = found.endpoints.iter().map(|endpoint| endpoint.address.as_str());
    assert_eq!((found.token.as_str(), addresses.collect()), ("t", vec!["b:2", "a:1", "c:3"]));
    assert_eq!((found.timeout, found.credentials), (Duration::from_secs(5), None));
    let user = Some(Credentials { user: "root".to_owned(), password: "x:y".to_owned() });
    assert_eq!(v3_discovery("--discovery-user=root:x:y").credentials, user);
    assert_eq!(v3_discovery("--discovery-user=root --discovery-password=x:y").credentials, user);
    for (line, without_scheme) in [
        ("", false),
        ("--discovery-cacert=a", true),
        ("--discovery-cert=c --discovery-key=k", true),
        ("--discovery-insecure-transport=false", true),
        ("--discovery-insecure-skip-tls-verify", true),
    ] {
        let secure: Vec<bool> =
            v3_discovery(line).endpoints.iter().map(|endpoint| endpoint.is_secure).collect();
        assert_eq!(secure, [without_scheme, false, true], "{line}");
    }
}

#[test]
fn security_flags_are_accepted_at_their_defaults() {
    config("--client-cert-auth=false --auth-token=simple --corrupt-check-time=0s --cert-file= --auto-tls=0");
}

/// The manifests that kubeadm generates use some of these flags.
#[test]
fn corruption_checks_are_enabled_by_flags_and_gates() {
    let (never, minute) = (None, Some(Duration::from_secs(60)));
    for (line, current_every, compactions_every, at_start) in [
        ("", never, never, false),
        ("--corrupt-check-time=1m", minute, never, false),
        ("--experimental-corrupt-check-time=1m", minute, never, false),
        ("--feature-gates=InitialCorruptCheck=true", never, never, true),
        ("--experimental-initial-corrupt-check=true", never, never, true),
        ("--experimental-compact-hash-check-enabled", never, minute, false),
        ("--feature-gates=CompactHashCheck=true --compact-hash-check-time=60s", never, minute, false),
        ("--compact-hash-check-time=60s", never, never, false),
    ] {
        let config = config(line);
        let expected = (
            CheckSchedule { revision_interval: current_every, compaction_interval: compactions_every },
            at_start,
        );
        assert_eq!((config.corruption_checks, config.initial_corrupt_check), expected, "{line}");
    }
}

/// A flag at its default value produces no log message, unless the flag is deprecated.
#[test]
fn every_flag_is_accepted_at_its_default() {
    for flag in flags::SECTIONS.iter().flat_map(|(_, flags)| flags.iter()) {
        if ["version", "config-file", "v2-deprecation", "listen-client-urls"].contains(&flag.name) {
            continue;
        }
        if flag.name == "experimental-warning-unary-request-duration" {
            continue;
        }
        let arg = format!("--{}={}", flag.name, flag.default);
        let Loaded::Serve(config) = loaded_args(vec![arg], "", &[], &HostInfo::default()) else {
            panic!("--{} was rejected at its default value", flag.name);
        };
        let logged: Vec<_> =
            messages(&config.deferred_logs).into_iter().filter(|msg| msg.starts_with("--")).collect();
        let is_deprecated = flag.name.starts_with("experimental-") || flag.name == "max-snapshots";
        assert_eq!(logged.len(), usize::from(is_deprecated), "{}: {logged:?}", flag.name);
    }
}

#[test]
fn ineffective_and_deprecated_flags_are_logged() {
    for (line, level, entry) in [
        ("--backend-batch-limit=7", Level::Info, "--backend-batch-limit has no effect: "),
        ("--downgrade-check-time=7s", Level::Info, "--downgrade-check-time has no effect: "),
        ("--enable-pprof", Level::Warn, "--enable-pprof is not implemented yet: "),
        (
            "--experimental-enable-distributed-tracing",
            Level::Warn,
            "--experimental-enable-distributed-tracing is deprecated in 3.6",
        ),
        ("--vv=3", Level::Info, "flag is no longer supported - ignoring"),
        (
            "--feature-gates=AllAlpha=true,LeaseCheckpoint=false,LeaseCheckpointPersist=false",
            Level::Info,
            "feature gate LeaseCheckpointPersist=false has no effect",
        ),
        (
            "--max-snapshots=3",
            Level::Warn,
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
        ),
        (
            "--v2-deprecation=gone",
            Level::Warn,
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The \
            default value is enforced, ignoring user input.",
        ),
        (
            "--experimental-compaction-batch-limit=3",
            Level::Warn,
            "--experimental-compaction-batch-limit is deprecated \
            in v3.6 and will be decommissioned in v3.7. Use '--compaction-batch-limit' instead.",
        ),
    ] {
        let deferred_logs = config(line).deferred_logs;
        assert!(
            deferred_logs.iter().any(|n| n.level == level && n.msg.starts_with(entry)),
            "{line}: {deferred_logs:#?}"
        );
    }
}

/// Returns the flags at the start of the warnings that `line` causes.
fn flags_with_warnings(line: &str) -> Vec<String> {
    let warnings = config(line).deferred_logs.into_iter().filter(|entry| entry.level == Level::Warn);
    warnings.filter_map(|entry| Some(entry.msg.strip_prefix("--")?.split(' ').next()?.to_owned())).collect()
}

#[test]
fn certificate_check_has_a_warning_unless_its_port_requires_certificates() {
    let client = "--listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1";
    let client_checks = ["client-crl-file", "client-cert-allowed-hostname", "kontiki-client-cert-allowed-cn"];
    let peer_checks = ["peer-crl-file", "peer-cert-allowed-hostname", "peer-cert-allowed-cn"];
    for (urls, prefix, checks) in
        [(client, "", client_checks), ("--listen-peer-urls=https://127.0.0.1:2", "peer-", peer_checks)]
    {
        let (pair, auto) =
            (format!("--{prefix}cert-file=c --{prefix}key-file=k"), format!("--{prefix}auto-tls"));
        let (ca, auth) = (&format!("{prefix}trusted-ca-file")[..], &format!("{prefix}client-cert-auth")[..]);
        for check in checks {
            for (line, expected) in [
                (format!("{urls} {pair} --{ca}=a"), vec![]),
                (format!("{urls} {pair} --{ca}=a --{auth}"), vec![]),
                (format!("{urls} {pair} {auto} --{ca}=a"), vec![]),
                (format!("{urls} {pair}"), vec![check]),
                (format!("{urls} {pair} --{auth}"), vec![auth]),
                (format!("{urls} {auto} --{ca}=a --{auth}"), vec![ca, auth, check]),
                (format!("{pair} --{ca}=a --{auth}"), vec![ca, auth, check]),
            ] {
                let line = format!("{line} --{check}=x");
                assert_eq!(flags_with_warnings(&line), expected, "{line}");
                assert_eq!(config(&line).open_port_warnings.len(), expected.len(), "{line}");
            }
        }
    }
    assert!(
        config("--peer-skip-client-san-verification --tls-min-version=TLS1.3").open_port_warnings.is_empty()
    );
}

#[test]
fn peer_port_that_other_hosts_can_reach_must_require_certificates_if_the_client_port_does() {
    let clients = "--listen-client-urls=https://10.0.0.1:1 --advertise-client-urls=https://10.0.0.1:1 \
                   --cert-file=c --key-file=k";
    let pair = "--peer-cert-file=c --peer-key-file=k";
    // kubeadm has one CA for both ports, and allows any name.
    let kubeadm = format!("{pair} --peer-trusted-ca-file=a --peer-client-cert-auth");
    for (peers, is_open) in [
        ("http://10.0.0.1:2".to_owned(), true),
        ("http://0.0.0.0:2".to_owned(), true),
        ("https://10.0.0.1:2 --peer-auto-tls".to_owned(), true),
        (format!("https://10.0.0.1:2 {pair}"), true),
        (format!("https://10.0.0.1:2,http://10.0.0.1:3 {kubeadm}"), true),
        (format!("https://10.0.0.1:2 {kubeadm}"), false),
        ("http://localhost:2,http://127.0.0.1:3,http://[::1]:2".to_owned(), false),
    ] {
        let line = format!("{clients} --listen-peer-urls={peers}");
        assert!(config(&line).open_port_warnings.is_empty(), "{line}");
        let line = format!("{line} --trusted-ca-file=a --client-cert-auth");
        assert_eq!(config(&line).open_port_warnings.len(), usize::from(is_open), "{line}");
    }
}

#[test]
fn certificate_flag_that_a_file_replaces_leaves_a_port_open_unless_the_file_has_it_too() {
    let yaml = "listen-client-urls: https://127.0.0.1:1\n\
                client-transport-security: {cert-file: c, key-file: k, trusted-ca-file: a}";
    for (flag, value, is_open) in [
        ("trusted-ca-file", "a", false),
        ("client-cert-auth", "true", false),
        ("client-crl-file", "a", true),
        ("peer-client-cert-auth", "true", true),
        ("peer-client-cert-auth", "false", false),
        ("peer-trusted-ca-file", "", false),
    ] {
        let (line, variable) = (format!("--config-file=c.yml --{flag}={value}"), flags::env_var_name(flag));
        for (line, env) in [(&*line, &[][..]), ("--config-file=c.yml", &[(&*variable, value)][..])] {
            let Loaded::Serve(config) = loaded(line, yaml, env, &HostInfo::default()) else {
                panic!("{line}")
            };
            assert_eq!(config.open_port_warnings.len(), usize::from(is_open), "{line} {env:?}");
        }
    }
}

#[test]
fn other_security_flag_has_a_warning_only_if_it_has_no_effect() {
    let tls =
        "--auto-tls --listen-client-urls=https://127.0.0.1:1 --advertise-client-urls=https://127.0.0.1:1";
    let [plain, secure] =
        ["http", "https"].map(|scheme| format!("--discovery-token=t --discovery-endpoints={scheme}://a:1"));
    let unverified = format!("{secure} --discovery-insecure-skip-tls-verify");
    for (flag, ineffective_with, effective_with) in [
        ("tls-min-version=TLS1.3", "", Some(tls)),
        ("cipher-suites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "", Some(tls)),
        ("self-signed-cert-validity=2", "", Some(tls)),
        ("host-whitelist=a", tls, Some("")),
        ("client-cert-file=c", "", None),
        ("auth-token-ttl=9", "--auth-token=jwt", Some("")),
        ("auth-token=simple,ttl=9s", "", None),
        ("discovery-cacert=a", "", Some(&secure)),
        ("discovery-cacert=a", &plain, None),
        ("discovery-cacert=a", &unverified, None),
        ("discovery-password=p", &secure, Some(&format!("{secure} --discovery-user=u"))),
        (
            "kontiki-audit-log-rotation-config-json={}",
            "--kontiki-audit-log=stdout",
            Some("--kontiki-audit-log=a"),
        ),
    ] {
        let name = flag.split('=').next().unwrap();
        assert_eq!(flags_with_warnings(&format!("--{flag} {ineffective_with}")), [name]);
        if let Some(line) = effective_with {
            assert_eq!(flags_with_warnings(&format!("--{flag} {line}")), [""; 0], "{flag}");
        }
    }
}

#[test]
fn supported_flags_are_not_logged_as_ineffective() {
    for line in ["--feature-gates=LeaseCheckpoint=true", "--snapshot-catchup-entries=7"] {
        let deferred_logs = config(line).deferred_logs;
        assert!(
            !deferred_logs.iter().any(|entry| entry.msg.contains("no effect")),
            "{line}: {deferred_logs:#?}"
        );
    }
}

#[test]
fn log_messages_are_in_the_same_order_as_in_etcd() {
    let failure = failure("--max-snapshots=3 --listen-client-urls=http://127.0.0.1:1");
    assert_eq!(
        messages(&failure.deferred_logs),
        [
            "Running http and grpc server on single port. This is not recommended for production.",
            "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.",
            "Running: ",
            "failed to verify flags",
        ]
    );
    assert_eq!(failure.error_log.msg, "advertise client URLs are not set");
}

#[test]
fn unknown_log_level_exits_with_status_2() {
    for level in ["nope", "warnings"] {
        match loaded(&format!("--log-level={level}"), "", &[], &HostInfo::default()) {
            Loaded::EarlyExit(exit) => {
                assert_eq!(
                    exit.stderr,
                    format!("invalid value for --log-level: unrecognized level: \"{level}\"\n")
                );
                assert_eq!(exit.code, 2);
            }
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn defaults_match_etcd() {
    let config = config("");
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("default", Some("default.etcd")));
    assert_eq!(config.initial_cluster, "default=http://localhost:2380");
    assert_eq!(net::gocompat::url::join(&config.listen_client_urls), "http://localhost:2379");
    assert_eq!(net::gocompat::url::join(&config.advertise_client_urls), "http://localhost:2379");
    assert_eq!((config.heartbeat_interval.as_millis(), config.election_timeout.as_millis()), (100, 1000));
    assert_eq!(config.quota_backend_bytes, Some(2 << 30));
    assert_eq!(config.max_concurrent_streams, None);
    assert_eq!(config.keepalive.interval, Duration::from_secs(7200));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(600));
    assert_eq!(config.auto_compaction, AutoCompaction::Off);
    assert_eq!((config.cors, config.host_whitelist), (AllowList::Any, AllowList::Any));
    assert_eq!(config.log, logging::Options::default());
    assert_eq!(config.wal_sync, None);
    assert_eq!(config.io_backend, None);
}

#[test]
fn flag_values_are_converted_to_settings() {
    let check = |line: &str, holds: fn(&Config) -> bool| assert!(holds(&config(line)), "{line}");
    check("--quota-backend-bytes=-1", |c| c.quota_backend_bytes.is_none());
    check("--quota-backend-bytes=16777216", |c| c.quota_backend_bytes == Some(16 << 20));
    check("--grpc-keepalive-interval=0s --grpc-keepalive-timeout=1s", |c| {
        (c.keepalive.interval.as_secs(), c.keepalive.timeout.as_secs()) == (7200, 20)
    });
    check("--grpc-keepalive-interval=5s --grpc-keepalive-timeout=0s", |c| {
        (c.keepalive.interval.as_secs(), c.keepalive.timeout.as_secs()) == (7200, 20)
    });
    check("--grpc-keepalive-interval=1ms", |c| c.keepalive.interval.as_secs() == 1);
    check("--grpc-keepalive-min-time=0s", |c| c.keepalive.min_time.as_secs() == 300);
    check("--max-concurrent-streams=0", |c| c.max_concurrent_streams.is_none());
    check("--snapshot-catchup-entries=0", |c| c.snapshot_catchup_entries == 5000);
    check("--auth-token-ttl=0", |c| c.auth_token_ttl.as_secs() == 300);
    check("--max-concurrent-streams=8", |c| c.max_concurrent_streams == Some(8));
    check("--watch-progress-notify-interval=1ms", |c| c.watch_progress_notify_interval.as_millis() == 100);
    check("--auto-compaction-retention=2", |c| {
        c.auto_compaction == AutoCompaction::Periodic(Duration::from_secs(7200))
    });
    check("--auto-compaction-retention=5m", |c| {
        c.auto_compaction == AutoCompaction::Periodic(Duration::from_secs(300))
    });
    check("--auto-compaction-retention=7 --auto-compaction-mode=revision", |c| {
        c.auto_compaction == AutoCompaction::Revision(7)
    });
    check("--auto-compaction-retention=", |c| c.auto_compaction == AutoCompaction::Off);
    check("--host-whitelist=b,a,b", |c| c.host_whitelist == AllowList::Only(vec!["a".into(), "b".into()]));
    check("--host-whitelist=a,*", |c| c.host_whitelist == AllowList::Any && c.whitelisted_hosts == ["a"]);
    check("--cors=http://a:1", |c| c.cors.allows("http://a:1") && !c.cors.allows("http://b:1"));
    check("--listen-peer-urls=", |c| {
        net::gocompat::url::join(&c.listen_peer_urls) == "http://localhost:2380"
    });
    check("--warning-unary-request-duration=0s", |c| c.warning_unary_request_duration.as_millis() == 300);
    check("--wal-dir=/w", |c| c.wal_dir.as_deref() == Some("/w".as_ref()));
    check(
        "--enable-log-rotation --log-outputs=/a/b",
        |c| matches!(&c.log.outputs[..], [Output::RotatedFile(_, rotation)] if rotation.file_bytes_max == 100 << 20),
    );
    check("--memory-mlock", |c| c.memory_mlock);
    check("--experimental-memory-mlock", |c| c.memory_mlock);
    check("--kontiki-wal-sync=dsync", |c| c.wal_sync == Some(tuning::profile::WalSync::Dsync));
    check("--kontiki-etcd-version=3.7", |c| c.is_gate_enabled("FastLeaseKeepAlive"));
    check("--kontiki-etcd-version=3.6", |c| {
        c.etcd_version.release() == "3.6.18"
            && c.feature_gates.iter().all(|(gate, _)| gate.name != "PriorityRequest")
    });
    check("--kontiki-auto-clear-nospace", |c| c.auto_clear_no_space);
    check("--kontiki-scrub-interval=0", |c| c.scrub_interval.is_none());
    check("--kontiki-history-cache-bytes=9", |c| c.history_cache_bytes == Some(9));
    check("--kontiki-catch-up-wal-bytes=9", |c| c.catch_up_wal_bytes == 9);
    check("--kontiki-client-memory-bytes=9", |c| c.client_memory_bytes == 9);
    check("--kontiki-io-backend=epoll", |c| c.io_backend == Some(IoBackendKind::Epoll));
    check("--kontiki-io-backend=io_uring", |c| c.io_backend == Some(IoBackendKind::IoUring));
    check("--experimental-snapshot-catchup-entries=9", |c| c.snapshot_catchup_entries == 9);
    check("--heartbeat-interval=10 --election-timeout=105", |c| c.election_ticks() == 10);
    check("--log-outputs=stdout,/a/b,stderr --log-format=console --log-level=DEBUG", |c| {
        c.log.outputs == [Output::Stderr, Output::Stdout, Output::File("/a/b".into())]
            && c.log.format == Format::Console
            && c.log.level == Level::Debug
    });
    check("--log-level=Warning --log-outputs=file:///a/b", |c| {
        c.log.level == Level::Warn && c.log.outputs == [Output::File("/a/b".into())]
    });
    check("--log-outputs=stdout,/dev/null", |c| c.log.outputs.is_empty());
    check("--experimental-txn-mode-write-with-shared-buffer=false", |c| {
        c.feature_gates.iter().any(|(gate, on)| gate.name == "TxnModeWriteWithSharedBuffer" && !on)
    });
}

#[test]
fn log_file_that_cannot_be_opened_stops_startup() {
    let failure = config("--log-outputs=/nonexistent/a.log").open_log().unwrap_err();
    assert_eq!(
        failure.error(),
        "open sink \"/nonexistent/a.log\": open /nonexistent/a.log: no such file or directory"
    );
    assert_eq!(messages(&failure.deferred_logs), ["Running: "]);
}

#[test]
fn startup_message_contains_the_settings() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let line = format!("--snapshot-catchup-entries=1000 --log-outputs={}", file.path().display());
    let config = config(&line);
    let log = config.open_log().unwrap();
    config.log_start(&log, false);
    log.flush();
    let text = std::fs::read_to_string(file.path()).unwrap();
    // etcd's own tests search for these fields.
    for part in [
        "\"msg\":\"starting an etcd server\",\"etcd-version\":\"3.7.5\"",
        "\"snapshot-catchup-entries\":1000",
        "\"v2-deprecation\":\"write-only\"",
        "\"heartbeat-interval\":\"100ms\",\"election-timeout\":\"1s\"",
        "\"listen-client-urls\":[\"http://localhost:2379\"],\"listen-metrics-urls\":[],\"cors\":[\"*\"]",
        "\"quota-backend-bytes\":2147483648",
    ] {
        assert!(text.contains(part), "{part} is missing in {text}");
    }
}

#[test]
fn name_without_initial_cluster_gives_a_single_member_cluster() {
    let config = config("--name=a --initial-advertise-peer-urls=http://127.0.0.1:3,http://127.0.0.1:2");
    assert_eq!(config.initial_cluster, "a=http://127.0.0.1:2,a=http://127.0.0.1:3");
    assert_eq!(config.data_dir.to_str(), Some("a.etcd"));
}

#[test]
fn wildcard_listener_advertises_the_default_address_of_the_host() {
    let host = HostInfo { default_address: Some("10.0.0.7".parse().unwrap()), ..HostInfo::default() };
    let clients = |flags: &str| match loaded(flags, "", &[], &host) {
        Loaded::Serve(config) => net::gocompat::url::join(&config.advertise_client_urls),
        other => panic!("{other:?}"),
    };
    let all = "--listen-client-urls=http://0.0.0.0:3379 --advertise-client-urls";
    assert_eq!(clients(&format!("{all}=http://localhost:2379")), "http://10.0.0.7:3379");
    assert_eq!(clients(&format!("{all}=http://127.0.0.1:2379")), "http://127.0.0.1:2379");
    assert_eq!(clients(""), "http://localhost:2379");
    match loaded("--name=a --listen-peer-urls=http://0.0.0.0:3380", "", &[], &host) {
        Loaded::Serve(config) => {
            assert_eq!(config.initial_cluster, "a=http://10.0.0.7:3380");
            assert_eq!(net::gocompat::url::join(&config.initial_advertise_peer_urls), "http://10.0.0.7:3380");
            assert!(messages(&config.deferred_logs).contains(&"detected default host for advertise"));
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn config_file_may_omit_the_advertised_client_urls() {
    let config = file_config("name: a\nlisten-client-urls: http://127.0.0.1:5\nlog-outputs: [stdout]\n");
    assert_eq!(net::gocompat::url::join(&config.advertise_client_urls), "http://localhost:2379");
    assert_eq!(config.log.outputs, [Output::Stdout]);
    assert!(config.deferred_logs[1].msg.starts_with("loaded server configuration"));
}

#[test]
fn flag_and_variable_conflict_is_reported_before_the_arguments_are_logged() {
    match loaded("--name=bar", "", &[("ETCD_NAME", "foo")], &HostInfo::default()) {
        Loaded::Failed(failure, _) => {
            assert_eq!(failure.error_log.level, Level::Fatal);
            assert!(!messages(&failure.deferred_logs).contains(&"Running: "));
        }
        other => panic!("{other:?}"),
    }
}

/// `check-config` prints these errors and warnings, so it reveals every setting that a release does not have.
#[test]
fn unknown_name_or_value_is_named_in_every_source() {
    let complaints =
        |line: &str, yaml: &str, env: &[(&str, &str)]| match loaded(line, yaml, env, &HostInfo::default()) {
            Loaded::Serve(config) => {
                let warnings = config.deferred_logs.iter().filter(|entry| entry.level == Level::Warn);
                format!("{:?}", warnings.collect::<Vec<_>>())
            }
            Loaded::Failed(failure, _) => failure.cause(),
            Loaded::EarlyExit(exit) => exit.stderr,
            Loaded::Help => panic!("{line} prints the help"),
        };
    for (name, value) in [
        ("kontiki-driver", "epoll"),
        ("kontiki-executors", "3"),
        ("kontiki-log-mode", "dsync"),
        ("kontiki-io-backend", "portable"),
    ] {
        let variable = flags::env_var_name(name);
        assert!(complaints(&format!("--{name}={value}"), "", &[]).contains(name), "{name}");
        assert!(complaints("", "", &[(&variable, value)]).contains(&variable), "{name}");
        assert!(complaints("--config-file=c.yml", &format!("{name}: {value}"), &[]).contains(name), "{name}");
    }
}

#[test]
fn test_only_flags_exist_only_with_their_feature() {
    assert_eq!(config("").test, TestSettings::default());
    for flag in ["checkpoint-entries=7", "fail-io-uring=true", "record-disk=/r", "stall-reads=1s"] {
        match loaded(&format!("--kontiki-{flag}"), "", &[], &HostInfo::default()) {
            Loaded::Serve(config) if cfg!(feature = "test-flags") => {
                assert_ne!(config.test, TestSettings::default(), "{flag}");
                let is_warning = |entry: &DeferredLog| {
                    entry.level == Level::Warn && entry.msg.contains(" is only for tests; ")
                };
                assert!(config.deferred_logs.iter().any(is_warning), "{flag}");
            }
            Loaded::EarlyExit(exit) if !cfg!(feature = "test-flags") => {
                assert!(exit.stderr.starts_with("flag provided but not defined"), "{flag}: {exit:?}");
            }
            other => panic!("{flag}: {other:?}"),
        }
    }
}
