//! Tests of the decisions of a plan, on sources that are described by hand. The simulator's operator runs test them on
//! what real members leave.

use super::rank::{self, Limits, RankError, Rule};
use super::{
    EarlierData, Findings, Loss, MembersError, PlanOptions, Unreadable, foundings, member_names, members,
    propose, safe_revision,
};
use crate::source::{Contents, LastEntry, Member, Source, SourceKind};

/// Two foundings of cluster 1, and the provisional form of the first.
const OURS: u64 = 0xa_0000_0001;
const OTHER: u64 = 0xb_0000_0001;
const PROVISIONAL: u64 = 0xa_0000_0000;

fn source(name: &str, kind: SourceKind, revision: i64) -> Source {
    let contents = Contents {
        cluster_id: Some(1),
        founding_id: Some(OURS),
        revision,
        confirmed_revision: revision,
        keys: revision as u64 - 1,
        members: hosts("m1 m2 m3"),
        ..Contents::default()
    };
    Source { name: name.into(), kind, peer_urls: hosts(name).remove(0).peer_urls, contents }
}

fn member(name: &str, term: u64, index: u64, revision: i64) -> Source {
    source(name, SourceKind::Member, revision).at(term, index)
}

/// Returns a member whose history has replaced its lost WAL, so that its last entry is unknown.
fn without_wal(name: &str, revision: i64) -> Source {
    let mut source = source(name, SourceKind::Member, revision).damaged(0);
    source.contents.may_have_other_writes = true;
    source
}

fn file(revision: i64) -> Source {
    source("file", SourceKind::Snapshot, revision)
}

fn backup(revision: i64) -> Source {
    source("backup", SourceKind::Backup, revision)
}

impl Source {
    fn at(mut self, term: u64, index: u64) -> Source {
        self.contents.last_entry = Some(LastEntry { term, index });
        self
    }

    fn of(mut self, cluster_id: Option<u64>, founding_id: Option<u64>) -> Source {
        self.contents.cluster_id = cluster_id;
        self.contents.founding_id = founding_id;
        self
    }

    fn founded(self, founding_id: u64) -> Source {
        self.of(Some(1), Some(founding_id))
    }

    fn among(mut self, members: &str) -> Source {
        self.contents.members = hosts(members);
        self
    }

    /// Leaves only the URLs of the members, as after they have been added since the last checkpoint.
    fn without_names(mut self) -> Source {
        self.contents.members.iter_mut().for_each(|member| member.name.clear());
        self
    }

    fn confirmed(mut self, revision: i64) -> Source {
        self.contents.confirmed_revision = revision;
        self
    }

    fn damaged(mut self, lost_keys: u64) -> Source {
        self.contents.losses.push(format!("{lost_keys} keys are lost."));
        self.contents.keys -= lost_keys;
        self.doubting(lost_keys)
    }

    /// Makes the lost keys unknown to the salvage.
    fn unlisted(mut self) -> Source {
        self.contents.damaged_keys = 0;
        self
    }

    fn doubting(mut self, keys: u64) -> Source {
        self.contents.damaged_keys += keys;
        self
    }
}

/// Returns the members with the given names. A name that ends in `?` is that of a learner.
fn hosts(names: &str) -> Vec<Member> {
    let host = |word: &str| {
        let name = word.trim_end_matches('?');
        Member { name: name.into(), peer_urls: vec![format!("http://{name}:2380")], is_learner: name != word }
    };
    names.split_whitespace().map(host).collect()
}

fn choose(sources: &[Source], limits: Limits<'_>) -> Result<String, RankError> {
    rank::choose(&foundings(sources), limits).map(|choice| choice.source.name.clone())
}

