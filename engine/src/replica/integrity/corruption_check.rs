//! Detects members whose data differs, by comparing their hashes of one revision (compare etcd's
//! `etcdserver/corrupt.go`).
//!
//! | checking member | when | revision |
//! |---|---|---|
//! | the leader | every `--corrupt-check-time` | its current revision |
//! | the leader | every `--compact-hash-check-time` | the newest compaction that all members can compare |
//!
//! Two hashes are comparable only if they were computed relative to the same compaction. If comparable hashes
//! differ, the leader raises the CORRUPT alarm for every member that disagrees with the majority. If there is
//! no majority, it raises the alarm for member ID 0, which stands for the whole cluster. (For the current
//! revision, etcd blames the first follower that differs from the leader, even if the leader is the only one
//! with its hash.)
//!
//! A request is repeated until it has a response. A member that does not have the hash yet sends nothing.
//!
//! The hashes that `verification` and `startup_check` need, here and on the peers, are computed by this module too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use storage::sched::{Scheduler, Task};

use super::compaction_hash::CompactionHasher;
use crate::error::ApiError;
use crate::mvcc::hash::{HashTask, KvHash};
use crate::mvcc::history::purpose::ReadPurpose;
use crate::mvcc::range::Progress;
use crate::replica::cache_miss::CacheLoader;
use crate::replica::message::{HashBody, HashOf, Outbox};
use crate::replica::peers::liveness::PeerLiveness;
use crate::replica::{Config, Fatal, WritableStore};
use crate::types::{MemberId, Revision};

/// The member ID that stands for the whole cluster in an alarm.
pub(super) const ALL_MEMBERS: MemberId = MemberId(0);

/// The low 16 bits of the ID of a request that no client waits for. They are only a hint, without which a request for
/// [`HashOf::AfterIndex`] is served as urgently as that of an unverified member.
const BACKGROUND_TAG: u16 = 0xb6d1;

/// The tasks under which hashes are computed. Only the corruption check is paused in favour of writes.
const HASH_TASKS: [Task; 2] = [Task::Verification, Task::CorruptionCheck];

/// The intervals of the leader's periodic corruption checks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CheckSchedule {
    /// How often to compare the hash of the current revision. `None` disables this check.
    pub revision_interval: Option<Duration>,
    /// How often to compare the hashes of recent compactions. `None` disables this check.
    pub compaction_interval: Option<Duration>,
}

/// Runs this member's corruption checks, one at a time, and computes the hashes that peers request for
/// theirs.
#[derive(Debug, Default)]
pub(in crate::replica) struct CorruptionChecker {
    local_id: MemberId,
    schedule: CheckSchedule,
    election_timeout: Duration,
    request_timeout: Duration,
    retry_interval: Duration,
    revision_check_at: Option<Instant>,
    compaction_check_at: Option<Instant>,
    in_progress: Option<Check>,
    /// The ID of the last hash request of this member. IDs are never reused.
    last_request_id: u64,
    /// The revision of the newest compaction on whose hash all members agreed.
    agreed_compaction: Revision,
    /// The hashes being computed, by requesting member.
    tasks: BTreeMap<MemberId, RequestedHash>,
    /// The last hash computed for each member, with its request ID, in case the response is lost.
    computed: BTreeMap<MemberId, (u64, KvHash)>,
    /// Whether hashing waits for a load after a cache miss.
    blocked: bool,
}

/// A hash that is being computed for a member.
#[derive(Debug)]
struct RequestedHash {
    request_id: u64,
    /// The one of [`HASH_TASKS`] whose share the hash uses.
    share: Task,
    task: HashTask,
}

impl RequestedHash {
    /// Returns whether `hash`, which was computed for another request, also serves this one. A restart of all members
    /// then costs each of them one hash. The periodic checks look for new damage, so they never share.
    fn may_share(&self, hash: KvHash) -> bool {
        is_background(self.request_id) && self.task.is_task_of(hash)
    }
}

#[derive(Debug)]
enum CheckKind {
    /// The leader's periodic check of its current revision.
    Revision,
    /// The leader's periodic check of a compaction. It holds the older compactions to fall back on, in
    /// ascending order.
    Compaction(Vec<Revision>),
}

