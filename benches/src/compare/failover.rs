//! The `failover` part: the pause in writes when the leader's process dies, and when it freezes.
//!
//! A client sends a put to a follower every 5 ms, and does not wait for responses. A watch on that follower shows when
//! they take effect, so no timeout of a client adds to the pause. Both servers use their default election timeout.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::put;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Process;
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::watch::{Watch, watch_key};
use rustix::process::Signal;

use super::cluster;
use super::contender::Contender;
use super::results::Results;
use super::scenario::Options;

/// The name of each scenario in reports, and the signal that the leader receives.
const FAULTS: [(&str, Signal); 2] =
    [("pause in writes, leader killed", Signal::KILL), ("pause in writes, leader frozen", Signal::STOP)];

const KEY: &str = "failover";
const PUT_INTERVAL: Duration = Duration::from_millis(5);
/// The time for which writes are observed before the fault, and at least after it.
const OBSERVATION: Duration = Duration::from_millis(500);

/// Runs one round of both faults, each on three new members.
pub(super) fn run_failover(
    contender: &Contender,
    _options: &Options,
    _round: usize,
    results: &mut Results,
) -> Result<(), Box<dyn Error>> {
    for (name, signal) in FAULTS {
        let scratch = Scratch::new(&contender.binary.name)?;
        let mut cluster = cluster::start(contender, &scratch, 3)?;
        let leader = cluster.wait_leader()?;
        let follower = cluster.clients()[(leader + 1) % 3];
        let process = cluster.members()[leader].process().expect("the leader is running");
        let done = AtomicBool::new(false);
        let pause = thread::scope(|scope| {
            let writer = scope.spawn(|| put_until(&done, follower));
            let pause = longest_pause(follower, process, signal);
            done.store(true, Ordering::Relaxed);
            writer.join().expect("the writer does not panic").and(pause)
        })?;
        results.add_value(name, "ms", pause.as_secs_f64() * 1e3);
    }
    Ok(())
}

fn put_until(done: &AtomicBool, address: SocketAddr) -> io::Result<()> {
    let mut client = Client::open(address)?;
    while !done.load(Ordering::Relaxed) {
        client.start("/etcdserverpb.KV/Put", &put(KEY, ""))?;
        thread::sleep(PUT_INTERVAL);
    }
    Ok(())
}

/// Sends `signal` to `leader`, and returns the longest time between two writes that `follower` reports after that.
fn longest_pause(follower: SocketAddr, leader: &Process, signal: Signal) -> io::Result<Duration> {
    let mut watch = Watch::open(follower)?;
    watch.create(watch_key(KEY))?;
    let mut previous = Instant::now();
    let mut observe = || {
        let (end, mut longest) = (Instant::now() + OBSERVATION, Duration::ZERO);
        while previous < end {
            watch.recv(HANG_TIMEOUT)?.ok_or_else(|| io::Error::other("the writes have not resumed"))?;
            longest = longest.max(std::mem::replace(&mut previous, Instant::now()).elapsed());
        }
        Ok(longest)
    };
    observe()?;
    leader.signal(signal)?;
    observe()
}
