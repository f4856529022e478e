//! A simulated machine whose replica runs without a service layer, on a disk that completes operations at
//! once.

use std::time::Instant;

use engine::membership::FoundingId;
use engine::mvcc::CacheMiss;
use engine::mvcc::hash::{HashTask, KvHash};
use engine::mvcc::range::Progress;
use engine::replica::{CallId, Fatal, Replica, Work};
use engine::types::{Member, MemberId};
use storage::disk::FileName;
use storage::disk::mem::{Fault, MemDisk};
use storage::sched::Budget;

use super::known_data::{Contents, KEY_COUNT, Version};
use super::markers::FailedWrites;
use crate::call::FIRST_MEMBER_ID;

/// The maximum number of cache misses while a store is read.
const MISSES_MAX: usize = 10_000;

/// The ID of a linearizable read. No put has that number.
pub(super) const READ_CALL: CallId = CallId(1 << 40);

/// Returns the member ID of the host with the index `host`.
pub(crate) fn id_of(host: usize) -> u64 {
    FIRST_MEMBER_ID + host as u64
}

/// Returns the record with which `host` appears in `--initial-cluster`.
pub(crate) fn member_of(host: usize) -> Member {
    let (name, peer_urls) = (format!("m{host}"), vec![format!("http://peer:{host}")]);
    Member { id: MemberId(id_of(host)), name, peer_urls, ..Member::default() }
}

/// A data directory, including the files that only the server knows.
#[derive(Clone, Debug, Default)]
pub(crate) struct Directory {
    pub disk: MemDisk,
    /// The initial members in the identity file, or `None` before the first start has succeeded.
    pub initial_members: Option<Vec<Member>>,
    /// The cluster ID in the identity file, or `None` before the first start has succeeded.
    pub cluster: Option<u64>,
    /// Whether `--initial-cluster` names only this member, as it does for the first member under kubeadm.
    pub is_started_alone: bool,
    /// Whether a process has found a founding in this directory.
    pub has_held_data: bool,
    /// Whether a fault or the operator has changed a file, so that the member may report damage.
    pub may_be_damaged: bool,
    /// Whether the log has entries that a majority has lost, so that the member may stop as diverged.
    pub may_diverge: bool,
    /// The error with which the member has stopped as diverged.
    pub divergence: Option<Fatal>,
    /// The file that the operator has moved out of the directory, with its contents.
    pub aside: Option<(FileName, Vec<u8>)>,
    /// Whether the member has started without a part of its WAL, after which only an export uses a segment that is put
    /// back.
    pub is_aside_outdated: bool,
}

impl Directory {
    /// Returns a directory that a restore or an import has created on `disk`.
    pub(super) fn with_data(disk: MemDisk, cluster: u64, initial_members: Vec<Member>) -> Directory {
        let (cluster, initial_members) = (Some(cluster), Some(initial_members));
        Directory { disk, cluster, initial_members, has_held_data: true, ..Directory::default() }
    }

    /// Moves the file that was set aside back, over any file of the same name.
    pub(super) fn put_back(&mut self) {
        if let Some((file, content)) = self.aside.take() {
            self.disk.put(file, content);
        }
    }
}

/// The hash of a store with its current keys, or with the description of a value that no client has written.
type HashedContents = (KvHash, Result<Contents, String>);

/// A running server.
pub(crate) struct Process {
    pub replica: Replica,
    /// The time at which the replica's timers are due.
    pub timer: Instant,
    /// Whether the replica has had input since its last iteration.
    pub has_input: bool,
    /// The peers that had no space for this replica's last snapshot, and when they said so.
    pub refusals: Vec<(u64, Instant)>,
    /// The index that a repaired store must have applied before it is read, or 0. A rebuild may anticipate a
    /// compaction in the WAL, and the server admits no client until it has replayed that.
    pub replay_end: u64,
    /// Whether the replica has let the linearizable read [`READ_CALL`] proceed.
    pub has_read: bool,
}

impl Process {
    /// Creates the process of a `replica` that was opened at `now`.
    pub(crate) fn new(replica: Replica, now: Instant) -> Process {
        Process { replica, timer: now, has_input: true, refusals: Vec::new(), replay_end: 0, has_read: false }
    }
}

