//! Turns one surviving member into a single-member cluster with all its data: etcd's `--force-new-cluster`.
//!
//! Before the member serves, this module runs its replica offline and responds on behalf of all peers. It
//! grants every vote and acknowledges every append. The member's whole log is therefore committed, including
//! entries that the old cluster never committed. The member then removes its peers one by one, with ordinary
//! configuration changes. The resulting data directory is that of a normal single member.
//!
//! The member first records a new founding identifier. If members of the old cluster return, even ones that
//! it never knew of, the handshake therefore keeps their log and its own apart.

use std::time::{Duration, Instant};

use raft::{AppendOutcome, MemberId, Payload, Term};
use storage::disk::Disk;

use super::message::Message;
use super::open::{self, OpenedReplica};
use super::{CallId, Config, Event, Fatal, RESTORE_ADVICE, Replica, markers};
use crate::error::ApiError;
use crate::membership::MemberChange;
use crate::membership::attributes::{Founding, Origin};
use crate::quarantine;

/// The limit on simulated time. The replica's clock is advanced artificially, so this time is never waited
/// for.
const SIMULATED_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of iterations for one step of the procedure. Exceeding it indicates a bug in the replica.
const ITERATIONS_MAX: u64 = 10_000_000;

/// The reason why a new cluster could not be forced.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The data directory cannot be opened.
    #[error("{0}")]
    Open(open::Error),
    /// A disk operation failed, or stored data is corrupt.
    #[error("{0}")]
    Fatal(Fatal),
    /// The member did not become the leader, for the given reason.
    #[error("cannot force a new cluster from this member: {0}. Use the data directory of another member")]
    CannotLead(&'static str),
    /// The member has lost acknowledged entries.
    #[error(
        "cannot force a new cluster from this member: its WAL has lost entries that it had acknowledged. Remove the \
         flag, and {RESTORE_ADVICE}"
    )]
    EntriesLost,
    /// The member with this ID could not be removed.
    #[error("cannot force a new cluster: removing member {0:x} failed: {1}")]
    RemoveFailed(MemberId, ApiError),
}

/// Makes the member on `disk` the only member of its cluster, and returns the IDs of the removed members.
///
/// `nonce` is a random number, as for [`open::open`]. The call blocks on the disk. If it is interrupted,
/// calling it again completes the work.
///
/// # Errors
///
/// Returns an error if the directory cannot be opened or written, or if the member cannot become the leader
/// because it is not a voter, or has lost acknowledged entries.
pub fn force_new_cluster(
    config: Config,
    disk: &mut dyn Disk,
    nonce: u64,
    now: Instant,
) -> Result<Vec<MemberId>, Error> {
    let origin = Origin::Forced { replaced: None };
    let founding = config.founding.map(|founding| Founding { origin, ..founding });
    let config = Config { strict_reconfig: false, founding, ..config };
    let local_id = config.member;
    let OpenedReplica { replica, .. } = open::open(config, disk, None, nonce, now).map_err(Error::Open)?;
    let is_learner = replica.raft().conf_state().learners.contains(&local_id);
    if replica.raft().is_recovering() && !is_learner {
        return Err(Error::EntriesLost);
    }
    let mut driver = OfflineDriver { replica, disk, now, outcome: None };
    let deadline = now + SIMULATED_TIMEOUT;
    driver.run_until(deadline, |replica| replica.raft().is_leader())?;
    if let Some(Founding { id, .. }) = founding {
        driver.run_until(deadline, |replica| replica.members().attributes().founding_id() == Some(id))?;
    }
    let mut removed = Vec::new();
    loop {
        let other = driver.replica.raft().conf_state().members().find(|member| *member != local_id);
        let Some(other) = other else { break };
        let call = CallId(removed.len() as u64);
        driver
            .replica
            .membership_mut()
            .submit(driver.now, call, MemberChange::Remove(other))
            .map_err(|error| Error::RemoveFailed(other, error))?;
        driver.run_until(deadline, |_| false)?;
        driver
            .outcome
            .take()
            .unwrap_or(Err(ApiError::Timeout))
            .map_err(|error| Error::RemoveFailed(other, error))?;
        removed.push(other);
    }
    driver.replica.stop();
    driver.run_until(deadline, Replica::is_stopped)?;
    quarantine::reset_after_open(driver.disk).map_err(|error| Error::Open(open::Error::Quarantine(error)))?;
    markers::allow_start(driver.disk).map_err(|error| Error::Open(open::Error::Marker(error)))?;
    Ok(removed)
}

/// Drives a replica with blocking disk operations, a simulated clock and simulated peers.
struct OfflineDriver<'a> {
    replica: Replica,
    disk: &'a mut dyn Disk,
    now: Instant,
    /// The outcome of the last proposal, once it is known.
    outcome: Option<Result<(), ApiError>>,
}

