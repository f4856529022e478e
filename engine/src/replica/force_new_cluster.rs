//! One member of a cluster that is lost becomes a cluster of its own, with all its data: etcd's `--force-new-cluster`.
//!
//! Before the member serves, its replica runs once with nobody but this file around it, which says yes in the name of
//! everybody else: yes to its election, yes to what it appends. So all of its log is committed, also what never was, and
//! it can remove the others one by one, by entries like any other. What is left is a directory that opens like that of a
//! single member.
//!
//! The others must never run again with their data: they and this member would be two clusters with one id.

use std::time::{Duration, Instant};

use raft::{AppendOutcome, MemberId, Payload, Term};

use super::message::Message;
use super::open::{self, Opened, open};
use super::{CallId, Config, Event, Fatal, Replica, Work};
use crate::disk::Disk;
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::pager;

/// Time in which it must be done; none of it is waited for, because time is only told to the replica.
const TIME_MAX: Duration = Duration::from_secs(60);

/// Turns without time going on, at most: a replica that asks for ever is our own mistake.
const TURNS_MAX: u64 = 10_000_000;

/// Why a member cannot go on alone.
#[derive(Debug)]
pub enum Error {
    /// Its directory cannot be opened.
    Open(open::Error),
    /// Its disk failed.
    Fatal(Fatal),
    /// It does not begin to lead.
    CannotLead(&'static str),
    /// A member cannot be removed.
    Refused(u64, ApiError),
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Error::Open(error) => error.fmt(f),
            Error::Fatal(fatal) => fatal.fmt(f),
            Error::CannotLead(why) => write!(f, "this member cannot lead a cluster of its own: {why}"),
            Error::Refused(id, error) => write!(f, "member {id:x} cannot be removed: {error}"),
        }
    }
}

impl std::error::Error for Error {}

/// Makes the member of a directory the only one of its cluster. Says who was removed.
///
/// Blocks for as long as the disk takes; an end in between is taken up by the next call.
pub fn make_alone(config: Config, disk: &mut dyn Disk, nonce: u64, now: Instant) -> Result<Vec<u64>, Error> {
    let config = Config { strict_reconfig: false, ..config };
    let own = config.member;
    let Opened { replica, .. } = open(config, disk, None, nonce, now).map_err(Error::Open)?;
    let mut run = Run { replica, disk, now, answer: None };
    let deadline = now + TIME_MAX;
    run.until(deadline, |replica| replica.raft().is_leader())?;
    let mut removed = Vec::new();
    loop {
        let other = run.replica.raft().conf_state().members().find(|member| member.0 != own);
        let Some(MemberId(other)) = other else { break };
        let call = CallId(removed.len() as u64);
        run.replica
            .change_member(run.now, call, MemberChange::Remove(other))
            .map_err(|error| Error::Refused(other, error))?;
        run.until(deadline, |_| false)?;
        run.answer.take().unwrap_or(Err(ApiError::Timeout)).map_err(|error| Error::Refused(other, error))?;
        removed.push(other);
    }
    run.replica.stop();
    run.until(deadline, Replica::is_stopped)?;
    Ok(removed)
}

/// A replica in a world without time and without others.
struct Run<'a> {
    replica: Replica,
    disk: &'a mut dyn Disk,
    now: Instant,
    /// What became of the change that was asked for.
    answer: Option<Result<(), ApiError>>,
}

impl Run<'_> {
    /// Goes on until `done`, or until there is an answer.
    fn until(&mut self, deadline: Instant, done: impl Fn(&Replica) -> bool) -> Result<(), Error> {
        for _ in 0..TURNS_MAX {
            let moved = self.turn().map_err(Error::Fatal)?;
            if self.answer.is_some() || done(&self.replica) {
                return Ok(());
            }
            if moved {
                continue;
            }
            self.now = self.replica.handle_timeout(self.now).max(self.now + Duration::from_millis(1));
            if self.now > deadline {
                let recovers = self.replica.raft().is_recovering();
                return Err(Error::CannotLead(match recovers {
                    true => "its log lost entries that it had promised to keep",
                    false => "it has no vote",
                }));
            }
        }
        panic!("{TURNS_MAX} turns and no end")
    }

    /// One turn, with everything it asks for done at once. False if nothing moves before time does.
    fn turn(&mut self) -> Result<bool, Fatal> {
        let replica = &mut self.replica;
        replica.turn(self.now)?;
        let mut moved = replica.has_more();
        while let Some(work) = replica.poll_work() {
            moved = true;
            match work {
                Work::Disk(token, op) => {
                    let outcome = self.disk.run(op);
                    replica.on_disk(token, outcome)?;
                }
                Work::Checkpoint(mut job) => {
                    let outcome = job.run(self.disk, || {});
                    replica.on_checkpoint(job, outcome)?;
                }
                Work::Prefault(prefault) => {
                    let done =
                        prefault.run().map_err(|e| Fatal::Index(pager::MapError::Memory(e.to_string())))?;
                    replica.on_prefaulted(done);
                }
                Work::Populate(populate) => replica.on_populated(populate.run())?,
            }
        }
        while let Some(message) = replica.poll_message() {
            if let Some(answer) = agree(message) {
                moved = true;
                replica.step(self.now, Message::Raft(answer)).expect("answers are of who was asked");
            }
        }
        while let Some(event) = replica.poll_event() {
            if let Event::Answer { answer, .. } = event {
                self.answer = Some(answer.map(|_| ()));
            }
        }
        Ok(moved)
    }
}

