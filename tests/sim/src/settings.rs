//! The randomized parameters of a run: the clients, the disk latency and the replica configuration.
//!
//! Sizes are far smaller than in production, so that a few hundred calls cross every boundary, such as the
//! end of a WAL segment or a checkpoint. Each seed uses different values.

use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::mvcc::history::HistoryConfig;
use engine::replica::CheckSchedule;
use engine::replica::Config;
use engine::types::MemberId;
use engine::watch::WatchConfig;
use net::{grpc, h2};
use service::version::EtcdVersion;
use service::{ClientMemory, WallClock};
use storage::disk::Op;
use storage::disk::pcg::Pcg;
use storage::sched::{Class, Policy};
use storage::{pager, wal};

use crate::call::FIRST_MEMBER_ID;
use crate::workload::OPS_MAX;

/// The parameters of one run.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The number of clients. Each client has at most one call in flight.
    pub clients: usize,
    /// The maximum time that a client normally waits between two calls, in microseconds.
    pub think_us_max: u64,
    /// Whether clients occasionally stay idle for long enough that leases expire.
    pub idle_periods: bool,
    /// Whether the disks of cluster members also fail, fill up and suffer bit rot.
    pub disk_faults: bool,
    /// The number of frontend threads of each member.
    pub frontends: usize,
    /// The limit on the memory that each member holds for its clients, in bytes.
    client_memory_bytes: usize,
    /// The share of each client in an event-loop iteration, in units of work.
    pub input_units: u32,
    /// Whether an administrator may enable auth, or may have done so in an earlier process on the same disk.
    pub may_enable_auth: bool,
    /// Whether disks and frontend threads respond within one iteration, and few writes may be in flight.
    pub is_for_fairness: bool,
    /// The simulated time that a unit of work takes on a replica thread. With `None`, work takes no time.
    pub unit_time: Option<Duration>,
    request_bytes_max: usize,
    txn_ops_max: usize,
    /// How long a client waits for a reply. With `None` it waits until the member responds or exits.
    pub client_timeout: Option<Duration>,
    /// The mean latency of a disk operation, in microseconds.
    disk_us: u64,
    /// One in this many disk operations takes 100 times as long.
    stall_one_in: u64,
    mode: wal::Mode,
    seal_after: Duration,
    checkpoint_entries: u64,
    checkpoint_idle: Duration,
    history: HistoryConfig,
    history_unwritten_max: Option<usize>,
    /// The divisor of the grants of the foreground class.
    foreground_divisor: u32,
    reclaim_bytes_per_second: u64,
    /// The divisor of the grants of the other classes.
    background_divisor: u32,
    append_bytes_max: Option<u64>,
    inflight_bytes_max: Option<u64>,
    kept_entries_max: Option<u64>,
    /// The size of the applied entries that a member keeps in memory, in bytes. Older ones are read from the WAL.
    pub log_memory_bytes: u64,
    /// The limit on the WAL that a member keeps for lagging followers, in bytes.
    pub catch_up_wal_bytes: u64,
    /// One in this many reads from the WAL for a follower fails or is corrupt. 0 disables these faults.
    pub wal_read_fault_one_in: u64,
    corruption_checks: CheckSchedule,
    compares_at_startup: bool,
    /// The time between two passes of the scrub, or `None` if it is disabled.
    pub scrub_interval: Option<Duration>,
}

/// The maximum size of a request, in bytes.
pub const REQUEST_BYTES_MAX: usize = 48 << 10;

/// The lowest limit on client memory in runs with hostile clients, in bytes. Two bursts of an attack can reach
/// it, and it is many times the flow-control window of an ordinary client.
const CLIENT_MEMORY_BYTES_MIN: usize = 512 << 10;

/// The number of copies of the data that are added to [`CLIENT_MEMORY_BYTES_MIN`]. An ordinary client that sorts
/// by value holds one, and must still hold far less than the largest of three hostile clients.
const CLIENT_MEMORY_DATA_COPIES: usize = 8;

/// The interval between lease checkpoints, which about half of the runs enable.
///
/// It is short enough that many leases get a checkpoint. It is long enough that a checkpoint that wrongly
/// survives a renewal shortens the lease by more than a new leader extends it, so that the checker notices.
const LEASE_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

