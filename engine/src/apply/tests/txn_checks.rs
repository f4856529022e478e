//! Tests of the checks that run before a transaction changes the store.

use super::world::World;
use crate::error::ApiError;
use crate::request::{DeleteRange, KeyRange, Op, Put, Txn, Write};

/// Applying a transaction must be safe on its own, without relying on request validation.
#[test]
fn put_that_needs_the_current_version_fails_without_effect_if_there_is_none() {
    let mut world = World::in_memory();
    let put = Put { key: b"a", ..Put::default() };
    world.run(&Write::Put(put)).unwrap();
    let revision = world.store.view().revision;
    let delete = DeleteRange { keys: KeyRange::new(b"a", b""), prev_kv: false };
    for put in [Put { ignore_value: true, ..put }, Put { ignore_lease: true, ..put }] {
        let txn = Txn { success: vec![Op::DeleteRange(delete), Op::Put(put)], ..Txn::default() };
        assert_eq!(world.run(&Write::Txn(txn)), Err(ApiError::KeyNotFound), "{put:?}");
        assert_eq!(world.store.view().revision, revision, "{put:?}");
    }
}
