//! The Raft state machine with three voters and no network or disk: the cost from a proposal until all three
//! members have applied it.

use std::time::Duration;

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use raft::{ConfChange, Config, EntryKind, MemberId, Raft};

/// A cluster of three members, of which the first is the leader.
struct Cluster {
    members: Vec<Raft>,
    /// The number of inputs so far: proposals, messages and completions.
    steps: u64,
}

impl Cluster {
    fn with_leader() -> Self {
        let initial_members = || (1..=3).map(|id| (MemberId(id), Bytes::new()));
        let member = |id| {
            let config = Config { kept_entries_max: 64, ..Config::new(MemberId(id), id) };
            Raft::bootstrap(config, initial_members()).expect("the member is one of the initial members")
        };
        let mut cluster = Self { members: (1..=3).map(member).collect(), steps: 0 };
        cluster.run_until_idle();
        cluster.members[0].campaign();
        cluster.run_until_idle();
        assert!(cluster.members[0].is_leader(), "the only candidate must win the election");
        cluster
    }

    /// Proposes `count` entries in one batch and runs until all three members have applied them.
    fn commit(&mut self, data: &Bytes, count: usize) {
        let batch = std::iter::repeat_n(data.clone(), count);
        let last = self.members[0].propose(batch).expect("the leader accepts proposals").last;
        self.steps += 1;
        self.run_until_idle();
        for raft in &mut self.members {
            assert_eq!(raft.applied_index(), last);
            raft.compact(last);
        }
    }

    fn run_until_idle(&mut self) {
        while (0..self.members.len()).filter(|&n| self.process_output(n)).count() > 0 {}
    }

    /// Processes the output of member `n`, completing its disk writes immediately. Returns whether there was
    /// any output.
    fn process_output(&mut self, n: usize) -> bool {
        let before = self.steps;
        while let Some(message) = self.members[n].poll_message() {
            let to = message.to.0 as usize - 1;
            self.members[to].step(message).expect("the message is valid");
            self.steps += 1;
        }
        if let Some(append) = self.members[n].poll_append() {
            self.members[n].persisted(append.position);
            self.steps += 1;
        }
        while let Some(entries) = self.members[n].poll_committed(u64::MAX) {
            for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
                let change = ConfChange::decode(&entry.data).expect("Raft has validated the entry");
                self.members[n].apply_conf_change(&change);
            }
            self.members[n].applied(entries.last().expect("a batch is not empty").index);
            self.steps += 1;
        }
        self.steps > before
    }
}

/// Measures batches of 1 and 100 entries of 300 bytes. Throughput is reported both in entries and in steps,
/// summed over the three members.
pub(crate) fn three_members(c: &mut Criterion) {
    let data = Bytes::from(vec![b'e'; 300]);
    let mut group = c.benchmark_group("raft_cluster");
    group.measurement_time(Duration::from_secs(3));
    for count in [1_usize, 100] {
        let mut members = Cluster::with_leader();
        let before = members.steps;
        members.commit(&data, count);
        let steps = members.steps - before;
        for (unit, elements) in [("entries", count as u64), ("steps", steps)] {
            group.throughput(Throughput::Elements(elements));
            group.bench_function(format!("three members, batch of {count}, {unit}"), |b| {
                b.iter(|| members.commit(&data, count))
            });
        }
    }
    group.finish();
}

/// Commits `batches` batches of `batch_len` entries and prints the number of steps. This fixed amount of work
/// lets a tool such as `valgrind` count allocations (see `docs/internals/raft.md`).
pub(crate) fn commit_batches(batches: usize, batch_len: usize) {
    let data = Bytes::from(vec![b'e'; 300]);
    let mut members = Cluster::with_leader();
    for _ in 0..batches {
        members.commit(&data, batch_len);
    }
    println!("{} steps", members.steps);
}
