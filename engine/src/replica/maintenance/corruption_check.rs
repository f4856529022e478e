//! Whether all members store the same: one asks the others for the hash of a revision, and compares (etcd's
//! `etcdserver/corrupt.go`).
//!
//! | who | when | of which revision |
//! |---|---|---|
//! | the leader | every `--corrupt-check-time` | the current one |
//! | the leader | every `--compact-hash-check-time` | of the last compactions, until all members have answered for one |
//! | any member | before it serves, if its driver wants that | its current one |
//!
//! Hashes are comparable if they take the same compaction into account. Where they differ, the leader raises the alarm
//! CORRUPT for every member that is not with the majority, and for member 0, which is the whole cluster, if there is none.
//! (For the current revision etcd blames the first follower that differs from the leader, even if the leader is alone.)
//!
//! A question is repeated until it is answered. Whoever cannot say yet is silent.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::error::ApiError;
use crate::membership::guards::Link;
use crate::mvcc::hash::{HashTask, KvHash};
use crate::mvcc::range::Progress;
use crate::mvcc::scan::Budget;
use crate::replica::message::{HashBody, Message};
use crate::replica::{CallId, Coming, Event, Fatal, Replica};
use crate::request::{Alarm, AlarmAction, AlarmKind, Write};
use crate::types::Revision;

/// What one turn spends on a hash: about a tenth of a millisecond.
const SLICE: Budget = Budget(1024);

/// Others are asked again after this time.
const RETRY_AFTER: Duration = Duration::from_millis(500);

/// The cluster as a whole, in an alarm.
const ALL_MEMBERS: u64 = 0;

/// How often the leader compares; `None` is never.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The current revision.
    pub current_every: Option<Duration>,
    /// The last compactions.
    pub compactions_every: Option<Duration>,
}

/// Hashes that are asked for, and what they are for.
#[derive(Debug, Default)]
pub struct Comparing {
    /// When each kind is due.
    current_at: Option<Instant>,
    compactions_at: Option<Instant>,
    under_way: Option<Comparison>,
    /// The last number given to a comparison; none of them ever comes twice.
    number: u64,
    /// All members agreed in the hash of the compaction at this revision.
    agreed: Revision,
    /// Hashes being computed, by who asked and the number of the question. One for each member.
    tasks: BTreeMap<u64, (u64, HashTask)>,
    /// The last one computed for each member, should its answer be lost.
    done: BTreeMap<u64, (u64, KvHash)>,
    /// What is hashed next is cold, and under way.
    cold: bool,
    messages: VecDeque<Message>,
}

/// Whether a question is for what the compaction at a revision left, or for the revision as clients see it. Both may take the same
/// compaction before into account, and differ all the same; so odd numbers ask for the one, even ones for the other.
fn asks_for_compaction(number: u64) -> bool {
    number & 1 == 1
}

/// Why a comparison is made.
#[derive(Debug)]
enum Purpose {
    /// The leader looks after the current revision.
    Current,
    /// And after compactions; these are left, the newest last.
    Compactions(Vec<Revision>),
    /// The call waits to hear whether this member may serve.
    Start(CallId),
}

/// A comparison under way.
#[derive(Debug)]
struct Comparison {
    purpose: Purpose,
    number: u64,
    revision: Revision,
    own: Option<KvHash>,
    /// When the others were asked first, and last.
    asked: Option<(Instant, Instant)>,
    /// `None` from whoever cannot say.
    answers: BTreeMap<u64, Option<KvHash>>,
}

/// A hash that somebody wants.
enum Hash {
    Known(KvHash),
    /// It comes, or the revision does.
    Coming,
    /// The revision is compacted.
    Gone,
}

/// What hashes of one revision say.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Verdict {
    /// Every member has the same.
    Same,
    /// Whoever can be compared has.
    Unknown,
    /// These have something else than the others.
    Differ(Vec<u64>),
}

