//! Derives the settings of the replica, the dispatcher and the transport from the server's [`Config`].

use std::sync::Arc;

use datadir::Identity;
use engine::AMPLE_MEMORY_BYTES;
use engine::lease::LEASE_CHECKPOINT_INTERVAL;
use engine::membership::{Founding, FoundingId, Origin};
use engine::replica;
use engine::types::{Member, MemberId};
use engine::watch::WatchConfig;
use migration::import::ApplyLimits;
use net::gocompat::url::Url;
use net::grpc;
use peer::connections::Timeouts;
use service::http::access::AccessPolicy;
use service::http::loopback::LoopbackPolicy;
use service::jwt::Jwt;
use storage::wal;
use tuning::probe::memory::MemoryLimits;

use crate::config::{AllowList, Config};
use crate::peers::TransportConfig;
use crate::runtime::{random, wall_clock};
use crate::telemetry::logging::Logger;

/// Mappings of the history may cover at most the memory available to the process divided by this. That makes
/// it unlikely that the kernel reclaims them, and keeps them within a limit on address space.
const HISTORY_MAPPING_MEMORY_DIVISOR: u64 = 8;

/// A checkpoint is due when the modified index pages take the memory of the machine or the control group divided
/// by this. Up to four times as much is in use while it is written.
const DIRTY_INDEX_MEMORY_DIVISOR: u64 = 32;

/// The checksums that make the hash of a compaction cheap may take the memory divided by this.
const KEPT_ROWS_MEMORY_DIVISOR: u64 = 16;

/// The smallest memory limit that is supported. The sizing guide names it.
const SUPPORTED_MEMORY_BYTES_MIN: u64 = 128 << 20;

/// The memory that a member needs, as a multiple of `--max-request-bytes`. Each buffer takes one request beyond its
/// limit, however large that is.
const SUPPORTED_MEMORY_REQUESTS_MIN: u64 = 64;

/// Allowance for encoding overhead on top of `--max-request-bytes`.
const REQUEST_OVERHEAD_BYTES: usize = 512 << 10;

fn request_bytes_max(config: &Config) -> usize {
    usize::try_from(config.max_request_bytes).unwrap_or(usize::MAX)
}

/// Returns the settings with which an import converts etcd's entries. They do not depend on the member's IDs.
pub fn apply_limits(config: &Config) -> ApplyLimits {
    let identity = Identity { cluster_id: 1, member_id: MemberId(1), initial_members: Vec::new() };
    let settings = replica_config(config, &identity, wal::Config::default());
    ApplyLimits {
        learners_max: settings.learners_max,
        lease_ttl_min_seconds: settings.lease_ttl_min_seconds(),
        quota_bytes: settings.quota_bytes,
    }
}

pub(super) fn replica_config(config: &Config, identity: &Identity, wal: wal::Config) -> replica::Config {
    let mut settings =
        replica::Config::new(identity.cluster_id, identity.member_id, u64::from_le_bytes(random()));
    settings.initial_members = identity.initial_members.clone();
    let id = FoundingId::new(u64::from_le_bytes(random()));
    // The flag declares that a new cluster is intended, so the members of an earlier one cannot stop it.
    let origin = if config.force_new_cluster { Origin::Forced { replaced: None } } else { Origin::Bootstrap };
    settings.founding = Some(Founding { id, origin });
    settings.clock = Some(wall_clock());
    settings.name = config.name.clone();
    settings.client_urls = url_strings(&config.advertise_client_urls);
    settings.strict_reconfig = config.strict_reconfig_check;
    settings.learners_max = u16::try_from(config.max_learners.max(0)).unwrap_or(u16::MAX);
    settings.raft.pre_vote = config.pre_vote;
    settings.corruption_checks = config.corruption_checks;
    settings.scrub_interval = config.scrub_interval;
    settings.token_ttl = config.auth_token_ttl;
    settings.heartbeat = config.heartbeat_interval;
    settings.request_timeout = config.request_timeout();
    settings.raft.election_ticks = config.election_ticks();
    settings.raft.kept_entries_max = config.snapshot_catchup_entries;
    settings.catch_up_wal_bytes = config.catch_up_wal_bytes;
    settings.request_bytes_max = request_bytes_max(config);
    settings.checkpoint_entries = config.test.checkpoint_entries.unwrap_or(settings.checkpoint_entries);
    settings.locks_index = config.memory_mlock;
    settings.quota_bytes = config.quota_backend_bytes;
    settings.auto_clear_no_space = config.auto_clear_no_space;
    settings.lease_checkpoint_interval =
        config.is_gate_enabled("LeaseCheckpoint").then_some(LEASE_CHECKPOINT_INTERVAL);
    if let Some(bytes) = tuning::probe::memory::memory_bytes() {
        fit_to_memory(&mut settings, bytes);
    }
    if let Some(bytes) = config.history_cache_bytes {
        settings.history.cache_bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
    }
    settings.wal = wal.for_entries(settings.request_bytes_max.saturating_add(REQUEST_OVERHEAD_BYTES));
    settings
}