impl OfflineDriver<'_> {
    /// Runs the replica until `done` returns true or a proposal has completed.
    fn run_until(&mut self, deadline: Instant, done: impl Fn(&Replica) -> bool) -> Result<(), Error> {
        for _ in 0..ITERATIONS_MAX {
            let made_progress = self.run_once().map_err(Error::Fatal)?;
            if self.outcome.is_some() || done(&self.replica) {
                return Ok(());
            }
            if made_progress {
                continue;
            }
            self.now = self.replica.handle_timeout(self.now).max(self.now + Duration::from_millis(1));
            if self.now > deadline {
                return Err(Error::CannotLead("it is not a voter"));
            }
        }
        panic!("the replica was still busy after {ITERATIONS_MAX} iterations")
    }

    /// Runs one iteration and performs all the work that it produces. Returns false if nothing more can
    /// happen until time advances.
    fn run_once(&mut self) -> Result<bool, Fatal> {
        let replica = &mut self.replica;
        replica.advance(self.now)?;
        let mut made_progress = replica.has_more_work();
        while let Some(work) = replica.poll_work() {
            made_progress = true;
            replica.perform_blocking(work, self.disk)?;
        }
        while let Some(message) = replica.poll_message() {
            if let Some(response) = simulate_agreement(message) {
                made_progress = true;
                replica
                    .step(self.now, Message::Raft(response))
                    .expect("Raft accepts a response to its own message");
            }
        }
        while let Some(event) = replica.poll_event() {
            if let Event::Applied { result, .. } = event {
                self.outcome = Some(result.map(|_| ()));
            }
        }
        Ok(made_progress)
    }
}

/// Returns the response of a peer that grants every vote and acknowledges every append.
pub(super) fn simulate_agreement(message: Message) -> Option<raft::Message> {
    let Message::Raft(raft::Message { from, to, term, payload }) = message else { return None };
    let (commit, commit_term) = (raft::LogIndex(0), Term(0));
    let payload = match payload {
        Payload::PreVote { .. } => Payload::PreVoteReply { granted: true, commit, commit_term },
        Payload::Vote { .. } => Payload::VoteReply { granted: true, commit, commit_term },
        Payload::Append { prev_index, entries, round, .. } => {
            let index = entries.last().map_or(prev_index, |last| last.index);
            Payload::AppendReply { outcome: AppendOutcome::Matched { index }, round, counts_for_quorum: true }
        }
        Payload::Heartbeat { round, .. } => Payload::HeartbeatReply { round },
        _ => return None,
    };
    Some(raft::Message { from: to, to: from, term, payload })
}

#[cfg(test)]
mod tests {
    use storage::disk::mem::MemDisk;
    use storage::disk::{FileName, Op};

    use super::*;
    use crate::replica::open::open;
    use crate::replica::tests::fixtures::Clock;
    use crate::request::{Put, Write};
    use crate::types::Member;

    fn config(member_ids: &[MemberId]) -> Config {
        let mut config = Config::new(0xc1, MemberId(1), 7);
        config.initial_members = member_ids
            .iter()
            .map(|id| Member { id: *id, name: format!("m{id}"), ..Member::default() })
            .collect();
        config
    }

    /// Returns the disk of member 1 of three after one put, as if the process had been killed.
    fn member_of_three(now: Instant) -> MemDisk {
        let mut disk = MemDisk::new();
        let OpenedReplica { replica, .. } =
            open(config(&[MemberId(1), MemberId(2), MemberId(3)]), &mut disk, None, 1 << 40, now).unwrap();
        let mut driver = OfflineDriver { replica, disk: &mut disk, now, outcome: None };
        let deadline = now + SIMULATED_TIMEOUT;
        driver.run_until(deadline, |replica| replica.raft().is_leader()).unwrap();
        let write = Write::Put(Put { key: b"a", value: b"b", ..Put::default() });
        driver.replica.writes_mut().propose(driver.now, CallId(1), &write, 2).unwrap();
        driver.run_until(deadline, |_| false).unwrap();
        assert_eq!(driver.outcome, Some(Ok(())));
        drop(driver);
        disk
    }

    #[test]
    fn forced_cluster_has_one_member_and_keeps_its_data() {
        let now = Clock::new().at(0);
        let mut disk = member_of_three(now);
        assert_eq!(
            force_new_cluster(config(&[MemberId(1), MemberId(2), MemberId(3)]), &mut disk, 1 << 41, now)
                .unwrap(),
            [2, 3].map(MemberId)
        );
        // A second call changes nothing.
        assert_eq!(
            force_new_cluster(config(&[MemberId(1), MemberId(2), MemberId(3)]), &mut disk, 1 << 42, now)
                .unwrap(),
            []
        );

        let OpenedReplica { replica, .. } =
            open(config(&[MemberId(1), MemberId(2), MemberId(3)]), &mut disk, None, 1 << 43, now).unwrap();
        assert_eq!(replica.raft().conf_state().voters, [MemberId(1)]);
        assert_eq!(replica.members().members().map(|member| member.id).collect::<Vec<_>>(), [MemberId(1)]);
        assert!(replica.members().is_removed(MemberId(2)) && replica.members().is_removed(MemberId(3)));
        assert_eq!(replica.store().published_revision().0, 2);
    }

    #[test]
    fn member_with_a_damaged_wal_does_not_force_a_new_cluster() {
        let now = Clock::new().at(0);
        let damages: [fn(&mut MemDisk); 3] = [
            |disk| drop(disk.run(Op::Remove { file: FileName::Wal(2) }).unwrap()),
            |disk| disk.put(FileName::Wal(1), Vec::new()),
            |disk| disk.flip_bit(FileName::Wal(1), 2 * 4096 + 20, 0),
        ];
        for damage in damages {
            let (config, mut disk) = (config(&[MemberId(1), MemberId(2), MemberId(3)]), member_of_three(now));
            damage(&mut disk);
            for nonce in [1 << 41, 1 << 42] {
                let refused = force_new_cluster(config.clone(), &mut disk, nonce, now);
                assert!(matches!(refused, Err(Error::EntriesLost)), "{refused:?}");
            }
        }
    }
}
