//! Fixtures for testing the replica's components without a replica. The local member is member 1 of the
//! voters 1, 2 and 3.

use std::time::{Duration, Instant};

use raft::{ConfState, HardState, LogIndex, MemberId, Raft, Restored, Term};

use crate::checkpoint_meta::IndexedConfState;
use crate::disk::mem::MemDisk;
use crate::disk::{DiskError, Outcome};
use crate::error::ApiError;
use crate::mvcc::store::StoreState;
use crate::pager;
use crate::replica::cluster::liveness::PeerLiveness;
use crate::replica::event::EventQueue;
use crate::replica::force_new_cluster::simulate_agreement;
use crate::replica::message::{Message, Outbox};
use crate::replica::{CallId, Caller, Config, Event, WritableStore, open};
use crate::snapshot::transfer::SnapshotHeader;
use crate::types::{Revision, Seq};
use crate::wal::EntryId;

/// Converts milliseconds since an arbitrary origin to instants.
pub struct Clock(Instant);

impl Clock {
    #[allow(clippy::disallowed_methods, reason = "the tests use only differences from this origin")]
    pub fn new() -> Clock {
        Clock(Instant::now())
    }

    pub fn at(&self, millis: u64) -> Instant {
        self.0 + Duration::from_millis(millis)
    }
}

/// Returns the default configuration of member 1, with an election timeout of one second.
pub fn config() -> Config {
    let config = Config::new(0xc1, MemberId(1), 7);
    assert_eq!(config.election_timeout(), Duration::from_secs(1));
    config
}

pub fn client(call: u64) -> Caller {
    Caller::Client(CallId(call))
}

/// Returns a follower with an empty log that knows no leader.
pub fn follower() -> Raft {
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
pub fn leader() -> Raft {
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
pub fn active_peers(now: Instant, peers: &[MemberId]) -> PeerLiveness {
    let mut liveness = PeerLiveness::new(&config());
    peers.iter().for_each(|peer| liveness.on_message(now, *peer));
    liveness
}

/// Drains `events`, which must only resume or fail calls.
pub fn take_outcomes(events: &mut EventQueue) -> Vec<(Caller, Result<(), ApiError>)> {
    let outcome = |event| match event {
        Event::Resume { call } => (call, Ok(())),
        Event::Failed { call, error } => (call, Err(error)),
        event => panic!("unexpected event {event:?}"),
    };
    events.drain(..).map(outcome).collect()
}

pub fn take_messages(outbox: &mut Outbox) -> Vec<Message> {
    let mut idle_raft = follower();
    std::iter::from_fn(|| outbox.poll(&mut idle_raft)).collect()
}

/// Returns the outcome of a disk operation that found the disk full.
pub fn disk_full() -> Outcome {
    Err(DiskError::new("write", &std::io::ErrorKind::StorageFull.into()))
}

/// Returns the header of a snapshot of eight records and the entries up to `index`, with the reclaim
/// watermark at revision 3.
pub fn snapshot_header(index: u64) -> SnapshotHeader {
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
pub fn snapshot_message(from: MemberId, to: MemberId, index: u64) -> raft::Message {
    let meta = raft::SnapshotMeta { index: LogIndex(index), term: Term(3), conf_state: ConfState::default() };
    raft::Message { from, to, term: Term(3), payload: raft::Payload::Snapshot { meta } }
}

/// Returns an empty store that has never been written to a disk.
pub fn empty_store() -> WritableStore {
    let (config, mut disk) = (config(), MemDisk::new());
    let pages = pager::open(&mut disk, None, config.index_limits).unwrap().writer;
    open::create_store(&config, &mut disk, pages).unwrap()
}