/// Lowers the default limits in `settings` for a process that may use `memory_bytes`.
///
/// Clients can really hold half of that memory, and the process needs about 20 MiB for itself. The buffers for the log
/// and the history therefore get a quarter, which they take only if the disk or a follower falls behind:
///
/// | Buffer | Share of the memory |
/// |---|---|
/// | Entries that are not yet committed and durable on the leader | 3/64 |
/// | Entries that a follower has not applied | 1/32 |
/// | Applied entries that the leader has not sent to a slow follower | 1/64 |
/// | Entries in flight, which the leader may have read from the WAL | 1/64 for each follower |
/// | History that is not written yet | 1/16 |
/// | The cache of the history | 1/64 |
///
/// The history derives the limits of its two caches of disk reads itself. Each takes 1/32, or a few large values.
///
/// Raft's own limit on uncommitted entries does not shrink, because the leader drops what a follower forwards beyond it.
/// The limits above make writes wait before that, also if the other members have more memory.
fn fit_to_memory(settings: &mut replica::Config, memory_bytes: u64) {
    let share = usize::try_from(memory_bytes / HISTORY_MAPPING_MEMORY_DIVISOR).unwrap_or(usize::MAX);
    settings.history.mapped_bytes = settings.history.mapped_bytes.min(share);
    settings.history.memory_bytes = memory_bytes;
    settings.checkpoint_dirty_bytes = memory_bytes / DIRTY_INDEX_MEMORY_DIVISOR;
    settings.kept_rows_bytes_max = memory_bytes / KEPT_ROWS_MEMORY_DIVISOR;

    let scale = |bytes: u64| (bytes * memory_bytes.min(AMPLE_MEMORY_BYTES)).div_ceil(AMPLE_MEMORY_BYTES);
    settings.raft.inflight_bytes_max = scale(settings.raft.inflight_bytes_max);
    settings.raft.memory_bytes = scale(settings.raft.memory_bytes);
    settings.pending_write_bytes_max = scale(settings.pending_write_bytes_max);
    settings.follower_log_bytes_max = scale(settings.follower_log_bytes_max);
    settings.history_unwritten_max = scale(settings.history_unwritten_max as u64) as usize;
    settings.history.cache_bytes = scale(settings.history.cache_bytes as u64) as usize;
}

/// Returns the number of event-loop threads for which this process has enough memory, which is at least 1.
pub(super) fn threads_max(config: &Config) -> usize {
    let memory_bytes = tuning::probe::memory::memory_bytes().unwrap_or(u64::MAX);
    threads_within(memory_bytes, config.max_request_bytes)
}

/// Gives each thread the smallest supported memory.
///
/// The limit on client memory is shared, but it does not cover what each thread holds by itself: the request that it
/// is decoding, its buffers, and the freed blocks in its arena of the allocator.
fn threads_within(memory_bytes: u64, request_bytes_max: u64) -> usize {
    usize::try_from(memory_bytes / supported_memory_bytes_min(request_bytes_max)).unwrap_or(usize::MAX).max(1)
}

