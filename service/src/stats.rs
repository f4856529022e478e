//! Counters that each dispatcher keeps for etcd's metrics: KV operations by kind, learner promotions by
//! outcome, and calls by client API version.
//!
//! The counters are plain integers that belong to one thread. The server reads them and exports the metrics.

use std::collections::BTreeMap;

use engine::error::ApiError;
use engine::response::{OpResponse, Response, TxnResponse};
use engine::types::Revision;
use engine::watch::WatchCounts;

use crate::route::RpcKind;
use crate::rpc::Reply;

/// The counters of one dispatcher.
#[derive(Debug, Default)]
pub struct Counters {
    /// The KV operations that the dispatcher has served.
    pub operations: OperationCounts,
    /// The outcomes of the `MemberPromote` calls that the dispatcher has passed to the replica.
    pub promotions: PromotionCounts,
    /// The calls by client API version.
    pub client_versions: ClientVersionCounts,
}

/// The figures that one dispatcher contributes to the metrics.
#[derive(Debug)]
pub struct Stats<'a> {
    /// The counters since the dispatcher was created.
    pub counters: &'a Counters,
    /// The current numbers of watch streams and watchers.
    pub watches: WatchCounts,
    /// The total number of watch events that have been sent.
    pub watch_events: u64,
    /// The number of scans and streamed responses that pin a revision.
    pub open_reads: u64,
    /// The number of `Defragment` calls that wait for reclaim.
    pub pending_defragments: usize,
    /// The size of the buffer in which responses are encoded, in bytes.
    pub encode_buffer_bytes: usize,
}

/// Everything that one dispatcher holds for its clients. All of it is released after they have disconnected.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Bytes that count towards the limit in [`ClientMemory`](crate::ClientMemory).
    pub accounted_bytes: usize,
    /// Number of open calls that frontend threads have forwarded to this dispatcher.
    pub forwarded_calls: usize,
    /// Number of calls in the call table.
    pub open_calls: usize,
    /// The number of those calls by the name of their state, such as `Scanning`.
    pub states: BTreeMap<&'static str, usize>,
    /// Number of calls that wait for the replica. They may outlast their connection.
    pub waiting_calls: usize,
    /// Number of watchers.
    pub watchers: usize,
    /// Number of scans that wait for a slice. They may outlast their connection.
    pub ready_scans: usize,
    /// Number of streamed responses that are being sent.
    pub streamed_responses: usize,
    /// The oldest revision that a scan or a response keeps from being reclaimed.
    pub oldest_pin: Option<Revision>,
}

/// Counts of the KV operations that have been served.
///
/// They are counted as in etcd (`mvcc/metrics_txn.go`): operations inside a transaction are included, and the
/// transaction itself counts only if it executed more than one operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    /// Number of range operations.
    pub ranges: u64,
    /// Number of put operations.
    pub puts: u64,
    /// Number of delete operations.
    pub deletes: u64,
    /// Number of transactions that executed more than one operation.
    pub txns: u64,
}

impl OperationCounts {
    /// Counts the operations that produced a response.
    pub fn count(&mut self, response: &Response) {
        match response {
            Response::Range(_) => self.ranges += 1,
            Response::Put(_) => self.puts += 1,
            Response::DeleteRange(_) => self.deletes += 1,
            Response::Txn(txn) => {
                let before = self.sum();
                self.count_ops(txn);
                self.txns += u64::from(self.sum() - before > 1);
            }
            Response::Compact { .. }
            | Response::Alarm { .. }
            | Response::LeaseGrant { .. }
            | Response::LeaseRevoke { .. }
            | Response::LeaseCheckpoint { .. }
            | Response::Members { .. }
            | Response::Auth { .. } => {}
        }
    }

    /// Counts the operations of a read that has produced `reply`.
    #[inline]
    pub(crate) fn count_read(&mut self, reply: &Reply) {
        match reply {
            Reply::Response(response) | Reply::Scanned(response, _) => self.count(response),
            Reply::RangeStream(_) => self.ranges += 1,
            _ => {}
        }
    }

    fn count_ops(&mut self, txn: &TxnResponse) {
        for op in &txn.ops {
            match op {
                OpResponse::Range(_) => self.ranges += 1,
                OpResponse::Put(_) => self.puts += 1,
                OpResponse::DeleteRange(_) => self.deletes += 1,
                OpResponse::Txn(inner) => self.count_ops(inner),
            }
        }
    }

    fn sum(&self) -> u64 {
        self.ranges + self.puts + self.deletes
    }
}

/// Counts of the attempts to promote a learner.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PromotionCounts {
    /// Number of learners that were promoted.
    pub successes: u64,
    /// Number of failures by error text. The texts are fixed, which bounds their number.
    pub failures: BTreeMap<String, u64>,
}

