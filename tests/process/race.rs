//! Checks that create-if-absent transactions are atomic when many clients race for the same keys.
//!
//! Exactly one client must create each key, and all others must read that client's value.

use std::ops::Range;
use std::sync::Barrier;
use std::thread;

use anyhow::Result;
use bytes::Bytes;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{compare, get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};

use crate::subject;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::response_op::Response;

const CONTENDERS: u64 = 8;
/// The number of transactions that each client has in flight.
const PIPELINE_DEPTH: u64 = 64;

/// One client's result for one key: the ID of the creator, and whether this client was the creator.
type Observation = (Bytes, bool);

test_with!(each_key_has_exactly_one_creator: io_uring, epoll, frontend_thread);

fn each_key_has_exactly_one_creator(binary: &Binary) -> Result<()> {
    let key_count = subject::size(30_000, 1_000_000) / CONTENDERS;
    let server = Server::start(binary, &[])?;
    let mut clients =
        (0..CONTENDERS).map(|_| Client::open(server.client())).collect::<Result<Vec<_>, _>>()?;
    for first in (0..key_count).step_by(PIPELINE_DEPTH as usize) {
        let keys = first..key_count.min(first + PIPELINE_DEPTH);
        let seen = race(&mut clients, &keys)?;
        for (position, key) in keys.enumerate() {
            let views = seen.iter().map(|views| &views[position]).collect::<Vec<_>>();
            let winners = views.iter().filter(|(_, won)| *won).count();
            assert_eq!(winners, 1, "key {key} was not created exactly once: {views:?}");
            let agreed = views.iter().all(|(creator, _)| *creator == views[0].0);
            assert!(agreed, "key {key} was seen with several creators: {views:?}");
        }
    }
    Ok(())
}

/// Lets all clients try to create `keys` at the same time, and returns the observations of each client.
fn race(clients: &mut [Client], keys: &Range<u64>) -> Result<Vec<Vec<Observation>>> {
    let barrier = Barrier::new(clients.len());
    let contend = &|client: &mut Client, contender: u64| -> Result<Vec<Observation>> {
        barrier.wait();
        let start = |key| client.start("/etcdserverpb.KV/Txn", &create(key, contender));
        let streams = keys.clone().map(start).collect::<Result<Vec<_>, _>>()?;
        streams.into_iter().map(|stream| Ok(view(contender, expect_ok(client.finish(stream))?))).collect()
    };
    thread::scope(|scope| {
        let spawn = |(client, contender)| scope.spawn(move || contend(client, contender));
        let threads: Vec<_> = clients.iter_mut().zip(0..).map(spawn).collect();
        threads.into_iter().map(|thread| thread.join().expect("a client thread panicked")).collect()
    })
}

fn create(key: u64, contender: u64) -> pb::TxnRequest {
    let key = format!("race/{key}");
    let absent =
        compare(key.as_str(), CompareTarget::Create, CompareResult::Equal, TargetUnion::CreateRevision(0));
    txn([absent], [op(put(key.as_str(), contender.to_string()))], [op(get(key.as_str()))])
}

fn view(contender: u64, response: pb::TxnResponse) -> Observation {
    if response.succeeded {
        return (contender.to_string().into(), true);
    }
    match response.responses.into_iter().next().and_then(|op| op.response) {
        Some(Response::ResponseRange(range)) if range.kvs.len() == 1 => (range.kvs[0].value.clone(), false),
        other => panic!("the compare found the key, but the read returned {other:?}"),
    }
}
