//! Checks that watchers receive every event, also in great numbers, when they stop reading, and from disk.

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::watch::{watch_key, watch_range};
use kontiki_tests::harness::watcher::{Watcher, event_revision};
use kontiki_tests::harness::workload::{
    Call, ExpectedErrors, Kind, Mix, PREFIX, PREFIX_END, RetryPolicy, Workload, current_revision, shared_key,
};

use crate::subject;

/// The number of distinct keys that are written.
const KEYS: u64 = 1000;
const WRITERS: [RetryPolicy; 4] = [RetryPolicy::Never; 4];
/// Puts at a rate of up to 1,000 per second from all writers together.
const MIX: Mix = Mix {
    weights: &[(Kind::Put, 1)],
    keys: KEYS,
    padding_bytes_max: 0,
    has_random_padding: false,
    pipeline_depth: 1,
    interval: Duration::from_millis(4),
    expected_errors: ExpectedErrors::Unavailable,
};
const STREAMS: u64 = 20;
/// The number of clients that stop reading for a while.
const STALLED_CLIENTS: u64 = 8;
/// The number of watchers on each stalled client. Each of them watches all keys.
const STALLED_WATCHERS: u64 = 20;
/// The number of recent revisions that each compaction keeps.
const KEPT_REVISIONS: i64 = 500;
/// The maximum server memory, in bytes, that one stalled client may cost.
const STALLED_BYTES_MAX: i64 = 1 << 20;
/// The number of events that a watcher requests from before a restart.
const COLD_EVENTS: i64 = 200;
/// The size of their values in bytes. It is large enough that each one needs its own disk read.
const COLD_VALUE_LEN: usize = 20 << 10;

test_with!(
    thousands_of_watchers_receive_every_event:
    #[ignore = "is slow, and compares the growth of memory between periods of time"] io_uring,
    #[ignore = "is slow, and compares the growth of memory between periods of time"] epoll,
    #[ignore = "is slow, and compares the growth of memory between periods of time"] frontend_thread,
);

/// Under writes and compactions, no event is lost, duplicated or reordered, and no revision is split across
/// responses. A client that has stopped reading costs the server very little memory.
fn thousands_of_watchers_receive_every_event(binary: &Binary) -> Result<()> {
    let (watchers, stall_seconds) = subject::size((2000, 6), (10_000, 60));
    let server = Server::start(binary, &[])?;
    let mut streams = Vec::new();
    let reading = (0..STREAMS).map(|stream| keys_of(stream, watchers / STREAMS));
    for keys in reading.chain((0..STALLED_CLIENTS).map(|_| vec![WatchedKeys::All; STALLED_WATCHERS as usize]))
    {
        let watches = keys.iter().map(|keys| keys.create());
        streams.push((Watcher::open(server.client(), watches, |event| event_revision(&event))?, keys));
    }
    let workload = Workload::start(&[server.client()], MIX, WRITERS, subject::seed()?);
    let (client, (stop_compactor, stopped)) = (Client::open(server.client())?, mpsc::channel());
    let compactor = thread::spawn(move || compact_every_second(client, &stopped));

    let half_stall = Duration::from_secs(stall_seconds) / 2;
    let growth_in = |period| {
        let before = resident(server.id());
        thread::sleep(period);
        resident(server.id()) - before
    };
    let set_stalled = |is_stalled| {
        streams[STREAMS as usize..].iter().for_each(|(watcher, _)| watcher.set_stalled(is_stalled));
    };
    thread::sleep(half_stall);
    let baseline_growth = 2 * growth_in(half_stall);
    set_stalled(true);
    let stalled_growth = growth_in(2 * half_stall);
    set_stalled(false);
    thread::sleep(half_stall);

    let written = written_keys(&workload.stop()?.calls);
    drop(stop_compactor);
    compactor.join().expect("the compactor panicked")?;
    let last = *written.keys().next_back().context("nothing was written")?;
    for (watcher, keys) in streams {
        let warning = || server.log().into_iter().rfind(|line| line.contains("warn"));
        let received = watcher.stop(last).with_context(|| format!("the last warning is {:?}", warning()))?;
        for (keys, received) in keys.iter().zip(received) {
            let expected = written.iter().filter(|(_, key)| keys.contain(**key));
            let expected: Vec<i64> = expected.map(|(revision, _)| *revision).collect();
            let at = received.iter().zip(&expected).take_while(|(one, other)| one == other).count();
            let counts = (received.len(), expected.len());
            assert!(
                received == expected,
                "{keys:?} differs at event {at}; received and expected: {counts:?}"
            );
        }
    }
    let bytes_per_client = (stalled_growth - baseline_growth) / STALLED_CLIENTS as i64;
    assert!(bytes_per_client < STALLED_BYTES_MAX, "each stalled client costs {bytes_per_client} bytes");
    Ok(())
}

