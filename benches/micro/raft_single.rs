//! The Raft state machine with a single voter: a batch is proposed, persisted, committed and applied.

use bytes::Bytes;
use criterion::{Criterion, Throughput};
use raft::{ConfChange, Config, EntryKind, MemberId, Raft};

/// Returns the leader of a single-member cluster, with all entries applied.
fn leader() -> Raft {
    let member = MemberId(1);
    let mut raft = Raft::bootstrap(Config::new(member, 0), [(member, Bytes::new())])
        .expect("the member is the only initial member");
    raft.campaign();
    run_until_idle(&mut raft);
    raft
}

/// Persists and applies entries until none are left, and returns the number applied.
fn run_until_idle(raft: &mut Raft) -> usize {
    let mut applied = 0;
    loop {
        let append = raft.poll_append();
        let committed = raft.poll_committed(u64::MAX);
        if append.is_none() && committed.is_none() {
            return applied;
        }
        if let Some(append) = append {
            raft.persisted(append.position);
        }
        let Some(entries) = committed else { continue };
        for entry in entries.iter().filter(|entry| entry.kind == EntryKind::ConfChange) {
            raft.apply_conf_change(&ConfChange::decode(&entry.data).expect("the bootstrap entry is valid"));
        }
        applied += entries.len();
        raft.applied(entries.last().expect("a batch is not empty").index);
    }
}

/// Measures batches of 1 and 100 entries of 300 bytes. The reported throughput is in entries.
pub(crate) fn batches(c: &mut Criterion) {
    let mut group = c.benchmark_group("raft_single");
    let data = Bytes::from(vec![b'e'; 300]);
    for count in [1_usize, 100] {
        let mut raft = leader();
        group.throughput(Throughput::Elements(count as u64));
        group.bench_function(format!("batch of {count}"), |b| {
            b.iter(|| {
                raft.propose(std::iter::repeat_n(data.clone(), count)).expect("the leader accepts proposals");
                assert_eq!(run_until_idle(&mut raft), count);
                // There are no followers that could need the applied entries.
                raft.compact(raft.applied_index());
            })
        });
    }
    group.finish();
}