#[derive(Debug)]
struct Check {
    kind: CheckKind,
    request_id: u64,
    revision: Revision,
    local_hash: Option<KvHash>,
    /// When the requests were first sent, and when they were last sent.
    sent_at: Option<(Instant, Instant)>,
    /// The responses by member ID. `None` means that the member has compacted the revision or is unverified.
    responses: BTreeMap<MemberId, Option<KvHash>>,
}

impl Check {
    fn subject(&self) -> HashOf {
        match self.kind {
            CheckKind::Compaction(_) => HashOf::Compaction(self.revision),
            CheckKind::Revision => HashOf::Revision(self.revision),
        }
    }
}

pub(super) enum HashState {
    Ready(KvHash),
    /// The hash is being computed, or this member has not reached the revision yet.
    Pending,
    Compacted,
}

/// The result of comparing the members' hashes of one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Comparison {
    /// Every member has the same hash.
    Equal,
    /// The comparable hashes are equal, but some member has not provided one.
    Inconclusive,
    /// The listed members disagree with the majority. Without a majority, the only ID is [`ALL_MEMBERS`].
    Mismatch(Vec<MemberId>),
}

impl CorruptionChecker {
    /// Creates an idle checker. Request IDs count up from `nonce`, the random number of this process run.
    pub(crate) fn new(config: &Config, nonce: u64) -> CorruptionChecker {
        CorruptionChecker {
            local_id: config.member,
            schedule: config.corruption_checks,
            election_timeout: config.election_timeout(),
            request_timeout: config.request_timeout,
            retry_interval: config.retry_interval(),
            last_request_id: nonce,
            ..CorruptionChecker::default()
        }
    }

    pub(crate) fn on_loaded(&mut self) {
        self.blocked = false;
    }

    /// Returns whether this member is comparing hashes.
    pub(crate) fn is_checking(&self) -> bool {
        self.in_progress.is_some()
    }

    /// Returns whether a slice of hashing can run now.
    pub(crate) fn has_work(&self) -> bool {
        !self.tasks.is_empty() && !self.blocked
    }

    /// Reports to `scheduler` which hashes could continue.
    pub(crate) fn report_backlog(&self, scheduler: &mut Scheduler) {
        for share in HASH_TASKS {
            scheduler
                .set_backlog(share, self.has_work() && self.tasks.values().any(|hash| hash.share == share));
        }
    }

    /// Returns the oldest revision that a hash in progress needs. Reclaim must not pass it.
    pub(crate) fn oldest_revision(&self) -> Option<Revision> {
        self.tasks.values().map(|hash| hash.task.pin()).min()
    }

    /// Returns the last hash that this process has computed for `member`, if that was for the request `request_id`.
    pub(crate) fn answer_to(&self, member: MemberId, request_id: u64) -> Option<KvHash> {
        self.computed.get(&member).filter(|(id, _)| *id == request_id).map(|(_, hash)| *hash)
    }

    /// Runs one slice of a requested hash, and sends the response if that completes it.
    pub(crate) fn advance_hash(
        &mut self,
        scheduler: &mut Scheduler,
        store: &mut WritableStore,
        loader: &mut CacheLoader,
        outbox: &mut Outbox,
    ) -> Result<(), Fatal> {
        let can_run = |hash: &RequestedHash| !self.blocked && scheduler.grant(hash.share).0 > 0;
        let Some((&member, hash)) = self.tasks.iter_mut().find(|(_, hash)| can_run(hash)) else {
            return Ok(());
        };
        let &mut RequestedHash { share, ref mut task, .. } = hash;
        match scheduler.run(share, |budget| task.advance(&store.view(), budget)) {
            Ok(Progress::More) => {}
            Ok(Progress::Done(hash)) => {
                let is_done =
                    |id: &MemberId, other: &mut RequestedHash| *id == member || other.may_share(hash);
                for (member, RequestedHash { request_id, .. }) in self.tasks.extract_if(.., is_done) {
                    self.computed.insert(member, (request_id, hash));
                    if member != self.local_id {
                        outbox.send_hash(member, request_id, HashBody::Response(hash));
                    }
                }
            }
            Err(miss) => {
                self.blocked = loader.request_load_for(ReadPurpose::Hash, store, &miss)?.is_loading()
            }
        }
        Ok(())
    }

