//! Fuzzes the index B+tree by corrupting its pages. Every read and write must terminate, either with a result
//! or with a corruption error.

use engine::mvcc::index::{Error, Index, IndexView, KeyEntry, Root, Table};
use engine::request::{KeyRange, RangeEnd};
use engine::types::{LeaseId, Revision, Seq};
use storage::pager::page::{Miss, PAGE_HEADER, PAGE_SIZE, Page, PageNo, ReadPages, WritePages};

use crate::input::{Edit, Input};

const KEYS: u64 = 90;
const EVERYTHING: KeyRange<'_> = KeyRange { key: &[], end: RangeEnd::Unbounded };

/// The number of steps after which a scan is considered endless. The intact tree has far fewer entries.
const STEPS_MAX: usize = 5_000;

/// Applies the edits in `data` to the pages of a valid tree, then reads and modifies the tree.
///
/// The `part` of an edit selects a page, counting from the first one after the meta pages. The value 255
/// selects the root.
///
/// # Panics
///
/// Panics if a scan does not terminate.
pub fn target(data: &[u8]) {
    let mut input = Input(data);
    let (mut pages, root) = tree();
    while let Some(edit) = input.edit() {
        let page = if edit.part == u8::MAX { root.page.0 as usize } else { 2 + usize::from(edit.part) };
        if let Some(page) = pages.pages.get_mut(page) {
            edit.apply(&mut page[PAGE_HEADER..]);
        }
    }
    read(&pages, root);
    write(pages, root);
}

fn read(pages: &Pages, root: Root) {
    let view = IndexView::new(pages, root);
    let _ = view.check();
    for n in 0..KEYS {
        let _ = view.get(&key(n));
        let _ = view.count(KeyRange::new(&key(n), &key(n + 30)));
    }
    let mut scan = view.scan(EVERYTHING);
    let mut steps = 0;
    while let Ok(Some(_)) = scan.next() {
        steps += 1;
        assert!(steps < STEPS_MAX, "the key scan does not terminate");
    }
    let mut rows = view.rows(Table::Misc, b"");
    while let Ok(Some(_)) = rows.next() {
        steps += 1;
        assert!(steps < STEPS_MAX, "the row scan does not terminate");
    }
}

fn write(pages: Pages, root: Root) {
    let mut index = Index::new(pages, root);
    // The server never publishes or continues a batch that has found corruption, so the target stops too.
    for n in (0..KEYS).step_by(3) {
        if let Err(Error::Corrupt { .. }) = index.put(&key(n), &entry(1000 + n)) {
            return;
        }
    }
    for n in 0..KEYS {
        if let Err(Error::Corrupt { .. }) = index.remove(&key(n)) {
            return;
        }
    }
}

/// Builds a published tree that has leaf, inner and overflow pages.
fn tree() -> (Pages, Root) {
    let mut index = Index::new(Pages::new(), Root::EMPTY);
    for n in 0..KEYS {
        index.put(&key(n), &entry(n)).expect("in-memory pages are always available");
    }
    index.put_row(Table::Misc, b"large", &[7; 10_000]).expect("in-memory pages are always available");
    let root = index.root();
    let mut pages = std::mem::replace(index.pages_mut(), Pages::new());
    pages.states.iter_mut().filter(|state| **state == State::Private).for_each(|s| *s = State::Published);
    (pages, root)
}

/// Returns key number `n`. Most keys are long enough that only a few fit in a page, and some are longer than
/// a page.
fn key(n: u64) -> Vec<u8> {
    let len = if n % 17 == 3 { 5_000 } else { 100 + (n as usize * 37) % 800 };
    let mut key = format!("/registry/{:03}/", n * 7 % 101).into_bytes();
    key.resize(len, b'k');
    key
}

fn entry(n: u64) -> KeyEntry {
    KeyEntry {
        seq: Seq(n + 1),
        modified: Revision(n as i64 + 2),
        created: Revision(2),
        version: 1,
        wire_len: 60,
        lease: LeaseId::NONE,
        tombstone: n % 5 == 4,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    Private,
    Published,
}

/// An in-memory page store. A corrupt tree can refer to any page number, so pages that do not exist read as
/// zeros.
struct Pages {
    pages: Vec<Box<Page>>,
    states: Vec<State>,
}

const ZEROES: &Page = &[0; PAGE_SIZE];

impl Pages {
    fn new() -> Pages {
        Pages { pages: vec![Box::new(*ZEROES); 2], states: vec![State::Published; 2] }
    }
}

impl ReadPages for Pages {
    fn page(&self, no: PageNo) -> Result<&Page, Miss> {
        Ok(self.pages.get(no.0 as usize).map_or(ZEROES, |page| page))
    }
}

impl WritePages for Pages {
    fn allocate(&mut self) -> PageNo {
        let free = self.states.iter().position(|state| *state == State::Free);
        let no = free.unwrap_or_else(|| {
            self.pages.push(Box::new(*ZEROES));
            self.states.push(State::Free);
            self.pages.len() - 1
        });
        *self.pages[no] = *ZEROES;
        self.states[no] = State::Private;
        PageNo(no as u32)
    }

    fn is_private(&self, no: PageNo) -> bool {
        self.states.get(no.0 as usize) == Some(&State::Private)
    }

    fn page_mut(&mut self, no: PageNo) -> &mut Page {
        assert!(self.is_private(no), "page {} is not private", no.0);
        &mut self.pages[no.0 as usize]
    }

    fn retire(&mut self, no: PageNo) {
        if self.is_private(no) {
            self.states[no.0 as usize] = State::Free;
        }
    }
}

/// Returns edits to page headers, slots, entries, child pointers and overflow chains.
pub fn seeds() -> Vec<Vec<u8>> {
    let edit = |part, at, bytes: &[u8]| Edit { part, offset: at, bytes }.encode();
    vec![
        Vec::new(),
        edit(255, 0, &[1, 1]),
        [edit(0, 2, &[0xff, 0]), edit(1, 4, &[0, 1]), edit(2, 8, &[0xff, 0xff])].concat(),
        [edit(255, 24, &[0xff; 12]), edit(255, 2, &[3, 0])].concat(),
        [edit(3, 16, &[9, 0, 0, 0, 9, 9]), edit(3, 30, &[0x10, 0x0f])].concat(),
        (0..20).flat_map(|page| edit(page, 0, &[2, 1, 4, 0])).collect(),
        (0..30).flat_map(|page| edit(page, 4000, &[page; 15])).collect(),
    ]
}
