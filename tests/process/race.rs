//! Checks that create-if-absent transactions are atomic when many clients race for the same keys.
//!
//! Exactly one client must create each key, and all others must read that client's value.

use std::net::SocketAddr;
use std::sync::{Arc, Barrier};
use std::thread;

use bytes::Bytes;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{compare, get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};

use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

use super::{CheckResult, Failure, ensure};

const CONTENDERS: u64 = 8;
/// The number of transactions that each client has in flight.
const PIPELINE_DEPTH: u64 = 64;

/// One client's result for one key: the ID of the creator, and whether this client was the creator.
type Observation = (Bytes, bool);

/// Runs `count` transactions, rounded up to a multiple of the number of clients.
pub fn run(binary: &Binary, count: u64) -> CheckResult {
    let keys = count.div_ceil(CONTENDERS);
    let server = Server::start(binary, &[])?;
    let address = server.client();
    let barrier = Arc::new(Barrier::new(CONTENDERS as usize));
    let contenders = (0..CONTENDERS).map(|contender| {
        let barrier = barrier.clone();
        thread::spawn(move || {
            contend(address, contender, keys, &barrier).map_err(|failure| failure.to_string())
        })
    });
    let contenders = contenders.collect::<Vec<_>>();
    let seen = contenders
        .into_iter()
        .map(|contender| contender.join().expect("a client thread panicked").map_err(Failure::Violation))
        .collect::<Result<Vec<Vec<Observation>>, _>>()?;
    for key in 0..keys as usize {
        let views = seen.iter().map(|views| &views[key]).collect::<Vec<_>>();
        let winners = views.iter().filter(|(_, won)| *won).count();
        assert!(winners == 1, "key {key} was created {winners} times: {views:?}");
        let agreed = views.iter().all(|(creator, _)| *creator == views[0].0);
        assert!(agreed, "key {key} was seen with several creators: {views:?}");
    }
    let wins = seen.iter().map(|views| views.iter().filter(|(_, won)| *won).count()).collect::<Vec<_>>();
    Ok(format!(
        "{} transactions on {keys} keys, one creator each; wins per client: {wins:?}",
        keys * CONTENDERS
    ))
}

fn contend(address: SocketAddr, contender: u64, keys: u64, barrier: &Barrier) -> Result<Vec<Observation>> {
    let mut client = Client::open(address)?;
    let mut seen = Vec::new();
    for first in (0..keys).step_by(PIPELINE_DEPTH as usize) {
        // Keep all clients on the same keys at the same time.
        barrier.wait();
        let last = (first + PIPELINE_DEPTH).min(keys);
        let streams = (first..last)
            .map(|key| client.start("/etcdserverpb.KV/Txn", &create(key, contender)))
            .collect::<Result<Vec<_>, _>>()?;
        for stream in streams {
            let response = client.finish::<pb::TxnResponse>(stream)?;
            let response = response.map_err(|status| Failure::Violation(format!("{status:?}")))?;
            seen.push(view(contender, response)?);
        }
    }
    Ok(seen)
}

fn create(key: u64, contender: u64) -> pb::TxnRequest {
    let key = format!("race/{key}");
    let absent =
        compare(key.as_str(), CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(0));
    txn([absent], [op(put(key.as_str(), contender.to_string()))], [op(get(key.as_str()))])
}

fn view(contender: u64, response: pb::TxnResponse) -> Result<Observation> {
    if response.succeeded {
        return Ok((contender.to_string().into(), true));
    }
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(Response::ResponseRange(range)) if range.kvs.len() == 1 => {
            Ok((range.kvs[0].value.clone(), false))
        }
        other => {
            Err(Failure::Violation(format!("the compare found the key, but the read returned {other:?}")))
        }
    }
}