    /// Handles a peer's request for a hash. For [`HashOf::AfterIndex`], the index must have been published.
    pub(crate) fn on_request(
        &mut self,
        from: MemberId,
        request_id: u64,
        subject: HashOf,
        store: &WritableStore,
        hasher: &CompactionHasher,
        outbox: &mut Outbox,
    ) {
        // The first revision of a store is 1.
        if matches!(subject, HashOf::Revision(revision) if revision.0 < 1) {
            return;
        }
        let is_verification = matches!(subject, HashOf::AfterIndex(_)) && !is_background(request_id);
        let share = if is_verification { Task::Verification } else { Task::CorruptionCheck };
        match self.request_hash(from, request_id, subject, share, store, hasher) {
            HashState::Ready(hash) => outbox.send_hash(from, request_id, HashBody::Response(hash)),
            HashState::Compacted => outbox.send_hash(from, request_id, HashBody::Compacted),
            HashState::Pending => {}
        }
    }

    /// Handles a peer's response. `hash` is `None` if the peer cannot provide one.
    pub(crate) fn on_response(&mut self, from: MemberId, request_id: u64, hash: Option<KvHash>) {
        if let Some(check) = self.in_progress.as_mut().filter(|check| check.request_id == request_id) {
            check.responses.insert(from, hash);
        }
    }

    /// Begins a periodic check if one is due, and continues the check in progress. Returns the member IDs for which the
    /// CORRUPT alarm must be raised, if it has found a difference.
    pub(crate) fn poll(
        &mut self,
        now: Instant,
        is_leader: bool,
        store: &WritableStore,
        hasher: &CompactionHasher,
        liveness: &PeerLiveness,
        outbox: &mut Outbox,
    ) -> Option<Vec<MemberId>> {
        if self.in_progress.is_none() {
            self.begin_if_due(now, is_leader, store, hasher);
        }
        let mut check = self.in_progress.take()?;
        if !is_leader {
            return None;
        }
        match self.collect_hashes(now, &mut check, store, hasher, liveness, outbox) {
            Some(comparison) => self.conclude(check, comparison),
            None => {
                self.in_progress = Some(check);
                None
            }
        }
    }

    /// Advances the timers on every member, but begins a check only on the leader.
    fn begin_if_due(
        &mut self,
        now: Instant,
        is_leader: bool,
        store: &WritableStore,
        hasher: &CompactionHasher,
    ) {
        if poll_timer(now, &mut self.revision_check_at, self.schedule.revision_interval) && is_leader {
            return self.begin(CheckKind::Revision, store.published_revision());
        }
        if poll_timer(now, &mut self.compaction_check_at, self.schedule.compaction_interval) && is_leader {
            let unchecked =
                hasher.revisions().filter(|revision| *revision > self.agreed_compaction).collect();
            self.begin_newest_compaction(unchecked);
        }
    }

    fn begin_newest_compaction(&mut self, mut revisions: Vec<Revision>) {
        assert!(self.in_progress.is_none(), "{:?} is still in progress", self.in_progress);
        if let Some(newest) = revisions.pop() {
            self.begin(CheckKind::Compaction(revisions), newest);
        }
    }

    /// Returns an unused ID for a hash request of this member.
    pub(super) fn next_request_id(&mut self) -> u64 {
        self.last_request_id = self.last_request_id.wrapping_add(1);
        self.last_request_id
    }

    /// Returns an unused ID for a request that no client waits for.
    pub(super) fn next_background_id(&mut self) -> u64 {
        let id = self.next_request_id();
        (id ^ (id >> 48)) << 16 | u64::from(BACKGROUND_TAG)
    }

    fn begin(&mut self, kind: CheckKind, revision: Revision) {
        let request_id = self.next_request_id();
        self.in_progress = Some(Check {
            kind,
            request_id,
            revision,
            local_hash: None,
            sent_at: None,
            responses: BTreeMap::new(),
        });
    }

    /// Returns the hash that `member` has requested, and starts computing it as the task `share` if necessary.
    pub(super) fn request_hash(
        &mut self,
        member: MemberId,
        request_id: u64,
        subject: HashOf,
        share: Task,
        store: &WritableStore,
        hasher: &CompactionHasher,
    ) -> HashState {
        if let Some(state) = self.state_of(member, request_id) {
            return state;
        }
        let revision = match subject {
            HashOf::Compaction(revision) => return compaction_hash(revision, store, hasher),
            HashOf::Revision(revision) => revision,
            HashOf::AfterIndex(_) => store.view().revision,
        };
        match HashTask::new(&store.view(), revision.0) {
            Ok(task) => self.begin_hash(member, RequestedHash { request_id, share, task }),
            Err(ApiError::FutureRevision) => HashState::Pending,
            Err(_) => HashState::Compacted,
        }
    }

