//! Reads the keys under a prefix one by one, and goes on at a later revision if a compaction passes the read.
//!
//! A full store is compacted often and takes long to read, so a read that began again might never end.

use bytes::Bytes;
use client::Connection;
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use net::pb::mvccpb::KeyValue;

use crate::cluster::{self, CommandError, RequestError};
use crate::kv::{KeyRange, Pages};
use crate::output::Progress;

/// The number of compactions that may pass one attempt to read a page.
const COMPACTIONS_PER_PAGE_MAX: usize = 16;

/// The keys under a prefix, in ascending order.
pub(super) struct Keys {
    connection: Connection,
    /// The request for the keys after `page`.
    rest: RangeRequest,
    pages: Pages,
    page: std::vec::IntoIter<KeyValue>,
    /// Whether the read goes on at the oldest revision after a compaction, and not at the newest.
    is_oldest: bool,
    was_overtaken: bool,
    read_count: u64,
    /// The number of keys, once the first page has been read.
    total: Option<u64>,
}

impl Keys {
    /// Prepares to read the keys at `revision`, which the member must have reached.
    pub(super) fn at(connection: Connection, prefix: &[u8], revision: i64) -> Keys {
        let rest = RangeRequest { revision, serializable: true, ..KeyRange::prefix(prefix).request() };
        Keys {
            pages: Pages::on(connection.clone(), rest.clone()),
            connection,
            rest,
            page: Vec::new().into_iter(),
            is_oldest: false,
            was_overtaken: false,
            read_count: 0,
            total: None,
        }
    }

    /// Prepares to read the keys at the oldest revision that has not been compacted.
    pub(super) async fn oldest(mut connection: Connection, prefix: &[u8]) -> Result<Keys, RequestError> {
        let revision = oldest_revision(&mut connection, &KeyRange::prefix(prefix).key).await?;
        Ok(Keys { is_oldest: true, ..Keys::at(connection, prefix, revision) })
    }

    /// Returns the revision at which the keys are being read.
    pub(super) fn revision(&self) -> i64 {
        self.rest.revision
    }

    /// Returns whether a compaction has made the read change its revision.
    pub(super) fn was_overtaken(&self) -> bool {
        self.was_overtaken
    }

    /// Updates `progress` if a page has just been completed.
    pub(super) fn show(&self, progress: &mut Progress) {
        if self.page.as_slice().is_empty() {
            progress.update(self.read_count, self.total.unwrap_or(0).max(self.read_count));
        }
    }

    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, CommandError> {
        if self.page.as_slice().is_empty()
            && let Some(page) = self.next_page().await?
        {
            self.total.get_or_insert(page.count as u64);
            self.read_count += page.kvs.len() as u64;
            if let Some(last) = page.kvs.last() {
                self.rest.key = [&last.key[..], b"\0"].concat().into();
            }
            self.page = page.kvs.into_iter();
        }
        Ok(self.page.next())
    }

    async fn next_page(&mut self) -> Result<Option<RangeResponse>, CommandError> {
        for _ in 0..COMPACTIONS_PER_PAGE_MAX {
            match self.pages.next().await {
                Err(CommandError::Request(failures)) if failures.iter().any(RequestError::is_compacted) => {}
                result => return result,
            }
            self.was_overtaken = true;
            self.rest.revision =
                if self.is_oldest { oldest_revision(&mut self.connection, &self.rest.key).await? } else { 0 };
            self.pages = Pages::on(self.connection.clone(), self.rest.clone());
        }
        self.pages.next().await
    }
}

/// Returns the revision of the cluster. The user needs the permission to read `key`.
pub(super) async fn current_revision(connection: &mut Connection, key: &Bytes) -> Result<i64, RequestError> {
    Ok(count_at(connection, key, 0).await?.header.unwrap_or_default().revision)
}

/// Finds the oldest revision that has not been compacted, by bisection. etcd tells it only to a watch, which makes it
/// read its whole history if there has been no compaction.
async fn oldest_revision(connection: &mut Connection, key: &Bytes) -> Result<i64, RequestError> {
    let (mut compacted, mut readable) = (0, current_revision(connection, key).await?.max(1));
    while readable - compacted > 1 {
        let middle = compacted + (readable - compacted) / 2;
        match count_at(connection, key, middle).await {
            Ok(_) => readable = middle,
            Err(failure) if failure.is_compacted() => compacted = middle,
            Err(failure) => return Err(failure),
        }
    }
    Ok(readable)
}

/// Makes a read that returns no value. Only one of the newest revision, 0, asks a quorum.
async fn count_at(
    connection: &mut Connection,
    key: &Bytes,
    revision: i64,
) -> Result<RangeResponse, RequestError> {
    let single = KeyRange::single(key.clone()).request();
    let request = RangeRequest { count_only: true, revision, serializable: revision != 0, ..single };
    cluster::call(connection, "/etcdserverpb.KV/Range", request).await
}
