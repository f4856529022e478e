//! Tests that the import reads what a rollback encodes. `import::tests` checks the states of the directory, and
//! `tests/process/import` uses real etcd.

use engine::auth::{Access, AuthRequest, Permission, Principal};
use engine::command::{self, RequestId};
use engine::membership::{MemberChange, MemberProposal};
use engine::request::*;
use engine::types::{LeaseId, Member, MemberId};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use raft::ConfChange;
use recovery::offline::rollback::Action;
use service::rpc::kv::hot::TXN_DEPTH_MAX;

use super::entry::{ROOT, encode};
use super::{RollbackError, check_quota};
use crate::import::tests::{import_entry, message};

fn bytes() -> impl Strategy<Value = &'static [u8]> {
    select(vec![&b""[..], b"\0", b"a", b"\xffkey", &[7; 300]])
}

fn number() -> impl Strategy<Value = i64> {
    prop_oneof![-2..3_i64, any::<i64>()]
}

fn keys() -> impl Strategy<Value = KeyRange<'static>> {
    (bytes(), bytes()).prop_map(|(key, end)| KeyRange::new(key, end))
}

fn put() -> impl Strategy<Value = Put<'static>> {
    (bytes(), bytes(), number(), any::<[bool; 3]>()).prop_map(|(key, value, lease, flags)| {
        let [prev_kv, ignore_value, ignore_lease] = flags;
        Put { key, value, lease: LeaseId(lease), prev_kv, ignore_value, ignore_lease }
    })
}

fn delete_range() -> impl Strategy<Value = DeleteRange<'static>> {
    (keys(), any::<bool>()).prop_map(|(keys, prev_kv)| DeleteRange { keys, prev_kv })
}

fn range() -> impl Strategy<Value = Range<'static>> {
    let order = select(vec![SortOrder::None, SortOrder::Ascend, SortOrder::Descend]);
    let target = select(vec![
        SortTarget::Key,
        SortTarget::Version,
        SortTarget::Create,
        SortTarget::Mod,
        SortTarget::Value,
    ]);
    (keys(), vec(number(), 6), order, target, any::<[bool; 3]>()).prop_map(
        |(keys, n, order, target, flags)| {
            let [serializable, keys_only, count_only] = flags;
            let filter = Filter { min_mod: n[2], max_mod: n[3], min_create: n[4], max_create: n[5] };
            Range {
                keys,
                limit: n[0],
                revision: n[1],
                order,
                target,
                serializable,
                keys_only,
                count_only,
                filter,
            }
        },
    )
}

fn compare() -> impl Strategy<Value = Compare<'static>> {
    use CompareResult::*;
    let target = prop_oneof![
        number().prop_map(CompareTarget::Version),
        number().prop_map(CompareTarget::Create),
        number().prop_map(CompareTarget::Mod),
        number().prop_map(CompareTarget::Lease),
        bytes().prop_map(CompareTarget::Value),
        Just(CompareTarget::Unknown(9)),
    ];
    (keys(), select(vec![Equal, Greater, Less, NotEqual, Unknown(-3)]), target)
        .prop_map(|(keys, result, target)| Compare { keys, result, target })
}

fn txn(op: impl Strategy<Value = Op<'static>> + Clone) -> impl Strategy<Value = Txn<'static>> {
    (vec(compare(), 0..3), vec(op.clone(), 0..3), vec(op, 0..3)).prop_map(|(compare, success, failure)| Txn {
        compare,
        success,
        failure,
    })
}

fn op() -> BoxedStrategy<Op<'static>> {
    prop_oneof![
        put().prop_map(Op::Put),
        delete_range().prop_map(Op::DeleteRange),
        range().prop_map(Op::Range)
    ]
    .prop_recursive(3, 20, 3, |op| txn(op).prop_map(Op::Txn))
    .boxed()
}

fn auth_change() -> impl Strategy<Value = AuthRequest<'static>> {
    use AuthRequest::*;
    let access = select(vec![Access::Read, Access::Write, Access::ReadWrite]);
    (bytes(), bytes(), bytes(), access).prop_flat_map(|(name, second, third, access)| {
        let permission = Permission { access, key: second.to_vec(), range_end: third.to_vec() };
        select(vec![
            Enable,
            Disable,
            UserAdd(name, second, false),
            UserAdd(name, &[], true),
            UserDelete(name),
            UserChangePassword(name, second),
            UserGrantRole(name, second),
            UserRevokeRole(name, second),
            RoleAdd(name),
            RoleDelete(name),
            RoleGrant(name, Some(permission)),
            RoleRevoke(name, second, third),
        ])
    })
}

