//! Fixtures for testing the replica's parts without a replica. The local member is member 1 of the
//! voters 1, 2 and 3.

use std::time::{Duration, Instant};

use raft::{ConfState, HardState, LogIndex, MemberId, Raft, Restored, Term};
use storage::disk::mem::MemDisk;
use storage::disk::{DiskError, Outcome};
use storage::pager;
use storage::wal::recover::Voters;
use storage::wal::{self, EntryId};

use crate::auth::Principal;
use crate::checkpoint_meta::IndexedConfState;
use crate::command;
use crate::error::ApiError;
use crate::membership::ClusterMembers;
use crate::membership::record::MemberRow;
use crate::mvcc::store::StoreState;
use crate::replica::cache_miss::CacheLoader;
use crate::replica::event::EventQueue;
use crate::replica::force_new_cluster::simulate_agreement;
use crate::replica::log::RaftLog;
use crate::replica::markers::Markers;
use crate::replica::message::{Message, Outbox};
use crate::replica::peers::Peers;
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::shared::SharedState;
use crate::replica::{CallId, Caller, Config, Event, WritableStore, Writes, open};
use crate::request::{Alarm, AlarmAction, AlarmKind, Put, Write};
use crate::snapshot::transfer::SnapshotHeader;
use crate::types::{Member, Revision, Seq};

/// Converts milliseconds since an arbitrary origin to instants.
pub(crate) struct Clock(Instant);

impl Clock {
    #[allow(clippy::disallowed_methods, reason = "the tests use only differences from this origin")]
    pub(crate) fn new() -> Clock {
        Clock(Instant::now())
    }

    pub(crate) fn at(&self, millis: u64) -> Instant {
        self.0 + Duration::from_millis(millis)
    }
}

/// Returns the default configuration of member 1, with an election timeout of one second.
pub(crate) fn config() -> Config {
    let config = Config::new(0xc1, MemberId(1), 7);
    assert_eq!(config.election_timeout(), Duration::from_secs(1));
    config
}

pub(crate) fn client(call: u64) -> Caller {
    Caller::Client(CallId(call))
}

/// Returns a follower with an empty log that knows no leader.
pub(crate) fn follower() -> Raft {
    let restored = Restored {
        hard_state: HardState { term: Term(1), vote: None, commit: LogIndex(0) },
        conf_state: ConfState::new([1, 2, 3].map(MemberId), []),
        applied: LogIndex(0),
        boundary_index: LogIndex(0),
        boundary_term: Term(0),
        entries: Vec::new(),
        recovering: None,
    };
    Raft::new(config().raft, restored).unwrap()
}

/// Returns a leader that has applied the first entry of its term.
pub(crate) fn leader() -> Raft {
    let mut raft = follower();
    raft.campaign();
    for _ in 0..10 {
        while let Some(append) = raft.poll_append() {
            raft.persisted(append.position);
        }
        while let Some(message) = raft.poll_message() {
            if let Some(response) = simulate_agreement(Message::Raft(message)) {
                raft.step(response).unwrap();
            }
        }
        while let Some(entries) = raft.poll_committed(u64::MAX) {
            raft.applied(entries.last().unwrap().index);
        }
    }
    assert!(raft.is_leader() && raft.accepts_conf_changes(), "the election did not complete");
    raft
}

/// Returns a liveness tracker that received its first message from each of `peers` at `now`.
pub(crate) fn active_peers(now: Instant, peers: &[MemberId]) -> PeerLiveness {
    let mut liveness = PeerLiveness::new(&config());
    peers.iter().for_each(|peer| liveness.on_message(now, *peer));
    liveness
}

/// Drains `events`, which must only resume or fail calls.
pub(crate) fn take_outcomes(events: &mut EventQueue) -> Vec<(Caller, Result<(), ApiError>)> {
    let outcome = |event| match event {
        Event::Resume { call } => (call, Ok(())),
        Event::Failed { call, error } => (call, Err(error)),
        event => panic!("unexpected event {event:?}"),
    };
    events.drain(..).map(outcome).collect()
}

pub(crate) fn take_messages(outbox: &mut Outbox) -> Vec<Message> {
    let mut idle_raft = follower();
    std::iter::from_fn(|| outbox.poll(&mut idle_raft)).collect()
}

/// Returns the outcome of a disk operation that found the disk full.
pub(crate) fn disk_full() -> Outcome {
    Err(DiskError::new("write", &std::io::ErrorKind::StorageFull.into()))
}