impl Settings {
    /// Draws the settings for a single-member run.
    pub fn new(rng: &mut Pcg) -> Settings {
        let depth = 1 + rng.below(4) as usize;
        let mode = if rng.one_in(4) { wal::Mode::Fdatasync } else { wal::Mode::Dsync { depth } };
        Settings {
            clients: 1 + rng.below(6) as usize,
            think_us_max: [2, 200, 2_000][rng.below(3) as usize],
            idle_periods: rng.one_in(2),
            disk_faults: false,
            frontends: [0, 0, 1, 2][rng.clone().below(4) as usize],
            client_memory_bytes: 512 << 20,
            input_units: {
                let mut forked_rng = Pcg::new(rng.clone().next_u64());
                [24, 400, service::Config::INPUT_UNITS][forked_rng.below(3) as usize]
            },
            may_enable_auth: false,
            is_for_fairness: false,
            unit_time: None,
            request_bytes_max: REQUEST_BYTES_MAX,
            txn_ops_max: OPS_MAX,
            client_timeout: None,
            disk_us: [20, 100, 1_000][rng.below(3) as usize],
            stall_one_in: 10 + rng.below(200),
            mode,
            seal_after: Duration::from_millis([1, 5, 100][rng.below(3) as usize]),
            checkpoint_entries: [4, 15, 40, 10_000][rng.below(4) as usize],
            checkpoint_idle: Duration::from_millis([3, 20, 2_000][rng.below(3) as usize]),
            history: {
                let segment_bytes = [24 << 10, 256 << 10, 600 << 10][rng.below(3) as usize];
                let chunk_bytes = [4 << 10, 16 << 10, 256 << 10][rng.below(3) as usize];
                let (cache_bytes, mapped_bytes) =
                    [(0, 0), (16 << 10, 256 << 10), (256 << 10, 64 << 20)][rng.below(3) as usize];
                HistoryConfig { segment_bytes, chunk_bytes, cache_bytes, mapped_bytes, ..Default::default() }
            },
            history_unwritten_max: None,
            foreground_divisor: [4096, 1000, 1][rng.below(3) as usize],
            reclaim_bytes_per_second: [1 << 20, 64 << 20][rng.below(2) as usize],
            background_divisor: [200, 16, 1][rng.below(3) as usize],
            append_bytes_max: None,
            inflight_bytes_max: None,
            kept_entries_max: None,
            log_memory_bytes: [0, 0, 200, 4 << 10][rng.clone().below(4) as usize],
            catch_up_wal_bytes: u64::MAX,
            wal_read_fault_one_in: 0,
            corruption_checks: CheckSchedule::default(),
            compares_at_startup: true,
            scrub_interval: None,
        }
    }

    /// Draws the settings for a cluster run. These also vary how much a leader sends at once, how many
    /// entries it retains for followers, and whether corruption checks run.
    pub fn for_cluster(rng: &mut Pcg, disk_faults: bool) -> Settings {
        let mut settings = Settings::new(rng);
        settings.disk_faults = disk_faults;
        if disk_faults {
            settings.client_timeout =
                [None, Some(30), Some(1_500)][rng.below(3) as usize].map(Duration::from_millis);
            settings.scrub_interval =
                [None, Some(20), Some(700)][rng.clone().below(3) as usize].map(Duration::from_millis);
        }
        settings.append_bytes_max = [Some(1), Some(400), None][rng.below(3) as usize];
        settings.inflight_bytes_max = [Some(1), Some(1_000), None, None][rng.below(4) as usize];
        settings.kept_entries_max = [Some(0), Some(20), None][rng.below(3) as usize];
        let mut wal_rng = Pcg::new(rng.clone().next_u64());
        settings.catch_up_wal_bytes = [0, 128 << 10, u64::MAX][wal_rng.below(3) as usize];
        settings.wal_read_fault_one_in = [0, 0, 4][wal_rng.below(3) as usize];
        // Corruption checks must never find a difference. If one raised an alarm, the checker would report
        // it, because no client requested it.
        let mut forked_rng = rng.clone();
        if forked_rng.one_in(4) {
            let mut every = || Some(Duration::from_millis(200 + forked_rng.below(3_000)));
            settings.corruption_checks =
                CheckSchedule { revision_interval: every(), compaction_interval: every() };
        }
        settings
    }

    /// Makes every process write a checkpoint as soon as it has applied one entry.
    pub fn checkpoint_every_entry(&mut self) {
        self.checkpoint_entries = 1;
    }

    /// Makes members retain no log entries for followers, so that a follower that falls behind needs a
    /// snapshot once it has been silent for an election timeout.
    pub fn retain_no_entries(&mut self) {
        self.kept_entries_max = Some(0);
    }

    /// Makes members hold no applied entries in memory, and keep an intact WAL for their followers.
    pub fn serve_followers_from_the_wal(&mut self) {
        self.log_memory_bytes = 0;
        self.kept_entries_max = None;
        self.catch_up_wal_bytes = u64::MAX;
        self.wal_read_fault_one_in = 0;
    }

