//! Checks that the term in a response header is never newer than the data of the response.
//!
//! Clients such as Patroni recognize a stale member by that term. A read that carries a term must therefore see every
//! revision that any member has reported under an earlier term.

use std::collections::BTreeMap;

use bytes::Bytes;
use net::pb::etcdserverpb::CompactionResponse;

use crate::wire;

/// The revisions in the response headers of a run, by term.
#[derive(Clone, Debug, Default)]
pub struct TermChecker {
    /// The highest revision of any response.
    reported: BTreeMap<u64, i64>,
    /// The lowest revision of any read. The header of a write may be newer than its entry.
    read: BTreeMap<u64, i64>,
}

impl TermChecker {
    /// Checks the header of an encoded `response`.
    ///
    /// # Errors
    ///
    /// Returns a violation if a read lacks a revision of a term before its own.
    pub fn on_response(&mut self, response: Bytes, is_read: bool) -> Result<(), String> {
        // Every response begins with its header, and this type has no other field.
        let header = wire::parse::<CompactionResponse>(response).header.unwrap_or_default();
        let (term, revision) = (header.raft_term, header.revision);
        self.reported.entry(term).and_modify(|highest| *highest = revision.max(*highest)).or_insert(revision);
        if is_read {
            self.read.entry(term).and_modify(|lowest| *lowest = revision.min(*lowest)).or_insert(revision);
        }
        for (term, read) in &self.read {
            if let Some((earlier, reported)) =
                self.reported.range(..term).find(|(_, reported)| *reported > read)
            {
                return Err(format!(
                    "a header hides stale data: a read of revision {read} has term {term}, but term {earlier} \
                     reached revision {reported}"
                ));
            }
        }
        Ok(())
    }
}
