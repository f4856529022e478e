//! Tests of [`Health`] without a replica.

use super::*;
use crate::replica::message::Message;
use crate::replica::tests::fixtures::{Clock, config, follower, leader, peers, shared_state, take_messages};

const PROMPT: HealthReport = HealthReport {
    condition: Condition::Prompt,
    majority: Majority::Prompt,
    commit: None,
    hears_recipient: true,
    is_receiving: false,
};
const SLOW: HealthReport = HealthReport { condition: Condition::Slow, majority: Majority::Slow, ..PROMPT };
const ALONE: HealthReport = HealthReport { majority: Majority::Absent, ..PROMPT };

/// Member 1, whose stages and whose peers' reports the test chooses.
struct Member {
    health: Health,
    shared: SharedState,
    clock: Clock,
    millis: u64,
}

impl Member {
    fn new(raft: Raft) -> Member {
        let clock = Clock::new();
        let shared = shared_state(config(), raft, clock.at(0));
        Member { health: Health::new(&config()), shared, clock, millis: 0 }
    }

    /// Runs `count` ticks. Before each, the members 2 and 3 send the first and second of `reports`, if there is one.
    fn run(&mut self, count: u64, stages: &Stages, reports: &[HealthReport]) {
        for _ in 0..count {
            self.millis += 100;
            let now = self.clock.at(self.millis);
            for (id, report) in (2..).zip(reports) {
                self.health.on_report(now, MemberId(id), *report, &self.shared);
            }
            self.health.reports.expire(now, |_| false);
            self.health.progress.tick(stages);
            self.health.act(now, &mut self.shared, &mut peers(now, &[2, 3][..reports.len()]));
        }
    }

    fn transferee(&self) -> Option<MemberId> {
        self.shared.raft.status().transferring_to
    }

    /// Returns the health messages that the member has queued for the member `peer`.
    fn take_messages(&mut self, peer: u64) -> Vec<HealthBody> {
        let body = |message| match message {
            Message::Health { to, body, .. } => (to == MemberId(peer)).then_some(body),
            _ => None,
        };
        take_messages(&mut self.shared.outbox).into_iter().filter_map(body).collect()
    }
}

fn token_of(owner: Owner) -> Token {
    Token { owner, id: 0 }
}

/// Returns the stages of a member whose WAL waits, and which gets no more entries.
fn hung_writes() -> Stages {
    Stages { wal_operations: Some(0), wal_pending: 0..1, unpublished: 0..1, ..Stages::default() }
}

#[test]
fn stuck_member_sheds_only_while_a_majority_makes_progress_without_it() {
    let mut member = Member::new(follower());
    member.run(100, &hung_writes(), &[ALONE]);
    assert_eq!(member.health.condition(), Condition::Stuck(StuckCause::DiskWrites));
    assert_eq!(member.health.shedding(), None);
    member.run(1, &hung_writes(), &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), Some(StuckCause::DiskWrites));
    member.run(10, &hung_writes(), &[SLOW, SLOW]);
    assert_eq!(member.health.shedding(), Some(StuckCause::DiskWrites));
    member.run(15, &hung_writes(), &[]);
    assert_eq!(member.health.shedding(), None, "the reports have expired");
}

#[test]
fn slow_majority_replaces_a_member_only_after_it_has_been_stuck_for_long() {
    let mut member = Member::new(leader());
    member.run(100, &hung_writes(), &[SLOW, SLOW]);
    assert_eq!((member.health.shedding(), member.transferee()), (None, None));
    member.run(1, &hung_writes(), &[SLOW, SLOW]);
    assert_eq!(
        (member.health.shedding(), member.transferee()),
        (Some(StuckCause::DiskWrites), Some(MemberId(2)))
    );
}

#[test]
fn follower_gives_its_leader_time_to_take_the_blame_for_a_link() {
    let stages = Stages { forward: Some(0), ..Stages::default() };
    let mut member = Member::new(follower());
    member.run(25, &stages, &[PROMPT, PROMPT]);
    assert_eq!(
        (member.health.condition().stuck(), member.health.shedding()),
        (Some(StuckCause::NotForwarding), None)
    );
    member.run(1, &stages, &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), Some(StuckCause::NotForwarding));
}

#[test]
fn election_excuses_only_a_member_that_is_not_stuck_yet() {
    let stages = Stages { receive: Some(0), ..Stages::default() };
    for (tick_count, is_behind) in [(19, false), (21, true)] {
        let mut member = Member::new(follower());
        member.run(tick_count, &stages, &[HealthReport { commit: Some(LogIndex(9)), ..PROMPT }]);
        assert!(member.health.is_behind(&member.shared.raft));
        member.run(1, &stages, &[PROMPT]);
        assert_eq!(member.health.is_behind(&member.shared.raft), is_behind, "after {tick_count} ticks");
    }
}