    /// Enables lease checkpoints, which are used in the runs with an even number of clients.
    pub fn use_lease_checkpoints(&mut self) {
        self.clients = self.clients.next_multiple_of(2);
    }

    /// Chooses the settings of a [catch-up run](crate::catch_up), in which only the link limits a transfer
    /// and the log is compacted often.
    pub fn use_for_catch_up(&mut self, append_bytes_max: u64) {
        self.retain_no_entries();
        self.catch_up_wal_bytes = u64::MAX;
        self.wal_read_fault_one_in = 0;
        // Half of the runs evict every applied entry, and the others send some from memory.
        self.log_memory_bytes = if self.log_memory_bytes == 0 { 0 } else { 1 << 20 };
        self.append_bytes_max = Some(append_bytes_max);
        self.foreground_divisor = 1;
        self.background_divisor = 1;
        self.checkpoint_entries = 15;
        self.checkpoint_idle = Duration::from_secs(2);
    }

    /// Makes every process write no checkpoint in a short run, and apply only a few entries per iteration. A
    /// restart then replays the whole WAL in many steps.
    pub fn replay_slowly(&mut self) {
        self.checkpoint_entries = 10_000;
        self.checkpoint_idle = Duration::from_secs(3_600);
        self.foreground_divisor = 4096;
    }

    /// Makes leaders send each entry in a message of its own.
    pub fn send_entries_singly(&mut self) {
        self.append_bytes_max = Some(1);
    }

    /// Makes every disk operation take less than 15 ms, so that a script can rely on the order of its steps.
    pub fn use_fast_disks(&mut self) {
        self.disk_us = 20;
    }

    /// Chooses the small limits of a [fairness run](crate::fairness), and removes the latencies. A call then
    /// takes a number of iterations that depends only on the server, so the work in them measures its delay.
    pub fn use_for_fairness(&mut self, input_units: u32, client_memory_bytes: usize) {
        self.is_for_fairness = true;
        self.may_enable_auth = false;
        self.input_units = input_units;
        self.client_memory_bytes = client_memory_bytes;
        self.disk_us = 1;
        self.stall_one_in = u64::MAX;
        self.foreground_divisor = 64;
        self.background_divisor = 16;
        self.checkpoint_entries = 1_000;
        self.checkpoint_idle = Duration::from_secs(2);
    }

    /// Chooses the settings of a [writer run](crate::fairness::writers). The share of a client and the grants of
    /// the scheduler have the same proportions as in a real server.
    pub fn use_for_writers(&mut self, unit_time: Duration, request_bytes_max: usize, txn_ops_max: usize) {
        let divisor = 16;
        // Two floods make memory short, so that their connections wait for answers.
        self.use_for_fairness(service::Config::INPUT_UNITS / divisor, 1280 << 10);
        self.foreground_divisor = divisor;
        self.background_divisor = divisor;
        self.unit_time = Some(unit_time);
        self.request_bytes_max = request_bytes_max;
        self.txn_ops_max = txn_ops_max;
        // An odd number disables lease checkpoints, so that only clients add entries to the log.
        self.clients |= 1;
    }

    /// Chooses the settings of a [liveness run](crate::liveness). Only an injected fault makes a member slow, and
    /// most runs have no cache for the history, so that apply and client reads need the disk.
    pub fn use_for_liveness(&mut self, rng: &mut Pcg) {
        self.stall_one_in = u64::MAX;
        self.wal_read_fault_one_in = 0;
        self.foreground_divisor = 1;
        self.background_divisor = 1;
        self.input_units = service::Config::INPUT_UNITS;
        self.checkpoint_entries = self.checkpoint_entries.max(15);
        self.seal_after = Duration::from_millis(100);
        self.checkpoint_idle = Duration::from_secs(2);
        self.append_bytes_max = None;
        self.history.chunk_bytes = self.history.chunk_bytes.min(16 << 10);
        if !rng.one_in(3) {
            self.history.cache_bytes = 0;
        }
        // Mappings and hashes read in the background. Without them, someone waits for every read.
        self.history.mapped_bytes = 0;
        self.corruption_checks = CheckSchedule::default();
        self.compares_at_startup = false;
        self.history_unwritten_max = rng.one_in(2).then_some(64 << 10);
        self.inflight_bytes_max = rng.clone().one_in(2).then_some(128 << 10);
    }

    /// Lets a member keep as many entries and as much history unwritten as the server does.
    pub fn use_default_backlogs(&mut self) {
        self.inflight_bytes_max = None;
        self.history_unwritten_max = None;
    }

