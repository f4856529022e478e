//! Tests of the rules that precede the addition of a joiner. The simulator runs whole joins.

use super::*;
use crate::membership::record::MemberRow;
use crate::replica::message::{HealthBody, Message};
use crate::replica::tests::fixtures::{Clock, config, leader, peers, shared_state};

/// Member 1, which leads the voters `m1`, `m2` and a third.
struct Leader {
    clock: Clock,
    millis: u64,
    joins: Joins,
    peers: Peers,
    shared: SharedState,
}

impl Leader {
    fn new(third_name: &str, learner: Option<MemberId>) -> Leader {
        let clock = Clock::new();
        let mut shared = shared_state(config(), leader(), clock.at(0));
        let voters = [(1, "m1"), (2, "m2"), (3, third_name)].map(|(id, name)| Member {
            id: MemberId(id),
            name: name.into(),
            peer_urls: vec![format!("http://peer:{id}")],
            ..Member::default()
        });
        let learner = learner.map(|id| Member { id, is_learner: true, ..Member::default() });
        let rows = voters.into_iter().chain(learner).map(MemberRow::Member).collect();
        shared.store.set_members(ClusterMembers::from_rows(rows));
        Leader { peers: peers(clock.at(0), &[2, 3]), clock, millis: 0, joins: Joins::default(), shared }
    }

    /// Lets `seconds` pass in which the leader runs, and hears the members in `heard`.
    fn run(&mut self, seconds: u64, heard: &[u64]) {
        for _ in 0..2 * seconds {
            self.millis += 500;
            let now = self.clock.at(self.millis);
            for &from in heard {
                self.peers
                    .on_message(now, &Message::SnapshotRequest { from: MemberId(from), to: MemberId(1) });
            }
            self.joins.tick(now, &self.shared, self.peers.liveness());
        }
    }

    fn ask(&mut self, name: &str, age_seconds: u64) -> Result<JoinChange, JoinStep> {
        let (peer_urls, age) = (vec!["http://new:1".to_owned()], Duration::from_secs(age_seconds));
        let request = JoinRequest { name: name.into(), peer_urls, age, ..JoinRequest::default() };
        self.joins.next_change(self.clock.at(self.millis), &request, &self.shared, &self.peers)
    }

    fn awaits_silence(&mut self) -> bool {
        matches!(self.ask("m3", 0), Err(JoinStep::AwaitsSilence { old: MemberId(3), .. }))
    }
}

#[test]
fn only_the_sole_holder_of_a_real_name_is_replaced() {
    for (name, is_replaced) in [("m3", true), ("default", false), ("m2", false)] {
        let mut leader = Leader::new(name, None);
        leader.run(31, &[2]);
        let JoinChange { change: MemberChange::Add(added), is_exempt } = leader.ask(name, 0).unwrap() else {
            panic!("{name} is not added")
        };
        assert!(is_joining(&added));
        assert_eq!(is_exempt, is_replaced, "{name}");
    }
}

#[test]
fn silence_counts_only_while_the_leader_runs_and_hears_a_quorum() {
    let breaks: [fn(&mut Leader); 2] = [|leader| leader.run(2, &[]), |leader| leader.millis += 60_000];
    for interrupt in breaks {
        let mut leader = Leader::new("m3", None);
        leader.run(29, &[2]);
        assert!(leader.awaits_silence());
        interrupt(&mut leader);
        leader.run(29, &[2]);
        assert!(leader.awaits_silence());
        leader.run(2, &[2]);
        assert!(leader.ask("m3", 0).is_ok());
    }
}

#[test]
fn any_message_of_the_old_member_during_the_join_is_a_conflict() {
    let mut leader = Leader::new("m3", None);
    leader.run(40, &[2]);
    let message = Message::Health { from: MemberId(3), to: MemberId(1), body: HealthBody::Probe };
    leader.peers.on_message(leader.clock.at(leader.millis), &message);
    leader.run(5, &[2]);
    assert_eq!(leader.ask("m3", 10), Err(JoinStep::Conflict { old: MemberId(3) }));
    assert!(leader.awaits_silence(), "a join that has begun since then waits");
    assert_eq!(leader.ask("m1", 10), Err(JoinStep::Conflict { old: MemberId(1) }));
}

#[test]
fn silent_learner_yields_only_if_a_join_has_added_it() {
    let learner = id::of_joiner(&["http://other:1".to_owned()], 7);
    let mut leader = Leader::new("m3", Some(learner));
    leader.run(29, &[2, 3]);
    assert_eq!(leader.ask("m4", 0), Err(JoinStep::AwaitsTurn { learner }));
    leader.run(2, &[2, 3]);
    assert_eq!(leader.ask("m4", 0), Ok(MemberChange::Remove(learner).into()));

    let mut leader = Leader::new("m3", Some(MemberId(9)));
    leader.run(60, &[2, 3]);
    assert_eq!(leader.ask("m4", 0), Err(JoinStep::TooManyLearners));
}
