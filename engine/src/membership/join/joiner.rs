//! The joiner's side of a join: which member to ask next, and what follows from its reply.
//!
//! The joiner asks in *rounds*. A round begins with the last leader, goes on with the configured URLs and the members
//! that the replies name, and ends at the first leader.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use super::{JoinRequest, JoinResponse, JoinStep};
use crate::types::{Member, MemberId};

/// The pause between two requests to a leader. A learner has caught up when it lags by less than this.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The pause after a round that has found no leader.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a round in which a member has declined. Each refusal costs a line in the audit log.
const DECLINE_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of URLs that one round asks. It leaves out the others.
const ROUND_URLS_MAX: usize = 64;

/// The reason why a member takes no part in joins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinDecline {
    /// The member's release is too old.
    Unsupported,
    /// The member's clients need credentials, and the joiner has shown none.
    Unauthenticated,
}

/// The outcome of one [`JoinRequest`].
#[derive(Clone, Debug)]
pub enum JoinReply {
    /// The member has responded.
    Response(JoinResponse),
    /// The member has declined the request, and has only told its view of the cluster.
    Declined {
        /// The reason.
        reason: JoinDecline,
        /// The ID of its cluster.
        cluster: u64,
        /// The members that it knows.
        members: Vec<Member>,
    },
    /// The request or its response was lost.
    Failed,
}

/// The result of a round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum JoinStatus {
    /// No member of the joiner's cluster has replied.
    NoReply,
    /// The members that have replied do not lead.
    NoLeader,
    /// No leader has responded, and a member has declined.
    Declined(JoinDecline),
    /// The leader has responded.
    Step(JoinStep),
}

/// The next thing that the driver of a [`Joiner`] does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JoinAction {
    /// It sends the next request at once.
    Ask,
    /// It reports the status, and sends the next request after the pause.
    Pause(JoinStatus, Duration),
    /// It creates the data directory, opens the replica, and then goes on asking.
    Start {
        /// The ID of the cluster.
        cluster: u64,
        /// The joiner's entry in the membership. If that has registered, the joiner has lost its data.
        local: Member,
        /// The other members.
        others: Vec<Member>,
    },
    /// It sends no further request.
    End(JoinStatus),
}

/// A peer URL to ask.
#[derive(Clone, Debug)]
struct Contact {
    url: String,
    /// The cluster whose member list has the URL. The address may since have gone to another, which must not be joined.
    cluster: Option<u64>,
}

/// The state of one round.
#[derive(Debug, Default)]
struct Round {
    /// The first contact is the one that is being asked.
    queue: VecDeque<Contact>,
    asked: BTreeSet<String>,
    has_response: bool,
    decline: Option<JoinDecline>,
    /// The start that needs no leader, if a reply has allowed one.
    start: Option<JoinAction>,
}

/// The state machine of a host that joins. Its driver alternates between [`Joiner::request`] and [`Joiner::on_reply`].
#[derive(Debug)]
pub struct Joiner {
    name: String,
    peer_urls: Vec<String>,
    configured: Vec<String>,
    /// The IDs of the cluster and of the member, once the joiner has a data directory.
    ids: Option<(u64, MemberId)>,
    leader: Option<Contact>,
    /// The URLs of the members that were last reported.
    known: Vec<Contact>,
    first_response_at: Option<Instant>,
    round: Round,
}

impl Joiner {
    /// Creates the joiner with `name` and `peer_urls`, which first asks at the `configured` peer URLs.
    ///
    /// # Panics
    ///
    /// Panics if `configured` is empty.
    pub fn new(name: String, peer_urls: Vec<String>, configured: Vec<String>) -> Joiner {
        assert!(!configured.is_empty(), "{name} has no member to ask");
        let (ids, leader, known, first_response_at, round) = Default::default();
        Joiner { name, peer_urls, configured, ids, leader, known, first_response_at, round }
    }