#[test]
fn member_calls_its_clients_back_only_when_it_has_caught_up() {
    for (commit, is_behind) in [(0, false), (9, true)] {
        let mut member = Member::new(follower());
        let reports = [HealthReport { commit: Some(LogIndex(commit)), ..PROMPT }];
        member.run(21, &hung_writes(), &reports);
        member.run(1, &Stages::default(), &reports);
        assert_eq!(member.health.condition(), Condition::Slow);
        assert_eq!(member.health.shedding().is_some(), is_behind);
    }
}

#[test]
fn closed_member_sheds_if_its_installation_stands_still_and_goes_on_when_it_is_reopened() {
    for (report, is_disk_full, cause) in [
        (PROMPT, false, Some(StuckCause::DiskWrites)),
        (PROMPT, true, Some(StuckCause::DiskFull)),
        (ALONE, false, None),
    ] {
        let mut old = Member::new(follower());
        old.run(1, &Stages::default(), &[report]);
        let mut tick_closed = |step_count, is_disk_full| {
            old.millis += 100;
            let install = InstallProgress { step_count, is_disk_full };
            old.health.tick_closed(old.clock.at(old.millis), install, &old.shared);
            old.health.shedding()
        };
        assert_eq!((0..40).find_map(|tick| tick_closed(tick / 20, false)), None);
        assert_eq!(tick_closed(1, is_disk_full), cause);

        let mut new = Member::new(follower());
        new.health.inherit(new.clock.at(0), &mut old.health);
        new.run(10, &Stages::default(), &[]);
        assert_eq!(new.health.shedding(), cause, "the peers have not connected yet");
        new.run(10, &Stages::default(), &[HealthReport { commit: Some(LogIndex(9)), ..report }]);
        assert_eq!(new.health.shedding(), cause, "the cluster has moved on");
    }
}

#[test]
fn full_leader_serves_and_transfers_after_an_election_timeout() {
    let full = Stages { is_disk_full: true, ..Stages::default() };
    let mut member = Member::new(leader());
    member.run(10, &full, &[PROMPT, PROMPT]);
    assert_eq!((member.health.shedding(), member.transferee()), (None, None));
    member.run(1, &full, &[PROMPT, PROMPT]);
    assert_eq!(member.transferee(), Some(MemberId(2)));
}

#[test]
fn full_member_serves_during_the_alarm_unless_entries_wait() {
    let mut member = Member::new(follower());
    member.shared.store.set_alarm(MemberId(2), AlarmKind::NoSpace, true).unwrap();
    member.run(100, &Stages { is_disk_full: true, ..Stages::default() }, &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), None);
    member.run(21, &Stages { is_disk_full: true, ..hung_writes() }, &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), Some(StuckCause::DiskFull));
}

#[test]
fn leader_steps_down_if_its_transfer_does_not_complete() {
    let mut member = Member::new(leader());
    member.run(25, &hung_writes(), &[PROMPT, PROMPT]);
    assert_eq!(member.transferee(), Some(MemberId(2)));
    member.run(1, &hung_writes(), &[PROMPT, PROMPT]);
    assert!(!member.shared.raft.is_leader());
    assert!(member.take_messages(3).contains(&HealthBody::Resigned));
}

#[test]
fn leader_whose_entries_do_not_arrive_steps_down_and_distrusts_its_link() {
    let stalled = |id| FollowerStage { id: MemberId(id), replicate: Some(0), is_not_forwarding: false };
    let stages = Stages { followers: Some(vec![stalled(2), stalled(3)]), ..Stages::default() };
    let mut member = Member::new(leader());
    member.run(21, &stages, &[PROMPT, PROMPT]);
    assert!(!member.shared.raft.is_leader());
    member.run(1, &Stages::default(), &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), Some(StuckCause::NotForwarding));
}

#[test]
fn leader_whose_transfer_has_failed_distrusts_its_link_after_its_disk_has_recovered() {
    let mut member = Member::new(leader());
    member.run(26, &hung_writes(), &[PROMPT, PROMPT]);
    member.run(1, &Stages::default(), &[PROMPT, PROMPT]);
    assert_eq!(member.health.shedding(), Some(StuckCause::NotForwarding));
}

#[test]
fn broken_uplink_outlasts_the_installation_of_a_snapshot() {
    let (mut old, mut new) = (Member::new(follower()), Member::new(follower()));
    old.run(26, &Stages { forward: Some(0), ..Stages::default() }, &[PROMPT, PROMPT]);
    new.health.inherit(new.clock.at(0), &mut old.health);
    new.run(1, &Stages::default(), &[PROMPT, PROMPT]);
    assert_eq!(new.health.condition().stuck(), Some(StuckCause::NotForwarding));
}

