//! A minimal copy-on-write tree for testing the pager: one root page, and one leaf page per `u64` value. That
//! is enough for versions to share pages.

use crate::disk::Disk;
use crate::pager::page::{Miss, PAGE_HEADER, Page, PageNo, ReadPages, WritePages};
use crate::pager::{Limits, LoadStatus, Loader, OpenedIndex, Writer, open};

/// Limits that are small enough for Miri and allow a few hundred pages.
pub(crate) const LIMITS: Limits = Limits { page_count_max: 1024, frame_count_max: 2048, readers_max: 8 };

/// Opens the index on `disk` without a mapping.
pub(crate) fn open_toy(disk: &mut dyn Disk) -> OpenedIndex {
    open(disk, None, LIMITS).expect("the index opens")
}

/// Returns the leaves of a root page, which stores their count followed by their page numbers.
pub(crate) fn children(root: &Page) -> Vec<PageNo> {
    let word = |i: usize| {
        let at = PAGE_HEADER + 4 * i;
        u32::from_le_bytes(root[at..at + 4].try_into().unwrap())
    };
    (0..word(0) as usize).map(|i| PageNo(word(i + 1))).collect()
}

fn set_children(root: &mut Page, children: &[PageNo]) {
    let words = std::iter::once(children.len() as u32).chain(children.iter().map(|no| no.0));
    for (i, word) in words.enumerate() {
        let at = PAGE_HEADER + 4 * i;
        root[at..at + 4].copy_from_slice(&word.to_le_bytes());
    }
}

/// Fills the whole leaf with copies of `value`, so that a partly overwritten page is detected.
fn set_value(leaf: &mut Page, value: u64) {
    for bytes in leaf[PAGE_HEADER..].chunks_exact_mut(8) {
        bytes.copy_from_slice(&value.to_le_bytes());
    }
}

fn value(leaf: &Page) -> u64 {
    let first: [u8; 8] = leaf[PAGE_HEADER..PAGE_HEADER + 8].try_into().unwrap();
    assert!(
        leaf[PAGE_HEADER..].chunks_exact(8).all(|bytes| bytes == first),
        "the leaf was partly overwritten"
    );
    u64::from_le_bytes(first)
}

/// Returns all values in the tree at `root`, in order.
pub(crate) fn values(pages: &dyn ReadPages, root: PageNo) -> Result<Vec<u64>, Miss> {
    children(pages.page(root)?).into_iter().map(|leaf| Ok(value(pages.page(leaf)?))).collect()
}

/// Builds a tree that contains `numbers` and returns its root.
pub(crate) fn build(writer: &mut Writer, numbers: &[u64]) -> PageNo {
    let leaves: Vec<PageNo> = numbers.iter().map(|number| leaf(writer, *number)).collect();
    let root = writer.allocate();
    set_children(writer.page_mut(root), &leaves);
    root
}

/// Sets value `i` to `number`, or removes it if `number` is `None`, and returns the new root.
///
/// If `i` is past the end, the value is appended. Private pages are modified in place, and others are copied.
pub(crate) fn change(writer: &mut Writer, root: PageNo, i: usize, number: Option<u64>) -> PageNo {
    let mut leaves = children(writer.page(root).expect("the root is in memory"));
    match (number, leaves.get(i).copied()) {
        (Some(number), Some(old)) if writer.is_private(old) => set_value(writer.page_mut(old), number),
        (Some(number), Some(old)) => {
            leaves[i] = leaf(writer, number);
            writer.retire(old);
        }
        (Some(number), None) => leaves.push(leaf(writer, number)),
        (None, Some(old)) => {
            leaves.remove(i);
            writer.retire(old);
        }
        (None, None) => {}
    }
    let new = if writer.is_private(root) {
        root
    } else {
        writer.retire(root);
        writer.allocate()
    };
    set_children(writer.page_mut(new), &leaves);
    new
}

fn leaf(writer: &mut Writer, number: u64) -> PageNo {
    let no = writer.allocate();
    set_value(writer.page_mut(no), number);
    no
}

/// Returns all values in the newest version, loading pages as needed. Also verifies that the allocator and
/// the tree agree on which pages are live.
pub(crate) fn load_values(disk: &mut dyn Disk, writer: &mut Writer) -> Vec<u64> {
    let Some(root) = writer.version().root else { return Vec::new() };
    let mut loader = Loader::new();
    loop {
        match values(writer, root) {
            Ok(values) => {
                let report = writer.check_reachability(&mut |page, next| {
                    if std::ptr::eq(writer.page(root).unwrap(), page) {
                        next.extend(children(page));
                    }
                });
                assert_eq!(report, Ok(Default::default()));
                return values;
            }
            Err(miss) => {
                let status = loader.load(writer, disk, miss.page).unwrap_or_else(|error| panic!("{error}"));
                assert_eq!(status, LoadStatus::Ready, "{miss:?}");
            }
        }
    }
}
