//! Tests of [`Integrity`] without a replica.

use std::time::Duration;

use raft::LogIndex;

use super::*;
use crate::replica::CheckSchedule;
use crate::replica::message::Message;
use crate::replica::tests::fixtures::{
    Clock, alarm, assert_proposes, client, config, leader, peers, shared_state, take_messages, take_outcomes,
    write_revisions,
};

/// The parts of a leader at revision 4, whose peers are both active.
struct Member {
    integrity: Integrity,
    writes: Writes,
    shared: SharedState,
}

impl Member {
    fn new(config: Config, now: Instant) -> Member {
        let integrity = Integrity::new(&config, 100, now);
        let mut shared = shared_state(config, leader(), now);
        write_revisions(&mut shared.store, 3);
        Member { integrity, writes: Writes::new(1), shared }
    }

    /// Runs a few iterations, and returns the recipient, the request ID and the body of each hash message.
    fn advance(&mut self, now: Instant) -> Result<Vec<(u64, u64, HashBody)>, Fatal> {
        let snapshots = SnapshotSender::new(&self.shared.config, 1);
        for _ in 0..3 {
            self.shared.scheduler.begin(now, 0);
            self.integrity.hash_compactions(now, false, &mut self.shared)?;
            self.integrity.advance(
                now,
                false,
                &mut self.shared,
                &peers(now, &[2, 3]),
                &snapshots,
                &mut self.writes,
            )?;
        }
        let hash_message = |message| match message {
            Message::Hash { to, request_id, body, .. } => (to.0, request_id, body),
            message => panic!("unexpected message {message:?}"),
        };
        Ok(take_messages(&mut self.shared.outbox).into_iter().map(hash_message).collect())
    }

    fn receive(&mut self, from: u64, request_id: u64, body: HashBody) {
        self.integrity.on_message(MemberId(from), request_id, body, &mut self.shared);
    }

    /// Returns the hash with which this member responds to a request for its revision.
    fn hash(&mut self, now: Instant) -> KvHash {
        self.receive(2, 1, HashBody::Request(HashOf::Revision(Revision(4))));
        let [(2, 1, HashBody::Response(hash))] = self.advance(now).unwrap()[..] else {
            panic!("expected a hash")
        };
        hash
    }
}

#[test]
fn periodic_check_raises_the_alarm_for_the_member_that_differs() {
    let clock = Clock::new();
    let corruption_checks =
        CheckSchedule { revision_interval: Some(Duration::from_secs(1)), ..Default::default() };
    let mut member = Member::new(Config { corruption_checks, ..config() }, clock.at(0));
    let ours = member.hash(clock.at(0));
    let [(2, id, _), (3, ..)] = member.advance(clock.at(1000)).unwrap()[..] else {
        panic!("expected two requests")
    };
    member.receive(2, id, HashBody::Response(ours));
    member.receive(3, id, HashBody::Response(KvHash { hash: !ours.hash, ..ours }));
    member.advance(clock.at(1001)).unwrap();
    assert_proposes(
        &mut member.writes,
        &mut member.shared,
        &[alarm(AlarmAction::Activate, 3, AlarmKind::Corrupt)],
    );
}

#[test]
fn request_for_a_later_index_gets_no_response_yet() {
    let now = Clock::new().at(0);
    let mut member = Member::new(config(), now);
    let published = member.shared.applies.published().index;
    for (index, response_count) in [(published + 1, 0), (published, 1)] {
        member.receive(2, index, HashBody::Request(HashOf::AfterIndex(LogIndex(index))));
        assert_eq!(member.advance(now).unwrap().len(), response_count, "index {index}");
    }
}

#[test]
fn request_that_precedes_the_verification_of_the_leader_need_not_be_repeated() {
    let now = Clock::new().at(0);
    let mut member = Member::new(config(), now);
    let ours = member.hash(now);
    member.integrity.verify_import();
    member.receive(2, 7, HashBody::Request(HashOf::AfterIndex(LogIndex(0))));
    assert_eq!(member.advance(now), Ok(vec![(2, 7, HashBody::Unverified)]));

    member.integrity.on_read(true);
    for (peer, id, _) in member.advance(now).unwrap() {
        member.receive(peer, id, HashBody::Unverified);
    }
    assert_eq!(member.advance(now), Ok(vec![(2, 7, HashBody::Response(ours))]));
    assert_eq!(member.advance(now), Ok(Vec::new()));
}

