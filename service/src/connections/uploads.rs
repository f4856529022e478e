//! Keeps track of the silent uploads of one thread, which are the first to be ended when memory runs out.
//!
//! An upload is *silent* if its request is incomplete, and nothing of it has arrived for [`SILENCE_TIME`] although its
//! connection was being read. Other threads must know of silent uploads before they end a call of their own, so the
//! connections that have uploads are checked regularly, and not only when the limit is exceeded.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use net::grpc::CallHandle;
use net::grpc::local::LOCAL_CALL_ID;

use super::connection::{Input, ServedConnection, Table};
use super::transport::Transport;
use crate::ids::ConnId;
use crate::limits::memory::SILENCE_TIME;

/// Minimum time between two checks. Each visits all calls of the connections that have uploads.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The connections of one thread that have uploads.
#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// The connections that have had an upload since the last check.
    conns: Vec<ConnId>,
    /// The connections that had silent uploads at the last check, each with the time of the longest silence and with
    /// the memory of those uploads in bytes. The one that has been silent for the longest time is the last.
    silent: Vec<(Instant, usize, ConnId)>,
    /// The sum of the bytes in `silent`.
    silent_bytes: usize,
    checked_at: Option<Instant>,
}

impl Uploads {
    /// Includes a connection in the checks if it has begun an upload.
    #[inline]
    pub(super) fn update(&mut self, conn: ConnId, connection: &mut ServedConnection) {
        if connection.server.may_have_uploads() && !connection.share.is_uploading {
            connection.share.is_uploading = true;
            self.conns.push(conn);
        }
    }

    /// Returns whether there is nothing to check.
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.conns.is_empty()
    }

    /// Returns the memory of the silent uploads in bytes.
    pub(super) fn silent_bytes(&self) -> usize {
        self.silent_bytes
    }

    /// Finds the silent uploads, unless that has just been done.
    pub(super) fn check(&mut self, now: Instant, table: &mut Table) {
        if self.checked_at.is_some_and(|at| now < at + CHECK_INTERVAL) {
            return;
        }
        self.checked_at = Some(now);
        self.silent.clear();
        self.conns.retain(|&conn| {
            let connection = table.get_mut(conn.0).filter(|connection| !connection.share.is_released);
            let Some(connection) = connection else { return false };
            let uploads = silent_uploads(now, connection);
            if let Some(since) = uploads.iter().map(|(since, ..)| *since).min() {
                self.silent.push((since, uploads.iter().map(|(_, bytes, _)| bytes).sum(), conn));
            }
            connection.share.is_uploading = connection.server.may_have_uploads();
            connection.share.is_uploading
        });
        self.silent.sort_by_key(|(since, ..)| Reverse(*since));
        self.silent_bytes = self.silent.iter().map(|(_, bytes, _)| bytes).sum();
    }

    /// Removes and returns the connection that has been silent for the longest time. It may have continued or closed.
    pub(super) fn pop_silent(&mut self) -> Option<ConnId> {
        let (_, bytes, conn) = self.silent.pop()?;
        self.silent_bytes -= bytes;
        Some(conn)
    }

    /// Puts back the connection of [`Uploads::pop_silent`], whose uploads of `bytes` bytes are still silent.
    pub(super) fn push_silent(&mut self, conn: ConnId, since: Instant, bytes: usize) {
        self.silent.push((since, bytes, conn));
        self.silent_bytes += bytes;
    }
}

/// Returns the silent uploads of a connection, each with the time of its last part and with its memory in bytes.
pub(super) fn silent_uploads(
    now: Instant,
    connection: &mut ServedConnection,
) -> Vec<(Instant, usize, CallHandle)> {
    let (share, is_long_ago) = (&connection.share, |at: &Instant| now >= *at + SILENCE_TIME);
    if share.is_released || share.input != Input::Open || !share.resumed_at.as_ref().is_none_or(is_long_ago) {
        return Vec::new();
    }
    match &mut connection.server {
        Transport::Http2(server) => server.silent_uploads(now, SILENCE_TIME),
        Transport::Local(server, _) => {
            let since = server.upload_advanced_at().filter(is_long_ago);
            since.map(|since| (since, share.memory_bytes, LOCAL_CALL_ID)).into_iter().collect()
        }
        Transport::Frontend(_) => Vec::new(),
    }
}