#[test]
fn leader_with_one_follower_transfers_only_if_it_can_still_store_entries() {
    let hung_reads = Stages { apply: Some(0), ..Stages::default() };
    for (stages, transferee) in [(hung_writes(), None), (hung_reads, Some(MemberId(2)))] {
        let mut member = Member::new(leader());
        member.run(100, &stages, &[ALONE]);
        assert!(member.shared.raft.is_leader());
        assert_eq!((member.transferee(), member.health.shedding()), (transferee, None));
    }
}

#[test]
fn stuck_member_campaigns_last_unless_no_other_voter_is_better() {
    let stuck = HealthReport { condition: Condition::Stuck(StuckCause::DiskFull), ..ALONE };
    let deaf = HealthReport { hears_recipient: false, ..ALONE };
    for (report, expected) in [(PROMPT, 30..40), (ALONE, 30..40), (stuck, 10..20), (deaf, 10..20)] {
        let mut member = Member::new(follower());
        member.run(21, &hung_writes(), &[report, report]);
        let raft = &mut member.shared.raft;
        let campaigns = |_: &u32| {
            raft.tick();
            raft.role() != raft::Role::Follower
        };
        let tick = (1..100).find(campaigns).unwrap();
        assert!(expected.contains(&tick), "campaigned at tick {tick} after {report:?}");
    }
}

#[test]
fn report_names_the_majority_without_its_recipient() {
    let full = HealthReport { condition: Condition::Stuck(StuckCause::DiskFull), ..PROMPT };
    let cases = [
        (vec![full, PROMPT], Majority::Prompt),
        (vec![full, SLOW], Majority::Slow),
        (vec![PROMPT, full], Majority::Absent),
        (vec![PROMPT], Majority::Absent),
    ];
    for (reports, expected) in cases {
        let mut member = Member::new(follower());
        member.run(1, &Stages::default(), &reports);
        assert_eq!(
            member.take_messages(2),
            [HealthBody::Report(HealthReport { majority: expected, ..PROMPT })]
        );
        member.run(10, &Stages::default(), &reports);
        assert_eq!(member.take_messages(2).len(), 2, "reports are repeated twice per election timeout");
    }
}

#[test]
fn only_more_than_the_header_of_a_message_counts_as_progress() {
    for (received_bytes, is_receiving) in [(LARGE_MESSAGE_BYTES - 1, false), (LARGE_MESSAGE_BYTES, true)] {
        let mut member = Member::new(follower());
        let Member { health, shared, .. } = &mut member;
        HealthHandle { health, shared }.on_partial_message(MemberId(2), received_bytes);
        member.run(1, &Stages::default(), &[PROMPT, PROMPT]);
        assert_eq!(member.take_messages(2), [HealthBody::Report(HealthReport { is_receiving, ..PROMPT })]);
    }
}

#[test]
fn writes_of_the_history_count_as_progress_and_its_reads_do_not() {
    let Member { mut health, shared, .. } = Member::new(follower());
    health.on_disk(token_of(Owner::History), &Ok(Output::Data(bytes::Bytes::new())), &shared);
    assert_eq!(health.history_write_count, 0);
    health.on_disk(token_of(Owner::History), &Ok(Output::Done), &shared);
    assert_eq!(health.history_write_count, 1);
}

#[test]
fn start_of_a_snapshot_is_no_progress_for_a_member_at_which_entries_do_not_arrive() {
    for (tick_count, counts) in [(20, true), (21, false)] {
        let mut member = Member::new(follower());
        member.run(tick_count, &Stages { receive: Some(0), ..Stages::default() }, &[PROMPT, PROMPT]);
        member.health.on_snapshot_chunk(MemberId(2), &member.shared);
        member.health.on_disk(token_of(Owner::Incoming), &Ok(Output::Done), &member.shared);
        assert_eq!(member.health.receive_count > 0, counts, "after {tick_count} ticks");
    }
}

#[test]
fn follower_is_receiving_while_its_wal_works_on_entries() {
    let Member { mut health, mut shared, .. } = Member::new(follower());
    let (term, index) = (raft::Term(9), shared.raft.last_index());
    let payload = raft::Payload::Append {
        prev_index: index,
        prev_term: shared.raft.term_at(index).unwrap(),
        entries: vec![raft::Entry {
            term,
            index: index.next(),
            kind: raft::EntryKind::Normal,
            data: "x".into(),
        }],
        commit: LogIndex(0),
        round: Default::default(),
    };
    shared.raft.step(raft::Message { from: MemberId(2), to: MemberId(1), term, payload }).unwrap();
    health.tick_wal(&shared);
    assert_eq!(health.receive_count, 0);
    health.on_disk(token_of(Owner::Wal), &Ok(Output::Done), &shared);
    health.tick_wal(&shared);
    health.tick_wal(&shared);
    assert_eq!(health.receive_count, 1);
}