test_with!(events_from_before_a_restart_are_delivered: io_uring, epoll, frontend_thread);

/// The server has to read these events from disk.
fn events_from_before_a_restart_are_delivered(binary: &Binary) -> Result<()> {
    let mut server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    for number in 0..COLD_EVENTS {
        expect_ok(client.put(&shared_key(number as u64), &[b'c'; COLD_VALUE_LEN]))?;
    }
    drop(client);
    server.restart(binary)?;
    let watch = pb::WatchCreateRequest { start_revision: 2, ..WatchedKeys::All.create() };
    let watcher = Watcher::open(server.client(), [watch], |event| event_revision(&event))?;
    assert_eq!(watcher.stop(COLD_EVENTS + 1)?, [Vec::from_iter(2..=COLD_EVENTS + 1)]);
    Ok(())
}

/// The keys that a watcher watches: one key, a group of ten consecutive keys, or all keys.
#[derive(Clone, Copy, Debug)]
enum WatchedKeys {
    One(u64),
    Ten(u64),
    All,
}

impl WatchedKeys {
    fn contain(self, key: u64) -> bool {
        match self {
            WatchedKeys::One(one) => key == one,
            WatchedKeys::Ten(ten) => key / 10 == ten,
            WatchedKeys::All => true,
        }
    }

    fn create(self) -> pb::WatchCreateRequest {
        match self {
            WatchedKeys::One(one) => watch_key(shared_key(one)),
            WatchedKeys::Ten(ten) => {
                watch_range(shared_key(ten * 10), [&shared_key(ten * 10 + 9)[..], &[0]].concat())
            }
            WatchedKeys::All => watch_range(PREFIX, PREFIX_END),
        }
    }
}

/// Chooses the keys for `count` watchers on one stream. The first watches all keys, one in a hundred watches
/// ten keys, and the others watch one.
fn keys_of(stream: u64, count: u64) -> Vec<WatchedKeys> {
    let keys = |n: u64| match n {
        0 => WatchedKeys::All,
        n if n % 100 == 1 => WatchedKeys::Ten((stream * 7 + n) % (KEYS / 10)),
        n => WatchedKeys::One((stream * 31 + n) % KEYS),
    };
    (0..count).map(keys).collect()
}

/// Returns the number of the key that was written at each revision. Every call must have succeeded.
fn written_keys(calls: &[Call]) -> BTreeMap<i64, u64> {
    let numbers: HashMap<_, _> = (0..KEYS).map(|number| (shared_key(number), number)).collect();
    let written = |call: &Call| {
        let revision = call.written_revision().unwrap_or_else(|| panic!("{call:?} failed"));
        (revision, numbers[&call.operation.changes()[0].key])
    };
    calls.iter().map(written).collect()
}

/// Compacts until the sender of `stopped` is dropped.
fn compact_every_second(mut client: Client, stopped: &Receiver<()>) -> Result<()> {
    while stopped.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
        let revision = current_revision(&mut client)? - KEPT_REVISIONS;
        if revision > 0 {
            // Compacting twice at the same revision fails, which is harmless.
            let _ = client.compact(revision, false)?;
        }
    }
    Ok(())
}

/// Returns the resident size of a process in bytes.
fn resident(process: u32) -> i64 {
    let statm = std::fs::read_to_string(format!("/proc/{process}/statm")).unwrap_or_default();
    let pages: i64 = statm.split(' ').nth(1).and_then(|pages| pages.parse().ok()).unwrap_or(0);
    pages * 4096
}
