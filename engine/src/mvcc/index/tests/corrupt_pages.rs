//! Tests that corrupt pages cause errors, and never a panic or an infinite loop.

use proptest::prelude::*;
use storage::pager::page::{PAGE_HEADER, PAGE_SIZE, PageNo};

use super::pages::TestPages;
use super::{Cursor, Error, Root, StartBound, check, count, get, key_of, put, remove, value_of};
use crate::mvcc::index::layout::{FORMAT, FORMAT_VERSION, INNER, KIND, LEAF};

/// Builds and publishes a tree of at least three levels.
fn tree() -> (TestPages, Root) {
    let (mut pages, mut root) = (TestPages::new(), Root::EMPTY);
    for n in 0..if cfg!(miri) { 60 } else { 700 } {
        put(&mut pages, &mut root, &key_of(n), &value_of(n), n % 3 > 0).unwrap();
    }
    pages.publish();
    (pages, root)
}

/// Runs every kind of read and then every kind of write, and ignores the results.
fn exercise(pages: &mut TestPages, root: Root) {
    let _ = check(pages, &root, |_, _| {});
    let keys: Vec<_> = (0..40).map(|n| key_of(n * 17)).collect();
    for key in &keys {
        let _ = get(pages, &root, key);
        let _ = count(pages, &root, b"", Some(key));
    }
    let mut cursor = Cursor::new(pages, &root, StartBound::At(b""), None);
    for _ in 0..2000 {
        match cursor.next() {
            Ok(Some(_)) => {}
            Ok(None) | Err(_) => break,
        }
    }
    let mut root = root;
    for (n, key) in keys.iter().enumerate() {
        // A batch must be abandoned after a corruption error, so stop here.
        if let Err(Error::Corrupt { .. }) = put(pages, &mut root, key, &value_of(n * 7), true) {
            return;
        }
    }
    for key in &keys {
        if let Err(Error::Corrupt { .. }) = remove(pages, &mut root, key) {
            return;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if cfg!(miri) { 2 } else { 150 }))]

    #[test]
    fn changed_bytes_in_a_page_cause_no_panic(
        page in 0.0..1.0f64,
        changes in proptest::collection::vec((PAGE_HEADER..PAGE_SIZE, any::<u8>()), 0..6),
        fields in proptest::collection::vec((KIND..KIND + 100, any::<u8>()), 1..4),
    ) {
        let (mut pages, root) = tree();
        let page_no = PageNo(2 + (page * (pages.in_use() as f64)) as u32);
        pages.corrupt(page_no, |page| for (at, byte) in fields.into_iter().chain(changes) { page[at] = byte });
        exercise(&mut pages, root);
    }

    #[test]
    fn random_root_and_leaf_contents_cause_no_panic(
        seed in any::<u64>(),
        kinds in proptest::array::uniform2(prop_oneof![Just(LEAF), Just(INNER)]),
        count in 0..64u8,
    ) {
        let (mut pages, root) = tree();
        let mut random = super::Random(seed);
        for (page_no, kind) in [root.page, PageNo(2)].into_iter().zip(kinds) {
            pages.corrupt(page_no, |page| {
                page[PAGE_HEADER..].fill_with(|| random.next() as u8);
                page[KIND] = kind;
        page[FORMAT] = FORMAT_VERSION;
                // Set the count, heap and prefix length so that the header is valid and the random entries
                // are reached.
                page[FORMAT + 1..FORMAT + 9].copy_from_slice(&[count, 0, 0, 4, 0, 0, 3, 0]);
            });
            exercise(&mut pages, root);
        }
    }

    #[test]
    fn redirected_child_pointers_cause_no_panic(from in 0.0..1.0f64, to in 0.0..1.1f64) {
        let (mut pages, root) = tree();
        let at = |part: f64| 2 + (part * (pages.in_use() as f64)) as u32;
        let (from, to) = (PageNo(at(from)), at(to));
        // Replace values that look like page numbers, which may be child pointers, with another page number.
        pages.corrupt(from, |page| {
            for at in PAGE_HEADER..PAGE_SIZE - 4 {
                if page[at + 1..at + 4] == [0; 3] && page[at] > 1 && at % 3 == 0 {
                    page[at..at + 4].copy_from_slice(&to.to_le_bytes());
                }
            }
        });
        exercise(&mut pages, root);
    }
}

#[test]
fn root_with_excessive_height_is_reported_as_corruption() {
    let (mut pages, root) = tree();
    let root = Root { height: root.height + 20, ..root };
    for key in [&b"a"[..], b"/registry"] {
        assert!(matches!(get(&pages, &root, key), Err(Error::Corrupt { .. })));
        assert!(matches!(put(&mut pages, &mut { root }, key, b"", true), Err(Error::Corrupt { .. })));
    }
}
