//! Finds the range responses within a reply, each together with its request.

use crate::harness::proto::etcdserverpb as pb;

use pb::request_op::Request as Op;
use pb::response_op::Response;

use super::call::{Call, Reply};

/// A function that changes the response to a range request.
type Visitor = fn(&pb::RangeRequest, &mut pb::RangeResponse);

/// Calls `visit` for every range response within `reply`, including those of nested transactions.
pub(super) fn for_each_range(call: &Call, reply: &mut Reply, visit: Visitor) {
    match (call, reply) {
        (Call::Range(request), Reply::Range(response)) => visit(request, response),
        (Call::Txn(request), Reply::Txn(response)) => visit_txn(request, response, visit),
        _ => {}
    }
}

fn visit_txn(request: &pb::TxnRequest, response: &mut pb::TxnResponse, visit: Visitor) {
    let ops = if response.succeeded { &request.success } else { &request.failure };
    for (op, op_response) in ops.iter().zip(&mut response.responses) {
        match (&op.request, &mut op_response.response) {
            (Some(Op::RequestRange(request)), Some(Response::ResponseRange(response))) => {
                visit(request, response);
            }
            (Some(Op::RequestTxn(request)), Some(Response::ResponseTxn(response))) => {
                visit_txn(request, response, visit);
            }
            _ => {}
        }
    }
}
