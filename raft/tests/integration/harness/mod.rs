//! A deterministic in-memory cluster: members, their simulated disks, and the network between them.
//!
//! Nothing happens until the test triggers it. A disk completes writes in order, and loses the incomplete
//! ones in a crash. The network holds each message until the test delivers or drops it.
//!
//! Every event is appended to a text trace (see [`trace`]) and checked against the safety properties in
//! [`Invariants`]. The [`script`] module drives a cluster from a scenario file.

mod invariants;
pub(crate) mod script;
mod trace;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use raft::{
    Append, ConfChange, ConfState, Config, Entry, EntryKind, HardState, LogIndex, MemberId, Message, Payload,
    ProposeError, Proposed, Raft, ReadError, ReadRound, RecoveryTarget, Restored, Role, SnapshotMeta, Term,
};

use invariants::Invariants;

/// The members of a cluster, indexed by ID, and the network between them.
pub(crate) struct Cluster {
    pub nodes: BTreeMap<u64, Node>,
    /// The messages in flight, oldest first.
    pub in_flight: VecDeque<Message>,
    /// The directed links `(from, to)` that lose every message.
    pub blocked: BTreeSet<(u64, u64)>,
    pub trace: String,
    /// The settings for members that are started from now on. The ID is replaced for each member.
    pub config: Config,
    invariants: Invariants,
}

/// A running member and its simulated disk.
pub(crate) struct Node {
    pub raft: Raft,
    pub disk: Disk,
    /// The writes in flight, each with the member's recovery target when the write started.
    writes: VecDeque<(Append, Option<RecoveryTarget>)>,
    /// Whether [`Cluster::observe`] applies committed entries automatically.
    pub auto_apply: bool,
    /// Whether the disk is stalled. Its writes then start and complete only on explicit request.
    pub disk_stalled: bool,
    /// The role, term and leader that were last written to the trace.
    traced_role: Option<(Role, Term, Option<MemberId>)>,
}

/// The durable state of a member, which survives a crash.
#[derive(Clone, Debug, Default)]
pub(crate) struct Disk {
    pub hard_state: HardState,
    pub conf_state: ConfState,
    pub applied: LogIndex,
    pub boundary: (LogIndex, Term),
    pub entries: Vec<Entry>,
    pub recovering: Option<RecoveryTarget>,
    pub incarnation: u64,
    /// The most recent writes, which simulated corruption can undo.
    pub recent: VecDeque<Append>,
    /// The state of the disk before the writes in `recent`.
    pub before: Option<Box<Disk>>,
}

/// The maximum number of writes that simulated corruption can undo.
const UNDOABLE_WRITES_MAX: usize = 8;

impl Cluster {
    pub(crate) fn empty() -> Self {
        Self {
            nodes: BTreeMap::new(),
            in_flight: VecDeque::new(),
            blocked: BTreeSet::new(),
            trace: String::new(),
            config: Config::new(MemberId(1), 7),
            invariants: Invariants::default(),
        }
    }

    /// Bootstraps the members `ids`, runs them until their initial entries are applied, and clears the trace.
    /// No leader is elected.
    pub(crate) fn bootstrap_all(&mut self, ids: &[u64]) {
        for &id in ids {
            self.bootstrap(id, ids);
        }
        self.stabilize();
        self.trace.clear();
    }

    /// Makes `id` the leader and clears the trace.
    pub(crate) fn elect(&mut self, id: u64) {
        self.raft(id).campaign();
        self.stabilize();
        assert!(self.nodes[&id].raft.is_leader(), "member {id} was not elected:\n{}", self.trace);
        self.trace.clear();
    }

    /// Starts a member with an empty disk. It waits for a leader to add it to the cluster.
    pub(crate) fn join(&mut self, id: u64) {
        self.start(id, Disk::default());
    }

    /// Starts `id` as one of the initial members `ids` of a new cluster.
    pub(crate) fn bootstrap(&mut self, id: u64, ids: &[u64]) {
        let initial_members = ids.iter().map(|&id| (MemberId(id), Bytes::new()));
        let raft = Raft::bootstrap(self.config(id), initial_members).unwrap();
        self.insert(id, raft, Disk { incarnation: 1, ..Disk::default() });
        self.observe(id);
    }

