//! Executes client calls on a replica. This module stands in for the service layer of the `net` crate,
//! without sockets or protobuf.
//!
//! A write waits until it is applied, and a linearizable read waits for its read index. Either may also wait
//! for data to be loaded after a cache miss. The records that the response refers to are then copied into an
//! owned [`Reply`].
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::collections::BTreeMap;
use std::time::Instant;

use engine::apply::read_txn::ReadTxn;
use engine::auth::Principal;
use engine::error::ApiError;
use engine::lease::lessor::Renewal;
use engine::mvcc::CacheMiss;
use engine::mvcc::range::{self, Progress, RangeTask};
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Event, Fatal, ReadStart, Replica};
use engine::response::{KvList, Kvs, OpResponse, RangeResponse, Response};
use engine::types::{LeaseId, Revision, Seq};

use crate::call::{Kv, Op, Reply, Request};
use crate::checker::to_kv;

/// The call ID that the simulator uses for its own reads when it inspects a store.
pub const INSPECTION_CALL: CallId = CallId(u64::MAX >> 1);

/// The number of keys that a read processes in one step. It is small so that writes interleave with reads.
const READ_BUDGET: Budget = Budget(20);

/// The calls in flight on one thread of a process.
#[derive(Debug, Default)]
pub struct CallTable {
    calls: BTreeMap<u64, Stage>,
    /// Set when the [`INSPECTION_CALL`] may resume.
    pub inspection_resumed: bool,
    /// Set when the [`INSPECTION_CALL`] has failed and must be retried, for example because a delayed message
    /// caused a leader change.
    pub inspection_failed: bool,
}

/// The progress of one call.
#[derive(Debug)]
enum Stage {
    /// A write has been proposed and is waiting to be applied.
    Write,
    /// A read starts as soon as its read index has been published.
    Begin,
    /// A range read is being executed incrementally.
    Range(Box<RangeTask>),
    /// A read-only transaction is being executed incrementally.
    Txn(Box<ReadTxn>),
    /// A lease renewal is waiting for the replica.
    Renew,
    /// The response is ready, and its records must be copied. The revision stays pinned until then.
    Copy(Box<Response>, Revision),
}

impl Stage {
    /// Returns the oldest revision that the call needs, which must not be reclaimed.
    fn pinned(&self) -> Option<Revision> {
        match self {
            Stage::Write | Stage::Begin | Stage::Renew => None,
            Stage::Range(task) => Some(task.pinned()),
            Stage::Txn(task) => Some(task.pinned()),
            Stage::Copy(_, revision) => Some(*revision),
        }
    }
}

/// The state of a call after it has been advanced as far as possible.
#[derive(Debug)]
pub enum CallStatus {
    /// The call is waiting for an event from the replica.
    Waiting,
    /// The call has used up its budget. The caller must schedule another [`CallTable::advance`].
    Yielded,
    /// The call has completed with this reply.
    Done(Reply),
}

impl CallTable {
    /// Returns the oldest revision that any call in flight needs.
    pub fn oldest_pin(&self) -> Option<Revision> {
        self.calls.values().filter_map(Stage::pinned).min()
    }

    /// Starts any kind of call on the replica thread.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if a read encounters corrupt data.
    pub fn begin(
        &mut self,
        now: Instant,
        call: u64,
        request: &Request,
        replica: &mut Replica,
    ) -> Result<CallStatus, Fatal> {
        if let Some(write) = request.as_write() {
            return Ok(match replica.propose(now, CallId(call), &write, message_len(request)) {
                Ok(()) => {
                    self.calls.insert(call, Stage::Write);
                    CallStatus::Waiting
                }
                Err(error) => CallStatus::Done(Reply::Error(error)),
            });
        }
        if let Request::Renew(id) = request {
            return Ok(self.renew(now, call, *id, replica));
        }
        self.begin_read(now, call, request, replica)
    }

    /// Starts a read-only call, on either the replica thread or a frontend thread.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the read encounters corrupt data.
    pub fn begin_read(
        &mut self,
        now: Instant,
        call: u64,
        request: &Request,
        backend: &mut impl ReadStore,
    ) -> Result<CallStatus, Fatal> {
        self.calls.insert(call, Stage::Begin);
        if request.is_serializable() || backend.read_index(now, CallId(call)) == ReadStart::Ready {
            return self.advance(call, request, backend);
        }
        Ok(CallStatus::Waiting)
    }

    fn renew(&mut self, now: Instant, call: u64, id: i64, replica: &mut Replica) -> CallStatus {
        match replica.lease_renew(now, LeaseId(id)) {
            Renewal::Renewed(ttl) => CallStatus::Done(Reply::Renewed(ttl)),
            Renewal::NotFound => CallStatus::Done(Reply::Renewed(0)),
            Renewal::Blocked(blocker) => {
                replica.lease_wait(now, LeaseId(id), blocker, CallId(call));
                self.calls.insert(call, Stage::Renew);
                CallStatus::Waiting
            }
        }
    }

