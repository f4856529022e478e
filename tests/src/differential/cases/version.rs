//! Cases for the differences between etcd 3.6 and 3.7, and for the `Downgrade` RPC (rows `version`).
//!
//! Other groups cover the remaining differences: `Status` and `/version`, the text of alarms, and `AuthStatus`.

use prost::Message;

use crate::harness::proto::etcdserverpb::downgrade_request::DowngradeAction;
use crate::harness::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::harness::proto::etcdserverpb::{
    DowngradeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeStreamResponse, SnapshotResponse,
    StatusRequest,
};
use crate::harness::requests::{get, op, put, range, txn};
use crate::harness::wire::{Conn, Request};

use super::super::keys_only::omit_leases_of_range;
use super::super::pair::Pair;
use super::{Case, INVALID_ARGUMENT, UNKNOWN};

const INVALID_TARGET: &str = "etcdserver: invalid downgrade target version";
const WRONG_FORMAT: &str = "etcdserver: wrong downgrade target version format";

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["version/keys-only-lease"],
        run: |p| {
            p.succeeds(LeaseGrantRequest { id: 300, ttl: 1000 });
            for n in 0..12 {
                let lease = if n % 4 == 0 { 0 } else { 300 };
                p.succeeds(PutRequest { lease, ..put(format!("k/{n:02}"), "v".repeat(n)) });
            }
            let sorted = |order: SortOrder, target: SortTarget| RangeRequest {
                sort_order: order as i32,
                sort_target: target as i32,
                limit: 5,
                ..keys_only()
            };
            for request in [
                keys_only(),
                RangeRequest { keys_only: true, ..get("k/01") },
                RangeRequest { keys_only: true, sort_target: SortTarget::Value as i32, ..get("k/01") },
                RangeRequest { revision: 5, ..keys_only() },
                RangeRequest { min_mod_revision: 5, ..keys_only() },
                sorted(SortOrder::Descend, SortTarget::Mod),
                sorted(SortOrder::Descend, SortTarget::Value),
                sorted(SortOrder::None, SortTarget::Value),
            ] {
                p.succeeds(request.clone());
                p.succeeds(txn([], [op(request.clone())], []));
                p.succeeds(txn([], [op(put("other", "1")), op(txn([], [op(request)], []))], []));
            }
        },
    },
    Case {
        rows: &["protos/range-stream"],
        run: |p| {
            // etcd 3.6 lacks the method. Kontiki serves it with either version.
            if p.is_etcd_3_6() {
                return;
            }
            let descending = RangeRequest { sort_order: SortOrder::Descend as i32, ..keys_only() };
            for request in
                [range("k/", "k0"), keys_only(), RangeRequest { limit: 11, ..keys_only() }, descending]
            {
                let stream = Request::grpc("/etcdserverpb.KV/RangeStream", &request.encode_to_vec());
                compare_stream(p, &stream, |chunk: RangeStreamResponse| {
                    let mut part = chunk.range_response?;
                    omit_leases_of_range(&request, &mut part);
                    Some((part.header.map(|h| h.revision), part.kvs, part.more, part.count))
                });
            }
        },
    },
    Case {
        rows: &["version/snapshot"],
        run: |p| {
            let request = Request::grpc("/etcdserverpb.Maintenance/Snapshot", &[]);
            compare_stream(p, &request, |message: SnapshotResponse| message.version);
        },
    },
    Case {
        rows: &["version/downgrade"],
        run: |p| {
            let (older, same) = if p.is_etcd_3_6() { ("3.5", "3.6") } else { ("3.6", "3.7") };
            for patch in ["", ".0", ".9", ".0-rc.1"] {
                p.succeeds(downgrade(DowngradeAction::Validate, &format!("{older}{patch}")));
            }
            // Enabling a valid downgrade differs on purpose, so only invalid targets are sent.
            for action in [DowngradeAction::Validate, DowngradeAction::Enable] {
                for target in [same, "3.4", "3.8.0", "2.6"] {
                    p.fails(downgrade(action, target), INVALID_ARGUMENT, INVALID_TARGET);
                }
                for target in ["", "3", "v3.6", "3.6.x", "3.6.0.0"] {
                    p.fails(downgrade(action, target), INVALID_ARGUMENT, WRONG_FORMAT);
                }
            }
            p.fails(
                DowngradeRequest { action: 9, version: older.into() },
                UNKNOWN,
                "etcdserver: unknown method",
            );
            p.succeeds(downgrade(DowngradeAction::Cancel, ""));
            p.succeeds(StatusRequest {});
        },
    },
];

fn keys_only() -> RangeRequest {
    RangeRequest { keys_only: true, ..range("k/", "k0") }
}

fn downgrade(action: DowngradeAction, version: &str) -> DowngradeRequest {
    DowngradeRequest { action: action as i32, version: version.into() }
}

/// Compares the status of a response stream and the `summary` of each message. Adjacent equal summaries count
/// as one.
fn compare_stream<M: Message + Default, T: std::fmt::Debug + PartialEq>(
    p: &mut Pair,
    request: &Request,
    summary: impl Fn(M) -> T,
) {
    let [expected, found] = p.requests(request).map(|(address, request)| {
        let response = Conn::open(address).and_then(|mut conn| conn.exchange(&request)).ok()?;
        let messages = response.messages().ok()?;
        let summaries = messages.iter().map(|message| M::decode(&message.bytes[..]).ok().map(&summary));
        let mut summaries = summaries.collect::<Option<Vec<T>>>()?;
        summaries.dedup();
        Some((response.status(), summaries))
    });
    p.expect(expected.is_some(), "the response stream is well formed");
    p.compare_values("response stream", &expected, &found);
}