    /// Starts a member from the contents of `disk`.
    pub(crate) fn start(&mut self, id: u64, disk: Disk) {
        self.restore(id, disk);
        self.observe(id);
    }

    fn restore(&mut self, id: u64, disk: Disk) {
        let restored = Restored {
            hard_state: disk.hard_state,
            conf_state: disk.conf_state.clone(),
            applied: disk.applied,
            boundary_index: disk.boundary.0,
            boundary_term: disk.boundary.1,
            entries: disk.entries.clone(),
            recovering: disk.recovering,
        };
        // The nonce is derived from the incarnation, which the harness keeps even if the disk is lost.
        let config = Config { nonce: disk.incarnation << 40, ..self.config(id) };
        let raft = Raft::new(config, restored).unwrap();
        self.insert(id, raft, Disk { incarnation: disk.incarnation + 1, ..disk });
    }

    fn insert(&mut self, id: u64, raft: Raft, disk: Disk) {
        self.invariants.on_start(id, &raft, &disk);
        let node = Node {
            raft,
            disk,
            writes: VecDeque::new(),
            auto_apply: true,
            disk_stalled: false,
            traced_role: None,
        };
        self.nodes.insert(id, node);
    }

    fn config(&self, id: u64) -> Config {
        Config { id: MemberId(id), ..self.config.clone() }
    }