    /// Returns the local hash that is equal to a peer's hash `theirs` if the stores are equal, and starts computing it if
    /// necessary. This member must have reached the peer's revision.
    pub(super) fn request_counterpart(
        &mut self,
        request_id: u64,
        theirs: KvHash,
        store: &WritableStore,
    ) -> HashState {
        if let Some(state) = self.state_of(self.local_id, request_id) {
            return state;
        }
        let Some(task) = HashTask::relative_to(&store.view(), theirs.compacted, theirs.revision) else {
            return HashState::Compacted;
        };
        self.begin_hash(self.local_id, RequestedHash { request_id, share: Task::CorruptionCheck, task })
    }

    /// Returns the state of the hash for a request of `member`, if it has been begun.
    fn state_of(&self, member: MemberId, request_id: u64) -> Option<HashState> {
        if let Some(hash) = self.answer_to(member, request_id) {
            return Some(HashState::Ready(hash));
        }
        self.tasks.get(&member).filter(|hash| hash.request_id == request_id).map(|_| HashState::Pending)
    }

    /// Replaces the hash that is being computed for `member`.
    fn begin_hash(&mut self, member: MemberId, requested: RequestedHash) -> HashState {
        let Some(hash) =
            self.computed.values().map(|(_, hash)| *hash).find(|hash| requested.may_share(*hash))
        else {
            self.tasks.insert(member, requested);
            return HashState::Pending;
        };
        self.tasks.remove(&member);
        self.computed.insert(member, (requested.request_id, hash));
        HashState::Ready(hash)
    }

    /// Obtains the local hash and then the peers' hashes. Returns the comparison once every peer has
    /// responded or is down, or the request timeout has passed.
    fn collect_hashes(
        &mut self,
        now: Instant,
        check: &mut Check,
        store: &WritableStore,
        hasher: &CompactionHasher,
        liveness: &PeerLiveness,
        outbox: &mut Outbox,
    ) -> Option<Comparison> {
        let local_hash = match check.local_hash {
            Some(hash) => hash,
            None => {
                let (subject, share) = (check.subject(), Task::CorruptionCheck);
                match self.request_hash(self.local_id, check.request_id, subject, share, store, hasher) {
                    HashState::Ready(hash) => *check.local_hash.insert(hash),
                    HashState::Pending => return None,
                    HashState::Compacted => return Some(Comparison::Inconclusive),
                }
            }
        };
        let peers: Vec<MemberId> =
            store.members().members().map(|member| member.id).filter(|id| *id != self.local_id).collect();
        let (first_sent_at, last_sent_at) = check.sent_at.unwrap_or((now, now));
        let is_unreachable =
            |peer: MemberId| liveness.is_down(now, peer) && now >= first_sent_at + self.election_timeout;
        let is_awaited = |peer: &MemberId| !check.responses.contains_key(peer) && !is_unreachable(*peer);
        let awaited: Vec<MemberId> = peers.iter().copied().filter(is_awaited).collect();
        if awaited.is_empty() || now >= first_sent_at + self.request_timeout {
            return Some(compare_hashes(self.local_id, local_hash, &peers, &check.responses));
        }
        if check.sent_at.is_none() || now >= last_sent_at + self.retry_interval {
            check.sent_at = Some((first_sent_at, now));
            for peer in awaited {
                outbox.send_hash(peer, check.request_id, HashBody::Request(check.subject()));
            }
        }
        None
    }

    fn conclude(&mut self, check: Check, comparison: Comparison) -> Option<Vec<MemberId>> {
        match (check.kind, comparison) {
            (_, Comparison::Mismatch(members)) => return Some(members),
            (CheckKind::Compaction(_), Comparison::Equal) => self.agreed_compaction = check.revision,
            // Some member had no comparable hash for this compaction, but it may have one for an older
            // compaction.
            (CheckKind::Compaction(older), Comparison::Inconclusive) => self.begin_newest_compaction(older),
            (CheckKind::Revision, _) => {}
        }
        None
    }
}

fn is_background(request_id: u64) -> bool {
    request_id as u16 == BACKGROUND_TAG
}

/// Returns the hash of the compaction at `revision`, which `hasher` computes whether it is requested or not.
fn compaction_hash(revision: Revision, store: &WritableStore, hasher: &CompactionHasher) -> HashState {
    let is_pending = store.published_state().compacted < revision || hasher.is_pending(revision);
    match hasher.hash_at(revision) {
        Some(hash) => HashState::Ready(hash),
        None if is_pending => HashState::Pending,
        None => HashState::Compacted,
    }
}

