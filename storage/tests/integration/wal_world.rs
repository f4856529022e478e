//! A test harness that runs a WAL on a simulated disk, together with a model of the states that recovery may
//! return after a crash.

use std::time::{Duration, Instant};

use bytes::Bytes;
use raft::MemberId;
use storage::disk::mem::{Fault, MemDisk};
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, FileName};
use storage::wal::recover::{RecoverError, RecoveryStatus, Voters};
use storage::wal::{Config, Entry, EntryId, HardState, Identity, Mode, Recovered, Writer, open, recover};

pub(crate) const IDENTITY: Identity = Identity { cluster: 0xc1, member: MemberId(0x3e) };

/// Returns a configuration with small segments and blocks, so that a few pushes reach every boundary case.
pub(crate) fn config(mode: Mode) -> Config {
    Config {
        mode,
        block_bytes_max: 8 << 10,
        batch_bytes: 4 << 10,
        entry_bytes_max: 20 << 10,
        segment_bytes: 64 << 10,
        segment_bytes_first: 64 << 10,
        preallocated_bytes_min: 64 << 10,
        seal_after: Duration::from_millis(100),
    }
}

/// The model of a WAL's contents.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub term: u64,
    pub vote: Option<u64>,
    pub conf_state: Option<Bytes>,
    /// All entries from the beginning of the Raft log. Entry `i` is at position `i - 1`.
    pub entries: Vec<Entry>,
}

impl State {
    pub(crate) fn last(&self) -> EntryId {
        self.entries.last().map_or(EntryId::default(), Entry::id)
    }
}

/// An open WAL, its disk, and the model of what has been written to it.
pub(crate) struct World {
    pub disk: MemDisk,
    pub writer: Writer,
    pub rng: Pcg,
    pub mode: Mode,
    /// The expected state after each step since the last restart, with the position of the push.
    pub steps: Vec<(u64, State)>,
    pub position: u64,
    /// The last entry in the simulated checkpoint.
    pub applied: EntryId,
    /// The number of entries up to `applied` that the last restart has read back.
    pub older_count: u64,
    pub now: Instant,
}

impl World {
    pub(crate) fn new(mode: Mode, seed: u64) -> World {
        let mut disk = MemDisk::new();
        let recovered = recover(&mut disk, IDENTITY, EntryId::default(), Voters::Single).unwrap();
        assert!(recovered.fresh);
        let writer = open(&mut disk, &recovered, config(mode), seed | 1 << 40).unwrap();
        World {
            disk,
            writer,
            rng: Pcg::new(seed),
            mode,
            steps: vec![(0, State::default())],
            position: 0,
            applied: EntryId::default(),
            older_count: 0,
            #[allow(clippy::disallowed_methods, reason = "an origin for the simulated clock")]
            now: Instant::now(),
        }
    }

    pub(crate) fn state(&self) -> &State {
        &self.steps.last().unwrap().1
    }

    fn step(&mut self, change: impl FnOnce(&mut State)) {
        let mut state = self.state().clone();
        change(&mut state);
        self.steps.push((self.position, state));
    }

    pub(crate) fn push_entries(&mut self, sizes: &[usize]) {
        let first = self.state().last().index + 1;
        let term = self.state().term.max(1);
        let entries: Vec<Entry> = (first..)
            .zip(sizes)
            .map(|(index, &size)| {
                let fill = self.rng.next_u32() as u8;
                Entry { term, index, kind: fill % 3, data: vec![fill; size].into() }
            })
            .collect();
        self.position += 1;
        for entry in &entries {
            self.step(|state| state.entries.push(entry.clone()));
        }
        self.writer.push_entries(self.position, &entries);
    }

    pub(crate) fn push_term(&mut self) {
        self.position += 1;
        let term = self.state().term + 1;
        let vote = Some(1 + self.rng.below(3));
        self.step(|state| {
            state.term = term;
            state.vote = vote;
        });
        let commit = self.applied.index;
        self.writer.push_hard_state(self.position, HardState { term, vote: vote.map(MemberId), commit });
    }

    pub(crate) fn push_conf_state(&mut self) {
        self.position += 1;
        let conf_state = Bytes::from(format!("voters as of {}", self.position));
        self.step(|state| state.conf_state = Some(conf_state.clone()));
        self.writer.push_conf_state(self.position, conf_state);
    }

    /// Truncates up to three entries, never including the applied entry.
    pub(crate) fn push_truncate(&mut self) {
        let last = self.state().last().index;
        let keep = last.saturating_sub(1 + self.rng.below(3)).max(self.applied.index);
        if keep == last {
            return;
        }
        self.position += 1;
        self.step(|state| state.entries.truncate(keep as usize));
        let keep = self.state().last();
        self.writer.push_truncate(self.position, keep);
    }

    /// Returns the index in `steps` of the latest state that the writer has reported as durable.
    pub(crate) fn durable_step(&self) -> usize {
        let durable = self.writer.durable();
        self.steps.iter().rposition(|(position, _)| *position <= durable).unwrap()
    }

    /// Simulates a checkpoint of all entries that are durable and have not been truncated.
    pub(crate) fn checkpoint(&mut self) {
        let (_, durable) = &self.steps[self.durable_step()];
        let now = self.state();
        let common = durable.entries.iter().zip(&now.entries).take_while(|(a, b)| a == b).count();
        if common as u64 > self.applied.index {
            self.applied = durable.entries[common - 1].id();
        }
        self.writer.record_commit(self.applied.index);
        self.writer.release(self.applied.index, false);
    }

