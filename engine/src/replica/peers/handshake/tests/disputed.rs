//! Tests of a new cluster that is dialled by a member with the data of an earlier one.

use super::*;
use crate::replica::Notice;

const CLAIMANT: MemberId = MemberId(3);
const CLAIMANT_IDS: Listing = Listing { cluster: 0xc1, member: CLAIMANT };
const DAY_SECONDS: u64 = 24 * 3600;

impl TestCluster {
    /// Lets members 1 and 2 found a cluster without member 3. Member 1 is the leader.
    fn founded_by_two() -> TestCluster {
        let mut cluster = TestCluster::launch([OLD; 3]);
        cluster.kill(CLAIMANT);
        cluster.settle();
        cluster
    }

    fn dial(&mut self, listener: u64, dialer: Listing, peer_urls: &[String], state: PeerState) {
        let now = self.now;
        self.replica(MemberId(listener)).peers_mut().on_hello(now, dialer, peer_urls, &state);
    }

    fn claim(&mut self, listener: u64) {
        self.dial(listener, CLAIMANT_IDS, &[], peer_of(8));
    }

    fn claimants(&self) -> Vec<Option<MemberId>> {
        self.running.values().map(|replica| replica.status().claimant).collect()
    }

    /// Restarts members 1 and 2 with clocks that are `seconds` ahead of those at the launch.
    fn restart_at(&mut self, seconds: i64) {
        self.clock = WallClock { at: self.now, unix_seconds: LAUNCHED_AT.saturating_add_signed(seconds) };
        [1, 2].into_iter().for_each(|id| self.start(MemberId(id), OLD).unwrap());
        self.settle();
    }

    /// Returns the notices of member 1, apart from the comparison of equal data that follows each start.
    fn take_notices(&mut self) -> Vec<Notice> {
        let replica = self.replica(MemberId(1));
        let is_routine = |notice: &Notice| matches!(notice, Notice::DataCompared { is_equal: true, .. });
        std::iter::from_fn(|| replica.poll_notice()).filter(|notice| !is_routine(notice)).collect()
    }
}

#[test]
fn claim_at_any_member_counts_at_once_reaches_the_others_and_outlasts_restarts_and_the_first_day() {
    for listener in [1, 2] {
        let mut cluster = TestCluster::founded_by_two();
        cluster.claim(listener);
        assert_eq!(cluster.claimants(), [1, 2].map(|id| (id == listener).then_some(CLAIMANT)));
        cluster.settle();
        assert_eq!(cluster.claimants(), [Some(CLAIMANT); 2]);
        cluster.restart_at(2 * DAY_SECONDS as i64);
        assert_eq!(cluster.claimants(), [Some(CLAIMANT); 2]);
    }
}

#[test]
fn claim_counts_even_if_it_precedes_the_founding() {
    let mut cluster = TestCluster::launch([OLD; 3]);
    cluster.kill(CLAIMANT);
    cluster.claim(2);
    assert_eq!(cluster.claimants(), [None; 2]);
    cluster.settle();
    assert_eq!(cluster.claimants(), [Some(CLAIMANT); 2]);
}

#[test]
fn claim_counts_only_within_a_day_of_the_bootstrap() {
    let day = DAY_SECONDS as i64;
    for (seconds, counts) in [(day - 60, true), (day, false), (-60, true), (-1000 * day, false)] {
        let mut cluster = TestCluster::founded_by_two();
        cluster.restart_at(seconds);
        cluster.claim(2);
        cluster.settle();
        assert_eq!(cluster.claimants(), [counts.then_some(CLAIMANT); 2], "after {seconds} s");
    }
}

#[test]
fn only_an_initial_member_that_expects_data_of_another_founding_is_a_claimant() {
    let (other_ids, urls) = (Listing { cluster: 0xc2, member: MemberId(13) }, member(CLAIMANT).peer_urls);
    let unaware = PeerState { receiver_has_run: false, ..peer_of(8) };
    for (dialer, urls, state, counts) in [
        (other_ids, &urls[..], peer_of(8), true),
        (CLAIMANT_IDS, &[], PeerState { is_restored: true, ..unaware }, true),
        (CLAIMANT_IDS, &[], unaware, false),
        (CLAIMANT_IDS, &[], peer_of(0), false),
        // This is the cluster's own founding.
        (CLAIMANT_IDS, &[], peer_of(101), false),
        (other_ids, &[], peer_of(8), false),
        (Listing { cluster: 0xc2, ..CLAIMANT_IDS }, &[], peer_of(8), false),
        (Listing { member: MemberId(2), ..CLAIMANT_IDS }, &[], peer_of(8), false),
    ] {
        let mut cluster = TestCluster::founded_by_two();
        cluster.dial(1, dialer, urls, state);
        cluster.settle();
        assert_eq!(cluster.claimants(), [counts.then_some(CLAIMANT); 2], "{dialer:?} {urls:?} {state:?}");
    }
}

#[test]
fn removal_ends_the_dispute_even_if_the_url_is_added_again() {
    let mut cluster = TestCluster::founded_by_two();
    cluster.claim(1);
    cluster.settle();
    cluster.change_member(MemberChange::Remove(CLAIMANT)).unwrap();
    assert_eq!(cluster.claimants()[0], None);
    let successor = Member { id: MemberId(4), ..member(CLAIMANT) };
    cluster.change_member(MemberChange::Add(successor.clone())).unwrap();
    cluster.dial(1, CLAIMANT_IDS, &successor.peer_urls, peer_of(8));
    cluster.settle();
    assert_eq!(cluster.claimants(), [None; 2]);
    assert_eq!(cluster.take_notices(), [Notice::DisputeEnded]);
    assert!(cluster.attributes().iter().all(|attributes| attributes.claimant.is_none()));
}

#[test]
fn claimant_that_has_joined_never_counts_again() {
    let mut cluster = TestCluster::founded_by_two();
    cluster.claim(2);
    cluster.settle();
    assert_eq!(cluster.take_notices(), [Notice::Disputed(CLAIMANT)]);
    cluster.start(CLAIMANT, OLD).unwrap();
    cluster.run_until(TestCluster::has_registered);
    cluster.claim(1);
    assert_eq!(cluster.claimants(), [None; 3]);
}

#[test]
fn force_new_cluster_ends_the_dispute() {
    let mut cluster = TestCluster::founded_by_two();
    cluster.claim(1);
    cluster.settle();
    [1, 2].into_iter().for_each(|id| cluster.kill(MemberId(id)));
    let config = cluster.config(MemberId(1), OLD);
    force_new_cluster(config, cluster.disks.get_mut(&MemberId(1)).unwrap(), 1 << 60, cluster.now).unwrap();
    cluster.start(MemberId(1), OLD).unwrap();
    cluster.claim(1);
    cluster.settle();
    assert_eq!(cluster.claimants(), [None]);
}
