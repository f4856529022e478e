//! Tests of [`GrowthTable`] without a store.

use super::WriteKind::{Creation, Overwrite};
use super::*;

const KEY: &[u8] = b"/registry/pods/shop/web";

fn counting() -> GrowthTable {
    GrowthTable { headroom_bytes: 0, ..GrowthTable::default() }
}

/// Returns the growth of the prefix of [`KEY`] by creations and by overwrites.
fn growth(table: &GrowthTable) -> [u64; 2] {
    [Creation, Overwrite].map(|kind| table.bytes(Prefix::of(KEY), kind))
}

#[test]
fn overwrites_count_until_they_are_compacted_and_creations_until_their_deletion_is() {
    let mut table = counting();
    table.on_put(Revision(2), KEY, None, 1000);
    table.on_put(Revision(3), KEY, Some(1000), 1000);
    table.on_delete(Revision(4), KEY, 1000);
    assert_eq!(growth(&table), [key_bytes(KEY, 1000), version_bytes(1000)]);
    table.expire(Revision(3));
    assert_eq!(growth(&table), [key_bytes(KEY, 1000), 0]);
    table.expire(Revision(4));
    assert_eq!(table.iter().count(), 0);
}

#[test]
fn objects_that_grow_or_shrink_leave_no_growth_behind() {
    for (first_len, second_len) in [(100, 5000), (5000, 100)] {
        let mut table = counting();
        table.on_put(Revision(2), KEY, None, first_len);
        table.on_put(Revision(3), KEY, Some(first_len), second_len);
        let written_bytes = key_bytes(KEY, first_len) + version_bytes(second_len);
        assert_eq!(growth(&table).iter().sum::<u64>(), written_bytes);
        table.on_delete(Revision(4), KEY, second_len);
        table.expire(Revision(4));
        assert_eq!(growth(&table), [0, 0]);
    }
}

#[test]
fn deletion_of_older_keys_is_neither_growth_nor_credit() {
    let mut table = counting();
    table.on_delete(Revision(2), KEY, 1000);
    assert_eq!(growth(&table), [0, 0]);
    table.on_put(Revision(3), KEY, None, 10);
    assert_eq!(growth(&table), [key_bytes(KEY, 10), 0]);
}

#[test]
fn removed_lease_stops_counting_at_once() {
    let mut table = counting();
    (0..3).for_each(|_| table.on_lease_granted());
    table.on_lease_removed();
    assert_eq!(table.bytes(Prefix::Leases, Creation), 2 * INDEX_ENTRY_BYTES);
}

#[test]
fn filler_keeps_its_growth_among_more_prefixes_than_the_table_holds() {
    let mut table = counting();
    for number in 0..10 * PREFIXES_MAX {
        table.on_put(Revision(2), format!("/tenants/{number}/key").as_bytes(), None, 100);
        table.on_put(Revision(2), KEY, None, 100);
        assert!(table.prefixes.len() <= PREFIXES_MAX);
    }
    assert_eq!(growth(&table), [10 * PREFIXES_MAX as u64 * key_bytes(KEY, 100), 0]);
}

#[test]
fn table_is_empty_unless_it_counts() {
    let mut table = counting();
    table.on_put(Revision(2), KEY, None, 100);
    table.set_headroom(1000);
    table.on_put(Revision(3), KEY, None, 100);
    assert_eq!(table.iter().count(), 0);
}

#[test]
fn counting_begins_with_the_put_that_takes_the_last_of_the_headroom() {
    let mut table = GrowthTable::default();
    table.set_headroom(1000);
    for len in [600, 601, 1] {
        table.on_put(Revision(2), KEY, None, len);
    }
    assert_eq!(growth(&table), [key_bytes(KEY, 601) + key_bytes(KEY, 1), 0]);
}

#[test]
fn row_has_its_documented_layout_and_other_rows_are_rejected() {
    let mut table = counting();
    table.on_put(Revision(7), b"a/b", Some(2), 5);
    let row = [1, 2, b'a', b'/', 0, 0, 0, 3, 65, 1, 7, 62];
    assert_eq!(table.encode(), row);
    assert_eq!(GrowthTable::decode(&row).unwrap().prefixes, table.prefixes);
    for len in 2..row.len() {
        assert!(GrowthTable::decode(&row[..len]).is_none(), "{len} bytes");
    }
    assert!(GrowthTable::decode(&[2]).is_none());
}