/// Returns cases of the ranking. Each has the winner first, and gives the rules by which the others lose.
fn ranking_cases() -> Vec<(&'static str, Vec<Source>, &'static [Rule])> {
    use Rule::*;
    vec![
        ("single member", vec![member("m1", 2, 9, 5).damaged(1)], &[]),
        (
            "the term comes before the index",
            vec![member("m1", 3, 20, 15), member("m2", 2, 60, 51)],
            &[OlderLog],
        ),
        ("the index comes next", vec![member("m1", 3, 21, 15), member("m2", 3, 20, 15)], &[OlderLog]),
        (
            "even a damaged member wins",
            vec![member("m1", 2, 30, 25).damaged(3), member("m2", 2, 20, 15)],
            &[OlderLog],
        ),
        (
            "an intact copy wins",
            vec![member("m1", 2, 30, 25), member("m2", 2, 30, 26).damaged(0)],
            &[DamagedCopy],
        ),
        (
            "lagging survivor and current backup",
            vec![backup(765), member("m1", 4, 301, 292)],
            &[LowerRevision],
        ),
        ("current survivor and old backup", vec![member("m1", 4, 301, 292), backup(200)], &[LowerRevision]),
        (
            "a newer snapshot file",
            vec![file(40).at(2, 45), backup(30), member("m1", 2, 25, 20)],
            &[LowerRevision, OlderLog],
        ),
        (
            "a snapshot of etcd counts",
            vec![file(40).of(None, None), member("m1", 2, 25, 20)],
            &[LowerRevision],
        ),
        (
            "a backup of etcd counts",
            vec![backup(40).of(Some(1), None), member("m1", 2, 25, 20)],
            &[LowerRevision],
        ),
        (
            "a member that has not seen the first leader counts",
            vec![member("m1", 2, 9, 25), member("m2", 1, 3, 20).founded(PROVISIONAL)],
            &[OlderLog],
        ),
        (
            "restored again: an election does not outweigh the writes since the first restore",
            vec![member("m1", 2, 25, 19).confirmed(18), member("m2", 3, 4, 4).founded(PROVISIONAL)],
            &[LowerRevision],
        ),
        (
            "restored again: a write counts although its commit was not recorded",
            vec![member("m1", 2, 9, 5).confirmed(4), member("m2", 3, 4, 4).founded(PROVISIONAL)],
            &[LowerRevision],
        ),
        (
            "cut off before the founding was settled: the next leader has taken writes",
            vec![member("m2", 3, 7, 6).founded(PROVISIONAL), member("m1", 2, 25, 19).confirmed(4)],
            &[Unconfirmed],
        ),
        (
            "a log of an unknown founding is compared by revision",
            vec![member("m1", 2, 9, 25), member("m2", 7, 90, 20).of(Some(1), None)],
            &[LowerRevision],
        ),
        (
            "a lower term cannot win by its revision",
            vec![backup(30), member("m1", 3, 25, 20), member("m2", 2, 60, 51)],
            &[LowerRevision, OlderLog],
        ),
        ("equal revisions: the later entry", vec![file(20).at(2, 26), member("m1", 2, 25, 20)], &[OlderLog]),
        ("equal revisions: the intact member", vec![member("m1", 2, 25, 20), backup(20)], &[NotAMember]),
        ("equal revisions: no damage", vec![backup(20), member("m1", 2, 25, 20).damaged(0)], &[Damaged]),
        (
            "cut off: a source in between",
            vec![backup(30), member("m1", 2, 60, 51).confirmed(11)],
            &[Unconfirmed],
        ),
        (
            "cut off: two of the members that confirm it may have been removed",
            vec![
                backup(30),
                member("m1", 2, 60, 51).confirmed(11).among("m1 m2 m3 m4 m5"),
                member("m4", 2, 12, 8),
                member("m5", 2, 13, 8),
            ],
            &[Unconfirmed, OlderLog, OlderLog],
        ),
        (
            "cut off: a snapshot of a later term",
            vec![file(30).at(3, 40), member("m1", 2, 60, 51).confirmed(11)],
            &[OlderLog],
        ),
        (
            "cut off: no source beyond it",
            vec![member("m1", 2, 60, 51).confirmed(11), backup(11)],
            &[LowerRevision],
        ),
        (
            "not cut off: only a doubtful source is in between",
            vec![member("m1", 2, 70, 60).confirmed(50), without_wal("m2", 56).confirmed(42), backup(43)],
            &[Unconfirmed, LowerRevision],
        ),
        (
            "not cut off: the snapshot is from the same log",
            vec![member("m1", 2, 60, 51).confirmed(11), file(30).at(2, 39)],
            &[OlderLog],
        ),
        (
            "not cut off: another member confirms the writes",
            vec![member("m1", 2, 60, 51).confirmed(11), member("m4", 2, 55, 46), backup(30)],
            &[OlderLog, LowerRevision],
        ),
        (
            "two members without WAL, and a current third",
            vec![member("m3", 2, 45, 40), without_wal("m1", 40), member("m2", 2, 15, 10).damaged(0)],
            &[Damaged, OlderLog],
        ),
        (
            "two members without WAL, and a lagging third",
            vec![without_wal("m1", 40), without_wal("m2", 35), member("m3", 2, 15, 10)],
            &[LowerRevision; 2],
        ),
        (
            "each member has a different damaged block",
            vec![
                member("m1", 2, 45, 40).damaged(1),
                member("m2", 2, 45, 40).damaged(7),
                member("m3", 2, 45, 40).damaged(1).doubting(5),
            ],
            &[LostKeys; 2],
        ),
        (
            "an election does not make up for lost keys",
            vec![member("m1", 2, 45, 40), member("m2", 3, 46, 40).damaged(1)],
            &[LostKeys],
        ),
        (
            "equal revisions: more keys",
            vec![member("m1", 2, 45, 40).damaged(1), without_wal("m2", 40).damaged(2).unlisted()],
            &[MoreDamaged],
        ),
        (
            "five voters",
            vec![
                member("m4", 5, 70, 60),
                member("m1", 4, 90, 80).confirmed(50),
                member("m2", 4, 90, 80).confirmed(50),
                member("m3", 5, 69, 59),
                member("m5", 2, 9, 5),
            ],
            &[OlderLog; 4],
        ),
        (
            "not cut off: a majority has no later log",
            vec![member("m1", 2, 60, 51).confirmed(11), member("m2", 2, 15, 10), backup(30)],
            &[OlderLog, LowerRevision],
        ),
        (
            "equal revisions: of two damaged members, the one with more keys",
            vec![without_wal("m1", 40).damaged(1).unlisted(), without_wal("m2", 40).damaged(2).unlisted()],
            &[MoreDamaged],
        ),
    ]
}

