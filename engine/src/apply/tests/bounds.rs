//! Tests of the bounds on the work and the memory of a command. Work is counted in budget units.

use storage::sched::Budget;

use super::world::{PendingRead, World};
use crate::apply::authorize::AuthorizeTask;
use crate::apply::txn::CheckTask;
use crate::apply::work;
use crate::auth::permission::{Access, Permission};
use crate::auth::tests::enabled;
use crate::auth::{Auth, Principal};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::range::{Progress, RangeTask};
use crate::request::{
    Compare, CompareResult, CompareTarget, DeleteRange, Filter, KeyRange, LeaseCheckpoint, LeaseGrant, Op,
    Put, Range, SortOrder, SortTarget, Txn, Write,
};
use crate::steps;
use crate::types::LeaseId;

const ANN: Principal<'static> = Principal::User("ann", 12);
const LEASE: LeaseId = LeaseId(7);

fn names(count: usize) -> Vec<Vec<u8>> {
    (0..count).map(|n| format!("k{n:03}").into_bytes()).collect()
}

fn all_keys() -> KeyRange<'static> {
    KeyRange::new(b"\0", b"\0")
}

/// Attaches `keys` to [`LEASE`], each with a value of 100 bytes.
fn populate(mut world: World, keys: &[Vec<u8>]) -> World {
    world.run(&Write::LeaseGrant(LeaseGrant { id: LEASE, ttl: 60 })).unwrap();
    for key in keys {
        world.run(&Write::Put(Put { key, value: &[7; 100], lease: LEASE, ..Put::default() })).unwrap();
    }
    world
}

/// Returns a state in which `ann` has exactly the given permissions.
fn auth_with(permissions: Vec<Permission>) -> Auth {
    let mut auth = enabled();
    auth.roles.get_mut(&b"rest"[..]).unwrap().permissions.clear();
    auth.roles.get_mut(&b"some"[..]).unwrap().permissions = permissions;
    auth
}

/// Runs a task in slices of one unit. Returns its result and the number of slices without a cache miss.
fn count_slices<T>(
    world: &mut World,
    mut advance: impl FnMut(&World, &mut Budget) -> Result<Progress<T>, CacheMiss>,
) -> (T, usize) {
    let mut slices = 1;
    loop {
        match advance(world, &mut Budget(1)) {
            Ok(Progress::Done(result)) => return (result, slices),
            Ok(Progress::More) => slices += 1,
            Err(miss) => world.load(miss),
        }
        assert!(slices < 10_000, "the task makes no progress");
    }
}

fn authorize(world: &mut World, auth: &Auth, write: &Write<'_>) -> (Result<(), ApiError>, usize) {
    let mut task = AuthorizeTask::default();
    count_slices(world, |world, budget| task.advance(auth, &world.store.view(), ANN, write, budget))
}

#[test]
fn authorizing_a_lease_takes_one_step_per_permission_however_many_puts_name_it() {
    let keys = names(50);
    let mut world = populate(World::in_memory(), &keys);
    let puts = keys.iter().map(|key| Op::Put(Put { key, lease: LEASE, ..Put::default() }));
    let txn = Write::Txn(Txn { success: puts.collect(), ..Txn::default() });
    let grant = |key: &[u8], end: &[u8]| Permission {
        access: Access::Write,
        key: key.to_vec(),
        range_end: end.to_vec(),
    };
    // Each put takes one step, and so does finding the end of the lease.
    let prefix = auth_with(vec![grant(b"k", b"l")]);
    assert_eq!(authorize(&mut world, &prefix, &txn), (Ok(()), 50 + 1 + 1));
    let single_keys = auth_with(keys.iter().map(|key| grant(key, b"")).collect());
    assert_eq!(authorize(&mut world, &single_keys, &txn), (Ok(()), 50 + 50 + 1));
    let estimate = |auth, principal| work::authorization_units(auth, principal, &txn);
    assert_eq!(estimate(&single_keys, ANN), 50 * estimate(&prefix, ANN));
    assert_eq!((estimate(&prefix, ANN), estimate(&prefix, Principal::Member)), (50 * 8, 0));
}

