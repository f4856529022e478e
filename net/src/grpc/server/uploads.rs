//! Finds the uploads of a connection that have fallen silent, so that the caller can end them first if it lacks memory.
//!
//! An *upload* is a gRPC request message or an HTTP request body that has begun and is incomplete. It is silent only if
//! its client could have sent more of it. Other frames on the connection, such as PINGs, do not count as its progress.

use std::time::{Duration, Instant};

use super::super::call::CallHandle;
use super::super::status::Status;
use super::Server;

impl Server {
    /// Returns whether an upload may be in progress. It is exact after [`Self::silent_uploads`].
    #[inline]
    pub fn may_have_uploads(&self) -> bool {
        self.may_have_uploads
    }

    /// Returns the uploads of which nothing has arrived for `time`, each with the time of its last part and its memory in
    /// bytes. The caller must have been reading the connection for that long. It visits every call.
    pub fn silent_uploads(&mut self, now: Instant, time: Duration) -> Vec<(Instant, usize, CallHandle)> {
        let uploads = self.calls.iter().filter_map(|call| {
            let (upload, bytes) = call.upload().or_else(|| self.http_requests.upload(call.id))?;
            Some((upload, bytes + crate::h2::abuse::STREAM_COST_BYTES, call.id))
        });
        let (silent, advancing): (Vec<_>, Vec<_>) =
            uploads.partition(|(upload, ..)| now >= upload.advanced_at + time);
        self.may_have_uploads = !(silent.is_empty() && advancing.is_empty());
        // While output is backed up, the client may lack the credit that is in it.
        if self.http.backed_up_until(now).is_some_and(|until| now < until + time) {
            return Vec::new();
        }
        // The streams share the window and the link. An upload may be waiting for its turn behind one that was already
        // in progress when its last part arrived, but not behind one that has begun since then.
        let busy_since = advancing.iter().map(|(upload, ..)| upload.begun_at).min();
        let silent = silent.into_iter().map(|(upload, bytes, id)| (upload.advanced_at, bytes, id));
        silent.filter(|(advanced_at, ..)| busy_since.is_none_or(|since| *advanced_at < since)).collect()
    }

    /// Aborts the call of one of the [`Self::silent_uploads`] with `status`, and closes its stream.
    pub fn abort_upload(&mut self, id: CallHandle, status: &Status) {
        self.http.record_limit(crate::h2::abuse::MEMORY_FULL_ALL);
        self.evict_call(id, status);
    }
}