/// Returns the header of a snapshot of eight records and the entries up to `index`, with the reclaim
/// watermark at revision 3.
pub(crate) fn snapshot_header(index: u64) -> SnapshotHeader {
    SnapshotHeader {
        applied: EntryId { index, term: 3 },
        state: StoreState { revision: Revision(7), compacted: Revision(-1) },
        watermark: Revision(3),
        last_seq: Seq(8),
        members: IndexedConfState::default(),
        rows: Vec::new(),
    }
}

/// Returns the Raft message that announces a snapshot of the entries up to `index`.
pub(crate) fn snapshot_message(from: MemberId, to: MemberId, index: u64) -> raft::Message {
    let meta = raft::SnapshotMeta { index: LogIndex(index), term: Term(3), conf_state: ConfState::default() };
    raft::Message { from, to, term: Term(3), payload: raft::Payload::Snapshot { meta } }
}

/// Returns an empty store that has never been written to a disk.
pub(crate) fn empty_store() -> WritableStore {
    let (config, mut disk) = (config(), MemDisk::new());
    let pages = pager::open(&mut disk, None, config.index_limits).unwrap().writer;
    open::create_store(&config, &mut disk, pages).unwrap()
}

/// Returns the shared state of a member that has published what `raft` has applied. Its store has no keys, and
/// lists the members 1, 2 and 3.
pub(crate) fn shared_state(config: Config, raft: Raft, now: Instant) -> SharedState {
    let mut disk = MemDisk::new();
    let identity = wal::Identity { cluster: config.cluster, member: config.member };
    let recovered = wal::recover(&mut disk, identity, EntryId::default(), Voters::Multiple).unwrap();
    let log = RaftLog::new(wal::open(&mut disk, &recovered, config.wal, 1).unwrap(), &recovered.hard_state);
    let mut store = empty_store();
    let rows = [1, 2, 3].map(|id| MemberRow::Member(Member { id: MemberId(id), ..Member::default() }));
    store.set_members(ClusterMembers::from_rows(rows.to_vec()));
    let loader = CacheLoader::new(pager::Loader::new());
    let applied =
        EntryId { index: raft.applied_index().0, term: raft.term_at(raft.applied_index()).unwrap().0 };
    SharedState::new(config, raft, log, store, loader, Markers::new(&[], now), applied, applied.index, now)
}

/// Returns the peers of a member that has received a message from each of `active` at `now`.
pub(crate) fn peers(now: Instant, active: &[u64]) -> Peers {
    let mut peers = Peers::new(&config(), &[]);
    for &from in active {
        peers.on_message(now, &Message::SnapshotRequest { from: MemberId(from), to: MemberId(1) });
    }
    peers
}

/// Flushes the batch of a leader, and checks that Raft appends exactly the member's own writes `expected`.
#[track_caller]
pub(crate) fn assert_proposes(writes: &mut Writes, shared: &mut SharedState, expected: &[Write<'_>]) {
    assert_eq!(writes.flush(shared.next_tick, false, shared).rejected, []);
    let entries: Vec<_> =
        std::iter::from_fn(|| shared.raft.poll_append()).flat_map(|append| append.entries).collect();
    assert_eq!(entries.len(), expected.len(), "expected {expected:?}");
    for (entry, write) in entries.iter().zip(expected) {
        let mut data = Vec::new();
        command::encode(&mut data, command::request_id(&entry.data).unwrap(), Principal::Member, write);
        assert_eq!(entry.data, data, "expected {write:?}");
    }
}

/// Returns a put of `value` under a fixed key.
pub(crate) fn put(value: &[u8]) -> Write<'_> {
    Write::Put(Put { key: b"key", value, ..Put::default() })
}

/// Returns the write that raises or disarms the alarm `kind` of `member`.
pub(crate) fn alarm(action: AlarmAction, member: u64, kind: AlarmKind) -> Write<'static> {
    Write::Alarm(Alarm { action, member: MemberId(member), kind })
}

/// Writes and publishes `count` revisions of one key.
pub(crate) fn write_revisions(store: &mut WritableStore, count: usize) {
    for _ in 0..count {
        store.put(&Put { key: b"key", value: b"value", ..Put::default() }).unwrap();
        store.end_transaction();
    }
    store.publish().unwrap();
}