    /// Tells the joiner the IDs in its data directory, and the `members` in its store. Those remain to be asked when the
    /// configured ones are gone.
    pub fn on_started<'a>(&mut self, cluster: u64, id: MemberId, members: impl Iterator<Item = &'a Member>) {
        self.ids = Some((cluster, id));
        if self.known.is_empty() {
            self.known = self.contacts(cluster, members);
        }
    }

    /// Returns the next request, and the peer URL to send it to.
    pub fn request(&mut self, now: Instant) -> (String, JoinRequest) {
        if self.round.queue.is_empty() {
            let configured = self.configured.iter().map(|url| Contact { url: url.clone(), cluster: None });
            self.round.queue = self.leader.take().into_iter().chain(configured).collect();
            self.round.queue.extend(self.known.iter().cloned());
        }
        let contact = &self.round.queue[0];
        let request = JoinRequest {
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            cluster: self.expected_cluster(contact),
            member: self.member(),
            age: self.first_response_at.map_or(Duration::ZERO, |at| now.saturating_duration_since(at)),
        };
        (contact.url.clone(), request)
    }

    /// Handles the outcome of the last request.
    ///
    /// # Panics
    ///
    /// Panics unless a call of [`Joiner::request`] precedes this one.
    pub fn on_reply(&mut self, now: Instant, reply: JoinReply) -> JoinAction {
        let contact = self.round.queue.pop_front().expect("a reply follows a request");
        self.round.asked.insert(contact.url.clone());
        let expected = self.expected_cluster(&contact);
        match reply {
            JoinReply::Failed | JoinReply::Response(JoinResponse { step: JoinStep::Unknown, .. }) => {}
            JoinReply::Declined { cluster, .. } if expected.is_some_and(|id| id != cluster) => {}
            // A voter that is being repaired needs nothing, and no voter becomes a learner again.
            JoinReply::Declined { members, .. } | JoinReply::Response(JoinResponse { members, .. })
                if members.iter().any(|member| !member.is_learner && Some(member.id) == self.member()) =>
            {
                return JoinAction::End(JoinStatus::Step(JoinStep::Voter));
            }
            JoinReply::Declined { reason, cluster, members } => {
                self.round.decline = Some(reason);
                // A member that the cluster lists already needs no change of the membership.
                self.allow_start(cluster, &members, |_| true);
                self.learn(cluster, &members, MemberId(0));
            }
            JoinReply::Response(JoinResponse { cluster, members, step: JoinStep::NotLeader { leader } }) => {
                self.round.has_response = true;
                // The election may need a voter that was added by hand. Any other start waits for the leader, because
                // this member may not know yet that the listed ID has been removed.
                self.allow_start(cluster, &members, |local| !local.is_learner && !local.has_registered());
                self.learn(cluster, &members, leader);
            }
            JoinReply::Response(response) => return self.on_leader_response(now, contact.url, &response),
        }
        let Round { queue, asked, .. } = &mut self.round;
        queue.retain(|contact| !asked.contains(&contact.url));
        queue.truncate(ROUND_URLS_MAX.saturating_sub(asked.len()));
        if queue.is_empty() { self.end_round_without_leader() } else { JoinAction::Ask }
    }

    fn on_leader_response(&mut self, now: Instant, url: String, response: &JoinResponse) -> JoinAction {
        let JoinResponse { cluster, ref members, step } = *response;
        self.round = Round::default();
        self.leader = Some(Contact { url, cluster: Some(cluster) });
        self.known = self.contacts(cluster, members.iter());
        self.first_response_at.get_or_insert(now);
        let pause = JoinAction::Pause(JoinStatus::Step(step), POLL_INTERVAL);
        match step {
            JoinStep::Listed { member } => {
                self.start(cluster, members, |local| local.id == member).unwrap_or(pause)
            }
            JoinStep::Voter | JoinStep::Conflict { .. } | JoinStep::Removed => {
                JoinAction::End(JoinStatus::Step(step))
            }
            _ => pause,
        }
    }

    fn end_round_without_leader(&mut self) -> JoinAction {
        let Round { has_response, decline, start, .. } = std::mem::take(&mut self.round);
        start.unwrap_or(match decline {
            // During an upgrade, a member that has responded may become the leader.
            Some(reason) if !has_response && self.ids.is_none() => {
                JoinAction::End(JoinStatus::Declined(reason))
            }
            Some(reason) => JoinAction::Pause(JoinStatus::Declined(reason), DECLINE_INTERVAL),
            None if has_response => JoinAction::Pause(JoinStatus::NoLeader, ROUND_INTERVAL),
            None => JoinAction::Pause(JoinStatus::NoReply, ROUND_INTERVAL),
        })
    }

    /// Lets this round end with a start, if `members` lists the joiner's URL with an entry that `is_eligible`.
    fn allow_start(&mut self, cluster: u64, members: &[Member], is_eligible: impl Fn(&Member) -> bool) {
        // An initial member would complete a founding if none had run before it.
        if self.round.start.is_none() && members.iter().any(Member::has_registered) {
            self.round.start =
                self.start(cluster, members, |member| self.is_local(member) && is_eligible(member));
        }
    }

    fn start(
        &self,
        cluster: u64,
        members: &[Member],
        is_local: impl Fn(&Member) -> bool,
    ) -> Option<JoinAction> {
        let local = members.iter().find(|member| self.ids.is_none() && is_local(member))?.clone();
        let others = members.iter().filter(|member| member.id != local.id).cloned().collect();
        Some(JoinAction::Start { cluster, local, others })
    }

    /// Adds `members` to this round, with the `leader` first.
    fn learn(&mut self, cluster: u64, members: &[Member], leader: MemberId) {
        for contact in self.contacts(cluster, members.iter().filter(|member| member.id == leader)) {
            self.round.queue.push_front(contact);
        }
        let contacts = self.contacts(cluster, members.iter());
        self.round.queue.extend(contacts);
    }

    fn contacts<'a>(&self, cluster: u64, members: impl Iterator<Item = &'a Member>) -> Vec<Contact> {
        let urls = members.filter(|member| !self.is_local(member)).flat_map(|member| &member.peer_urls);
        urls.take(ROUND_URLS_MAX).map(|url| Contact { url: url.clone(), cluster: Some(cluster) }).collect()
    }

    fn is_local(&self, member: &Member) -> bool {
        member.peer_urls.iter().any(|url| self.peer_urls.contains(url))
    }

    fn member(&self) -> Option<MemberId> {
        self.ids.map(|(_, member)| member)
    }

    fn expected_cluster(&self, contact: &Contact) -> Option<u64> {
        self.ids.map(|(cluster, _)| cluster).or(contact.cluster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: u64 = 0xc1;

    fn member(id: u64, has_registered: bool) -> Member {
        let client_urls = Vec::from_iter(has_registered.then(String::new));
        Member { id: MemberId(id), peer_urls: vec![id.to_string()], client_urls, ..Member::default() }
    }

    /// Runs a round of the joiner at the URL 9, which is configured with the URL 1. Returns the URLs that it has asked
    /// with the clusters that it has expected there, and the outcome.
    fn round(reply: impl Fn(&str) -> JoinReply) -> (Vec<(String, Option<u64>)>, JoinAction) {
        #[allow(clippy::disallowed_methods, reason = "the outcome does not depend on the time")]
        let now = Instant::now();
        let mut joiner = Joiner::new("new".into(), vec!["9".into()], vec!["1".into()]);
        let mut asked = Vec::new();
        loop {
            let (url, request) = joiner.request(now);
            let action = joiner.on_reply(now, reply(&url));
            asked.push((url, request.cluster));
            if action != JoinAction::Ask {
                return (asked, action);
            }
        }
    }

    fn response(members: &[Member], step: JoinStep) -> JoinReply {
        JoinReply::Response(JoinResponse { cluster: CLUSTER, members: members.to_vec(), step })
    }

    fn unsupported(members: &[Member]) -> JoinReply {
        JoinReply::Declined { reason: JoinDecline::Unsupported, cluster: CLUSTER, members: members.to_vec() }
    }

    #[test]
    fn joiner_follows_a_member_to_its_leader_and_expects_the_same_cluster_there() {
        let members = [1, 2, 3].map(|id| member(id, true));
        let (asked, action) = round(|url| match url {
            "3" => response(&members, JoinStep::Pending),
            _ => response(&members, JoinStep::NotLeader { leader: MemberId(3) }),
        });
        assert_eq!(asked, [("1".to_owned(), None), ("3".to_owned(), Some(CLUSTER))]);
        assert_eq!(action, JoinAction::Pause(JoinStatus::Step(JoinStep::Pending), POLL_INTERVAL));
    }

    #[test]
    fn joiner_gives_up_only_if_no_member_supports_joins() {
        let (members, status) =
            ([1, 2].map(|id| member(id, true)), JoinStatus::Declined(JoinDecline::Unsupported));
        assert_eq!(round(|_| unsupported(&members)).1, JoinAction::End(status));
        let upgrading = |url: &str| match url {
            "1" => unsupported(&members),
            _ => response(&members, JoinStep::NotLeader { leader: MemberId(1) }),
        };
        assert_eq!(round(upgrading).1, JoinAction::Pause(status, DECLINE_INTERVAL));
        assert_eq!(round(|_| JoinReply::Failed).1, JoinAction::Pause(JoinStatus::NoReply, ROUND_INTERVAL));
    }

    #[test]
    fn listed_joiner_starts_without_a_leader_only_where_it_has_to() {
        let starts = |reply: JoinReply| matches!(round(|_| reply.clone()).1, JoinAction::Start { .. });
        let leaderless = |members: &[Member]| response(members, JoinStep::NotLeader { leader: MemberId(0) });
        assert!(starts(unsupported(&[member(1, true), member(9, true)])), "an older release repairs it");
        assert!(starts(leaderless(&[member(1, true), member(9, false)])), "the election needs it");
        assert!(!starts(leaderless(&[member(1, true), member(9, true)])), "it may have been removed");
        assert!(!starts(leaderless(&[member(1, false), member(9, false)])), "it would found the cluster");
    }
}