impl Comparing {
    /// None under way. `nonce` is that of the start.
    pub fn new(nonce: u64) -> Comparing {
        Comparing { number: nonce, ..Comparing::default() }
    }

    /// Something was brought in: try again.
    pub fn warmed(&mut self) {
        self.cold = false;
    }

    /// Whether there is anything to hash now.
    pub fn has_work(&self) -> bool {
        !self.tasks.is_empty() && !self.cold
    }

    /// Versions that are not dead at this revision are still needed; `None` if nothing is.
    pub fn pin(&self) -> Option<Revision> {
        self.tasks.values().map(|(_, task)| task.pin()).min()
    }

    /// The next message.
    pub fn poll_message(&mut self) -> Option<Message> {
        self.messages.pop_front()
    }

    fn begin(&mut self, purpose: Purpose, revision: Revision) {
        let of_compaction = matches!(purpose, Purpose::Compactions(_));
        self.number = (self.number | 1) + 1 + u64::from(of_compaction);
        let number = self.number;
        self.under_way =
            Some(Comparison { purpose, number, revision, own: None, asked: None, answers: BTreeMap::new() });
    }
}

impl Replica {
    /// Compares what this member stores with what the others do. The call hears by [`Event::Go`] that it is the same, as far
    /// as anybody can say, or by [`Event::Refused`] that it is not.
    pub fn compare_at_start(&mut self, call: CallId) {
        if self.roster().members().all(|member| member.id == self.config.member) {
            return self.events.push_back(Event::Go { call });
        }
        let revision = self.store.published().1.revision;
        self.comparing.begin(Purpose::Start(call), revision);
    }

    /// Goes on with comparisons, own ones and those of others.
    pub(crate) fn compare(&mut self, now: Instant) -> Result<(), Fatal> {
        self.begin_due(now);
        self.advance_asked_hashes()?;
        if let Some(mut comparison) = self.comparing.under_way.take()
            && !self.settle(now, &mut comparison)
        {
            self.comparing.under_way = Some(comparison);
        }
        Ok(())
    }

    fn begin_due(&mut self, now: Instant) {
        let Schedule { current_every, compactions_every } = self.config.comparisons;
        if self.comparing.under_way.is_some() {
            return;
        }
        if is_due(now, &mut self.comparing.current_at, current_every) && self.raft.is_leader() {
            let revision = self.store.published().1.revision;
            return self.comparing.begin(Purpose::Current, revision);
        }
        if is_due(now, &mut self.comparing.compactions_at, compactions_every) && self.raft.is_leader() {
            let agreed = self.comparing.agreed;
            let mut left: Vec<Revision> = self.hashing.revisions().filter(|one| *one > agreed).collect();
            if let Some(newest) = left.pop() {
                self.comparing.begin(Purpose::Compactions(left), newest);
            }
        }
    }

    /// A slice of a hash that was asked for.
    fn advance_asked_hashes(&mut self) -> Result<(), Fatal> {
        if !self.comparing.has_work() {
            return Ok(());
        }
        let mut first = self.comparing.tasks.first_entry().expect("there is work");
        let (member, &mut (number, ref mut task)) = (*first.key(), first.get_mut());
        match task.advance(&self.store.view(), &mut SLICE.clone()) {
            Ok(Progress::More) => {}
            Ok(Progress::Done(hash)) => {
                first.remove();
                self.comparing.done.insert(member, (number, hash));
                if member != self.config.member {
                    self.say_hash(member, number, HashBody::Answer(Some(hash)));
                }
            }
            Err(cold) => self.comparing.cold = self.want(&cold)? != Coming::Now,
        }
        Ok(())
    }