#[test]
fn skipping_granted_ranges_decides_like_checking_every_key_of_the_lease() {
    let candidates: [&[u8]; 7] = [b"a", b"a\0", b"aa", b"b", b"b\0", b"c", b"d"];
    let mut allowed = 0;
    for seed in 0..40 {
        let mut world = World::new(seed, 8, 2, 1 << 20);
        let keys: Vec<_> =
            candidates.iter().filter(|_| world.random.below(2) == 0).map(|key| key.to_vec()).collect();
        let mut world = populate(world, &keys);
        for _ in 0..50 {
            let permissions = (0..world.random.below(8)).map(|_| Permission {
                access: [Access::Read, Access::Write, Access::ReadWrite][world.random.below(3)],
                key: candidates[world.random.below(7)].to_vec(),
                range_end: match world.random.below(10) {
                    7 => vec![0],
                    n => candidates.get(n).map_or(Vec::new(), |end| end.to_vec()),
                },
            });
            let auth = auth_with(permissions.collect());
            let expected =
                keys.iter().try_for_each(|key| auth.check(ANN, Access::Write, KeyRange::new(key, b"")));
            assert_eq!(
                authorize(&mut world, &auth, &Write::LeaseRevoke(LEASE)).0,
                expected,
                "{keys:?} {auth:?}"
            );
            allowed += usize::from(expected.is_ok());
        }
    }
    assert!((100..1900).contains(&allowed), "{allowed} of 2000 checks passed");
}

/// Such a revocation is in the log if it was proposed just before authentication was enabled.
#[test]
fn revocation_without_a_user_is_applied_only_to_a_lease_without_keys_and_is_never_proposed() {
    let (auth, anonymous, revoke) = (enabled(), Principal::Anonymous, Write::LeaseRevoke(LEASE));
    for (key_count, expected) in [(0, Ok(())), (1, Err(ApiError::UserEmpty))] {
        let mut world = populate(World::in_memory(), &names(key_count));
        let mut task = AuthorizeTask::default();
        let (applied, _) = count_slices(&mut world, |world, budget| {
            task.advance(&auth, &world.store.view(), anonymous, &revoke, budget)
        });
        assert_eq!(applied, expected);
        let proposed =
            crate::apply::authorize::check_credentials(&auth, &world.store.view(), anonymous, &revoke);
        assert_eq!(proposed, Err(ApiError::UserEmpty));
    }
}

#[test]
fn transaction_check_costs_one_unit_per_operation_and_sees_earlier_deletes() {
    let keys = names(20);
    let mut world = populate(World::in_memory(), &keys);
    let mut check = |position: usize, key: &[u8], end: &[u8]| {
        let mut ops: Vec<_> =
            keys.iter().map(|key| Op::Put(Put { key, ignore_value: true, ..Put::default() })).collect();
        ops.insert(position, Op::DeleteRange(DeleteRange { keys: KeyRange::new(key, end), prev_kv: false }));
        let mut task = CheckTask::default();
        count_slices(&mut world, |world, budget| task.advance(&world.store.view(), &ops, budget))
    };
    assert_eq!(check(0, b"a", b"k000"), (Ok(()), 21));
    assert_eq!(check(0, b"l", b"\0"), (Ok(()), 21));
    assert_eq!(check(10, b"k000", b"k010"), (Ok(()), 21));
    for end in [&b""[..], b"k016", b"\0"] {
        assert_eq!(check(3, b"k015", end), (Err(ApiError::KeyNotFound), 17), "{end:?}");
    }
}

#[test]
fn response_limit_drops_the_response_but_never_changes_the_effect() {
    let keys = names(100);
    let sorted = Op::Range(Range { target: SortTarget::Value, ..Range::of(all_keys()) });
    let delete = DeleteRange { keys: KeyRange::new(b"k010", b"k090"), prev_kv: true };
    let put = |key| Op::Put(Put { key, ..Put::default() });
    let success = vec![put(b"a"), sorted.clone(), Op::DeleteRange(delete), sorted, put(b"z")];
    for write in [Write::Txn(Txn { success, ..Txn::default() }), Write::DeleteRange(delete)] {
        let run = |bytes_max: usize| {
            let mut world = populate(World::new(1, 4, 0, 1 << 20), &keys);
            let (mut pending, mut held_max) = (world.begin(&write), 0);
            pending.0.limit_response(bytes_max);
            let result = loop {
                match world.apply_slice(&mut pending) {
                    Some(result) => break result,
                    None => held_max = held_max.max(pending.0.held_bytes()),
                }
            };
            world.publish();
            (result.map(drop), held_max, world.range(&Range::of(all_keys())))
        };
        let (result, unlimited, expected) = run(usize::MAX);
        assert_eq!(result, Ok(()));
        assert_eq!(run(0), (Err(ApiError::ResponseDropped), 0, expected.clone()));
        for bytes_max in [unlimited / 8, unlimited / 4] {
            let (result, held_max, contents) = run(bytes_max);
            assert_eq!((result, &contents), (Err(ApiError::ResponseDropped), &expected));
            assert!(held_max <= 2 * bytes_max, "{held_max} bytes were held with a limit of {bytes_max}");
        }
    }
}