#[test]
fn each_rule_decides_some_case() {
    for rule in Rule::ORDER {
        let others: Vec<Rule> = Rule::ORDER.into_iter().filter(|other| *other != rule).collect();
        // The winner is put last, so that it does not win as the first of equal sources.
        let is_needed = ranking_cases().iter().any(|(_, sources, _)| {
            rank::newest_by(&others, sources.iter().rev().collect()).0.name != sources[0].name
        });
        assert!(is_needed, "no case has another winner without {rule:?}");
    }
}

#[test]
fn newest_source_of_a_founding_wins_in_any_order() {
    for (case, sources, rules) in ranking_cases() {
        assert_eq!(choose(&sources, Limits::default()), Ok(sources[0].name.clone()), "{case}");
        let mut order: Vec<&Source> = sources.iter().rev().collect();
        for _ in 0..sources.len() {
            order.rotate_left(1);
            let (winner, rejected) = rank::newest(order.clone());
            assert_eq!(winner.name, sources[0].name, "{case}");
            let rule_of =
                |source: &Source| rejected.iter().find(|(loser, _)| loser.name == source.name).unwrap().1;
            assert_eq!(sources[1..].iter().map(rule_of).collect::<Vec<_>>(), rules, "{case}");
        }
    }
}

#[test]
fn first_of_equal_sources_is_taken() {
    let sources = [member("m2", 2, 9, 5), member("m1", 2, 9, 5)];
    let (winner, rejected) = rank::newest(sources.iter().collect());
    assert_eq!((winner.name.as_str(), rejected[0].1), ("m2", Rule::Equal));
}