    /// Submits all of the writer's pending operations to the disk.
    pub(crate) fn poll(&mut self, no_new_proposals: bool) {
        while let Some((token, op)) = self.writer.poll(no_new_proposals) {
            self.disk.submit(token, op);
        }
    }

    pub(crate) fn complete_one(&mut self) {
        let in_flight = self.disk.in_flight().len() as u64;
        if in_flight > 0 {
            let nth = self.rng.below(in_flight) as usize;
            let (token, outcome) = self.disk.complete(nth);
            self.writer.on_completed(token, outcome).unwrap();
        }
    }

    /// Performs one random event: a push, a checkpoint, a timer tick, a poll, or a completion.
    pub(crate) fn event(&mut self) {
        match self.rng.below(20) {
            0..=5 => {
                let count = 1 + self.rng.below(5);
                let sizes: Vec<usize> = (0..count).map(|_| self.rng.below(1500) as usize).collect();
                self.push_entries(&sizes);
            }
            6 => self.push_entries(&[20 << 10]),
            7 => self.push_term(),
            8 => self.push_conf_state(),
            9 => self.push_truncate(),
            10 => self.checkpoint(),
            11 => {
                self.now += Duration::from_millis(60);
                self.writer.poll_timer(self.now);
            }
            12..=14 => {
                let no_new_proposals = self.rng.one_in(2);
                self.poll(no_new_proposals);
            }
            _ => self.complete_one(),
        }
    }

    /// Completes operations until everything that was pushed is durable.
    pub(crate) fn flush(&mut self) {
        loop {
            self.poll(true);
            if self.disk.in_flight().is_empty() {
                break;
            }
            self.complete_one();
        }
        assert_eq!(self.writer.durable(), self.position);
    }

    /// Verifies that `recovered` equals the durable state or a later one, and returns its index in `steps`.
    ///
    /// The only warning that a crash may cause is that of a torn write.
    pub(crate) fn check(&self, recovered: &Recovered) -> usize {
        assert!(recovered.warnings.iter().all(|w| w.contains("torn write")), "{:?}", recovered.warnings);
        self.check_state(recovered)
    }

    /// Like [`World::check`], but allows any warning.
    pub(crate) fn check_state(&self, recovered: &Recovered) -> usize {
        let least = self.durable_step();
        let matches_recovered = |state: &State| {
            let last = state.last().index.max(self.applied.index);
            let above = state.entries.get(self.applied.index as usize..).unwrap_or_default();
            state.term == recovered.hard_state.term
                && state.vote.map(MemberId) == recovered.hard_state.vote
                && state.conf_state == recovered.conf_state
                && last == recovered.last().index
                && above == recovered.entries
        };
        let found =
            self.steps.iter().enumerate().skip(least).find(|(_, (_, state))| matches_recovered(state));
        let Some((at, _)) = found else {
            panic!(
                "durable step {least}: {:?}\nrecovered term {} vote {:?} conf {:?} last {:?}, warnings {:?}",
                self.steps[least].1.last(),
                recovered.hard_state.term,
                recovered.hard_state.vote,
                recovered.conf_state,
                recovered.last(),
                recovered.warnings
            );
        };
        assert_eq!(recovered.status, RecoveryStatus::Intact);
        assert_eq!(recovered.boundary, self.applied);
        at
    }

    /// Runs recovery on `disk` as a single voter.
    pub(crate) fn recover_on(&self, disk: &mut MemDisk) -> Result<Recovered, RecoverError> {
        recover(disk, IDENTITY, self.applied, Voters::Single)
    }

    /// Recovers and reopens the WAL on the current disk, verifying the recovered state against the model.
    pub(crate) fn restart(&mut self) {
        let mut disk = self.disk.clone();
        let mut recovered = self.recover_on(&mut disk).unwrap_or_else(|error| panic!("{error}"));
        let at = self.check(&recovered);
        let older = recovered.read_older_entries(&mut disk, 20);
        assert!(self.steps[at].1.entries[..self.applied.index as usize].ends_with(&older), "{older:?}");
        self.older_count = older.len() as u64;
        let nonce = self.rng.next_u64();
        self.writer = open(&mut disk, &recovered, config(self.mode), nonce).unwrap();
        self.disk = disk;
        let (_, state) = self.steps.swap_remove(at);
        self.steps = vec![(0, state)];
        self.position = 0;
    }

    /// Restarts on `disk` with a power failure at operation `nth`. Returns `false` if the restart finished
    /// before reaching that operation.
    pub(crate) fn interrupted_restart(&self, disk: &mut MemDisk, nth: u64, rng: &mut Pcg) -> bool {
        disk.inject(disk.operations() + nth, Fault::PowerCut);
        let done = self
            .recover_on(disk)
            .and_then(|recovered| open(disk, &recovered, config(self.mode), rng.next_u64()).map(drop));
        disk.crash(rng);
        done.is_err()
    }
}

/// Returns the name and length of each WAL segment on `disk`.
pub(crate) fn segments(disk: &mut MemDisk) -> Vec<(FileName, u64)> {
    disk.list().unwrap().into_iter().filter(|(file, _)| matches!(file, FileName::Wal(_))).collect()
}
