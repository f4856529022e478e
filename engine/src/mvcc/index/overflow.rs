//! Chains of overflow pages, which hold long values and the tails of long keys.
//!
//! A chain is written once and belongs to exactly one entry in each version of the tree. It stays with that
//! entry when pages split or merge, and is retired as a whole. The entry stores the chain's length, so
//! reading a corrupt list always terminates.

use std::cmp::Ordering;

use storage::pager::page::{PageNo, ReadPages, WritePages};

use super::Error;
use super::layout::{
    CHAIN_MAX, CHUNK, CHUNK_DATA, CHUNK_LEN, CHUNK_NEXT, Chain, FORMAT, FORMAT_VERSION, KIND, OVERFLOW,
    set_u16, u16_at,
};

/// Iterates over the pages of a chain, yielding each page's number and data.
pub(super) struct ChainPages<'a, R> {
    pages: &'a R,
    next: PageNo,
    remaining: usize,
}

impl<'a, R: ReadPages> ChainPages<'a, R> {
    pub(super) fn new(pages: &'a R, chain: Chain) -> ChainPages<'a, R> {
        ChainPages { pages, next: chain.page, remaining: chain.len as usize }
    }

    fn read(&mut self) -> Result<(PageNo, &'a [u8]), Error> {
        let page_no = self.next;
        let page = self.pages.page(page_no)?;
        let corrupt = |reason| Err(Error::Corrupt { page: page_no, reason });
        if page[KIND] != OVERFLOW || page[FORMAT] != FORMAT_VERSION {
            return corrupt("not an overflow page of a known format");
        }
        if self.remaining > CHAIN_MAX {
            return corrupt("the overflow chain exceeds the maximum length");
        }
        let len = u16_at(page, CHUNK_LEN);
        if len != self.remaining.min(CHUNK) {
            return corrupt("the length of an overflow page does not match its chain");
        }
        let [a, b, c, d] = [0, 1, 2, 3].map(|i| page[CHUNK_NEXT + i]);
        self.next = PageNo(u32::from_le_bytes([a, b, c, d]));
        self.remaining -= len;
        if (self.remaining == 0) != (self.next.0 == 0) {
            return corrupt("the overflow chain does not end at its recorded length");
        }
        Ok((page_no, &page[CHUNK_DATA..CHUNK_DATA + len]))
    }
}

impl<'a, R: ReadPages> Iterator for ChainPages<'a, R> {
    type Item = Result<(PageNo, &'a [u8]), Error>;

    fn next(&mut self) -> Option<Self::Item> {
        (self.remaining > 0).then(|| self.read())
    }
}

/// Appends the chain's bytes to `out`.
pub(super) fn read<R: ReadPages>(pages: &R, chain: Chain, out: &mut Vec<u8>) -> Result<(), Error> {
    for chunk in ChainPages::new(pages, chain) {
        out.extend_from_slice(chunk?.1);
    }
    Ok(())
}

/// Compares the chain's bytes with `other`, reading pages only up to the first difference.
pub(super) fn compare<R: ReadPages>(pages: &R, chain: Chain, mut other: &[u8]) -> Result<Ordering, Error> {
    for chunk in ChainPages::new(pages, chain) {
        let (_, chunk) = chunk?;
        let (here, rest) = other.split_at(chunk.len().min(other.len()));
        match chunk.cmp(here) {
            Ordering::Equal => other = rest,
            unequal => return Ok(unequal),
        }
    }
    Ok(if other.is_empty() { Ordering::Equal } else { Ordering::Less })
}

/// Appends the page numbers of the chain to `out`.
pub(super) fn collect<R: ReadPages>(pages: &R, chain: Chain, out: &mut Vec<PageNo>) -> Result<(), Error> {
    for chunk in ChainPages::new(pages, chain) {
        out.push(chunk?.0);
    }
    Ok(())
}

/// Writes `bytes` to a new chain. The length must be between 1 and [`CHAIN_MAX`].
pub(super) fn store<W: WritePages>(pages: &mut W, bytes: &[u8]) -> Chain {
    assert!(!bytes.is_empty() && bytes.len() <= CHAIN_MAX, "invalid overflow chain length {}", bytes.len());
    // Write the last page first, because each page stores the number of its successor.
    let mut next = PageNo(0);
    for chunk in bytes.chunks(CHUNK).rev() {
        let page_no = pages.allocate();
        let page = pages.page_mut(page_no);
        page[KIND] = OVERFLOW;
        page[FORMAT] = FORMAT_VERSION;
        set_u16(page, CHUNK_LEN, chunk.len());
        page[CHUNK_NEXT..CHUNK_DATA].copy_from_slice(&next.0.to_le_bytes());
        page[CHUNK_DATA..CHUNK_DATA + chunk.len()].copy_from_slice(chunk);
        next = page_no;
    }
    Chain { page: next, len: bytes.len() as u32 }
}