    pub(crate) fn raft(&mut self, id: u64) -> &mut Raft {
        &mut self.nodes.get_mut(&id).unwrap_or_else(|| panic!("no member {id}")).raft
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).unwrap_or_else(|| panic!("no member {id}"))
    }

    /// Returns the leader with the highest term, if any member is a leader.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leaders = self.nodes.iter().filter(|(_, node)| node.raft.is_leader());
        leaders.max_by_key(|(_, node)| node.raft.term()).map(|(id, _)| *id)
    }

    pub(crate) fn tick(&mut self, id: u64) {
        self.raft(id).tick();
        self.observe(id);
    }

    pub(crate) fn propose(&mut self, id: u64, data: &[&str]) -> Result<Proposed, ProposeError> {
        let data = data.iter().map(|data| Bytes::copy_from_slice(data.as_bytes()));
        let proposed = self.raft(id).propose(data);
        self.observe(id);
        proposed
    }

    pub(crate) fn read(&mut self, id: u64) -> Result<ReadRound, ReadError> {
        let round = self.raft(id).read_index();
        if let Ok(round) = round {
            let commit = self.nodes.values().map(|node| node.raft.commit_index()).max().unwrap_or_default();
            self.invariants.on_read_begun((id, self.nodes[&id].disk.incarnation), round, commit);
        }
        self.observe(id);
        round
    }

    /// Starts a read and makes a proposal without polling for messages in between.
    pub(crate) fn read_and_propose(&mut self, id: u64, data: &[&str]) -> ReadRound {
        let round = self.raft(id).read_index().expect("a leader must be known");
        self.propose(id, data).expect("the member must be the leader");
        round
    }

    pub(crate) fn propose_conf_change(
        &mut self,
        id: u64,
        change: &ConfChange,
    ) -> Result<Proposed, ProposeError> {
        let proposed = self.raft(id).propose_conf_change(change);
        self.observe(id);
        proposed
    }

    /// Starts the open write of `id` on its disk. Returns `false` if there is nothing to write.
    pub(crate) fn write(&mut self, id: u64) -> bool {
        let Some(write) = self.raft(id).poll_append() else { return false };
        self.log(trace::append(id, &write));
        let node = &self.nodes[&id];
        self.invariants.on_write(id, &node.raft, &node.disk, &write);
        let recovering = node.raft.recovery_target();
        self.node(id).writes.push_back((write, recovering));
        true
    }

    /// Completes the oldest write in flight on `id`. Returns `false` if there is none.
    pub(crate) fn persist(&mut self, id: u64) -> bool {
        let node = self.node(id);
        let Some((write, recovering)) = node.writes.pop_front() else { return false };
        let position = write.position;
        let installed = write.snapshot.as_ref().map(|meta| meta.index);
        node.disk.write(write);
        node.disk.recovering = recovering;
        node.raft.persisted(position);
        if let Some(index) = installed {
            node.raft.applied(index);
        }
        self.log(format!("{id} durable @{position}"));
        self.observe(id);
        true
    }

    /// Delivers the message at position `n` in the network's queue. The message is lost if its link is
    /// blocked or its receiver is not running.
    pub(crate) fn deliver(&mut self, n: usize) {
        let Some(message) = self.in_flight.remove(n) else { return };
        let (from, to) = (message.from.0, message.to.0);
        if self.blocked.contains(&(from, to)) || !self.nodes.contains_key(&to) {
            self.handle_loss(&message);
            return;
        }
        let snapshot = match &message.payload {
            Payload::Snapshot { meta } => Some(meta.index),
            _ => None,
        };
        self.invariants.on_delivered(&message);
        self.raft(to).step(message).unwrap();
        assert_eq!(self.raft(to).diverged_at(), None);
        self.observe(to);
        if let (Some(index), Some(sender)) = (snapshot, self.nodes.get_mut(&from)) {
            sender.raft.snapshot_status(MemberId(to), Some(index));
            self.invariants.reset_probe_count(from, MemberId(to));
            self.observe(from);
        }
    }

    /// Drops the message at position `n` in the network's queue.
    pub(crate) fn drop(&mut self, n: usize) {
        if let Some(message) = self.in_flight.remove(n) {
            self.handle_loss(&message);
        }
    }

    /// Handles the loss of `message`. The sender is notified only for a snapshot, because a real sender would
    /// see its stream fail.
    fn handle_loss(&mut self, message: &Message) {
        let (from, to) = (message.from.0, message.to);
        if matches!(message.payload, Payload::Snapshot { .. }) && self.nodes.contains_key(&from) {
            self.raft(from).snapshot_status(to, None);
            self.invariants.reset_probe_count(from, to);
            self.observe(from);
        }
    }

    /// Delivers messages and completes writes, except on stalled disks, until there is no more work. No time
    /// passes.
    pub(crate) fn stabilize(&mut self) {
        for _ in 0..10_000 {
            let mut busy = false;
            for id in self.ids() {
                if !self.nodes[&id].disk_stalled {
                    busy |= self.write(id);
                    while self.persist(id) {}
                }
                self.observe(id);
            }
            for _ in 0..self.in_flight.len() {
                self.deliver(0);
                busy = true;
            }
            if !busy && self.in_flight.is_empty() {
                return;
            }
        }
        panic!("the cluster did not become idle:\n{}", self.trace);
    }

    /// Ticks every member `count` times, and lets the cluster stabilize after each round of ticks.
    pub(crate) fn tick_all(&mut self, count: usize) {
        for _ in 0..count {
            for id in self.ids() {
                self.tick(id);
            }
            self.stabilize();
        }
    }

    /// Crashes `id` and restarts it immediately. Its memory and its incomplete writes are lost, but messages
    /// that it has sent stay in flight.
    pub(crate) fn restart(&mut self, id: u64) {
        let Node { disk, auto_apply, disk_stalled, .. } =
            self.nodes.remove(&id).expect("the member must be running");
        self.restore(id, disk);
        let node = self.node(id);
        node.auto_apply = auto_apply;
        node.disk_stalled = disk_stalled;
        self.observe(id);
    }

    /// Crashes `id` without restarting it, and returns its disk.
    pub(crate) fn kill(&mut self, id: u64) -> Disk {
        self.nodes.remove(&id).expect("the member must be running").disk
    }

    /// Crashes `id`, undoes its `count` most recent completed writes, and restarts it.
    ///
    /// The member starts in the recovering state, as it would if the block headers of a real WAL still showed
    /// what it had acknowledged.
    pub(crate) fn corrupt(&mut self, id: u64, count: usize) {
        let disk = self.kill(id).corrupted(count);
        self.invariants.on_corruption(id);
        self.restore(id, disk);
        self.observe(id);
    }

    /// Crashes `id` and restarts it with an empty disk. It knows that it has run before.
    pub(crate) fn wipe(&mut self, id: u64) {
        let incarnation = self.kill(id).incarnation;
        self.invariants.on_corruption(id);
        self.start(id, Disk { incarnation, recovering: Some(RecoveryTarget::UNKNOWN), ..Disk::default() });
    }

    /// Crashes `id`, undoes its `count` most recent completed writes, and restarts it. Unlike after
    /// [`Cluster::corrupt`], the disk shows no sign of the loss.
    ///
    /// If `is_reported` is true, the member is told of the loss at once, as by a peer's handshake. Otherwise
    /// only the leader's heartbeat can reveal it.
    pub(crate) fn roll_back(&mut self, id: u64, count: usize, is_reported: bool) {
        let disk = self.kill(id);
        let recovering = if is_reported { Some(RecoveryTarget::UNKNOWN) } else { disk.recovering };
        self.invariants.on_corruption(id);
        if !is_reported {
            self.invariants.forget_acknowledgements(id);
        }
        self.start(id, Disk { recovering, ..disk.corrupted(count) });
    }

    /// Makes the applied state of `id` durable and deletes the entries that it covers from the disk. This has
    /// no effect unless those entries are already durable (invariant 17).
    pub(crate) fn checkpoint(&mut self, id: u64) {
        let node = self.node(id);
        let applied = node.raft.applied_index();
        // A write in flight could overwrite the checkpoint's membership with an older one.
        let is_stable = node.raft.status().stable_index >= applied;
        let can_checkpoint = applied > node.disk.applied && node.writes.is_empty() && is_stable;
        if let Some(term) = node.disk.term(applied).filter(|_| can_checkpoint) {
            node.disk.conf_state = node.raft.conf_state().clone();
            node.disk.entries.retain(|entry| entry.index > applied);
            node.disk.boundary = (applied, term);
            node.disk.applied = applied;
            node.disk.recent.clear();
            node.disk.before = None;
        }
    }

    /// Reports to `id`, as its transport would, that messages to `peer` are being lost.
    pub(crate) fn unreachable(&mut self, id: u64, peer: u64) {
        self.raft(id).report_unreachable(MemberId(peer));
        self.invariants.reset_probe_count(id, MemberId(peer));
        self.observe(id);
    }

    /// Returns whether all running members have the same last index and have applied their whole log.
    pub(crate) fn has_converged(&self) -> bool {
        let mut points = self.nodes.values().map(|node| (node.raft.applied_index(), node.raft.last_index()));
        let first = points.next().expect("the cluster must have a member");
        first.0 == first.1 && points.all(|point| point == first)
    }

    /// Blocks the links between `id` and all other members, in both directions.
    pub(crate) fn isolate(&mut self, id: u64) {
        for other in self.ids() {
            self.blocked.insert((id, other));
            self.blocked.insert((other, id));
        }
    }

    /// Unblocks all links.
    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
    }

    /// Unblocks all links to and from `id`.
    pub(crate) fn rejoin(&mut self, id: u64) {
        self.blocked.retain(|link| link.0 != id && link.1 != id);
    }

    pub(crate) fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// Processes every output of `id` except its writes, and checks the invariants.
    pub(crate) fn observe(&mut self, id: u64) {
        self.trace_role(id);
        self.check(id);
        while let Some(message) = self.raft(id).poll_message() {
            let node = &self.nodes[&id];
            self.invariants.on_sent(&message, &node.raft, &node.disk);
            self.log(trace::message(&message));
            self.in_flight.push_back(message);
        }
        while let Some(to) = self.raft(id).poll_snapshot_request() {
            let raft = self.raft(id);
            let index = raft.applied_index();
            let term = raft.term_at(index).expect("the term of the last applied entry is always known");
            let conf_state = raft.conf_state().clone();
            raft.begin_snapshot(to, SnapshotMeta { index, term, conf_state });
            self.observe(id);
        }
        if self.nodes[&id].auto_apply {
            self.apply(id);
        }
        while let Some(read) = self.raft(id).poll_read() {
            self.log(format!("{id} may read round {} at {}", read.round, read.index));
            self.invariants.on_read_confirmed((id, self.nodes[&id].disk.incarnation), read);
        }
        self.check(id);
    }

    fn check(&mut self, id: u64) {
        let node = &self.nodes[&id];
        self.invariants.on_state(id, &node.raft, &node.disk, &self.config);
    }

    /// Applies all committed entries on `id`.
    pub(crate) fn apply(&mut self, id: u64) {
        while let Some(batch) = self.raft(id).poll_committed(1 << 20) {
            for entry in batch {
                self.log(format!("{id} applies {}", trace::entry(&entry)));
                self.invariants.on_applied(id, &self.nodes[&id].raft, &entry);
                if entry.kind == EntryKind::ConfChange {
                    self.apply_conf_change(id, &ConfChange::decode(&entry.data).unwrap());
                }
                self.raft(id).applied(entry.index);
                self.check(id);
            }
            self.observe(id);
        }
    }

    fn apply_conf_change(&mut self, id: u64, change: &ConfChange) {
        let raft = self.raft(id);
        let before = raft.conf_state().clone();
        let after = raft.apply_conf_change(change).clone();
        self.invariants.on_conf_change(&before, &after);
        // The leader creates a new progress record for a member that is removed and added again.
        self.invariants.reset_probe_count(id, change.member);
    }

    fn trace_role(&mut self, id: u64) {
        let node = self.node(id);
        let traced_role = (node.raft.role(), node.raft.term(), node.raft.leader());
        if node.traced_role.replace(traced_role) != Some(traced_role) {
            let line = trace::role(id, traced_role);
            self.log(line);
        }
    }

    fn log(&mut self, line: String) {
        self.trace.push_str(&line);
        self.trace.push('\n');
    }
}