    /// Returns the replica configuration for these settings.
    pub fn replica_config(&self) -> Config {
        let mut config = Config::new(0xc1, MemberId(FIRST_MEMBER_ID), 1);
        config.request_bytes_max = self.request_bytes_max;
        config.wal = wal::Config {
            mode: self.mode,
            block_bytes_max: 16 << 10,
            batch_bytes: 4 << 10,
            entry_bytes_max: REQUEST_BYTES_MAX + 4096,
            segment_bytes: 128 << 10,
            segment_bytes_first: 64 << 10,
            preallocated_bytes_min: 64 << 10,
            seal_after: self.seal_after,
        };
        config.raft.append_bytes_max = self.append_bytes_max.unwrap_or(config.raft.append_bytes_max);
        config.raft.inflight_bytes_max = self.inflight_bytes_max.unwrap_or(config.raft.inflight_bytes_max);
        config.raft.kept_entries_max = self.kept_entries_max.unwrap_or(config.raft.kept_entries_max);
        config.raft.memory_bytes = self.log_memory_bytes;
        config.catch_up_wal_bytes = self.catch_up_wal_bytes;
        if self.is_for_fairness {
            config.raft.apply_gap_max = 256;
            config.raft.uncommitted_bytes_max = 1 << 20;
        }
        config.corruption_checks = self.corruption_checks;
        config.compares_at_startup = self.compares_at_startup;
        config.scrub_interval = self.scrub_interval;
        if self.disk_faults {
            // A random run may damage one member many times within a few simulated seconds.
            config.repairs_max = usize::MAX;
        }
        config.history = self.history;
        config.history_unwritten_max = self.history_unwritten_max.unwrap_or(config.history_unwritten_max);
        config.scheduling = Policy::DEFAULT.with_smaller_grants(self.background_divisor);
        config.scheduling.shares[Class::Foreground as usize] =
            Policy::DEFAULT.with_smaller_grants(self.foreground_divisor).shares[Class::Foreground as usize];
        config.reclaim_bytes_per_second = self.reclaim_bytes_per_second;
        // The data directory is opened thousands of times, each time with a new memory mapping, so keep the
        // mappings small.
        config.index_limits = pager::Limits { page_count_max: 4096, frame_count_max: 1024, readers_max: 4 };
        if self.is_for_fairness {
            // There is no quota, and one flood of campaigns with long names adds more than 4 MiB of keys.
            config.index_limits.page_count_max = 16_384;
            config.index_limits.frame_count_max = 8192;
        }
        config.reserve_bytes = 32 << 10;
        config.checkpoint_entries = self.checkpoint_entries;
        config.checkpoint_log_bytes = 64 << 10;
        config.checkpoint_idle = self.checkpoint_idle;
        // A run is short, so every pause should lead to a checkpoint that faults can interrupt.
        config.checkpoint_idle_percent = 0;
        config.trim_interval = self.checkpoint_idle;
        config.lease_checkpoint_interval =
            self.clients.is_multiple_of(2).then_some(LEASE_CHECKPOINT_INTERVAL);
        config
    }

    /// Lowers the limit on client memory so far that hostile clients reach it. `data_bytes` is the size that
    /// the current values of all keys may have together.
    pub fn limit_client_memory(&mut self, data_bytes: usize) {
        self.client_memory_bytes = CLIENT_MEMORY_BYTES_MIN + CLIENT_MEMORY_DATA_COPIES * data_bytes;
    }

    /// Returns the configuration that the dispatchers of a process share. `now` is the time of its start.
    pub fn service_config(&self, now: Instant, watch: WatchConfig) -> service::Config {
        let http = h2::Config::default();
        service::Config {
            grpc: grpc::Config {
                http,
                message_len_max: 2 * self.request_bytes_max,
                route: service::route::lookup,
            },
            txn_ops_max: self.txn_ops_max,
            range_chunk_bytes: REQUEST_BYTES_MAX as u64,
            etcd_version: EtcdVersion::default(),
            quota_bytes: 0,
            clock: WallClock { at: now, unix_seconds: 0 },
            watch,
            input_units: self.input_units,
            no_leader_timeout: Duration::from_secs(3),
            client_cert_auth: true,
            jwt: None,
            client_memory: Arc::new(ClientMemory::new(self.client_memory_bytes)),
        }
    }

    /// Draws the latency of one disk operation.
    pub fn latency(&self, rng: &mut Pcg, op: &Op) -> Duration {
        let mean_us = match op {
            Op::Read { .. } | Op::Map { .. } => self.disk_us / 2,
            Op::Create { .. } => self.disk_us * 4,
            _ => self.disk_us,
        };
        let stalled = if rng.one_in(self.stall_one_in) { 100 } else { 1 };
        Duration::from_micros((mean_us / 2 + rng.below(mean_us + 1)) * stalled + 1)
    }
}