#[test]
fn operator_chooses_among_foundings() {
    // Two wiped members have founded an empty cluster, whose term is higher.
    let sources = [
        member("m1", 2, 45, 40),
        member("m2", 9, 99, 1).founded(OTHER),
        member("m3", 9, 99, 1).founded(OTHER),
    ];
    let names = vec!["a00000001".to_owned(), "b00000001".to_owned()];
    let with = |founding| choose(&sources, Limits { founding, ..Limits::default() });
    assert_eq!(with(None), Err(RankError::SeveralFoundings(names.clone())));
    assert_eq!(with(Some("a00000001")).unwrap(), "m1");
    assert_eq!(with(Some("b00000001")).unwrap(), "m2");
    assert_eq!(with(Some("c")), Err(RankError::NoSuchFounding("c".into(), names)));
}

#[test]
fn sources_are_divided_by_what_they_record() {
    let cases = [
        (
            "two restores of one snapshot",
            vec![file(9), file(9).founded(OURS + 1), file(9).founded(PROVISIONAL)],
            vec![2, 2],
        ),
        ("a snapshot of etcd", vec![file(9).of(None, None), file(9), file(9).founded(OTHER)], vec![2, 2]),
        ("only snapshots of etcd", vec![file(9).of(None, None), file(8).of(None, None)], vec![2]),
        ("another cluster", vec![file(9), backup(9).of(Some(2), None)], vec![1, 1]),
        ("an emptied member", vec![file(9), member("m1", 1, 3, 1).of(Some(2), None)], vec![1]),
    ];
    for (case, sources, sizes) in cases {
        let foundings = foundings(&sources);
        assert_eq!(
            foundings.iter().map(|founding| founding.sources.len()).collect::<Vec<_>>(),
            sizes,
            "{case}"
        );
    }
    assert_eq!(choose(&[], Limits::default()), Err(RankError::NoData));
}

#[test]
fn named_source_wins_against_a_newer_one() {
    let sources = [member("m1", 2, 45, 40), file(9).of(None, None), member("m2", 2, 9, 5).founded(OTHER)];
    let with = |name| choose(&sources, Limits { source: Some(name), ..Limits::default() });
    assert_eq!(with("file").unwrap(), "file");
    assert_eq!(with("m2").unwrap(), "m2");
    assert_eq!(with("m9"), Err(RankError::NoSuchSource("m9".into())));
}

#[test]
fn second_restore_to_an_earlier_point_starts_above_the_first() {
    let first_restore = safe_revision(50);
    let limits = Limits { is_earlier_point: true, ..Limits::default() };
    let restored = || member("m1", 2, 60, first_restore + 50).founded(OTHER);
    assert_eq!(choose(&[restored()], limits), Err(RankError::NoBackup));
    // Either a member or the backup has seen the first restored cluster.
    for (sources, backup_revision) in
        [(vec![restored(), backup(20)], 50), (vec![backup(20)], first_restore + 50)]
    {
        assert_eq!(choose(&sources, limits).unwrap(), "backup");
        let findings = Findings { sources, backup_revision, ..Findings::default() };
        assert_eq!(findings.highest_revision(), first_restore + 50);
    }
}

#[test]
fn new_cluster_has_the_old_voters_that_are_not_gone() {
    let cases = [
        // The summaries, the recorded members, --gone, the new members, and the old ones without a summary.
        ("m1", "m1", "", "m1", ""),
        ("m3 m1", "m1 m2 m3", "", "m1, m2, m3", "m2"),
        ("m3 m1", "m1 m2 m3", "m2", "m1, m3", "m2"),
        ("m1 m2 m3", "m1 m2 m3", "m2", "m1, m3", ""),
        ("m1 m2", "m1 m2 m3 m4 m5", "m4 m5", "m1, m2, m3", "m3 m4 m5"),
        ("", "m1 m2 m3", "", "m1, m2, m3", "m1 m2 m3"),
        ("m1 m4", "m1", "", "m1, m4", ""),
        ("m1", "m1 m2?", "", "m1", "m2"),
        ("m1", "m1 m2?", "m2", "m1", "m2"),
        ("m2", "m1 m2?", "m1", "m2", "m1"),
    ];
    for (summarized, recorded, gone, expected, without_summary) in cases {
        let gone: Vec<String> = gone.split_whitespace().map(String::from).collect();
        let membership = members::select(&hosts(summarized), &hosts(recorded), &gone).unwrap();
        assert_eq!(member_names(&membership.members), expected, "{summarized} of {recorded}");
        assert_eq!(membership.without_summary.join(" "), without_summary, "{summarized} of {recorded}");
        assert!(membership.members.iter().all(|member| !member.is_learner));
    }
}