fn supported_memory_bytes_min(request_bytes_max: u64) -> u64 {
    request_bytes_max.saturating_mul(SUPPORTED_MEMORY_REQUESTS_MIN).max(SUPPORTED_MEMORY_BYTES_MIN)
}

/// Warns if the process may use less memory than is supported with `config`, or than its threads or clients may take.
pub(super) fn warn_of_small_memory(config: &Config, log: &Logger) {
    if let Some(bytes) = tuning::probe::memory::memory_bytes()
        && let Some((needed_bytes, remedy)) = memory_shortage(bytes, config.max_request_bytes)
    {
        log.warn(
            "the member has so little memory that large writes may get it killed",
            &[("memory-bytes", &bytes), ("needed-bytes", &needed_bytes), ("remedy", &remedy)],
        );
    }
    let threads = threads_max(config);
    if let Some(wanted) = config.threads
        && wanted > threads
    {
        let thread_mib = supported_memory_bytes_min(config.max_request_bytes).div_ceil(1 << 20);
        let remedy = format!("lower --kontiki-threads, or give the member {thread_mib} MiB for each thread");
        log.warn(
            "using fewer threads than --kontiki-threads, because the member has too little memory",
            &[("threads", &threads), ("wanted", &wanted), ("remedy", &remedy)],
        );
    }
    // The index only lowers the default, which is below half of the memory in any case.
    let limits = MemoryLimits::read();
    let (bytes, source) = client_memory_bytes(config, limits, 0);
    if let Some(cgroup_bytes) = limits.cgroup_bytes
        && bytes > cgroup_bytes / 2
    {
        let remedy = format!("remove or lower {source}, or give the member more memory");
        log.warn(
            "clients may hold so much memory that the member is killed",
            &[("limit-bytes", &bytes), ("cgroup-bytes", &cgroup_bytes), ("remedy", &remedy)],
        );
    }
}

/// Returns the memory that a member needs and the remedy, if `memory_bytes` is less than that.
fn memory_shortage(memory_bytes: u64, request_bytes_max: u64) -> Option<(u64, &'static str)> {
    let needed_bytes = supported_memory_bytes_min(request_bytes_max);
    let remedy = if memory_bytes < SUPPORTED_MEMORY_BYTES_MIN {
        "give the member more memory"
    } else {
        "give the member more memory, or lower --max-request-bytes to 1/64 of it"
    };
    (memory_bytes < needed_bytes).then_some((needed_bytes, remedy))
}

/// Creates and logs the limit on the memory held for clients.
pub(super) fn client_memory(config: &Config, index_bytes: u64, log: &Logger) -> service::ClientMemory {
    let (bytes, source) = client_memory_bytes(config, MemoryLimits::read(), index_bytes);
    log.info("limiting the memory for clients", &[("limit-bytes", &bytes), ("source", &source)]);
    service::ClientMemory::new(usize::try_from(bytes).unwrap_or(usize::MAX))
}

/// Returns that limit, and what it follows from. It leaves room for a few requests of the maximum size.
fn client_memory_bytes(config: &Config, limits: MemoryLimits, index_bytes: u64) -> (u64, &'static str) {
    let (bytes, source) = match config.client_memory_bytes {
        0 => default_client_memory(limits, index_bytes),
        bytes => (bytes, "--kontiki-client-memory-bytes"),
    };
    let bytes_min = request_bytes_max(config).saturating_add(REQUEST_OVERHEAD_BYTES).saturating_mul(4) as u64;
    if bytes < bytes_min { (bytes_min, "--max-request-bytes") } else { (bytes, source) }
}

/// Returns the default of `--kontiki-client-memory-bytes`, and what it follows from.
///
/// etcd needs more than three times the size of the requests and responses that it holds, so a third of the cgroup
/// serves whatever etcd would. Without a cgroup, the member shares its host with other programs.
fn default_client_memory(limits: MemoryLimits, index_bytes: u64) -> (u64, &'static str) {
    match limits.cgroup_bytes {
        // The kernel evicts the pages of an index that does not fit.
        Some(bytes) => ((bytes - index_bytes.min(bytes / 2)) / 3, "the memory limit of the cgroup"),
        None => ((limits.host_bytes.unwrap_or(0) / 8).clamp(512 << 20, 2 << 30), "the memory of the host"),
    }
}

