//! Complete replicas without sockets: puts are proposed, written to the WAL, committed, applied and
//! acknowledged. The disks are in memory and complete every operation immediately.
//!
//! The benchmark measures a single member, and then the leader and a follower of a three-member cluster
//! separately. The difference is the cost that replication adds to a put on each machine, excluding the
//! network.

use std::time::{Duration, Instant};

use criterion::{Criterion, Throughput};
use engine::replica::open::open;
use engine::replica::{CallId, Config, Event, Replica, Work};
use engine::request::{Put, Write};
use engine::types;
use engine::types::MemberId;
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, FileName, Op, Outcome, Output};
use storage::pager::Limits;

const KEYS: u64 = 100_000;
const VALUE: &[u8] = &[b'v'; 256];

struct Member {
    replica: Replica,
    disk: MemDisk,
    now: Instant,
    /// The total time spent in this member's code.
    spent: Duration,
}

impl Member {
    fn new(id: u64, size: u64) -> Member {
        let mut config = Config::new(1, MemberId(id), 3);
        config.initial_members =
            (1..=size).map(|id| types::Member { id: MemberId(id), ..types::Member::default() }).collect();
        config.quota_bytes = None;
        config.checkpoint_log_bytes = 16 << 20;
        config.wal.segment_bytes = 16 << 20;
        config.history.cache_bytes = 8 << 20;
        config.history.mapped_bytes = 0;
        config.index_limits = Limits { page_count_max: 1 << 20, frame_count_max: 1 << 18, readers_max: 4 };
        let (mut disk, now) = (MemDisk::new(), Instant::now());
        let replica =
            open(config, &mut disk, None, 1 << 40, now).expect("an empty data directory opens").replica;
        Member { replica, disk, now, spent: Duration::ZERO }
    }

    fn advance(&mut self) {
        const NO_FAILURE: &str = "an in-memory disk does not fail";
        self.replica.advance(self.now).expect(NO_FAILURE);
        while let Some(work) = self.replica.poll_work() {
            match work {
                Work::Disk(token, op) => {
                    let outcome = self.run(op);
                    self.replica.on_disk(token, outcome).expect(NO_FAILURE);
                }
                work => self.replica.perform_blocking(work, &mut self.disk).expect(NO_FAILURE),
            }
        }
    }

    /// Performs a disk operation. History writes are discarded, because they are never read back and would
    /// fill the memory.
    fn run(&mut self, op: Op) -> Outcome {
        match &op {
            Op::Create { file: FileName::History(_), .. } | Op::Write { file: FileName::History(_), .. } => {
                Ok(Output::Done)
            }
            Op::Sync { file: FileName::History(_) } => Ok(Output::Done),
            _ => self.disk.run(op),
        }
    }
}

/// A cluster whose members exchange messages through function calls.
struct Cluster {
    members: Vec<Member>,
    calls: u64,
}

impl Cluster {
    /// Creates a cluster of `size` members, makes the first one the leader, and writes [`KEYS`] puts.
    fn with_leader(size: u64) -> Cluster {
        let members = (1..=size).map(|id| Member::new(id, size)).collect();
        let mut cluster = Cluster { members, calls: 0 };
        while !cluster.members[0].replica.raft().is_leader() {
            // Only the first member's clock advances, so that it wins the election.
            let first = &mut cluster.members[0];
            first.now += Duration::from_millis(100);
            first.replica.handle_timeout(first.now);
            cluster.advance();
        }
        (0..KEYS / 1000).for_each(|_| cluster.put(1000));
        cluster
    }

    /// Proposes `count` puts at once and runs until all of them have been applied.
    fn put(&mut self, count: u64) {
        let mut key = *b"/registry/pods/00000000000000000";
        let started = Instant::now();
        let Member { replica, now, .. } = &mut self.members[0];
        for _ in 0..count {
            self.calls += 1;
            let n = (self.calls % KEYS).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            key[16..24].copy_from_slice(&n.to_be_bytes());
            let write = Write::Put(Put { key: &key, value: VALUE, ..Put::default() });
            replica
                .writes_mut()
                .propose(*now, CallId(self.calls), &write, 300)
                .expect("the leader has capacity for a batch");
        }
        self.members[0].spent += started.elapsed();
        let mut applied = 0;
        while applied < count {
            self.advance();
            while let Some(event) = self.members[0].replica.poll_event() {
                assert!(matches!(event, Event::Applied { result: Ok(_), .. }), "{event:?}");
                applied += 1;
            }
        }
    }

    /// Advances each member once and delivers its messages.
    fn advance(&mut self) {
        for from in 0..self.members.len() {
            let started = Instant::now();
            self.members[from].advance();
            let messages: Vec<_> = std::iter::from_fn(|| self.members[from].replica.poll_message()).collect();
            self.members[from].spent += started.elapsed();
            for message in messages {
                let started = Instant::now();
                let to = &mut self.members[message.to().0 as usize - 1];
                to.replica.step(to.now, message).expect("the message is valid");
                to.spent += started.elapsed();
            }
        }
    }

    /// Runs `iterations` batches of `count` puts and returns the time that `member` spent on them.
    fn time(&mut self, member: usize, iterations: u64, count: u64) -> Duration {
        let before = self.members[member].spent;
        (0..iterations).for_each(|_| self.put(count));
        self.members[member].spent - before
    }
}

/// Measures batches of 1, 10 and 100 puts over 100,000 keys, including checkpoints. The reported throughput
/// is in puts.
pub(crate) fn puts(c: &mut Criterion) {
    let mut group = c.benchmark_group("replica");
    for (suffix, size, member) in [("", 1, 0), (", leader of three", 3, 0), (", follower of three", 3, 1)] {
        // Filling a cluster is slow, so it happens only if criterion's filter selects one of its benchmarks.
        let mut cluster = None;
        for count in [1, 10, 100] {
            group.throughput(Throughput::Elements(count));
            group.bench_function(format!("{count} puts{suffix}"), |b| {
                let cluster = cluster.get_or_insert_with(|| Cluster::with_leader(size));
                b.iter_custom(|iterations| cluster.time(member, iterations, count))
            });
        }
    }
    group.finish();
}
