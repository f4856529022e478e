//! Counts what idle connections, streams, watchers and leases add to the instructions of other clients' requests.
//!
//! A member begins with [`FEW`] of each kind, and then gets [`ADDED`] more of one kind after the other. At each stage it
//! serves rounds of a put and a get, in each of which a second passes, so that every round includes the periodic work.

use std::error::Error;
use std::time::Duration;

use kontiki_tests::harness::proto::etcdserverpb::{self as pb, watch_request::RequestUnion};
use kontiki_tests::harness::requests::{get, put};
use load::{INDEXED_HEADER_BLOCK, first_header_block};
use prost::Message;
use test_client::frame::{self, setting};
use test_client::grpc::frame_message;

use crate::in_process::{Client, Member};
use crate::instructions;
use crate::request::Request;

const FEW: usize = 200;
const ADDED: usize = 1_000;
/// The number of items that are created at once.
const BATCH_LEN: usize = 100;
/// The number of rounds at each stage. The second cheapest counts, because a few rounds have more background work
/// than the others, or less.
const ROUNDS: usize = 4;

/// A kind of item that a client can leave idle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IdleKind {
    Connection,
    Lease,
    RenewalStream,
    /// A stream with one watcher of a key.
    WatchStream,
    /// A watcher of a range, on a stream with many others.
    Watcher,
}

/// The kinds and their names, in the order in which they are added.
pub(crate) const KINDS: [(IdleKind, &str); 5] = [
    (IdleKind::Connection, "idle connection"),
    (IdleKind::Lease, "idle lease"),
    (IdleKind::RenewalStream, "idle renewal stream"),
    (IdleKind::WatchStream, "idle watch stream"),
    (IdleKind::Watcher, "idle watcher"),
];

/// Returns the instructions that one item of each of the [`KINDS`] adds to a round.
pub(crate) fn measure(has_frontend: bool) -> Result<Vec<f64>, Box<dyn Error>> {
    let args = ["--serve-beside-idle", &has_frontend.to_string()];
    let mut rounds = instructions::count_sections(&args, (1 + KINDS.len()) * ROUNDS)?;
    rounds.chunks_mut(ROUNDS).for_each(<[u64]>::sort_unstable);
    let stages: Vec<u64> = rounds.chunks(ROUNDS).map(|rounds| rounds[1]).collect();
    Ok(stages.windows(2).map(|pair| (pair[1] as f64 - pair[0] as f64) / ADDED as f64).collect())
}

/// Goes through all stages in this process. Each round is one section for callgrind.
pub(crate) fn serve(has_frontend: bool) -> Result<(), Box<dyn Error>> {
    let member = &mut Member::open(has_frontend);
    let mut clients = [Client::connect(member, Request::Put)?, Client::connect(member, Request::Get)?];
    leave_response_unread(member)?;
    for (kind, _) in KINDS {
        add(member, kind, FEW)?;
    }
    run_rounds(member, &mut clients)?;
    for (kind, _) in KINDS {
        add(member, kind, ADDED)?;
        run_rounds(member, &mut clients)?;
    }
    Ok(())
}

fn run_rounds(member: &mut Member, clients: &mut [Client; 2]) -> Result<(), Box<dyn Error>> {
    member.set_counting(true);
    for _ in 0..ROUNDS {
        for client in &mut *clients {
            member.advance_time(Duration::from_millis(500));
            client.exchange(member, 1)?;
        }
        instructions::end_section();
    }
    member.set_counting(false);
    Ok(())
}

/// Starts a response that gets no credit, so that the member keeps checking for stalled clients.
fn leave_response_unread(member: &mut Member) -> Result<(), Box<dyn Error>> {
    let mut client = Client::connect(member, Request::Get)?;
    client.http2.output.extend(frame::settings(&[(setting::INITIAL_WINDOW_SIZE, 0)]));
    let requests = [
        (Request::Put, put("large", vec![0; 40_000]).encode_to_vec()),
        (Request::Get, get("large").encode_to_vec()),
    ];
    for (request, message) in requests {
        let stream = client.http2.open_call(request.path(), &[]);
        client.http2.send_data(stream, &frame_message(&message, false), true);
        client.round_trip(member)?;
    }
    Ok(())
}

/// Adds `count` idle items of `kind`, and checks that the member has responded to each request for one.
fn add(member: &mut Member, kind: IdleKind, count: usize) -> Result<(), Box<dyn Error>> {
    let (path, message): (&str, fn(String) -> Vec<u8>) = match kind {
        IdleKind::Connection => {
            (0..count).for_each(|_| _ = member.accept());
            return Ok(());
        }
        IdleKind::Lease => ("/etcdserverpb.Lease/LeaseGrant", |_| {
            pb::LeaseGrantRequest { id: 0, ttl: 3_600 }.encode_to_vec()
        }),
        IdleKind::RenewalStream => {
            ("/etcdserverpb.Lease/LeaseKeepAlive", |_| pb::LeaseKeepAliveRequest { id: 1 }.encode_to_vec())
        }
        IdleKind::WatchStream => ("/etcdserverpb.Watch/Watch", |key| watch(key, String::new())),
        IdleKind::Watcher => ("/etcdserverpb.Watch/Watch", |key| watch(format!("{key}/"), format!("{key}0"))),
    };
    let mut client = Client::connect(member, Request::Get)?;
    let mut stream = client.http2.open(&first_header_block(path));
    for number in 1..=count {
        if number > 1 && kind != IdleKind::Watcher {
            stream = client.http2.open(&INDEXED_HEADER_BLOCK);
        }
        let message = frame_message(&message(format!("idle/{count}/{number}")), false);
        client.http2.send_data(stream, &message, kind == IdleKind::Lease);
        if number % BATCH_LEN == 0 {
            client.round_trip(member)?;
        }
    }
    let streams = client.http2.streams.values_mut();
    let responses = streams.flat_map(|stream| std::iter::from_fn(|| stream.take_message())).count();
    if responses != count {
        return Err(format!("{count} calls of {path} got {responses} responses").into());
    }
    Ok(())
}

fn watch(key: String, range_end: String) -> Vec<u8> {
    let create =
        pb::WatchCreateRequest { key: key.into(), range_end: range_end.into(), ..Default::default() };
    pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }.encode_to_vec()
}