    /// The hash of a revision for a member's question; begins to compute it if need be.
    fn hash_for(&mut self, member: u64, number: u64, revision: Revision) -> Hash {
        if let Some((_, hash)) = self.comparing.done.get(&member).filter(|(done, _)| *done == number) {
            return Hash::Known(*hash);
        }
        if asks_for_compaction(number) {
            let is_to_come =
                self.store.published().1.compacted < revision || self.hashing.is_pending(revision);
            return match self.compaction_hash(revision.0) {
                Some(hash) => Hash::Known(hash),
                None if is_to_come => Hash::Coming,
                None => Hash::Gone,
            };
        }
        if self.comparing.tasks.get(&member).is_some_and(|(begun, _)| *begun == number) {
            return Hash::Coming;
        }
        match HashTask::new(&self.store.view(), revision.0) {
            Ok(task) => {
                self.comparing.tasks.insert(member, (number, task));
                Hash::Coming
            }
            Err(ApiError::FutureRevision) => Hash::Coming,
            Err(_) => Hash::Gone,
        }
    }

    /// Another member asks, or answers.
    pub(crate) fn on_hash_message(&mut self, from: u64, number: u64, body: HashBody) {
        match body {
            HashBody::Question(revision) if revision.0 > 0 => match self.hash_for(from, number, revision) {
                Hash::Known(hash) => self.say_hash(from, number, HashBody::Answer(Some(hash))),
                Hash::Gone => self.say_hash(from, number, HashBody::Answer(None)),
                Hash::Coming => {}
            },
            HashBody::Question(_) => {}
            HashBody::Answer(hash) => {
                let asked = self.comparing.under_way.as_mut().filter(|asked| asked.number == number);
                if let Some(asked) = asked {
                    asked.answers.insert(from, hash);
                }
            }
        }
    }

    fn say_hash(&mut self, to: u64, number: u64, body: HashBody) {
        let from = self.config.member;
        self.comparing.messages.push_back(Message::Hash { from, to, number, body });
    }

    /// Goes on with a comparison; true if it is over.
    fn settle(&mut self, now: Instant, comparison: &mut Comparison) -> bool {
        let own_id = self.config.member;
        if !matches!(comparison.purpose, Purpose::Start(_)) && !self.raft.is_leader() {
            return true;
        }
        let own = match comparison.own {
            Some(own) => own,
            None => match self.hash_for(own_id, comparison.number, comparison.revision) {
                Hash::Known(own) => *comparison.own.insert(own),
                Hash::Coming => return false,
                // It took so long that it is compacted.
                Hash::Gone => {
                    self.conclude(now, comparison, Verdict::Unknown);
                    return true;
                }
            },
        };
        let others: Vec<u64> = self.roster().members().map(|one| one.id).filter(|id| *id != own_id).collect();
        let (first, last) = comparison.asked.unwrap_or((now, now));
        let is_silent = |id: &u64| {
            let is_down = self.changes.link(now, *id, self.pause_max()) == Link::Down;
            is_down && now >= first + self.pause_max()
        };
        let awaited = |id: &&u64| !comparison.answers.contains_key(*id) && !is_silent(id);
        let awaited: Vec<u64> = others.iter().filter(awaited).copied().collect();
        if awaited.is_empty() || now >= first + self.config.request_timeout {
            let verdict = judge(own_id, own, &others, &comparison.answers);
            self.conclude(now, comparison, verdict);
            return true;
        }
        if comparison.asked.is_none() || now >= last + RETRY_AFTER {
            comparison.asked = Some((first, now));
            for to in awaited {
                self.say_hash(to, comparison.number, HashBody::Question(comparison.revision));
            }
        }
        false
    }

    /// Does what follows from a verdict, which may be a comparison of another revision.
    fn conclude(&mut self, now: Instant, comparison: &mut Comparison, verdict: Verdict) {
        match (&mut comparison.purpose, verdict) {
            (Purpose::Start(call), verdict) => {
                let call = *call;
                self.events.push_back(match verdict {
                    Verdict::Differ(_) => Event::Refused { call, error: ApiError::Corrupt },
                    Verdict::Same | Verdict::Unknown => Event::Go { call },
                });
            }
            (_, Verdict::Differ(members)) => {
                members.into_iter().for_each(|member| self.raise_corrupt(now, member));
            }
            (Purpose::Compactions(_), Verdict::Same) => self.comparing.agreed = comparison.revision,
            // Somebody could not say; an older one may do.
            (Purpose::Compactions(left), Verdict::Unknown) => {
                let left = std::mem::take(left);
                if let Some((&next, older)) = left.split_last() {
                    self.comparing.begin(Purpose::Compactions(older.to_vec()), next);
                }
            }
            (Purpose::Current, Verdict::Same | Verdict::Unknown) => {}
        }
    }