    /// Handles an event from the replica. Returns the ID of the affected call and its new status.
    ///
    /// `request` looks up the request of a call by its ID.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the call encounters corrupt data.
    pub fn on_event(
        &mut self,
        now: Instant,
        event: Event,
        request: impl Fn(u64) -> Request,
        replica: &mut Replica,
    ) -> Result<(u64, CallStatus), Fatal> {
        match event {
            Event::Resume { call: INSPECTION_CALL } => {
                self.inspection_resumed = true;
                Ok((INSPECTION_CALL.0, CallStatus::Waiting))
            }
            Event::Failed { call: INSPECTION_CALL, .. } => {
                self.inspection_failed = true;
                Ok((INSPECTION_CALL.0, CallStatus::Waiting))
            }
            Event::Applied { call, result, .. } => match result {
                Ok(response) => {
                    self.calls.insert(call.0, Stage::Copy(Box::new(response), replica.reclaim_watermark()));
                    Ok((call.0, self.advance(call.0, &request(call.0), replica)?))
                }
                Err(error) => Ok((call.0, self.fail(call.0, error))),
            },
            Event::Resume { call } if matches!(self.calls.get(&call.0), Some(Stage::Renew)) => {
                self.calls.remove(&call.0);
                let Request::Renew(id) = request(call.0) else {
                    unreachable!("a call in the Renew stage is a renewal")
                };
                Ok((call.0, self.renew(now, call.0, id, replica)))
            }
            Event::Resume { call } => Ok((call.0, self.advance(call.0, &request(call.0), replica)?)),
            Event::Lease { call, times } => {
                self.calls.remove(&call.0);
                Ok((call.0, CallStatus::Done(Reply::Renewed(times.map_or(0, |times| times.granted_ttl)))))
            }
            Event::Failed { call, error } => Ok((call.0, self.fail(call.0, error))),
        }
    }

    /// Ends a call with `error`.
    pub fn fail(&mut self, call: u64, error: ApiError) -> CallStatus {
        self.calls.remove(&call);
        CallStatus::Done(Reply::Error(error))
    }

    /// Advances a call until it completes, uses up its budget, or has a cache miss. After a cache miss this
    /// also starts loading the data.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal`] if the call encounters corrupt data.
    ///
    /// # Panics
    ///
    /// Panics if the call is not in flight, or is a write or renewal that is still waiting for the replica.
    pub fn advance(
        &mut self,
        call: u64,
        request: &Request,
        backend: &mut impl ReadStore,
    ) -> Result<CallStatus, Fatal> {
        let mut stage = self.calls.remove(&call).expect("the call is in flight");
        loop {
            match step(&mut stage, request, backend) {
                Ok(Transition::To(next)) => stage = next,
                Ok(Transition::Done(reply)) => return Ok(CallStatus::Done(reply)),
                Ok(Transition::More) => {
                    self.calls.insert(call, stage);
                    return Ok(CallStatus::Yielded);
                }
                Err(miss) => {
                    self.calls.insert(call, stage);
                    backend.fetch(&miss, CallId(call))?;
                    return Ok(CallStatus::Waiting);
                }
            }
        }
    }
}

/// The result of one step of a call.
enum Transition {
    To(Stage),
    More,
    Done(Reply),
}

fn step(stage: &mut Stage, request: &Request, backend: &impl ReadStore) -> Result<Transition, CacheMiss> {
    let view = backend.view();
    let fail = |error| Ok(Transition::Done(Reply::Error(error)));
    match stage {
        Stage::Renew => unreachable!("a waiting renewal cannot be advanced: {request:?}"),
        Stage::Write => unreachable!("a write cannot be advanced before it is applied: {request:?}"),
        Stage::Begin => match request {
            Request::Op(Op::Range(range_request)) => {
                let range_request = range_request.to_engine();
                if range::is_single(&range_request) {
                    return match range::read_one(&view, &range_request)? {
                        Ok(result) => {
                            let read_at = result.read_at;
                            Ok(Transition::To(Stage::Copy(Box::new(Response::Range(result)), read_at)))
                        }
                        Err(error) => fail(error),
                    };
                }
                match RangeTask::new(&view, &range_request)? {
                    Ok(task) => Ok(Transition::To(Stage::Range(Box::new(task)))),
                    Err(error) => fail(error),
                }
            }
            Request::Op(Op::Txn(txn)) => {
                Ok(Transition::To(Stage::Txn(Box::new(ReadTxn::new(&view, &txn.to_engine())))))
            }
            other => unreachable!("{other:?} is not a read"),
        },
        Stage::Range(task) => Ok(match task.advance(&view, &mut READ_BUDGET.clone())? {
            Progress::Done(result) => {
                Transition::To(Stage::Copy(Box::new(Response::Range(result)), task.pinned()))
            }
            Progress::More => Transition::More,
        }),
        Stage::Txn(task) => match task.advance(&view, &mut READ_BUDGET.clone())? {
            Progress::Done(Ok(result)) => {
                Ok(Transition::To(Stage::Copy(Box::new(Response::Txn(result)), task.pinned())))
            }
            Progress::Done(Err(error)) => fail(error),
            Progress::More => Ok(Transition::More),
        },
        Stage::Copy(response, _) => Ok(Transition::Done(copy(response, backend)?)),
    }
}

