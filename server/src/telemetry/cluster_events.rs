//! Logs leader changes, alarms and membership changes.
//!
//! The replica does not log. After each event-loop iteration, [`ClusterEventLog`] compares its state with the
//! previous one and logs the differences. Messages and keys are copied from etcd (`node.go` of its Raft
//! library, `membership/cluster.go` and `apply/apply.go`), so that existing log searches and alerts keep
//! working.

use std::mem;

use engine::membership::ClusterMembers;
use engine::replica::Replica;
use engine::request::AlarmKind;
use engine::types::MemberId;

use super::logging::Logger;

/// Logs that the member `local_id` has started without its data. `peer` is the member whose handshake
/// revealed that, or `None` if bootstrap did.
pub(crate) fn log_data_loss(log: &Logger, local_id: MemberId, peer: Option<MemberId>) {
    let source = peer.map_or_else(|| "bootstrap".to_owned(), |peer| format!("peer {peer:x}"));
    log.warn(
        "this member has run before but its data is gone; it does not vote until the leader has repaired it, \
         which needs all other voting members to be running. To found a new cluster instead, stop its members and \
         move their data directories away, and either name other peer URLs in --initial-cluster or also stop all \
         members of the old one",
        &[("local-member-id", &format!("{local_id:x}")), ("detected-by", &source)],
    );
}

/// Logs that the member `local_id` has started empty, although the member `peer` was restored or imported.
pub(crate) fn log_missing_restore(log: &Logger, local_id: MemberId, peer: MemberId) {
    log.warn(
        "this member started empty, but another was restored from a snapshot or imported from etcd; it does not \
         vote until a leader has sent it that data. If fewer than a majority of the members have the data, stop \
         this member, move its data directory away, and restore the same snapshot on it",
        &[("local-member-id", &format!("{local_id:x}")), ("remote-peer-id", &format!("{peer:x}"))],
    );
}

/// The most recently observed cluster state, from which changes are logged.
#[derive(Debug)]
pub(crate) struct ClusterEventLog {
    log: Logger,
    member: MemberId,
    cluster: u64,
    leader: Option<MemberId>,
    alarms: Vec<(MemberId, AlarmKind)>,
    members: ClusterMembers,
    membership_changes: u64,
}

impl ClusterEventLog {
    /// Starts observing `replica`. Its current members are not logged as added, but alarms that are already
    /// active are logged by the first call of [`ClusterEventLog::observe`].
    pub(crate) fn new(log: Logger, replica: &Replica) -> ClusterEventLog {
        ClusterEventLog::with_members(
            log,
            replica.config().cluster,
            replica.member(),
            replica.members().clone(),
        )
    }

    fn with_members(log: Logger, cluster: u64, member: MemberId, members: ClusterMembers) -> ClusterEventLog {
        ClusterEventLog {
            log,
            member,
            cluster,
            leader: None,
            alarms: Vec::new(),
            members,
            membership_changes: 0,
        }
    }

    /// Logs what has changed since the previous call. Returns `true` if a new leader became known.
    pub(crate) fn observe(&mut self, replica: &Replica) -> bool {
        // This does not allocate unless an alarm is active.
        self.observe_alarms(replica.store().alarms().collect());
        if self.membership_changes != replica.membership().change_count() {
            self.membership_changes = replica.membership().change_count();
            self.observe_members(replica.members());
        }
        let raft = replica.raft();
        self.observe_leader(raft.leader(), raft.term().0)
    }

    /// Makes the next observation compare the members, because a new replica counts its changes from zero.
    pub(crate) fn on_replica_replaced(&mut self) {
        self.membership_changes = u64::MAX;
    }

    /// Returns `true` if there is a leader and it differs from the previous observation. etcd counts leader
    /// changes in the same way.
    fn observe_leader(&mut self, leader: Option<MemberId>, term: u64) -> bool {
        let local_id = self.member;
        let change = match (mem::replace(&mut self.leader, leader), leader) {
            (None, Some(next)) => format!("elected leader {next:x}"),
            (Some(last), Some(next)) if last != next => format!("changed leader from {last:x} to {next:x}"),
            (Some(last), None) => format!("lost leader {last:x}"),
            _ => return false,
        };
        let log = self.log.named("raft");
        if leader == Some(local_id) {
            log.info(&format!("{local_id:x} became leader at term {term}"), &[]);
        }
        log.info(&format!("raft.node: {local_id:x} {change} at term {term}"), &[]);
        leader.is_some()
    }

    fn observe_alarms(&mut self, alarms: Vec<(MemberId, AlarmKind)>) {
        let before = mem::replace(&mut self.alarms, alarms);
        let warn = |message: &str, (member, kind): &(MemberId, AlarmKind)| {
            self.log.warn(message, &[("alarm", &kind.name()), ("from", &format!("{member:x}"))]);
        };
        self.alarms.iter().filter(|alarm| !before.contains(alarm)).for_each(|new| warn("alarm raised", new));
        before
            .iter()
            .filter(|alarm| !self.alarms.contains(alarm))
            .for_each(|old| warn("alarm disarmed", old));
    }