#[test]
fn changes_of_a_member_are_pointed_out() {
    let mut recorded = hosts("m1 m2? m3 m4");
    recorded[0].peer_urls = vec!["http://old:2380".into()];
    recorded[2].name.clear();
    recorded[3].name.clear();
    let membership = members::select(&hosts("m1 m2 m3"), &recorded, &[]).unwrap();
    assert_eq!(membership.members, hosts("m1 m2 m3"));
    assert_eq!(
        membership.remarks,
        [
            "m1 was at http://old:2380, but its settings have another URL.",
            "m2 was a learner, and becomes a voter. To leave it out, add --gone m2.",
            "http://m4:2380 is left out, because it is not known to have been a voter.",
        ]
    );
}

#[test]
fn impossible_memberships_are_rejected() {
    let select = |summarized, gone: &str| members::select(&hosts(summarized), &hosts("m1"), &[gone.into()]);
    assert_eq!(select("m1 m1", "m1"), Err(MembersError::DuplicateName("m1".into())));
    assert_eq!(select("m1", "m9"), Err(MembersError::UnknownName("m9".into(), "m1".into())));
    assert_eq!(select("m1", "m1"), Err(MembersError::NoMembers));
}

#[test]
fn every_loss_is_named() {
    let cases: Vec<(Vec<Source>, &str, &[&str])> = vec![
        // The sources, the members whose summary has no data, and the losses.
        (vec![member("m1", 2, 9, 5), member("m2", 2, 9, 5), member("m3", 2, 8, 4)], "", &[]),
        (
            vec![backup(30), member("m1", 2, 9, 5)],
            "m2",
            &[
                "Unknown: m3 has no summary, and may have later writes.",
                "Unknown: m2 may have had later writes, but its disk is empty.",
            ],
        ),
        (
            vec![
                member("m1", 3, 30, 25).damaged(2),
                member("m2", 2, 60, 51).confirmed(20),
                without_wal("m3", 9),
            ],
            "",
            &[
                "2 keys are lost.",
                "The later writes of m2, up to revision 51.",
                "Unknown: m3 may have had other writes, because its log is incomplete or has diverged.",
            ],
        ),
        (
            vec![member("m1", 2, 9, 5), member("m2", 3, 10, 5).damaged(1), member("m3", 2, 9, 5).damaged(1)],
            "",
            &["Any changes of leases or users that only m2 has logged."],
        ),
        // In the next two cases, m3 has been restored again and has taken writes.
        (
            vec![
                member("m1", 2, 25, 19),
                member("m2", 2, 25, 19),
                member("m3", 3, 8, 6).founded(PROVISIONAL),
            ],
            "",
            &["Unknown: m3 may have had other writes, because its log is incomplete or has diverged."],
        ),
        (
            vec![member("m1", 2, 9, 5), member("m3", 3, 8, 6).founded(PROVISIONAL).confirmed(4)],
            "",
            &[
                "Unknown: m2 has no summary, and may have later writes.",
                "Unknown: m1 may have had other writes, because its log is incomplete or has diverged.",
            ],
        ),
        (
            vec![member("m1", 2, 9, 5), member("m2", 2, 9, 5), member("m3", 2, 9, 3).founded(OTHER)],
            "",
            &[
                "The writes of founding b00000001, which has 2 keys at revision 3.",
                "Unknown: m3 no longer has this founding's data, and may have had later writes.",
            ],
        ),
    ];
    for (sources, empty, expected) in cases {
        let mut summarized = hosts(empty);
        let unreadable =
            |member: &Member| Unreadable { name: member.name.clone(), reason: "its disk is empty".into() };
        let unreadable = summarized.iter().map(unreadable).collect();
        summarized.extend(
            sources.iter().filter(|source| source.is_member()).flat_map(|source| hosts(&source.name)),
        );
        let findings = Findings { summarized, sources, unreadable, ..Findings::default() };
        let limits = Limits { founding: Some("a00000001"), ..Limits::default() };
        let proposal = propose(&findings, &PlanOptions { limits, ..PlanOptions::default() }).unwrap();
        assert_eq!(proposal.plan.losses, expected);
    }
}

