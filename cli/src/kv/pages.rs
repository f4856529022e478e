//! Reads a range of any size in pages, by default all at one revision.
//!
//! etcd's API limits a response by its number of keys and not by its size, so the number of keys in each page
//! is derived from the size of the previous one. If the values suddenly become much larger, the client discards
//! the response without buffering it, and asks for fewer keys.

use client::{Client, Connection};
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use prost::Message;

use crate::cluster::{self, CommandError};

/// The number of keys in the first page, when nothing is known about their size.
const FIRST_PAGE_KEYS: i64 = 32;
/// The maximum number of keys in a page. Smaller pages are slow on etcd, which counts all remaining keys for each.
const PAGE_KEYS_MAX: i64 = 4096;
/// The intended size of a page.
const PAGE_BYTES: usize = 4 << 20;
/// The size above which a page is discarded.
const PAGE_BYTES_MAX: usize = 64 << 20;

/// A range that is being read from one member.
pub(crate) struct Pages {
    connection: Connection,
    cursor: Cursor,
}

impl Pages {
    /// Connects to a member. The `limit` of `request` applies to all pages together.
    pub(crate) async fn open(client: Client, request: RangeRequest) -> Result<Pages, CommandError> {
        let client = Pages::limit_responses(client);
        Ok(Pages::on(cluster::connect(&client).await?, request))
    }

    /// Reads through `connection`, which should come from a client that [`Pages::limit_responses`] has returned.
    pub(crate) fn on(connection: Connection, request: RangeRequest) -> Pages {
        Pages { connection, cursor: Cursor::new(request) }
    }

    /// Reads each page at the revision that is current then, so that no compaction can interrupt the read.
    /// `connection` should come from a client that [`Pages::limit_responses`] has returned.
    pub(crate) fn latest(connection: Connection, request: RangeRequest) -> Pages {
        Pages { connection, cursor: Cursor { keeps_revision: false, ..Cursor::new(request) } }
    }

    /// Makes `client` discard pages that are far too large.
    pub(crate) fn limit_responses(client: Client) -> Client {
        Client { response_bytes_max: client.response_bytes_max.min(PAGE_BYTES_MAX), ..client }
    }

    /// Returns the next page, or `None` after the last one. There is always a first page, and its `count` is that
    /// of the whole range. The `more` of the last page says whether the limit has left keys out.
    pub(crate) async fn next(&mut self) -> Result<Option<RangeResponse>, CommandError> {
        while let Some(request) = self.cursor.request() {
            let keys = request.limit;
            match cluster::call(&mut self.connection, "/etcdserverpb.KV/Range", request).await {
                Ok(page) => {
                    self.cursor.advance(&page);
                    return Ok(Some(page));
                }
                Err(failure) if keys > 1 && failure.error.is_response_too_large() => {
                    self.cursor.page_keys = (keys / 8).max(1);
                }
                Err(failure) => return Err(failure.into()),
            }
        }
        Ok(None)
    }
}

/// The position in a range.
struct Cursor {
    /// The request for all that has not been read yet, or `None` at the end.
    rest: Option<RangeRequest>,
    page_keys: i64,
    /// Whether all pages are read at the revision of the first.
    keeps_revision: bool,
}

impl Cursor {
    fn new(request: RangeRequest) -> Cursor {
        Cursor { rest: Some(request), page_keys: FIRST_PAGE_KEYS, keeps_revision: true }
    }

    fn request(&self) -> Option<RangeRequest> {
        let rest = self.rest.clone()?;
        let limit = if rest.limit == 0 { self.page_keys } else { rest.limit.min(self.page_keys) };
        Some(RangeRequest { limit, ..rest })
    }

    fn advance(&mut self, page: &RangeResponse) {
        let (Some(mut rest), Some(last)) = (self.rest.take(), page.kvs.last()) else { return };
        let keys = page.kvs.len();
        if !page.more || (1..=keys as i64).contains(&rest.limit) {
            return;
        }
        if rest.limit != 0 {
            rest.limit -= keys as i64;
        }
        if rest.revision == 0 && self.keeps_revision {
            rest.revision = page.header.as_ref().map_or(0, |header| header.revision);
        }
        // The member has shown that it has this revision, so the other pages need no confirmation by a quorum.
        rest.serializable = true;
        rest.key = [&last.key[..], b"\0"].concat().into();
        self.rest = Some(rest);
        let fitting = (PAGE_BYTES * keys / page.encoded_len()) as i64;
        self.page_keys = fitting.clamp(1, (2 * self.page_keys).min(PAGE_KEYS_MAX));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use net::pb::etcdserverpb::ResponseHeader;
    use net::pb::mvccpb::KeyValue;

    use super::*;

    /// Reads from a store whose revision rises with every request, starting at 7. Returns the requests, and the
    /// number of keys after checking that they arrive once and in order.
    fn read(keys: u32, value_len: usize, request: RangeRequest) -> (Vec<RangeRequest>, usize) {
        let value = Bytes::from(vec![0; value_len]);
        let store: Vec<KeyValue> = (0..keys)
            .map(|n| KeyValue {
                key: n.to_be_bytes().to_vec().into(),
                value: value.clone(),
                ..Default::default()
            })
            .collect();
        let (mut cursor, mut requests, mut received) = (Cursor::new(request), Vec::new(), 0);
        while let Some(request) = cursor.request() {
            let start = store.partition_point(|kv| kv.key < request.key);
            assert_eq!(start, received);
            received = store.len().min(start + request.limit as usize);
            cursor.advance(&RangeResponse {
                header: Some(ResponseHeader { revision: 7 + requests.len() as i64, ..Default::default() }),
                kvs: store[start..received].to_vec(),
                more: received < store.len(),
                count: (store.len() - start) as i64,
            });
            requests.push(request);
        }
        (requests, received)
    }

    #[test]
    fn all_pages_are_read_at_one_revision() {
        for (revision, expected) in [(0, 7), (3, 3)] {
            let (requests, keys) = read(500, 1, RangeRequest { revision, ..Default::default() });
            assert_eq!(keys, 500);
            assert!(requests.len() > 2 && !requests[0].serializable);
            assert!(requests[1..].iter().all(|request| request.revision == expected));
        }
    }

    #[test]
    fn the_limit_applies_to_all_pages_together() {
        for limit in [1, 31, 32, 33, 96, 97, 200, 201] {
            assert_eq!(read(200, 1, RangeRequest { limit, ..Default::default() }).1, limit.min(200) as usize);
        }
        assert_eq!(read(0, 1, RangeRequest::default()).1, 0);
    }

    #[test]
    fn pages_are_bounded_in_keys_and_in_bytes() {
        let largest = |keys, value_len| {
            read(keys, value_len, RangeRequest::default()).0[1..].iter().map(|request| request.limit).max()
        };
        assert_eq!(largest(20_000, 1), Some(PAGE_KEYS_MAX));
        assert_eq!(largest(100, 1_000_000), Some(4));
    }
}