/// Returns whether a periodic timer has fired, and restarts it if so. The first call only starts the timer.
fn poll_timer(now: Instant, due_at: &mut Option<Instant>, interval: Option<Duration>) -> bool {
    let Some(interval) = interval else { return false };
    let has_fired = due_at.is_some_and(|at| at <= now);
    if has_fired || due_at.is_none() {
        *due_at = Some(now + interval);
    }
    has_fired
}

/// Compares the local hash with the `responses` of the `peers`. A majority is counted among all members,
/// including those that provided no comparable hash.
fn compare_hashes(
    local_id: MemberId,
    local: KvHash,
    peers: &[MemberId],
    responses: &BTreeMap<MemberId, Option<KvHash>>,
) -> Comparison {
    debug_assert!(!peers.contains(&local_id), "member {local_id:x} is among its own peers, {peers:?}");
    let comparable = |id: &MemberId| {
        let hash = (*responses.get(id)?)?;
        (hash.compacted == local.compacted).then_some((*id, hash.hash))
    };
    let hashes: Vec<(MemberId, u32)> =
        peers.iter().filter_map(comparable).chain([(local_id, local.hash)]).collect();
    let member_count = peers.len() + 1;
    if hashes.iter().all(|(_, hash)| *hash == local.hash) {
        return if hashes.len() == member_count { Comparison::Equal } else { Comparison::Inconclusive };
    }
    let count = |hash: u32| hashes.iter().filter(|(_, other)| *other == hash).count();
    let majority = hashes.iter().map(|(_, hash)| *hash).find(|hash| count(*hash) > member_count / 2);
    Comparison::Mismatch(match majority {
        Some(majority) => {
            hashes.into_iter().filter(|(_, hash)| *hash != majority).map(|(id, _)| id).collect()
        }
        None => vec![ALL_MEMBERS],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mismatch_blames_the_minority_or_else_the_whole_cluster() {
        // Each character is the hash of one member, starting with the local one. `?` means no hash, and `~` a
        // hash relative to another compaction.
        let check = |hashes: &str, expected: Comparison| {
            let to_hash = |symbol: char| {
                let compacted = Revision(if symbol == '~' { 9 } else { 5 });
                let hash = KvHash { hash: u32::from(symbol), compacted, revision: Revision(10) };
                (symbol != '?').then_some(hash)
            };
            let mut all = (1..).map(MemberId).zip(hashes.chars().map(to_hash));
            let local = all.next().and_then(|(_, local)| local).unwrap();
            let responses: BTreeMap<MemberId, _> = all.collect();
            let peers: Vec<MemberId> = responses.keys().copied().collect();
            assert_eq!(compare_hashes(MemberId(1), local, &peers, &responses), expected, "{hashes}");
        };
        check("a", Comparison::Equal);
        check("aaa", Comparison::Equal);
        check("aa?", Comparison::Inconclusive);
        check("a~a", Comparison::Inconclusive);
        check("aab", Comparison::Mismatch(vec![MemberId(3)]));
        check("baa", Comparison::Mismatch(vec![MemberId(1)]));
        check("ab", Comparison::Mismatch(vec![ALL_MEMBERS]));
        check("ab?", Comparison::Mismatch(vec![ALL_MEMBERS]));
        check("abc", Comparison::Mismatch(vec![ALL_MEMBERS]));
        check("aaabc", Comparison::Mismatch(vec![MemberId(4), MemberId(5)]));
        check("aa?b~", Comparison::Mismatch(vec![ALL_MEMBERS]));
    }

    #[test]
    fn inconclusive_compaction_check_falls_back_to_an_older_compaction() {
        let mut checker = CorruptionChecker::default();
        checker.begin_newest_compaction(vec![Revision(5), Revision(9)]);
        for (revision, comparison) in [(9, Comparison::Inconclusive), (5, Comparison::Equal)] {
            let check = checker.in_progress.take().unwrap();
            assert_eq!(check.subject(), HashOf::Compaction(Revision(revision)));
            assert_eq!(checker.conclude(check, comparison), None);
        }
        assert!(checker.in_progress.is_none());
        assert_eq!(checker.agreed_compaction, Revision(5));
    }
}