#[test]
fn source_that_may_have_other_writes_at_the_same_revisions_is_named() {
    let survivor = || member("m1", 2, 60, 51).confirmed(40);
    let cases = [
        ("the survivor cannot confirm the backup's revision", vec![survivor(), backup(51)], true),
        ("the survivor confirms it", vec![survivor(), backup(40)], false),
        ("a majority confirms it", vec![survivor(), backup(51), member("m2", 2, 9, 5)], false),
        (
            "a damaged member has no vote",
            vec![survivor(), backup(51), member("m2", 2, 9, 5).damaged(0)],
            true,
        ),
        (
            "new members confirm it",
            vec![survivor().without_names(), backup(51), member("m2", 2, 9, 5)],
            false,
        ),
        ("a single member cannot be cut off", vec![file(51).among("m1"), backup(30)], false),
        ("the file may be an export", vec![file(51).at(2, 60), backup(30)], true),
        ("a member confirms the file", vec![file(51).at(2, 60), backup(30), member("m1", 2, 40, 30)], false),
        ("the file has the backup's log", vec![file(51).at(2, 60), backup(30).at(2, 40)], false),
        ("a backup has only committed writes", vec![backup(51), file(30).at(2, 40)], false),
    ];
    for (case, sources, is_named) in cases {
        let findings = Findings { summarized: hosts("m1"), sources, ..Findings::default() };
        let proposal = propose(&findings, &PlanOptions::default()).unwrap();
        assert_eq!(proposal.plan.source, findings.sources[0].name, "{case}");
        assert_eq!(
            proposal.losses.iter().any(|loss| matches!(loss, Loss::MayDiffer { .. })),
            is_named,
            "{case}"
        );
    }
}

/// The file may be the export of a member that was cut off, or the members may have been put back to older copies.
#[test]
fn operator_chooses_between_a_later_log_and_a_copy_with_a_higher_revision() {
    for copy in [file(51).at(2, 60), backup(51).at(2, 60)] {
        let name = copy.name.clone();
        let sources = [member("m1", 3, 25, 20), copy, member("m2", 3, 25, 20)];
        let forked = RankError::Forked { later: "m1".into(), copy: name.clone() };
        assert_eq!(choose(&sources, Limits::default()), Err(forked));
        for named in ["m1", &name] {
            assert_eq!(choose(&sources, Limits { source: Some(named), ..Limits::default() }).unwrap(), named);
        }
    }
}

#[test]
fn writes_of_a_majority_that_was_put_back_are_named_with_the_option_that_keeps_them() {
    let put_back = |term| vec![member("m2", term, 12, 7), member("m3", term, 11, 6)];
    let lagging = || vec![member("m2", 3, 12, 7)];
    let with_learners = || member("m1", 3, 30, 22).among("m1 m2? m3?");
    let cases = [
        ("a backup", backup(22), put_back(3), true),
        ("a file of the same term", file(22).at(3, 30), put_back(3), true),
        ("a backup hides a file", backup(23), [put_back(4), vec![file(22).at(3, 30)]].concat(), true),
        ("the member that was not put back", member("m1", 3, 30, 22), put_back(3), true),
        (
            "a leader whose last writes are not committed",
            member("m1", 3, 30, 22).confirmed(7),
            put_back(3),
            false,
        ),
        ("a minority of three", backup(22), lagging(), false),
        ("a minority of five", backup(22).among("m1 m2 m3 m4 m5"), put_back(3), false),
        ("learners", with_learners(), put_back(3), false),
        ("a damaged member", backup(22), [lagging(), vec![without_wal("m3", 6)]].concat(), false),
    ];
    for (case, chosen, others, is_named) in cases {
        let sources = [vec![chosen], others].concat();
        let findings = Findings { summarized: hosts("m2"), sources, ..Findings::default() };
        let proposal = propose(&findings, &PlanOptions::default()).unwrap();
        assert_eq!(proposal.plan.source, findings.sources[0].name, "{case}");
        assert_eq!(
            proposal.plan.losses.iter().any(|loss| loss.ends_with("--source m2.")),
            is_named,
            "{case}"
        );

        let limits = Limits { source: Some("m2"), ..Limits::default() };
        let advised = propose(&findings, &PlanOptions { limits, ..PlanOptions::default() }).unwrap();
        assert!(matches!(advised.losses[0], Loss::LaterWrites(_)), "{case}");
    }
}