/// What a member would say that agrees with everything.
fn agree(message: Message) -> Option<raft::Message> {
    let Message::Raft(raft::Message { from, to, term, payload }) = message else { return None };
    let (commit, commit_term) = (raft::LogIndex(0), Term(0));
    let payload = match payload {
        Payload::PreVote { .. } => Payload::PreVoteReply { granted: true, commit, commit_term },
        Payload::Vote { .. } => Payload::VoteReply { granted: true, commit, commit_term },
        Payload::Append { prev_index, entries, round, .. } => {
            let index = entries.last().map_or(prev_index, |last| last.index);
            Payload::AppendReply { outcome: AppendOutcome::Matched { index }, round, counting: true }
        }
        Payload::Heartbeat { round, .. } => Payload::HeartbeatReply { round },
        _ => return None,
    };
    Some(raft::Message { from: to, to: from, term, payload })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::mem::MemDisk;
    use crate::replica::open::find_voters;
    use crate::request::{Put, Write};
    use crate::types::Member;
    use crate::wal::recover::Voters;

    fn config(founders: &[u64]) -> Config {
        let mut config = Config::new(0xc1, 1, 7);
        config.founders = founders
            .iter()
            .map(|id| Member { id: *id, name: format!("m{id}"), ..Member::default() })
            .collect();
        config
    }

    /// A directory of member 1 of three, with one put, as it is after the process was killed.
    fn of_three(now: Instant) -> MemDisk {
        let mut disk = MemDisk::new();
        let Opened { replica, .. } = open(config(&[1, 2, 3]), &mut disk, None, 1 << 40, now).unwrap();
        let mut run = Run { replica, disk: &mut disk, now, answer: None };
        let deadline = now + TIME_MAX;
        run.until(deadline, |replica| replica.raft().is_leader()).unwrap();
        let write = Write::Put(Put { key: b"a", value: b"b", ..Put::default() });
        run.replica.propose(run.now, CallId(1), &write, 2).unwrap();
        run.until(deadline, |_| false).unwrap();
        assert_eq!(run.answer, Some(Ok(())));
        drop(run);
        disk
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an origin; only differences count")]
    fn one_of_three_goes_on_alone_with_its_data() {
        let now = Instant::now();
        let mut disk = of_three(now);
        assert_eq!(make_alone(config(&[1, 2, 3]), &mut disk, 1 << 41, now).unwrap(), [2, 3]);
        // Once more changes nothing.
        assert_eq!(make_alone(config(&[1, 2, 3]), &mut disk, 1 << 42, now).unwrap(), [0; 0]);

        let Opened { replica, .. } = open(config(&[1, 2, 3]), &mut disk, None, 1 << 43, now).unwrap();
        assert_eq!(replica.raft().conf_state().voters, [MemberId(1)]);
        assert_eq!(replica.roster().members().map(|member| member.id).collect::<Vec<_>>(), [1]);
        assert!(replica.roster().is_removed(2) && replica.roster().is_removed(3));
        assert_eq!(replica.store().published().1.revision.0, 2);
    }

    #[test]
    #[allow(clippy::disallowed_methods, reason = "an origin; only differences count")]
    fn a_tool_knows_whether_others_vote() {
        let now = Instant::now();
        let mut disk = of_three(now);
        assert_eq!(find_voters(&config(&[1, 2, 3]), &mut disk), Ok(Voters::Group));
        make_alone(config(&[1, 2, 3]), &mut disk, 1 << 41, now).unwrap();
        assert_eq!(find_voters(&config(&[1, 2, 3]), &mut disk), Ok(Voters::Single));
    }
}