fn write() -> impl Strategy<Value = Write<'static>> {
    let action = select(vec![AlarmAction::Activate, AlarmAction::Deactivate]);
    let kind = select(vec![AlarmKind::NoSpace, AlarmKind::Corrupt]);
    let checkpoint =
        (number(), number()).prop_map(|(id, remaining)| LeaseCheckpoint { id: LeaseId(id), remaining });
    prop_oneof![
        put().prop_map(Write::Put),
        delete_range().prop_map(Write::DeleteRange),
        txn(op()).prop_map(Write::Txn),
        (number(), any::<bool>())
            .prop_map(|(revision, physical)| Write::Compact(Compact { revision, physical })),
        (action, any::<u64>(), kind).prop_map(|(action, id, kind)| Write::Alarm(Alarm {
            action,
            member: MemberId(id),
            kind
        })),
        (number(), 2..i64::MAX).prop_map(|(id, ttl)| Write::LeaseGrant(LeaseGrant { id: LeaseId(id), ttl })),
        number().prop_map(|id| Write::LeaseRevoke(LeaseId(id))),
        vec(checkpoint, 0..3).prop_map(Write::LeaseCheckpoint),
        auth_change().prop_map(Write::Auth),
    ]
}

/// Returns `write` with each read of its outermost transaction in a transaction of its own.
fn with_nested_reads(mut write: Write<'static>) -> Write<'static> {
    if let Write::Txn(txn) = &mut write {
        for op in txn.success.iter_mut().chain(&mut txn.failure).filter(|op| matches!(op, Op::Range(_))) {
            *op = Op::Txn(Txn { success: vec![op.clone()], ..Txn::default() });
        }
    }
    write
}

proptest! {
    #[test]
    fn import_returns_the_command_that_was_encoded(
        write in write(),
        principal in select(vec![Principal::Anonymous, Principal::User("ann", 7), Principal::Member]),
    ) {
        let mut encoded = Vec::new();
        command::encode(&mut encoded, RequestId(5), principal, &write);
        let (kind, payload) = encode(&Action::Command(encoded.into()));
        let entry = import_entry(kind, payload);
        let imported = command::decode(&entry.data).unwrap();
        // A new kind of write must also be added to the strategy `write`.
        let is_for_keys = match write {
            Write::Put(_) | Write::DeleteRange(_) | Write::Txn(_) | Write::LeaseRevoke(_) => true,
            Write::Compact(_) | Write::Alarm(_) | Write::LeaseGrant(_) | Write::LeaseCheckpoint(_) | Write::Auth(_) => false,
        };
        if is_for_keys && principal != Principal::Member {
            prop_assert_eq!(imported.principal, principal);
        } else {
            prop_assert!([ROOT, Principal::Member].contains(&imported.principal));
        }
        prop_assert_eq!(imported.write, with_nested_reads(write));
    }
}

/// The import and the rollback share their definitions, so a round trip alone would not find a wrong field number.
#[test]
fn requests_have_etcds_field_numbers() {
    use AuthRequest::*;
    let texts = |fields: &[(u32, &[u8])]| message(&[], fields);
    let integers = |fields: &[(u32, u64)]| message(fields, &[]);
    // Neither name is valid UTF-8.
    let (a, b) = (&b"\xffa"[..], &b"\xffb"[..]);
    let put = Put { key: a, ..Put::default() };
    let alarm = Alarm { action: AlarmAction::Activate, member: MemberId(5), kind: AlarmKind::Corrupt };
    let checkpoint = LeaseCheckpoint { id: LeaseId(5), remaining: 6 };
    let permission = Permission { access: Access::Write, key: b.to_vec(), range_end: Vec::new() };
    for (write, number, body) in [
        (Write::Put(put), 4, texts(&[(1, a)])),
        // An empty range end must be absent.
        (
            Write::DeleteRange(DeleteRange { keys: KeyRange::new(a, b""), prev_kv: false }),
            5,
            texts(&[(1, a)]),
        ),
        (Write::Txn(Txn { failure: vec![Op::Unset], ..Txn::default() }), 6, texts(&[(3, b"")])),
        (Write::Compact(Compact { revision: 5, physical: true }), 7, integers(&[(1, 5), (2, 1)])),
        (Write::LeaseGrant(LeaseGrant { id: LeaseId(5), ttl: 6 }), 8, integers(&[(1, 6), (2, 5)])),
        (Write::LeaseRevoke(LeaseId(5)), 9, integers(&[(1, 5)])),
        (Write::Alarm(alarm), 10, integers(&[(1, 1), (2, 5), (3, 2)])),
        (Write::LeaseCheckpoint(vec![checkpoint]), 11, texts(&[(1, &integers(&[(1, 5), (2, 6)]))])),
        (Write::Auth(Enable), 1000, Vec::new()),
        (Write::Auth(Disable), 1011, Vec::new()),
        (Write::Auth(UserAdd(a, b"hash", false)), 1100, texts(&[(1, a), (3, b""), (4, b"aGFzaA==")])),
        (Write::Auth(UserAdd(a, b"", true)), 1100, texts(&[(1, a), (3, &integers(&[(1, 1)]))])),
        (Write::Auth(UserDelete(a)), 1101, texts(&[(1, a)])),
        (Write::Auth(UserChangePassword(a, b"hash")), 1103, texts(&[(1, a), (3, b"aGFzaA==")])),
        (Write::Auth(UserGrantRole(a, b)), 1104, texts(&[(1, a), (2, b)])),
        (Write::Auth(UserRevokeRole(a, b)), 1105, texts(&[(1, a), (2, b)])),
        (Write::Auth(RoleAdd(a)), 1200, texts(&[(1, a)])),
        (Write::Auth(RoleDelete(a)), 1201, texts(&[(1, a)])),
        (Write::Auth(RoleGrant(a, None)), 1203, texts(&[(1, a)])),
        (
            Write::Auth(RoleGrant(a, Some(permission))),
            1203,
            texts(&[(1, a), (2, &message(&[(1, 1)], &[(2, b)]))]),
        ),
        (Write::Auth(RoleRevoke(a, b, b"z")), 1204, texts(&[(1, a), (2, b), (3, b"z")])),
    ] {
        let mut encoded = Vec::new();
        command::encode(&mut encoded, RequestId(5), Principal::Member, &write);
        let (kind, payload) = encode(&Action::Command(encoded.into()));
        let header = [texts(&[(2, b"root")]), integers(&[(3, u64::MAX)])].concat();
        let fields = [(number, &body[..]), (100, &header[..])];
        assert_eq!(payload, texts(&fields), "{write:?}");
        // etcd orders the fields by their numbers, so the header can come first too.
        for payload in [payload, texts(&[fields[1], fields[0]])] {
            assert_eq!(command::decode(&import_entry(kind, payload).data).unwrap().write, write);
        }
    }
}

#[test]
fn most_deeply_nested_transaction_survives_a_round_trip() {
    let nest = |txn, _| Txn { success: vec![Op::Txn(txn)], ..Txn::default() };
    let write = Write::Txn((1..TXN_DEPTH_MAX).fold(Txn::default(), nest));
    let mut encoded = Vec::new();
    command::encode(&mut encoded, RequestId(5), Principal::Anonymous, &write);
    let (kind, payload) = encode(&Action::Command(encoded.into()));
    assert_eq!(command::decode(&import_entry(kind, payload).data).unwrap().write, write);
}

#[test]
fn import_returns_the_membership_change_that_was_encoded() {
    let (id, urls) = (MemberId(u64::MAX), vec!["http://a:1".to_owned(), "https://\"b\":2".to_owned()]);
    let voter = Member {
        id,
        name: "m".into(),
        peer_urls: urls.clone(),
        client_urls: urls.clone(),
        is_learner: false,
    };
    let learner = Member { is_learner: true, ..voter.clone() };
    for (change, member) in [
        (MemberChange::Add(voter.clone()), &voter),
        (MemberChange::Add(learner.clone()), &learner),
        (MemberChange::Promote(id), &voter),
        (MemberChange::Update { id, peer_urls: urls.clone() }, &learner),
        (MemberChange::Register { id, name: "m".into(), client_urls: urls.clone() }, &voter),
        (MemberChange::Remove(id), &Member { id, ..Member::default() }),
    ] {
        let (kind, payload) = encode(&Action::Membership(change.clone(), member.clone()));
        let imported = ConfChange::decode(&import_entry(kind, payload).data).unwrap();
        assert_eq!(MemberProposal::decode(&imported).unwrap().change, change);
    }
}

#[test]
fn database_must_fit_into_the_quota_and_should_leave_room() {
    const MIB: u64 = 1 << 20;
    assert_eq!(check_quota(80 * MIB, Some(100 * MIB)).unwrap(), None);
    assert_eq!(check_quota(u64::from(u32::MAX), None).unwrap(), None);
    let warning = check_quota(90 * MIB, Some(100 * MIB)).unwrap().unwrap();
    assert!(warning.ends_with(&format!("--quota-backend-bytes={}", 180 * MIB)), "{warning}");
    assert!(matches!(check_quota(100 * MIB, Some(100 * MIB)), Err(RollbackError::Quota { .. })));
}
