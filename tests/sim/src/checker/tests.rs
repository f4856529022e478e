//! Tests of the checker on small hand-written histories.

use bytes::Bytes;

use super::*;
use crate::call::{Keys, Range};

fn put(key: &'static str, value: &'static str) -> Request {
    let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(value.as_bytes()));
    Request::Op(Op::Put { key, value, prev_kv: false, ignore_value: false, lease: 0 })
}

fn get(key: &'static str) -> Request {
    Request::Op(Op::Range(Range::new(Keys::one(Bytes::from_static(key.as_bytes())), 0)))
}

fn done(revision: i64) -> Reply {
    Reply::Put { revision, prev: None }
}

fn found(revision: i64, kvs: &[Kv]) -> Reply {
    Reply::Range { revision, kvs: kvs.to_vec(), more: false, count: kvs.len() as i64 }
}

fn kv(key: &'static str, value: &'static str, modified: i64) -> Kv {
    let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::from_static(value.as_bytes()));
    Kv { key, value, created: modified, modified, version: 1, lease: 0 }
}

/// Returns a dump in which each revision from 2 on created one of `kvs`.
fn stored(kvs: &[(&'static str, &'static str)]) -> Dump {
    let created = (2..).zip(kvs).map(|(revision, &(key, value))| {
        let kv = kv(key, value, revision);
        (revision, vec![Change { key: kv.key.clone(), kv: Some(kv) }])
    });
    let changes: BTreeMap<i64, Vec<Change>> = created.collect();
    Dump { revision: 1 + kvs.len() as i64, compacted: -1, changes, ..Dump::default() }
}

/// Checks a sequence of calls that is followed by a crash. Calls without a reply are open until the
/// crash.
fn check_history(calls: &[(Request, Option<Reply>)], dump: &Dump) -> Result<CheckStats, String> {
    let mut checker = Checker::default();
    for (request, reply) in calls {
        let call = checker.begin(0, request.clone());
        if let Some(reply) = reply {
            checker.end(call, reply.clone());
        }
    }
    checker.crash(0);
    checker.verify(dump).map(|()| checker.stats)
}

#[test]
fn valid_histories_are_accepted() {
    let check = |calls: &[(Request, Option<Reply>)], dump: Dump, applied: u64, lost: u64| {
        let stats = check_history(calls, &dump).unwrap();
        assert_eq!((stats.unknown_applied, stats.unknown_not_applied), (applied, lost), "{calls:?}");
    };
    check(&[], stored(&[]), 0, 0);
    check(&[(put("a", "1"), Some(done(2)))], stored(&[("a", "1")]), 0, 0);
    // A write without a reply may or may not have taken effect.
    check(&[(put("a", "1"), None)], stored(&[("a", "1")]), 1, 0);
    check(&[(put("a", "1"), None)], stored(&[]), 0, 1);
    check(&[(put("a", "1"), Some(Reply::Error(ApiError::Timeout)))], stored(&[("a", "1")]), 1, 0);
    let read = (get("a"), Some(found(2, &[kv("a", "1", 2)])));
    check(&[(put("a", "1"), Some(done(2))), read], stored(&[("a", "1")]), 0, 0);
}

#[test]
fn invalid_histories_are_rejected() {
    let check = |calls: &[(Request, Option<Reply>)], dump: Dump, phrase: &str| {
        let error = check_history(calls, &dump).unwrap_err();
        assert!(error.contains(phrase), "{error}");
    };
    let first = || (put("a", "1"), Some(done(2)));
    check(&[first()], stored(&[]), "acknowledged write was lost");
    check(&[first()], stored(&[("a", "2")]), "the model expects");
    check(&[], stored(&[("a", "1")]), "not written by any call");
    check(&[(put("a", "1"), None)], stored(&[("a", "1"), ("a", "1")]), "not written by any call");
    check(&[first(), (put("b", "2"), Some(done(2)))], stored(&[("a", "1")]), "two calls were acknowledged");
    check(&[first(), (get("a"), Some(found(1, &[])))], stored(&[("a", "1")]), "stale");
    check(&[first(), (get("a"), Some(found(2, &[])))], stored(&[("a", "1")]), "the model expects");
    check(&[first(), (get("a"), Some(found(3, &[])))], stored(&[("a", "1")]), "observed revision 3");
    let early = (get("a"), Some(found(2, &[kv("a", "1", 2)])));
    check(&[early, first()], stored(&[("a", "1")]), "before it was written");
    let premature_read = (get("a"), Some(found(3, &[kv("a", "2", 3)])));
    let open = (put("a", "2"), None);
    check(
        &[open, premature_read, (put("b", "1"), None)],
        stored(&[("b", "1"), ("a", "2")]),
        "before it was written",
    );
    let late = [(put("a", "1"), Some(done(3))), (put("b", "2"), Some(done(2)))];
    check(&late, stored(&[("b", "2"), ("a", "1")]), "started after revision");
    check(&[first()], Dump { compacted: 2, ..stored(&[("a", "1")]) }, "compaction revision");
    let alarms = vec![(FIRST_MEMBER_ID, AlarmKind::NoSpace)];
    check(&[first()], Dump { alarms, ..stored(&[("a", "1")]) }, "alarm");
}

#[test]
fn revision_is_not_matched_to_a_call_that_started_after_it_was_published() {
    let check = |seen: u64, started: u64, expected: bool| {
        let mut checker = Checker::default();
        let set_time = |checker: &mut Checker, second: u64| checker.now = Duration::from_secs(second);
        if seen < started {
            set_time(&mut checker, seen);
            checker.observe_revision(2);
        }
        set_time(&mut checker, started);
        checker.begin(0, put("a", "1"));
        if seen >= started {
            set_time(&mut checker, seen);
            checker.observe_revision(2);
        }
        checker.crash(0);
        assert_eq!(
            checker.verify(&stored(&[("a", "1")])).is_ok(),
            expected,
            "published at {seen} s, call started at {started} s"
        );
    };
    check(2, 1, true);
    check(1, 1, true);
    check(1, 2, false);
}

#[test]
fn changing_or_losing_a_verified_revision_is_rejected() {
    let mut checker = Checker::default();
    let call = checker.begin(0, put("a", "1"));
    checker.end(call, done(2));
    checker.verify(&stored(&[("a", "1")])).unwrap();
    checker.verify(&stored(&[("a", "1")])).unwrap();
    assert!(checker.clone().verify(&stored(&[("a", "2")])).unwrap_err().contains("changed"));
    assert!(checker.verify(&stored(&[])).unwrap_err().contains("now the store ends"));
}