/// Returns the settings of the service layer. `quota_bytes` is the replica's quota, which may be below the configured one.
pub(super) fn dispatcher_config(
    config: &Config,
    quota_bytes: Option<u64>,
    jwt: Option<Arc<Jwt>>,
    client_memory: Arc<service::ClientMemory>,
) -> service::Config {
    service::Config {
        grpc: grpc::Config {
            http: net::h2::Config {
                max_concurrent_streams: config.max_concurrent_streams,
                ping_interval_min: config.keepalive.min_time,
                keepalive_interval: config.keepalive.interval,
                keepalive_timeout: config.keepalive.timeout,
                serves_http: false,
            },
            message_len_max: request_bytes_max(config).saturating_add(REQUEST_OVERHEAD_BYTES),
            route: service::route::lookup,
        },
        txn_ops_max: usize::try_from(config.max_txn_ops).unwrap_or(usize::MAX),
        range_chunk_bytes: config.max_request_bytes,
        etcd_version: config.etcd_version,
        quota_bytes: quota_bytes.map_or(0, |bytes| bytes as i64),
        clock: wall_clock(),
        watch: WatchConfig {
            progress_interval: config.watch_progress_notify_interval,
            ..WatchConfig::default()
        },
        input_units: service::Config::INPUT_UNITS,
        // etcd looks once per election timeout, and acts on the third look without a leader. This is its minimum.
        no_leader_timeout: 2 * config.election_timeout,
        client_cert_auth: config.client_tls.client_cert_auth,
        jwt,
        client_memory,
    }
}

/// Returns the maximum size of a JSON gateway request, or `None` if the gateway is disabled. It is twice the
/// gRPC limit, because base64 makes keys and values a third longer and the field names add to that.
pub(super) fn gateway_request_bytes_max(config: &Config) -> Option<usize> {
    let bytes = request_bytes_max(config).saturating_mul(2).saturating_add(REQUEST_OVERHEAD_BYTES);
    config.enable_grpc_gateway.then_some(bytes)
}

/// Builds the transport's settings. `existing_members` are those of the cluster that this start has just
/// joined.
pub(super) fn transport_config(
    config: &Config,
    identity: &Identity,
    existing_members: Vec<Member>,
) -> TransportConfig {
    TransportConfig {
        cluster_id: identity.cluster_id,
        member_id: identity.member_id,
        peer_urls: url_strings(&config.initial_advertise_peer_urls),
        initial_members: [identity.initial_members.clone(), existing_members].concat(),
        etcd_version: config.etcd_version,
        timeouts: Timeouts::new(config.election_timeout),
        authenticates_peers: config.peer_tls.requires_client_cert(),
    }
}

/// Returns the `Host` and CORS rules for HTTP requests on a client port.
pub(super) fn http_access(config: &Config, is_tls: bool) -> AccessPolicy {
    AccessPolicy { hosts: listed(&config.host_whitelist), tls: is_tls, origins: listed(&config.cors) }
}

/// Returns the names under which a web page may use the member over a loopback connection without TLS.
pub(super) fn loopback_policy(config: &Config) -> LoopbackPolicy {
    let urls = config.advertise_client_urls.iter().chain(&config.initial_advertise_peer_urls);
    let advertised = urls.map(Url::host).filter(|host| !host.is_empty()).map(str::to_owned);
    let hosts = advertised.chain(config.whitelisted_hosts.iter().cloned()).collect();
    LoopbackPolicy { hosts, origins: listed(&config.cors) }
}

/// Returns the names in `list`. An empty result stands for `*`.
fn listed(list: &AllowList) -> Vec<String> {
    match list {
        AllowList::Any => Vec::new(),
        AllowList::Only(names) => names.clone(),
    }
}