#[test]
fn long_installation_keeps_the_clients_only_if_no_majority_can_serve_them() {
    for (report, expected) in [(PROMPT, Some((40, StuckCause::Installing))), (ALONE, None)] {
        let mut member = Member::new(follower());
        member.run(1, &Stages::default(), &[report]);
        let shed = (0..200).find_map(|step_count| {
            let install = InstallProgress { step_count, is_disk_full: false };
            member.health.tick_closed(member.clock.at(100 * step_count), install, &member.shared);
            member.health.shedding().map(|cause| (step_count, cause))
        });
        assert_eq!((shed, member.health.condition().stuck()), (expected, None));
    }
}

#[test]
fn follower_whose_wal_waits_sheds_only_while_it_does_not_keep_up() {
    for (is_disk_full, cause) in [(false, StuckCause::DiskWrites), (true, StuckCause::DiskFull)] {
        let mut member = Member::new(follower());
        let mut run = |count, unpublished| {
            member.run(count, &Stages { is_disk_full, unpublished, ..hung_writes() }, &[PROMPT, PROMPT]);
            assert_eq!(member.health.condition(), Condition::Stuck(cause));
            assert_eq!(member.health.optional_read_wait().is_zero(), member.health.shedding().is_some());
            member.health.shedding()
        };
        assert_eq!(run(30, 0..0), None);
        assert_eq!((0..600).find_map(|index| run(1, index..index + 1)), None);
        assert_eq!(
            (600..700).position(|index| run(1, index..700).is_some()),
            Some(4),
            "a trickle is too little"
        );
        assert_eq!([run(10, 700..700), run(5, 700..701), run(19, 701..701)], [Some(cause); 3]);
        assert_eq!(run(1, 701..701), None);
    }
}

#[test]
fn full_member_sheds_before_the_window_of_its_leader_is_full() {
    for (is_disk_full, expected) in [(false, None), (true, Some(StuckCause::DiskFull))] {
        let mut member = Member::new(follower());
        member.shared.config.raft.inflight_bytes_max = 2000;
        let entry = storage::wal::Entry { term: 1, index: 1, kind: 0, data: vec![0; 1001].into() };
        member.shared.log.wal_mut().push_entries(1, &[entry]);
        member.run(30, &Stages { is_disk_full, unpublished: 0..0, ..hung_writes() }, &[PROMPT, PROMPT]);
        assert_eq!(member.health.shedding(), expected);
    }
}

#[test]
fn member_whose_wal_waits_sheds_if_it_leads_or_has_another_fault() {
    let current = || Stages { unpublished: 0..0, ..hung_writes() };
    for stages in [
        Stages { followers: Some(Vec::new()), ..current() },
        Stages { history: Some(0), ..current() },
        Stages { loads: Some(0), ..current() },
        Stages { forward: Some(0), ..current() },
    ] {
        let mut member = Member::new(follower());
        member.run(21, &stages, &[PROMPT, PROMPT]);
        assert_eq!(member.health.shedding(), Some(StuckCause::DiskWrites), "{stages:?}");
    }
}

#[test]
fn optional_read_waits_for_an_election_only_if_enough_voters_are_heard() {
    let mut member = Member::new(follower());
    for (tick_count, reports, millis) in [(5, &[][..], 1500), (50, &[ALONE], 2000), (35, &[], 0)] {
        member.run(tick_count, &Stages::default(), reports);
        assert_eq!(member.health.optional_read_wait(), Duration::from_millis(millis));
    }
}

#[test]
fn commit_index_of_a_diverged_member_is_not_waited_for() {
    let [sound, diverged] = [0, 600].map(|commit| HealthReport { commit: Some(LogIndex(commit)), ..PROMPT });
    let mut member = Member::new(leader());
    member.run(1, &Stages::default(), &[sound, diverged]);
    assert!(!member.health.is_behind(&member.shared.raft));

    let mut member = Member::new(follower());
    let (commit, match_index, match_term, round) = Default::default();
    let payload = raft::Payload::Heartbeat { commit, match_index, match_term, round };
    let heartbeat = raft::Message { from: MemberId(2), to: MemberId(1), term: raft::Term(2), payload };
    member.shared.raft.step(heartbeat).unwrap();
    member.run(1, &Stages::default(), &[sound, diverged]);
    member.run(20, &Stages::default(), &[sound]);
    assert_eq!(member.health.reports.highest_commit(), LogIndex(0));
}