#[test]
fn reads_of_a_transaction_are_skipped_without_a_response_and_sliced_with_one() {
    let mut world = populate(World::new(0, 1, 0, 1 << 20), &names(50));
    let mut slices = |keys, bytes_max| {
        let txn = Txn { success: vec![Op::Range(Range::of(keys)); 10], ..Txn::default() };
        let mut pending = world.begin(&Write::Txn(txn));
        pending.0.limit_response(bytes_max);
        1 + std::iter::repeat_with(|| world.apply_slice(&mut pending)).take_while(Option::is_none).count()
    };
    assert_eq!(slices(all_keys(), 0), 10);
    assert!(slices(all_keys(), usize::MAX) >= 500);
    assert_eq!(slices(KeyRange::new(b"x", b"y"), usize::MAX), 20);
}

#[test]
fn sorted_range_reports_its_memory_and_holds_only_what_its_limit_needs() {
    let mut world = populate(World::new(0, 8, 0, 1 << 20), &names(200));
    let mut held_max = |limit, in_txn| {
        let range =
            Range { limit, order: SortOrder::Descend, target: SortTarget::Value, ..Range::of(all_keys()) };
        let mut read = if in_txn {
            world.begin_txn(&Txn { success: vec![Op::Range(range)], ..Txn::default() })
        } else {
            world.begin_range(&range).unwrap()
        };
        let mut held_max = 0;
        while world.read_slice(&mut read).is_none() {
            held_max = held_max.max(match &read {
                PendingRead::Range(task) => task.held_bytes(),
                PendingRead::Txn(task) => task.held_bytes(),
            });
        }
        held_max - size_of::<RangeTask>()
    };
    for in_txn in [false, true] {
        assert!((200 * 200..200 * 400).contains(&held_max(0, in_txn)));
        assert!((5 * 200..5 * 400).contains(&held_max(5, in_txn)));
    }
}

#[test]
fn command_that_is_rejected_or_changes_no_key_still_costs_budget() {
    let mut world = World::in_memory();
    for (write, cost) in [
        (Write::LeaseGrant(LeaseGrant { id: LEASE, ttl: 60 }), 1),
        (Write::LeaseCheckpoint(vec![LeaseCheckpoint { id: LEASE, remaining: 5 }; 7]), 7),
        (Write::LeaseRevoke(LEASE), 1),
        (Write::Put(Put { key: b"k", lease: LEASE, ..Put::default() }), 1),
        (Write::Put(Put { key: b"k", ..Put::default() }), 1),
        (Write::Txn(Txn::default()), 1),
    ] {
        let mut budget = Budget(100);
        let progress = world.begin(&write).0.advance(&mut world.store, &mut budget);
        assert!(matches!(progress, Ok(Progress::Done(_))), "{write:?}");
        assert_eq!(budget, Budget(100 - cost), "{write:?}");
    }
}

#[test]
fn put_is_charged_for_the_bytes_that_it_stores() {
    let (mut world, put) = (World::in_memory(), Put { key: b"k", ..Put::default() });
    for put in [Put { value: &[7; 8 << 10], ..put }, Put { ignore_value: true, ..put }] {
        let mut budget = Budget(100);
        let progress = world.begin(&Write::Put(put)).0.advance(&mut world.store, &mut budget);
        assert!(matches!(progress, Ok(Progress::Done(Ok(_)))));
        assert_eq!(budget, Budget(100 - 1 - 8));
    }
}

#[test]
fn comparison_of_a_value_is_charged_for_the_stored_bytes() {
    let mut world = World::in_memory();
    world.run(&Write::Put(Put { key: b"k", value: &[0; 8 << 10], ..Put::default() })).unwrap();
    let compare = Compare { target: CompareTarget::Value(b""), ..true_compare(b"k") };
    let (write, mut budget) = (Write::Txn(Txn { compare: vec![compare], ..Txn::default() }), Budget(100));
    let progress = world.begin(&write).0.advance(&mut world.store, &mut budget);
    assert!(matches!(progress, Ok(Progress::Done(Ok(_)))));
    assert_eq!(budget, Budget(100 - 1 - 8));
    assert_eq!(work::estimate(&world.store.view().index, &write, 0).units, 16 + 16 + 8);
}

/// Returns a compare that holds for every key.
fn true_compare(key: &[u8]) -> Compare<'_> {
    Compare {
        keys: KeyRange::new(key, b""),
        result: CompareResult::Greater,
        target: CompareTarget::Version(-1),
    }
}

#[test]
fn slices_of_a_nested_transaction_do_not_repeat_the_work_of_earlier_slices() {
    let keys = names(100);
    let nested = keys.chunks(10).map(|keys| {
        let success = keys.iter().map(|key| Op::Put(Put { key, ..Put::default() })).collect();
        Op::Txn(Txn { compare: keys.iter().map(|key| true_compare(key)).collect(), success, failure: vec![] })
    });
    let write = Write::Txn(Txn { success: nested.collect(), ..Txn::default() });
    let (mut world, items) = (World::new(0, 1, 0, 1 << 20), 210);
    let applying = steps::measure(|| drop(world.run(&write).unwrap()));
    assert!(world.interrupted_slices >= 299 && applying <= 4 * items, "{applying} steps");

    let auth =
        auth_with(vec![Permission { access: Access::ReadWrite, key: b"k".into(), range_end: b"l".into() }]);
    let authorizing = steps::measure(|| assert_eq!(authorize(&mut world, &auth, &write), (Ok(()), 200)));
    assert!(authorizing <= 5 * items, "{authorizing} steps");
}