fn url_strings(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.as_str().to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fitted(memory_mib: u64) -> replica::Config {
        let mut settings = replica::Config::new(1, MemberId(1), 0);
        fit_to_memory(&mut settings, memory_mib << 20);
        settings
    }

    fn buffers(settings: &replica::Config) -> [u64; 6] {
        [
            settings.leader_backlog_bytes_max(),
            settings.raft.inflight_bytes_max,
            settings.raft.memory_bytes,
            settings.follower_log_bytes_max,
            settings.history_unwritten_max as u64,
            settings.history.cache_bytes as u64,
        ]
    }

    #[test]
    fn buffers_of_the_log_and_the_history_take_at_most_a_quarter_of_the_memory() {
        for memory_mib in [SUPPORTED_MEMORY_BYTES_MIN >> 20, 192, 256, 512, 1000, 1024] {
            let [backlog, inflight, applied, unapplied, unwritten, cache] = buffers(&fitted(memory_mib));
            // Raft keeps eight times as many applied entries for a slow follower.
            let leader = backlog + 8 * applied + 2 * inflight;
            let total = leader.max(unapplied + inflight) + unwritten + cache;
            assert!(total <= (memory_mib << 20) / 4, "{total} bytes in {memory_mib} MiB");
        }
    }

    #[test]
    fn buffers_keep_their_defaults_with_ample_memory() {
        let defaults = buffers(&replica::Config::new(1, MemberId(1), 0));
        for memory_mib in [1024, 1 << 24] {
            assert_eq!(buffers(&fitted(memory_mib)), defaults, "{memory_mib} MiB");
        }
    }

    /// Regression test: a pause of a small leader's disk, or larger followers, made it drop forwarded writes.
    #[test]
    fn small_leader_makes_forwarded_writes_wait_long_before_it_would_drop_them() {
        let (_, forwarded_bytes) = fitted(1024).write_capacity();
        for memory_mib in [128, 192, 256] {
            let leader = fitted(memory_mib);
            let held_bytes = leader.leader_backlog_bytes_max() + 4 * forwarded_bytes as u64;
            assert!(held_bytes < leader.raft.uncommitted_bytes_max, "{memory_mib} MiB");
        }
    }

    #[test]
    fn needed_memory_grows_with_the_largest_request() {
        let needed_mib = |memory_mib: u64, request_kib: u64| {
            memory_shortage(memory_mib << 20, request_kib << 10).map(|(bytes, _)| bytes >> 20)
        };
        assert_eq!([needed_mib(127, 1536), needed_mib(128, 1536)], [Some(128), None]);
        assert_eq!([needed_mib(256, 10_240), needed_mib(640, 10_240)], [Some(640), None]);
    }

    #[test]
    fn each_thread_gets_the_smallest_supported_memory() {
        let threads = |memory_mib: u64, request_kib: u64| threads_within(memory_mib << 20, request_kib << 10);
        assert_eq!([64, 128, 255, 256, 512, 1024].map(|mib| threads(mib, 1536)), [1, 1, 1, 2, 4, 8]);
        assert_eq!([640, 1024, 8192].map(|mib| threads(mib, 10_240)), [1, 1, 12]);
    }

    #[test]
    fn default_limit_on_client_memory_follows_the_cgroup_or_else_the_host() {
        let default_mib = |host_mib: u64, cgroup_mib: Option<u64>, index_mib: u64| {
            let limits = MemoryLimits {
                host_bytes: Some(host_mib << 20),
                cgroup_bytes: cgroup_mib.map(|mib| mib << 20),
            };
            default_client_memory(limits, index_mib << 20).0 >> 20
        };
        assert_eq!([2048, 8192, 65_536].map(|host| default_mib(host, None, 100)), [512, 1024, 2048]);
        assert_eq!([0, 150, 900].map(|index| default_mib(65_536, Some(600), index)), [200, 150, 100]);
        assert_eq!(default_mib(65_536, Some(12_288), 0), 4096);
    }
}