impl Disk {
    /// Performs `write`, and records it so that simulated corruption can undo it.
    fn write(&mut self, write: Append) {
        if self.before.is_none() {
            self.before = Some(Box::new(self.clone()));
        }
        self.recent.push_back(write.clone());
        if self.recent.len() > UNDOABLE_WRITES_MAX
            && let (Some(oldest), Some(before)) = (self.recent.pop_front(), &mut self.before)
        {
            before.perform(oldest);
        }
        self.perform(write);
    }

    /// Returns this disk with its `count` most recent writes undone. The recovery target covers those writes,
    /// because the member may have acknowledged them.
    fn corrupted(mut self, count: usize) -> Self {
        let earlier = self.recovering.unwrap_or(RecoveryTarget { term: Term(0), index: LogIndex(0) });
        let target = RecoveryTarget {
            term: self.hard_state.term.max(earlier.term),
            index: self.last().max(earlier.index),
        };
        let Some(before) = self.before.take() else { return Self { recovering: Some(target), ..self } };
        self.recent.truncate(self.recent.len().saturating_sub(count));
        let mut disk = Self { incarnation: self.incarnation, ..*before };
        for write in self.recent {
            disk.perform(write);
        }
        Self { recovering: Some(target), recent: VecDeque::new(), before: None, ..disk }
    }

    fn perform(&mut self, write: Append) {
        if let Some(meta) = write.snapshot {
            self.boundary = (meta.index, meta.term);
            self.applied = meta.index;
            self.entries.clear();
        }
        if let Some(from) = write.truncate_from {
            self.entries.retain(|entry| entry.index < from);
        }
        for entry in write.entries {
            assert_eq!(entry.index, self.last().next(), "written entries must be consecutive");
            self.entries.push(entry);
        }
        self.hard_state = HardState { commit: write.hard_state.commit.min(self.last()), ..write.hard_state };
        if let Some(conf_state) = write.conf_state {
            self.conf_state = conf_state;
        }
    }

    pub(crate) fn term(&self, index: LogIndex) -> Option<Term> {
        if index == self.boundary.0 {
            return Some(self.boundary.1);
        }
        let at = index.0.checked_sub(self.boundary.0.0 + 1)?;
        self.entries.get(at as usize).map(|entry| entry.term)
    }

    pub(crate) fn last(&self) -> LogIndex {
        self.entries.last().map_or(self.boundary.0, |entry| entry.index)
    }
}
