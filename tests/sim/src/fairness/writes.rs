//! Generates the floods of writes that the hostile clients of a [writer run](super::writers) send.
//!
//! The requests are drawn from the grammar of the API, up to the small limits of such a run. They touch only
//! keys that start with [`PREFIX`], and only one lease.

use bytes::Bytes;
use net::pb::etcdserverpb::compare::{CompareResult, TargetUnion};
use net::pb::etcdserverpb::request_op::Request as Op;
use net::pb::etcdserverpb::{self as pb};
use prost::Message;
use service::route::ROUTES;
use storage::disk::pcg::Pcg;

use super::messages::{PREFIX, random_request};

/// The limit on the size of a write, in bytes. The transport accepts messages of twice this size.
pub(super) const REQUEST_BYTES_MAX: usize = 4 << 10;

/// The limit on the operations of a transaction. Nested transactions share it, level by level.
pub(super) const TXN_OPS_MAX: usize = 8;

/// The number of keys in each of the two directories that hostile clients use.
const KEYS: usize = 64;

/// The lengths of the lists on the three levels of the transaction that has the most operations and compares.
const WIDEST_LEVELS: [usize; 3] = [3, 3, 2];

/// The units of work for applying the largest request that the limits allow. Decoding one takes fewer. With
/// [`WIDEST_LEVELS`], it has 30 compares that take one unit for each key, and 18 sorted ranges that take nine.
pub(super) const LARGEST_REQUEST_UNITS: u64 = (30 + 18 * 9) * KEYS as u64;

/// The number of requests in a flood. Nothing that a well-behaved client sees may depend on it.
const FLOOD_REQUESTS: usize = 240;

/// The number of different transactions that a flood repeats.
const VARIANTS: usize = 4;

/// The number of operations after which a transaction that ignores [`TXN_OPS_MAX`] is cut off. It then still
/// fits in a message.
const OVERSIZED_OPS_MAX: usize = 1_500;

/// The directory whose keys are only read.
const KEPT: &str = "k";

/// The directory whose keys are created and deleted.
const CHURNED: &str = "c";

/// The lease of the keys in [`CHURNED`]. Its TTL outlasts a run.
const LEASE: pb::LeaseGrantRequest = pb::LeaseGrantRequest { id: 7, ttl: 3600 };

const PUT: &str = "/etcdserverpb.KV/Put";
const TXN: &str = "/etcdserverpb.KV/Txn";

/// The path of a method, and an encoded request for it.
pub(super) type Call = (&'static str, Vec<u8>);

/// The kind of requests in a flood.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flood {
    /// Small transactions that take long to apply, because their compares and operations visit many keys.
    Scans,
    /// Transactions that take long to decode, because they have more operations than the limit allows.
    Oversized,
    /// Writes that create many keys, and deletes and revocations that remove them again.
    Churn,
    /// Puts and transactions that are cut off, between small puts.
    Malformed,
    /// An empty and a random request of every method. Many of them name no key.
    EveryMethod,
}

impl Flood {
    /// Returns the calls of one flood. `user` is the name that requests of the Auth service carry.
    pub(super) fn generate(self, rng: &mut Pcg, user: &str) -> Vec<Call> {
        let calls: Vec<Call> = match self {
            Flood::Scans => {
                let mut levels = WIDEST_LEVELS;
                levels.rotate_left(rng.below(3) as usize);
                (0..VARIANTS).map(|_| call(TXN, &scans(rng, &levels))).collect()
            }
            Flood::Oversized => {
                (0..VARIANTS).map(|_| call(TXN, &oversized(rng, 3, &mut { OVERSIZED_OPS_MAX }))).collect()
            }
            Flood::Churn => (0..VARIANTS).flat_map(|_| churn(rng)).collect(),
            Flood::Malformed => (0..VARIANTS).flat_map(|_| malformed(rng)).collect(),
            Flood::EveryMethod => {
                let calls = ROUTES.iter().flat_map(|route| {
                    [call(route.path, &()), call(route.path, &random_request(rng, route, user, 0))]
                });
                return calls.collect();
            }
        };
        calls.into_iter().cycle().take(FLOOD_REQUESTS).collect()
    }
}

/// Returns the transactions that create the keys which [`Flood::Scans`] visits.
pub(super) fn kept_keys() -> Vec<pb::TxnRequest> {
    fill(KEPT, 0)
}

fn call(path: &'static str, request: &impl Message) -> Call {
    (path, request.encode_to_vec())
}

