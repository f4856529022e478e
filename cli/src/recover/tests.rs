//! Tests of the report of a plan, and of the formats of its files. `tests/guides/disaster-recovery.sh` runs the
//! commands on real members.

use std::io::Write;

use recovery::plan::{Findings, Limits, Plan, PlanOptions, propose};
use recovery::source::{Contents, LastEntry, Member, Source, SourceKind};

use super::error::RecoverError;
use super::files::{Data, JsonFile, Summary, flags_of};
use super::report;
use crate::new_file::NewFile;

fn contents(revision: i64, last_entry: Option<LastEntry>) -> Contents {
    Contents {
        cluster_id: Some(1),
        founding_id: Some(0xa_0000_0001),
        last_entry,
        revision,
        confirmed_revision: revision,
        keys: revision as u64 - 1,
        ..Contents::default()
    }
}

fn host(name: &str) -> Member {
    Member { name: name.into(), peer_urls: vec![format!("http://{name}:2380")], is_learner: false }
}

#[test]
fn damaged_winner_is_shown_with_the_newest_intact_source() {
    let source =
        |name: &str, kind, contents| Source { name: name.into(), kind, peer_urls: Vec::new(), contents };
    let mut damaged = contents(25, Some(LastEntry { term: 2, index: 30 }));
    damaged.losses.push("3 keys are lost.".into());
    damaged.damaged_keys = 3;
    let sources = vec![
        source("m1", SourceKind::Member, damaged),
        source("m2", SourceKind::Member, contents(15, Some(LastEntry { term: 2, index: 20 }))),
        source("backup", SourceKind::Backup, contents(20, None)),
    ];
    let findings = Findings { summarized: vec![host("m1"), host("m2")], sources, ..Findings::default() };
    let choice = propose(&findings, &PlanOptions::default()).unwrap().choice;
    let text = report::recommendation(&choice, Limits::default(), None);
    assert!(text.contains("To restore the intact revision 20 instead, add --source backup.\n"), "{text}");
    assert!(text.ends_with("kontiki undo --exact-key KEY --from OTHER.db --allow-other-cluster"), "{text}");
}

const SUMMARY_OF_VERSION_1: &str = r#"{
  "format": "Kontiki member summary", "version": 1,
  "member": {"name": "m1", "peer_urls": ["http://m1:2380"]},
  "data": {"exported": {
    "cluster_id": 1, "founding_id": 42949672961, "first_seen_ms": null, "last_entry": {"term": 2, "index": 9},
    "revision": 5, "confirmed_revision": 5, "last_row_revision": 0, "keys": 4, "damaged_keys": 0,
    "largest_prefixes": [["/app/", 4]], "members": [{"name": "m2", "peer_urls": ["http://m2:2380"], "is_learner": true}],
    "may_have_other_writes": false, "losses": [], "sha256": ""
  }}
}"#;

const PLAN_OF_VERSION_1: &str = r#"{
  "format": "Kontiki recovery plan", "version": 1,
  "source": "m1", "sha256": "00", "last_row_revision": 5, "known_revision": 5, "revision": 2000000000,
  "token": "restore-1",
  "members": [{"name": "m1", "peer_urls": ["http://a:1", "http://b:1"]}, {"name": "m2", "peer_urls": ["http://c:1"]}],
  "losses": []
}"#;

fn parse<T: JsonFile>(text: &str) -> Result<T, RecoverError> {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    T::read(file.path())
}

#[test]
fn files_of_version_1_are_read_and_written() {
    let summary: Summary = parse(SUMMARY_OF_VERSION_1).unwrap();
    let contents = Contents {
        largest_prefixes: vec![("/app/".into(), 4)],
        members: vec![Member { is_learner: true, ..host("m2") }],
        ..contents(5, Some(LastEntry { term: 2, index: 9 }))
    };
    assert_eq!(
        summary,
        Summary {
            member: host("m1"),
            data: Data::Exported(contents),
            missing_wal: None,
            set_aside: Vec::new()
        }
    );
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("m1.summary");
    summary.write(NewFile::create(&path, false).unwrap()).unwrap();
    assert_eq!(Summary::read(&path).unwrap(), summary);

    let plan: Plan = parse(PLAN_OF_VERSION_1).unwrap();
    assert_eq!(
        flags_of(&plan, &plan.members[1]).join(" "),
        "--name=m2 --initial-advertise-peer-urls=http://c:1 --initial-cluster=m1=http://a:1,m1=http://b:1,m2=http://c:1 \
         --initial-cluster-token=restore-1"
    );
}

#[test]
fn other_files_and_versions_are_rejected() {
    for text in
        ["", "{}", SUMMARY_OF_VERSION_1, &PLAN_OF_VERSION_1[..100], &PLAN_OF_VERSION_1.replace("token", "x")]
    {
        assert!(matches!(parse::<Plan>(text), Err(RecoverError::Malformed { .. })), "{text}");
    }
    let later = PLAN_OF_VERSION_1.replace("\"version\": 1", "\"version\": 2");
    assert!(matches!(parse::<Plan>(&later), Err(RecoverError::OtherVersion(_, 2))));
}
