//! Writes or deletes many keys quickly, to prepare a store for a test or a measurement.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;

use crate::harness::client::{Client, expect_ok};
use crate::harness::proto::etcdserverpb as pb;

/// The flag that raises the storage quota to 8 GiB, which is enough for the largest stores of the tests.
pub const LARGE_QUOTA: &str = "--quota-backend-bytes=8589934592";

/// The number of operations in one transaction.
const BATCH_LEN: usize = 100;
/// The number of transactions in flight at a time.
const PIPELINE_DEPTH: usize = 16;

/// Applies `operations` in large pipelined transactions, whose order is not defined. No key may occur twice among
/// 100 consecutive operations.
///
/// # Errors
///
/// Fails if the connection or a transaction fails.
pub fn apply(address: SocketAddr, mut operations: impl Iterator<Item = pb::RequestOp>) -> io::Result<()> {
    let mut client = Client::open(address)?;
    let mut in_flight = VecDeque::new();
    loop {
        while in_flight.len() < PIPELINE_DEPTH {
            let success: Vec<_> = operations.by_ref().take(BATCH_LEN).collect();
            if success.is_empty() {
                break;
            }
            let request = pb::TxnRequest { success, ..Default::default() };
            in_flight.push_back(client.start("/etcdserverpb.KV/Txn", &request)?);
        }
        let Some(stream) = in_flight.pop_front() else { return Ok(()) };
        expect_ok(client.finish::<pb::TxnResponse>(stream))?;
    }
}
