//! Lines about what happened to the cluster: leaders that came and went, alarms, members, and a disk without room.
//!
//! The words and keys are etcd's (`node.go` of its raft, `membership/cluster.go`, `apply/apply.go`), so that searches and
//! alerts for them go on working. The replica logs nothing: after each turn this compares it with what was known before.

use std::mem;
use std::time::{Duration, Instant};

use engine::membership::Roster;
use engine::replica::Replica;
use engine::request::AlarmKind;

use crate::telemetry::logging::Logger;
use crate::telemetry::rate_limit::COMPLAINT_INTERVAL;

/// A disk has room again when nobody has waited for some for so long: an attempt may take seconds until it fails.
const ROOM_AFTER: Duration = Duration::from_secs(10);

/// What is known, and was said.
#[derive(Debug)]
pub struct News {
    log: Logger,
    member: u64,
    cluster: u64,
    leader: Option<u64>,
    alarms: Vec<(u64, AlarmKind)>,
    roster: Roster,
    roster_changes: u64,
    full_disk: Option<FullDisk>,
}

/// The disk has no room.
#[derive(Debug)]
struct FullDisk {
    since: Instant,
    /// Somebody waited for room then.
    seen: Instant,
    /// When it was said last.
    said: Option<Instant>,
}

impl News {
    /// Everything that changes after this is news: of `replica` as it was opened, only alarms are.
    pub fn new(log: Logger, replica: &Replica) -> News {
        News::of(log, replica.cluster(), replica.member(), replica.roster().clone())
    }

    fn of(log: Logger, cluster: u64, member: u64, roster: Roster) -> News {
        News {
            log,
            member,
            cluster,
            leader: None,
            alarms: Vec::new(),
            roster,
            roster_changes: 0,
            full_disk: None,
        }
    }

    /// Says what the last turn changed. True if it brought another leader.
    pub fn follow(&mut self, now: Instant, replica: &Replica) -> bool {
        // Without alarms this allocates nothing.
        self.follow_alarms(replica.store().alarms().collect());
        if self.roster_changes != replica.roster_changes() {
            self.roster_changes = replica.roster_changes();
            self.follow_roster(replica.roster());
        }
        self.follow_disk(now, replica.lacks_room());
        let raft = replica.raft();
        self.follow_leader(raft.leader().map(|leader| leader.0), raft.term().0)
    }

    /// Whether the disk has no room.
    pub fn is_disk_full(&self) -> bool {
        self.full_disk.is_some()
    }

    /// True for each leader that is known and was not the last: what etcd counts.
    fn follow_leader(&mut self, leader: Option<u64>, term: u64) -> bool {
        let own = self.member;
        let change = match (mem::replace(&mut self.leader, leader), leader) {
            (None, Some(next)) => format!("elected leader {next:x}"),
            (Some(last), Some(next)) if last != next => format!("changed leader from {last:x} to {next:x}"),
            (Some(last), None) => format!("lost leader {last:x}"),
            _ => return false,
        };
        let log = self.log.named("raft");
        if leader == Some(own) {
            log.info(&format!("{own:x} became leader at term {term}"), &[]);
        }
        log.info(&format!("raft.node: {own:x} {change} at term {term}"), &[]);
        leader.is_some()
    }

    fn follow_alarms(&mut self, alarms: Vec<(u64, AlarmKind)>) {
        let before = mem::replace(&mut self.alarms, alarms);
        let say = |what: &str, (member, kind): &(u64, AlarmKind)| {
            self.log.warn(what, &[("alarm", &kind.name()), ("from", &format!("{member:x}"))]);
        };
        self.alarms.iter().filter(|alarm| !before.contains(alarm)).for_each(|new| say("alarm raised", new));
        before.iter().filter(|alarm| !self.alarms.contains(alarm)).for_each(|old| say("alarm disarmed", old));
    }

    fn follow_roster(&mut self, roster: &Roster) {
        let before = mem::replace(&mut self.roster, roster.clone());
        let (cluster, own) = (format!("{:x}", self.cluster), format!("{:x}", self.member));
        for member in roster.members() {
            let id = format!("{:x}", member.id);
            match before.get(member.id) {
                None => self.log.info(
                    "added member",
                    &[
                        ("cluster-id", &cluster),
                        ("local-member-id", &own),
                        ("added-peer-id", &id),
                        ("added-peer-peer-urls", &member.peer_urls),
                        ("added-peer-is-learner", &member.is_learner),
                    ],
                ),
                Some(known) if known.is_learner && !member.is_learner => self.log.info(
                    "promote member",
                    &[("cluster-id", &cluster), ("local-member-id", &own), ("promoted-member-id", &id)],
                ),
                Some(_) => {}
            }
        }
        for member in before.members().filter(|member| roster.get(member.id).is_none()) {
            self.log.info(
                "removed member",
                &[
                    ("cluster-id", &cluster),
                    ("local-member-id", &own),
                    ("removed-remote-peer-id", &format!("{:x}", member.id)),
                    ("removed-remote-peer-urls", &member.peer_urls),
                    ("removed-remote-peer-is-learner", &member.is_learner),
                ],
            );
        }
    }