#[test]
fn hash_for_an_unverified_peer_is_not_paused_in_favour_of_writes() {
    let now = Clock::new().at(0);
    let mut member = Member::new(config(), now);
    member.receive(2, 1, HashBody::Request(HashOf::Revision(Revision(4))));
    member.receive(3, 1, HashBody::Request(HashOf::AfterIndex(LogIndex(0))));
    let Member { integrity, shared, writes } = &mut member;
    shared.scheduler.begin(now, 1);
    shared.scheduler.charge(Task::Reclaim, 100_000);
    shared.scheduler.begin(now, 1);
    let snapshots = SnapshotSender::new(&shared.config, 1);
    integrity.advance(now, false, shared, &peers(now, &[2, 3]), &snapshots, writes).unwrap();
    let sent = take_messages(&mut shared.outbox);
    assert!(matches!(sent[..], [Message::Hash { to: MemberId(3), .. }]), "{sent:?}");
}

#[test]
fn repaired_store_gives_no_hash_until_it_has_matched_that_of_a_peer() {
    let now = Clock::new().at(0);
    for is_equal in [true, false] {
        let mut member = Member::new(config(), now);
        let ours = member.hash(now);
        member.integrity.verify_repair();
        member.receive(3, 7, HashBody::Request(HashOf::Revision(Revision(4))));
        assert_eq!(member.advance(now), Ok(vec![(3, 7, HashBody::Unverified)]));

        member.integrity.on_read(true);
        let [(2, id, _), (3, ..)] = member.advance(now).unwrap()[..] else { panic!("expected two requests") };
        member.receive(2, id, HashBody::Response(KvHash { hash: ours.hash ^ u32::from(!is_equal), ..ours }));
        member.advance(now).unwrap();
        assert!(member.integrity.is_verifying_repair() && !member.integrity.is_verifying_import());

        member.integrity.on_read(true);
        assert_eq!(member.advance(now).map_err(|error| error.is_damage()).err(), (!is_equal).then_some(true));
        assert_eq!(member.integrity.is_verifying_repair(), !is_equal);
    }
}

#[test]
fn compaction_holds_back_reclaim_until_it_is_hashed() {
    let now = Clock::new().at(0);
    let mut member = Member::new(config(), now);
    member.shared.store.compact(Revision(3));
    member.shared.store.publish().unwrap();
    member.integrity.on_published(&mut member.shared.store);
    assert!(member.integrity.oldest_revision(&member.shared.store) < Revision(3));
    assert!(
        IntegrityHandle { integrity: &mut member.integrity, shared: &mut member.shared }
            .wait_for_hash(3, CallId(1))
    );

    member.advance(now).unwrap();
    assert_eq!(take_outcomes(&mut member.shared.events), [(client(1), Ok(()))]);
    assert_eq!(member.integrity.oldest_revision(&member.shared.store), Revision(3));
    assert!(member.integrity.compaction_hash(3).is_some());
}

#[test]
fn imported_store_is_scrubbed_within_seconds_unless_the_scrub_is_disabled() {
    let clock = Clock::new();
    let day = Some(Duration::from_secs(24 * 3600));
    for (is_imported, scrub_interval, has_begun) in
        [(true, day, true), (false, day, false), (true, None, false)]
    {
        let mut member = Member::new(Config { scrub_interval, ..config() }, clock.at(0));
        if is_imported {
            member.integrity.scrub_import(clock.at(0));
        }
        member.advance(clock.at(5000)).unwrap();
        let is_running = member.integrity.scrub_status(&member.shared.store).progress_permille.is_some();
        assert_eq!(is_running || member.integrity.scrub_passes() > 0, has_begun, "{scrub_interval:?}");
    }
}