/// Returns the first key and the end of the range that covers `directory`.
fn range_of(directory: &str) -> (Bytes, Bytes) {
    (format!("{PREFIX}{directory}/").into(), format!("{PREFIX}{directory}0").into())
}

fn txn_of(ops: impl IntoIterator<Item = Op>) -> pb::TxnRequest {
    let success = ops.into_iter().map(|op| pb::RequestOp { request: Some(op) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn put(directory: &str, index: usize, lease: i64) -> pb::PutRequest {
    pb::PutRequest { key: format!("{PREFIX}{directory}/{index}").into(), lease, ..Default::default() }
}

/// Returns the transactions that put all keys of `directory`.
fn fill(directory: &str, lease: i64) -> Vec<pb::TxnRequest> {
    let width = TXN_OPS_MAX / 2;
    let puts: Vec<Op> = (0..KEYS).map(|index| Op::RequestPut(put(directory, index, lease))).collect();
    let nested: Vec<Op> = puts.chunks(width).map(|puts| Op::RequestTxn(txn_of(puts.to_vec()))).collect();
    nested.chunks(width).map(|nested| txn_of(nested.to_vec())).collect()
}

/// Returns a transaction whose lists have the lengths in `levels`, outermost first. All its compares succeed.
fn scans(rng: &mut Pcg, levels: &[usize]) -> pb::TxnRequest {
    let (width, nested) = levels.split_first().expect("a transaction has a level");
    let (key, range_end) = range_of(KEPT);
    let ops = (0..*width).map(|_| match nested {
        [] => Op::RequestRange(pb::RangeRequest {
            key: key.clone(),
            range_end: range_end.clone(),
            // The order and the filter make the range visit every key, although it returns only a few.
            limit: 1 + rng.below(4) as i64,
            sort_order: 1 + rng.below(2) as i32,
            sort_target: 1 + rng.below(3) as i32,
            min_mod_revision: rng.below(2) as i64,
            keys_only: rng.one_in(2),
            ..Default::default()
        }),
        _ => Op::RequestTxn(scans(rng, nested)),
    });
    let txn = txn_of(ops);
    let compare = pb::Compare {
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::Version(0)),
        key,
        range_end,
        ..Default::default()
    };
    pb::TxnRequest { compare: vec![compare; *width], ..txn }
}

/// Returns a transaction with `depth` levels, whose lists are about as long as the limit on each level. It takes
/// its operations from `ops_left`.
fn oversized(rng: &mut Pcg, depth: u32, ops_left: &mut usize) -> pb::TxnRequest {
    let mut branch = || {
        let mut ops = Vec::new();
        for _ in 0..TXN_OPS_MAX as u64 + rng.below(2) {
            let Some(left) = ops_left.checked_sub(1) else { break };
            *ops_left = left;
            let request = match depth {
                1 => rng.one_in(4).then(|| Op::RequestPut(pb::PutRequest::default())),
                _ => Some(Op::RequestTxn(oversized(rng, depth - 1, ops_left))),
            };
            ops.push(pb::RequestOp { request });
        }
        ops
    };
    pb::TxnRequest { compare: Vec::new(), success: branch(), failure: branch() }
}

/// Returns the calls that grant the lease, create the keys of [`CHURNED`] and remove them in one write.
fn churn(rng: &mut Pcg) -> Vec<Call> {
    let (key, range_end) = range_of(CHURNED);
    let delete = pb::DeleteRangeRequest { key, range_end, prev_kv: rng.one_in(2) };
    let removal = match rng.below(3) {
        0 => call("/etcdserverpb.Lease/LeaseRevoke", &pb::LeaseRevokeRequest { id: LEASE.id }),
        1 => call("/etcdserverpb.KV/DeleteRange", &delete),
        _ => call(TXN, &txn_of([Op::RequestTxn(scans(rng, &[4])), Op::RequestDeleteRange(delete)])),
    };
    let puts = fill(CHURNED, LEASE.id).into_iter().map(|txn| call(TXN, &txn));
    [call("/etcdserverpb.Lease/LeaseGrant", &LEASE)].into_iter().chain(puts).chain([removal]).collect()
}

/// Returns a put, and a put and a transaction that lack their last bytes.
fn malformed(rng: &mut Pcg) -> [Call; 3] {
    let small = call(PUT, &put(CHURNED, rng.below(KEYS as u64) as usize, 0));
    let mut calls = [small.clone(), small, call(TXN, &scans(rng, &WIDEST_LEVELS))];
    for (_, message) in &mut calls[1..] {
        message.truncate(message.len() - 1 - rng.below(4) as usize);
    }
    calls
}