#[test]
fn read_only_transaction_is_decoded_once_and_starts_its_ranges_in_slices() {
    let mut world = World::new(0, 1, 0, 1 << 20);
    let range = Range { count_only: true, ..Range::of(KeyRange::new(b"x", b"y")) };
    let txn =
        Txn { compare: vec![true_compare(b"k"); 20], success: vec![Op::Range(range); 20], failure: vec![] };
    let steps = steps::measure(|| drop(world.read_txn(&txn).unwrap()));
    // Each compare costs one unit, and each range costs one to check it and one to start it.
    assert!(world.interrupted_slices >= 59, "{} slices", world.interrupted_slices);
    assert!(steps <= 100, "{steps} steps");
}

#[test]
fn lease_checkpoints_are_stored_in_slices() {
    let mut world = populate(World::new(0, 1, 0, 1 << 20), &[]);
    world.run(&Write::LeaseCheckpoint(vec![LeaseCheckpoint { id: LEASE, remaining: 5 }; 7])).unwrap();
    assert_eq!(world.interrupted_slices, 6);
}

#[test]
fn estimate_of_a_range_follows_the_number_of_its_entries() {
    let keys: Vec<Vec<u8>> = (0..30_000).map(|n| format!("k{:05}", n * 7919 % 30_000).into_bytes()).collect();
    let mut world = populate(World::in_memory(), &keys);
    let units = |world: &mut World, write: &Write<'_>| {
        world.publish();
        world.read(|view| Ok(work::estimate(&view.index, write, 0).units))
    };
    let delete = |keys| Write::DeleteRange(DeleteRange { keys, prev_kv: false });
    let revoke = |id| Write::LeaseRevoke(id);
    assert!((4 * 30_000..64 * 30_000).contains(&units(&mut world, &revoke(LEASE))));
    assert!(units(&mut world, &revoke(LeaseId(8))) < 2000);
    for has_tombstones in [false, true] {
        for (start, len) in
            (0..20_000).step_by(1999).flat_map(|start| [0, 10, 1000, 10_000].map(|len| (start, len)))
        {
            let [from, to] = [start, start + len].map(|n| format!("k{n:05}").into_bytes());
            let write = Write::DeleteRange(DeleteRange { keys: KeyRange::new(&from, &to), prev_kv: false });
            let estimate = units(&mut world, &write);
            assert!(
                (8 * len..64 * len + 2000).contains(&estimate),
                "{estimate} for {len} keys, {has_tombstones}"
            );
        }
        world.run(&delete(all_keys())).unwrap();
    }
}

#[test]
fn estimate_of_a_read_follows_what_it_must_visit() {
    let keys: Vec<Vec<u8>> = (0..10_000).map(|n| format!("k{n:05}").into_bytes()).collect();
    let mut world = populate(World::in_memory(), &keys);
    let units = |world: &mut World, txn: Txn<'_>| {
        world.publish();
        let write = Write::Txn(txn);
        world.read(|view| Ok(work::estimate(&view.index, &write, 0).units))
    };
    let read = |range| Txn { success: vec![Op::Range(range)], ..Txn::default() };
    let (all, few) = (Range::of(all_keys()), Range::of(KeyRange::new(b"k00000", b"k00020")));
    let limited = Range { limit: 10, ..all };
    for cheap in [few, limited, Range { count_only: true, ..all }] {
        assert!(units(&mut world, read(cheap)) < 2000, "{cheap:?}");
    }
    let filter = Filter { min_mod: 1, ..Filter::default() };
    for costly in [
        all,
        Range { order: SortOrder::Descend, ..limited },
        Range { target: SortTarget::Mod, ..limited },
        Range { filter, ..limited },
        Range { revision: 2, count_only: true, ..all },
        Range { target: SortTarget::Value, ..few },
    ] {
        assert!(units(&mut world, read(costly)) > 30_000, "{costly:?}");
    }
    let compare = Compare { keys: few.keys, result: CompareResult::Equal, target: CompareTarget::Value(b"") };
    assert!(units(&mut world, Txn { compare: vec![compare], ..Txn::default() }) > 30_000);
    world
        .run(&Write::DeleteRange(DeleteRange { keys: KeyRange::new(b"k00005", b"k09000"), prev_kv: false }))
        .unwrap();
    assert!(units(&mut world, read(limited)) > 30_000, "the scan passes the tombstones");
}