    /// One of several members without room raises no alarm, because that would stop the writes of all: this line and a
    /// gauge are all that tells of it.
    fn follow_disk(&mut self, now: Instant, lacks_room: bool) {
        let full = match &mut self.full_disk {
            Some(full) => full,
            None if lacks_room => self.full_disk.insert(FullDisk { since: now, seen: now, said: None }),
            None => return,
        };
        if lacks_room {
            full.seen = now;
            if full.said.is_none_or(|said| now >= said + COMPLAINT_INTERVAL) {
                full.said = Some(now);
                self.log.warn(
                    "the disk is full, and this member waits for room",
                    &[("local-member-id", &format!("{:x}", self.member)), ("full-for", &(now - full.since))],
                );
            }
        } else if now >= full.seen + ROOM_AFTER {
            self.log.info("the disk has room again", &[("was-full-for", &(full.seen - full.since))]);
            self.full_disk = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use engine::membership::MemberChange;
    use engine::types::Member;

    use super::*;
    use crate::telemetry::logging::{Format, Level, Options, Output};

    /// What is logged of what `change` tells, each line as its message and all fields behind it.
    fn lines(change: impl FnOnce(&mut News)) -> Vec<String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = vec![Output::File(file.path().to_owned())];
        let log = Logger::open(&Options { level: Level::Info, format: Format::Json, outputs }).unwrap();
        change(&mut News::of(log.clone(), 0xc, 0xa, Roster::default()));
        log.flush();
        let text = std::fs::read_to_string(file.path()).unwrap();
        text.lines().map(|line| line.split_once(r#""msg":"#).expect(line).1.to_owned()).collect()
    }

    #[test]
    fn leaders_come_and_go_in_etcds_words() {
        let said = lines(|news| {
            assert!(news.follow_leader(Some(0xb), 2));
            assert!(!news.follow_leader(Some(0xb), 2));
            assert!(!news.follow_leader(None, 3));
            assert!(!news.follow_leader(None, 4));
            assert!(news.follow_leader(Some(0xa), 4));
            assert!(news.follow_leader(Some(0xb), 5));
        });
        let expected = [
            r#""raft.node: a elected leader b at term 2"}"#,
            r#""raft.node: a lost leader b at term 3"}"#,
            r#""a became leader at term 4"}"#,
            r#""raft.node: a elected leader a at term 4"}"#,
            r#""raft.node: a changed leader from a to b at term 5"}"#,
        ];
        assert_eq!(said, expected);
    }

    #[test]
    fn an_alarm_is_told_of_once_when_raised_and_once_when_disarmed() {
        let (full, corrupt) = ((0xb, AlarmKind::NoSpace), (0xb, AlarmKind::Corrupt));
        let said = lines(|news| {
            [vec![], vec![full], vec![full], vec![full, corrupt], vec![corrupt], vec![]]
                .into_iter()
                .for_each(|alarms| news.follow_alarms(alarms));
        });
        let expected = [
            r#""alarm raised","alarm":"NOSPACE","from":"b"}"#,
            r#""alarm raised","alarm":"CORRUPT","from":"b"}"#,
            r#""alarm disarmed","alarm":"NOSPACE","from":"b"}"#,
            r#""alarm disarmed","alarm":"CORRUPT","from":"b"}"#,
        ];
        assert_eq!(said, expected);
    }

    #[test]
    fn members_are_added_promoted_and_removed() {
        let peer_urls = vec![String::from("http://b:2380")];
        let learner = Member { id: 0xb, peer_urls, is_learner: true, ..Member::default() };
        let said = lines(|news| {
            let name = MemberChange::Publish { id: 0xb, name: "b".into(), client_urls: Vec::new() };
            let changes =
                [MemberChange::Add(learner), name, MemberChange::Promote(0xb), MemberChange::Remove(0xb)];
            let mut roster = Roster::default();
            for change in changes {
                roster = roster.after(&change);
                news.follow_roster(&roster);
            }
        });
        let expected = [
            r#""added member","cluster-id":"c","local-member-id":"a","added-peer-id":"b","added-peer-peer-urls":["http://b:2380"],"added-peer-is-learner":true}"#,
            r#""promote member","cluster-id":"c","local-member-id":"a","promoted-member-id":"b"}"#,
            r#""removed member","cluster-id":"c","local-member-id":"a","removed-remote-peer-id":"b","removed-remote-peer-urls":["http://b:2380"],"removed-remote-peer-is-learner":false}"#,
        ];
        assert_eq!(said, expected);
    }

    #[test]
    fn a_full_disk_is_told_of_once_a_minute_until_there_is_room() {
        let begun = Instant::now();
        let said = lines(|news| {
            // That an attempt is under way does not mean that there is room.
            for (second, lacks_room) in
                [(0, true), (1, true), (9, false), (10, true), (60, true), (69, false)]
            {
                news.follow_disk(begun + Duration::from_secs(second), lacks_room);
                assert!(news.is_disk_full(), "at second {second}");
            }
            news.follow_disk(begun + Duration::from_secs(70), false);
            assert!(!news.is_disk_full());
        });
        let full = r#""the disk is full, and this member waits for room","local-member-id":"a""#;
        let expected = [
            format!(r#"{full},"full-for":"0s"}}"#),
            format!(r#"{full},"full-for":"1m0s"}}"#),
            String::from(r#""the disk has room again","was-full-for":"1m0s"}"#),
        ];
        assert_eq!(said, expected);
    }
}
