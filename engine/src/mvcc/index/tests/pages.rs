//! In-memory pages for tests. They enforce every rule of [`WritePages`], and can be evicted to provoke
//! misses.

use std::cell::Cell;

use storage::pager::page::{Miss, PAGE_HEADER, PAGE_SIZE, Page, PageNo, ReadPages, WritePages};

/// A SplitMix64 random number generator, which gives the same sequence on every platform.
pub(crate) struct Random(pub u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound as u64) as usize
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Free,
    Private,
    Published,
    /// Published, but no longer part of the newest version.
    Retired,
}

/// A vector of pages that implements [`ReadPages`] and [`WritePages`].
pub(crate) struct TestPages {
    pages: Vec<Box<Page>>,
    states: Vec<State>,
    resident: Vec<bool>,
    /// Number of misses returned so far.
    pub misses: Cell<u64>,
    /// Whether a test has corrupted a page, in which case a page may be referenced and retired twice.
    pub is_corrupted: bool,
}

impl TestPages {
    pub(crate) fn new() -> TestPages {
        // Pages 0 and 1 stand for the meta pages, which the tree must never use.
        let meta = || Box::new([0xee; PAGE_SIZE]);
        let states = vec![State::Free; 2];
        let (resident, misses) = (vec![true; 2], Cell::new(0));
        TestPages { pages: vec![meta(), meta()], states, resident, misses, is_corrupted: false }
    }

    /// Ends the batch, which makes its pages immutable.
    pub(crate) fn publish(&mut self) {
        for (page_no, state) in self.states.iter_mut().enumerate() {
            if *state == State::Private {
                *state = State::Published;
                assert_eq!(
                    self.pages[page_no][..PAGE_HEADER],
                    header(page_no),
                    "the tree modified the pager's header in page {page_no}"
                );
            }
        }
    }

    /// Frees the retired pages. The caller must no longer read older versions.
    pub(crate) fn reclaim(&mut self) {
        for page_no in 0..self.states.len() {
            if self.states[page_no] == State::Retired {
                self.free(page_no);
            }
        }
    }

    fn free(&mut self, page_no: usize) {
        self.states[page_no] = State::Free;
        self.pages[page_no].fill(0xdd);
    }

    /// Evicts each published page with a probability of 1 in `one_in`.
    pub(crate) fn evict(&mut self, random: &mut Random, one_in: usize) {
        for page_no in 2..self.pages.len() {
            if matches!(self.states[page_no], State::Published | State::Retired) && random.below(one_in) == 0
            {
                self.resident[page_no] = false;
            }
        }
    }

    pub(crate) fn load(&mut self, page_no: PageNo) {
        assert!(!self.resident[page_no.0 as usize], "page {} is already in memory", page_no.0);
        self.resident[page_no.0 as usize] = true;
    }

    pub(crate) fn load_all(&mut self) {
        self.resident.fill(true);
    }

    /// Modifies a page directly, bypassing the tree and the copy-on-write rules.
    pub(crate) fn corrupt(&mut self, page_no: PageNo, change: impl FnOnce(&mut Page)) {
        self.is_corrupted = true;
        change(&mut self.pages[page_no.0 as usize]);
    }

    /// Returns the number of pages in the newest version.
    pub(crate) fn in_use(&self) -> u64 {
        let used = |state: &&State| matches!(state, State::Private | State::Published);
        self.states.iter().filter(used).count() as u64
    }
}

/// Returns the pattern that stands in for the pager's header, which the tree must leave unchanged.
fn header(page_no: usize) -> [u8; PAGE_HEADER] {
    [page_no as u8 ^ 0x5a; PAGE_HEADER]
}

impl ReadPages for TestPages {
    fn page(&self, page_no: PageNo) -> Result<&Page, Miss> {
        // A corrupt tree may reference any page. One that does not exist reads as zeroes, which is not a
        // valid page.
        let at = page_no.0 as usize;
        if at < self.pages.len() && !self.resident[at] {
            self.misses.set(self.misses.get() + 1);
            return Err(Miss { page: page_no });
        }
        Ok(self.pages.get(at).map_or(&[0; PAGE_SIZE], |page| &**page))
    }
}

impl WritePages for TestPages {
    fn allocate(&mut self) -> PageNo {
        let free = (2..self.states.len()).find(|&page_no| self.states[page_no] == State::Free);
        let page_no = free.unwrap_or_else(|| {
            self.pages.push(Box::new([0; PAGE_SIZE]));
            self.states.push(State::Free);
            self.resident.push(true);
            self.pages.len() - 1
        });
        self.pages[page_no].fill(0);
        self.pages[page_no][..PAGE_HEADER].copy_from_slice(&header(page_no));
        self.states[page_no] = State::Private;
        self.resident[page_no] = true;
        PageNo(page_no as u32)
    }

    fn is_private(&self, page_no: PageNo) -> bool {
        self.states.get(page_no.0 as usize) == Some(&State::Private)
    }

    fn page_mut(&mut self, page_no: PageNo) -> &mut Page {
        assert!(self.is_private(page_no), "page {} is {:?}", page_no.0, self.states[page_no.0 as usize]);
        &mut self.pages[page_no.0 as usize]
    }

    fn retire(&mut self, page_no: PageNo) {
        let at = page_no.0 as usize;
        match self.states[at] {
            State::Private => self.free(at),
            State::Published => self.states[at] = State::Retired,
            _ if self.is_corrupted => {}
            state => panic!("page {at} was retired in state {state:?}"),
        }
    }
}