/// Estimates the size of the request message in bytes. It only matters that the result is below the request
/// size limit.
fn message_len(request: &Request) -> usize {
    let mut bytes = Vec::new();
    if let Some(write) = request.as_write() {
        engine::command::encode(&mut bytes, engine::command::RequestId(0), Principal::Anonymous, &write);
    }
    bytes.len()
}

/// Converts a response to an owned [`Reply`] by copying the records that it refers to.
///
/// # Errors
///
/// Returns [`CacheMiss`] if a record must be loaded first.
///
/// # Panics
///
/// Panics if a record does not exist, if the response's precomputed encoded length is wrong, or if simulated
/// clients never cause this kind of response.
pub fn copy(response: &Response, backend: &impl ReadStore) -> Result<Reply, CacheMiss> {
    let op = match response {
        Response::Range(result) => return copy_range(result, backend),
        Response::Put(result) => OpResponse::Put(*result),
        Response::DeleteRange(result) => OpResponse::DeleteRange(result.clone()),
        Response::Txn(result) => OpResponse::Txn(result.clone()),
        Response::Compact { revision } => return Ok(Reply::Compact { revision: revision.0 }),
        Response::LeaseGrant { revision, .. } => return Ok(Reply::Granted { revision: revision.0 }),
        Response::LeaseRevoke { revision, .. } => return Ok(Reply::Revoked { revision: revision.0 }),
        Response::LeaseCheckpoint { .. } | Response::Members { .. } | Response::Auth { .. } => {
            unreachable!("simulated clients never send this kind of request")
        }
        Response::Alarm { revision, alarms } => {
            return Ok(Reply::Alarm { revision: revision.0, alarms: alarms.clone() });
        }
    };
    copy_op(&op, backend)
}

fn copy_op(op: &OpResponse, backend: &impl ReadStore) -> Result<Reply, CacheMiss> {
    Ok(match op {
        OpResponse::Range(result) => copy_range(result, backend)?,
        OpResponse::Put(put) => {
            let prev = put.prev.map(|prev| copy_record(prev.seq, false, backend)).transpose()?;
            Reply::Put { revision: put.revision.0, prev }
        }
        OpResponse::DeleteRange(delete) => Reply::Delete {
            revision: delete.revision.0,
            deleted: delete.deleted,
            prev: copy_list(&delete.prev, backend)?,
        },
        OpResponse::Txn(txn) => Reply::Txn {
            revision: txn.revision.0,
            succeeded: txn.succeeded,
            ops: txn.ops.iter().map(|op| copy_op(op, backend)).collect::<Result<_, _>>()?,
        },
    })
}

fn copy_range(result: &RangeResponse, backend: &impl ReadStore) -> Result<Reply, CacheMiss> {
    let kvs = match &result.kvs {
        Kvs::List(list) => copy_list(list, backend)?,
        Kvs::Scan(_) => unreachable!("simulated ranges are too small to be streamed"),
    };
    Ok(Reply::Range { revision: result.revision.0, kvs, more: result.more, count: result.count })
}

fn copy_list(list: &KvList, backend: &impl ReadStore) -> Result<Vec<Kv>, CacheMiss> {
    let kvs: Vec<Kv> =
        list.seqs.iter().map(|seq| copy_record(*seq, list.keys_only, backend)).collect::<Result<_, _>>()?;
    let encoded: usize = kvs.iter().map(encoded_len).sum();
    assert_eq!(list.encoded_len, encoded as u64, "wrong precomputed length for a response with {kvs:?}");
    Ok(kvs)
}

fn copy_record(seq: Seq, key_only: bool, backend: &impl ReadStore) -> Result<Kv, CacheMiss> {
    let record = backend.view().history.record(seq)?;
    let record = record.unwrap_or_else(|| panic!("a response refers to record {seq}, which does not exist"));
    let mut kv = to_kv(&record.fields());
    if key_only {
        kv.value.clear();
    }
    Ok(kv)
}

/// Returns the encoded size of `kv` as an element of a `repeated KeyValue` field. It is computed
/// independently of the engine.
fn encoded_len(kv: &Kv) -> usize {
    let varint = |value: u64| (0..10).find(|n| value >> (7 * (n + 1)) == 0).unwrap_or(9) + 1;
    let bytes = |len: usize| if len == 0 { 0 } else { 1 + varint(len as u64) + len };
    let int = |value: i64| if value == 0 { 0 } else { 1 + varint(value as u64) };
    let message = bytes(kv.key.len())
        + int(kv.created)
        + int(kv.modified)
        + int(kv.version)
        + bytes(kv.value.len())
        + int(kv.lease);
    1 + varint(message as u64) + message
}