    fn observe_members(&mut self, members: &ClusterMembers) {
        let before = mem::replace(&mut self.members, members.clone());
        let (cluster, local_id) = (format!("{:x}", self.cluster), format!("{:x}", self.member));
        let (old, new) = (before.attributes(), members.attributes());
        if let Some(founding) = new.founding_id().filter(|id| old.founding_id() != Some(*id)) {
            let founding = founding.to_string();
            self.log.info(
                "recorded the founding of the cluster",
                &[("cluster-id", &cluster), ("founding-id", &founding)],
            );
        }
        if new.version != old.version {
            let (from, to) = (u64::from(old.version.0), u64::from(new.version.0));
            self.log.info(
                "raised the Kontiki cluster version",
                &[("cluster-id", &cluster), ("from", &from), ("to", &to)],
            );
        }
        for member in members.members() {
            let id = format!("{:x}", member.id);
            match before.get(member.id) {
                None => self.log.info(
                    "added member",
                    &[
                        ("cluster-id", &cluster),
                        ("local-member-id", &local_id),
                        ("added-peer-id", &id),
                        ("added-peer-peer-urls", &member.peer_urls),
                        ("added-peer-is-learner", &member.is_learner),
                    ],
                ),
                Some(known) if known.is_learner && !member.is_learner => self.log.info(
                    "promote member",
                    &[("cluster-id", &cluster), ("local-member-id", &local_id), ("promoted-member-id", &id)],
                ),
                Some(_) => {}
            }
        }
        for member in before.members().filter(|member| members.get(member.id).is_none()) {
            self.log.info(
                "removed member",
                &[
                    ("cluster-id", &cluster),
                    ("local-member-id", &local_id),
                    ("removed-remote-peer-id", &format!("{:x}", member.id)),
                    ("removed-remote-peer-urls", &member.peer_urls),
                    ("removed-remote-peer-is-learner", &member.is_learner),
                ],
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::membership::MemberChange;
    use engine::types::Member;

    use super::*;
    use crate::telemetry::logging::{Format, Level, Options, Output};

    /// Runs `change` and returns the lines that it logged, each from the message text onwards.
    fn lines(change: impl FnOnce(&mut ClusterEventLog)) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = vec![Output::File(file.path().to_owned())];
        let log = Logger::open(&Options { level: Level::Info, format: Format::Json, outputs }).unwrap();
        change(&mut ClusterEventLog::with_members(
            log.clone(),
            0xc,
            MemberId(0xa),
            ClusterMembers::default(),
        ));
        log.flush();
        let text = std::fs::read_to_string(file.path()).unwrap();
        text.lines().map(|line| line.split_once(r#""msg":"#).expect(line).1.to_owned()).collect()
    }

    #[test]
    fn leader_changes_are_logged_with_etcds_messages() {
        let logged = lines(|events| {
            assert!(events.observe_leader(Some(MemberId(0xb)), 2));
            assert!(!events.observe_leader(Some(MemberId(0xb)), 2));
            assert!(!events.observe_leader(None, 3));
            assert!(!events.observe_leader(None, 4));
            assert!(events.observe_leader(Some(MemberId(0xa)), 4));
            assert!(events.observe_leader(Some(MemberId(0xb)), 5));
        });
        let expected = [
            r#""raft.node: a elected leader b at term 2"}"#,
            r#""raft.node: a lost leader b at term 3"}"#,
            r#""a became leader at term 4"}"#,
            r#""raft.node: a elected leader a at term 4"}"#,
            r#""raft.node: a changed leader from a to b at term 5"}"#,
        ];
        assert_eq!(logged, expected);
    }

    #[test]
    fn alarm_is_logged_once_when_raised_and_once_when_disarmed() {
        let (full, corrupt) = ((MemberId(0xb), AlarmKind::NoSpace), (MemberId(0xb), AlarmKind::Corrupt));
        let logged = lines(|events| {
            [vec![], vec![full], vec![full], vec![full, corrupt], vec![corrupt], vec![]]
                .into_iter()
                .for_each(|alarms| events.observe_alarms(alarms));
        });
        let expected = [
            r#""alarm raised","alarm":"NOSPACE","from":"b"}"#,
            r#""alarm raised","alarm":"CORRUPT","from":"b"}"#,
            r#""alarm disarmed","alarm":"NOSPACE","from":"b"}"#,
            r#""alarm disarmed","alarm":"CORRUPT","from":"b"}"#,
        ];
        assert_eq!(logged, expected);
    }

    #[test]
    fn added_promoted_and_removed_members_are_logged() {
        let peer_urls = vec![String::from("http://b:2380")];
        let learner = Member { id: MemberId(0xb), peer_urls, is_learner: true, ..Member::default() };
        let logged = lines(|events| {
            let name =
                MemberChange::Register { id: MemberId(0xb), name: "b".into(), client_urls: Vec::new() };
            let changes = [
                MemberChange::Add(learner),
                name,
                MemberChange::Promote(MemberId(0xb)),
                MemberChange::Remove(MemberId(0xb)),
            ];
            let mut members = ClusterMembers::default();
            for change in changes {
                members = members.with_change(&change);
                events.observe_members(&members);
            }
        });
        let expected = [
            r#""added member","cluster-id":"c","local-member-id":"a","added-peer-id":"b","added-peer-peer-urls":["http://b:2380"],"added-peer-is-learner":true}"#,
            r#""promote member","cluster-id":"c","local-member-id":"a","promoted-member-id":"b"}"#,
            r#""removed member","cluster-id":"c","local-member-id":"a","removed-remote-peer-id":"b","removed-remote-peer-urls":["http://b:2380"],"removed-remote-peer-is-learner":false}"#,
        ];
        assert_eq!(logged, expected);
    }
}