/// A machine with its data directory.
#[derive(Default)]
pub(crate) struct Host {
    pub directory: Directory,
    pub process: Option<Process>,
    /// The number of the disk operation during which the power fails.
    pub power_cut_at: Option<u64>,
    pub failed_writes: FailedWrites,
}

impl Host {
    pub(crate) fn replica(&self) -> Option<&Replica> {
        self.process.as_ref().map(|process| &process.replica)
    }

    /// Returns the replica in order to give it input.
    pub(crate) fn replica_mut(&mut self) -> Option<&mut Replica> {
        let process = self.process.as_mut()?;
        process.has_input = true;
        Some(&mut process.replica)
    }

    /// Returns the founding of the member, if it is running and knows one.
    pub(super) fn founding(&self) -> Option<FoundingId> {
        Some(self.replica()?.peers().founding()?.id)
    }

    /// Returns the founding of the member if it serves linearizable requests whenever it has a leader.
    pub(crate) fn served_founding(&self) -> Option<FoundingId> {
        let replica = self.replica()?;
        let is_replaced = replica.raft().is_recovering() || replica.mode().is_installing();
        let is_serving =
            !is_replaced && replica.status().rejection().is_none() && replica.peers().claimant().is_none();
        replica.members().attributes().founding_id().filter(|_| is_serving)
    }

    /// Makes the power fail after `operations` further disk operations, unless a failure is already pending.
    pub(crate) fn schedule_power_cut(&mut self, operations: u64) {
        if self.power_cut_at.is_none() {
            let at = self.directory.disk.operations() + operations;
            self.directory.disk.inject(at, Fault::PowerCut);
            self.power_cut_at = Some(at);
        }
    }

    pub(crate) fn is_power_off(&self) -> bool {
        self.power_cut_at.is_some_and(|at| self.directory.disk.operations() > at)
    }

    /// Performs all the disk work of the running replica. Returns whether there was any.
    pub(crate) fn run_work(&mut self) -> Result<bool, Fatal> {
        let (replica, disk) =
            (&mut self.process.as_mut().expect("it runs").replica, &mut self.directory.disk);
        let mut has_worked = false;
        while self.power_cut_at.is_none_or(|at| disk.operations() <= at)
            && let Some(work) = replica.poll_work()
        {
            has_worked = true;
            match work {
                Work::Disk(token, op) => replica.on_disk(token, self.failed_writes.run(disk, op))?,
                // The index is too small to need more memory, and clearing it would take a sixth of the run's
                // time.
                Work::Prefault(_) => {}
                work => replica.perform_blocking(work, disk)?,
            }
        }
        Ok(has_worked)
    }

    /// Reads the hash and the current keys of the running replica. Returns `None` if the power fails
    /// meanwhile.
    pub(crate) fn read_store(&mut self) -> Result<Option<HashedContents>, Fatal> {
        let view = self.replica().expect("it runs").view();
        let mut task = HashTask::new(&view, 0).expect("the current revision can be hashed");
        let mut hash = None;
        for _ in 0..MISSES_MAX {
            let replica = self.replica_mut().expect("it runs");
            let outcome = match hash {
                Some(hash) => read_contents(replica).map(|contents| Some((hash, contents))),
                None => task.advance(&replica.view(), &mut Budget(u32::MAX)).map(|progress| {
                    if let Progress::Done(done) = progress {
                        hash = Some(done);
                    }
                    None
                }),
            };
            match outcome {
                Ok(None) => {}
                Ok(read) => return Ok(read),
                Err(miss) => {
                    replica.fetch(&miss, CallId::DETACHED).and_then(|()| self.run_work().map(drop))?
                }
            }
            if self.is_power_off() {
                return Ok(None);
            }
        }
        panic!("the store could not be read within {MISSES_MAX} loads")
    }
}

fn read_contents(replica: &Replica) -> Result<Result<Contents, String>, CacheMiss> {
    let view = replica.view();
    let mut contents = Contents { revision: view.revision.0, ..Contents::default() };
    for key in 0..KEY_COUNT {
        let Some(current) = view.get(&[b'a' + key])? else { continue };
        let record = view.history.record(current.seq)?.ok_or_else(|| format!("key {key} has no record"));
        match record.and_then(|record| Version::of(&record.fields())) {
            Ok(version) => contents.versions.insert(current.modified.0, version),
            Err(message) => return Ok(Err(message)),
        };
    }
    Ok(Ok(contents))
}