    fn raise_corrupt(&mut self, now: Instant, member: u64) {
        let raised = self.store.alarms().any(|alarm| alarm == (member, AlarmKind::Corrupt));
        if !raised && !self.stopping {
            let alarm = Alarm { action: AlarmAction::Activate, member, kind: AlarmKind::Corrupt };
            // What is refused now is found again.
            let _ = self.propose(now, CallId::NOBODY, &Write::Alarm(alarm), 0);
        }
    }
}

/// Whether it is time; if so the next time is set.
fn is_due(now: Instant, at: &mut Option<Instant>, every: Option<Duration>) -> bool {
    let Some(every) = every else { return false };
    let is_due = at.is_some_and(|at| at <= now);
    if is_due || at.is_none() {
        *at = Some(now + every);
    }
    is_due
}

/// Who has something else than the majority of all members, of whom `others` are those besides `own_id`.
fn judge(own_id: u64, own: KvHash, others: &[u64], answers: &BTreeMap<u64, Option<KvHash>>) -> Verdict {
    let comparable = |id: &u64| {
        let hash = (*answers.get(id)?)?;
        (hash.compacted == own.compacted).then_some((*id, hash.hash))
    };
    let said: Vec<(u64, u32)> = others.iter().filter_map(comparable).chain([(own_id, own.hash)]).collect();
    let members = others.len() + 1;
    if said.iter().all(|(_, hash)| *hash == own.hash) {
        return if said.len() == members { Verdict::Same } else { Verdict::Unknown };
    }
    let count = |hash: u32| said.iter().filter(|(_, other)| *other == hash).count();
    let majority = said.iter().map(|(_, hash)| *hash).find(|hash| count(*hash) > members / 2);
    Verdict::Differ(match majority {
        Some(majority) => said.into_iter().filter(|(_, hash)| *hash != majority).map(|(id, _)| id).collect(),
        None => vec![ALL_MEMBERS],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_alone_is_blamed_and_without_a_majority_everybody() {
        // The hash of each member, the first one's own; `?` cannot say, `~` has compacted something else.
        let check = |hashes: &str, expected: Verdict| {
            let said = |sign: char| {
                let compacted = Revision(if sign == '~' { 9 } else { 5 });
                let hash = KvHash { hash: u32::from(sign), compacted, revision: Revision(10) };
                (sign != '?').then_some(hash)
            };
            let mut all = (1..).zip(hashes.chars().map(said));
            let own = all.next().and_then(|(_, own)| own).unwrap();
            let answers: BTreeMap<u64, _> = all.collect();
            let others: Vec<u64> = answers.keys().copied().collect();
            assert_eq!(judge(1, own, &others, &answers), expected, "{hashes}");
        };
        check("a", Verdict::Same);
        check("aaa", Verdict::Same);
        check("aa?", Verdict::Unknown);
        check("a~a", Verdict::Unknown);
        check("aab", Verdict::Differ(vec![3]));
        check("baa", Verdict::Differ(vec![1]));
        check("ab", Verdict::Differ(vec![ALL_MEMBERS]));
        check("ab?", Verdict::Differ(vec![ALL_MEMBERS]));
        check("abc", Verdict::Differ(vec![ALL_MEMBERS]));
        check("aaabc", Verdict::Differ(vec![4, 5]));
        check("aa?b~", Verdict::Differ(vec![ALL_MEMBERS]));
    }
}