impl PromotionCounts {
    /// Counts an attempt that failed with `error`, or that succeeded if it is `None`.
    pub fn count(&mut self, error: Option<&ApiError>) {
        match error {
            None => self.successes += 1,
            Some(error) => *self.failures.entry(error.to_string()).or_default() += 1,
        }
    }
}

/// Maximum number of versions that are counted separately. Clients choose the version string, so the number
/// must be bounded.
const ROWS_MAX: usize = 32;
/// Maximum length in bytes of a version that is counted separately.
const VERSION_LEN_MAX: usize = 32;

/// etcd's label for clients that report no version.
const UNKNOWN: &str = "unknown";
/// Label for versions that exceed one of the limits.
const OTHER: &str = "other";

/// The number of calls from clients that report one API version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientVersionRow {
    /// The reported version, or `unknown` or `other`.
    pub version: String,
    /// Number of unary calls.
    pub unary: u64,
    /// Number of calls that stream in either direction.
    pub streams: u64,
}

/// Call counts by client API version, for etcd's metric `etcd_server_client_requests_total`.
#[derive(Debug, Default)]
pub struct ClientVersionCounts {
    rows: Vec<ClientVersionRow>,
    /// Index of the row that the previous call used. The next call usually has the same version.
    last: usize,
}

impl ClientVersionCounts {
    /// Counts one call. `version` is the client's `client-api-version` metadata, if it sent any.
    pub fn count(&mut self, version: Option<&str>, kind: RpcKind) {
        let version = version.unwrap_or(UNKNOWN);
        if self.rows.get(self.last).is_none_or(|row| row.version != version) {
            self.last = self.find(version);
        }
        let row = &mut self.rows[self.last];
        match kind {
            RpcKind::Unary => row.unary += 1,
            RpcKind::ServerStream | RpcKind::BidiStream => row.streams += 1,
        }
    }

    /// Returns one row per version, in the order in which the versions were first seen.
    pub fn rows(&self) -> &[ClientVersionRow] {
        &self.rows
    }

    /// Returns the index of the row that counts `version`, and adds the row if necessary.
    fn find(&mut self, version: &str) -> usize {
        let position_of =
            |rows: &[ClientVersionRow], version: &str| rows.iter().position(|row| row.version == version);
        let is_new = position_of(&self.rows, version).is_none();
        let is_within_limits = version.len() <= VERSION_LEN_MAX && self.rows.len() < ROWS_MAX;
        let version = if is_new && !is_within_limits { OTHER } else { version };
        position_of(&self.rows, version).unwrap_or_else(|| {
            self.rows.push(ClientVersionRow { version: version.to_owned(), unary: 0, streams: 0 });
            self.rows.len() - 1
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use engine::response::PutResponse;
    use engine::types::Revision;

    #[test]
    fn transaction_counts_its_operations_and_itself_only_if_it_has_several() {
        let put = || PutResponse { revision: Revision(2), prev: None };
        let txn = |count: usize| {
            let ops = (0..count).map(|_| OpResponse::Put(put())).collect();
            TxnResponse { revision: Revision(2), succeeded: true, ops }
        };
        let check = |response: Response, expected: (u64, u64)| {
            let mut operations = OperationCounts::default();
            operations.count(&response);
            assert_eq!((operations.puts, operations.txns), expected, "{response:?}");
        };
        check(Response::Put(put()), (1, 0));
        check(Response::Txn(txn(0)), (0, 0));
        check(Response::Txn(txn(1)), (1, 0));
        check(Response::Txn(txn(3)), (3, 1));
        let nested = TxnResponse { ops: vec![OpResponse::Txn(txn(2)), OpResponse::Put(put())], ..txn(0) };
        check(Response::Txn(nested), (3, 1));
    }

    #[test]
    fn number_of_distinct_client_versions_is_bounded() {
        let mut versions = ClientVersionCounts::default();
        for _ in 0..2 {
            versions.count(Some("3.6"), RpcKind::Unary);
            versions.count(None, RpcKind::Unary);
            versions.count(Some("3.6"), RpcKind::BidiStream);
            versions.count(Some(&"x".repeat(VERSION_LEN_MAX + 1)), RpcKind::ServerStream);
        }
        let row =
            |version: &str, unary, streams| ClientVersionRow { version: version.to_owned(), unary, streams };
        assert_eq!(versions.rows(), [row("3.6", 2, 2), row(UNKNOWN, 2, 0), row(OTHER, 0, 2)]);
        for n in 0..2 * ROWS_MAX {
            versions.count(Some(&n.to_string()), RpcKind::Unary);
        }
        assert_eq!(versions.rows().len(), ROWS_MAX);
        assert_eq!(versions.rows().iter().map(|row| row.unary).sum::<u64>(), 4 + 2 * ROWS_MAX as u64);
    }
}