#[test]
fn snapshot_of_etcd_does_not_hide_the_loss_of_a_founding() {
    let sources = vec![file(40).of(None, None), member("m1", 2, 9, 5), member("m2", 2, 9, 3).founded(OTHER)];
    let findings = Findings { summarized: hosts("m1 m2 m3"), sources, ..Findings::default() };
    let limits = Limits { founding: Some("a00000001"), ..Limits::default() };
    assert_eq!(
        propose(&findings, &PlanOptions { limits, ..PlanOptions::default() }).unwrap().plan.losses,
        [
            "The writes of founding b00000001, which has 2 keys at revision 3.",
            "Unknown: file does not record its founding. If it is from another, all writes of founding a00000001 are lost.",
            "Unknown: m2 no longer has this founding's data, and may have had later writes.",
        ]
    );
}

#[test]
fn new_revision_is_above_that_of_data_set_aside() {
    let revision = safe_revision(9) + 50;
    let data = EarlierData { path: "old".into(), founding: None, revision, description: String::new() };
    let set_aside = vec![("m1".into(), vec![data])];
    let findings = Findings { sources: vec![file(9)], set_aside, ..Findings::default() };
    let plan = propose(&findings, &PlanOptions::default()).unwrap().plan;
    assert_eq!((plan.revision, plan.known_revision), (safe_revision(revision), 9));
}

#[test]
fn data_set_aside_is_a_loss_unless_the_chosen_source_includes_it() {
    for (chosen, founding, revision, is_lost) in [
        (file(9), Some("a00000001"), 9, false),
        (file(9), Some("a00000001"), 10, true),
        (file(9), Some("b00000001"), 2, true),
        (file(9), None, 0, true),
        (file(9).damaged(1), Some("a00000001"), 2, true),
        (file(9).of(None, None), Some("unknown"), 2, true),
    ] {
        let founding = founding.map(String::from);
        let data = EarlierData { path: "old".into(), founding, revision, description: String::new() };
        let set_aside = vec![("m1".into(), vec![data])];
        let findings = Findings { sources: vec![chosen], set_aside, ..Findings::default() };
        let losses = propose(&findings, &PlanOptions::default()).unwrap().plan.losses;
        let loss = "Any writes that only old on the host of m1 has.".to_owned();
        assert_eq!(losses.contains(&loss), is_lost, "{findings:?}");
    }
}

#[test]
fn later_log_alone_does_not_make_a_damaged_member_win() {
    let killed_leader = || member("m1", 2, 30, 26).confirmed(25);
    let without_store = member("m2", 3, 31, 2).damaged(0);
    assert_eq!(choose(&[without_store, killed_leader(), file(4)], Limits::default()), Ok("m1".into()));

    // A member that was cut off may have other writes at the same revision, so the intact one does not win either.
    for (confirmed, lost_keys) in [(25, 0), (25, 25), (11, 1)] {
        let sources = [killed_leader().confirmed(confirmed), member("m2", 3, 31, 26).damaged(lost_keys)];
        let undecided = RankError::Undecided { damaged: "m2".into(), intact: "m1".into() };
        assert_eq!(choose(&sources, Limits::default()), Err(undecided));
        assert_eq!(choose(&sources, Limits { source: Some("m2"), ..Limits::default() }), Ok("m2".into()));
    }
}
