//! Measures a three-member cluster whose peer messages are delayed by 0.5 ms in each direction.
//!
//! The targets cover put latency, leader transfer, and the time from killing the leader to the next
//! successful put. The put target is relative to the network round trip and the disk sync time, which are
//! measured first.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::latency::LatencySummary;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::relay;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::Binary;

use crate::report::Report;

const MEMBERS: usize = 3;
/// The nominal round-trip time between members. The real one is longer, because the relay threads wake up
/// late.
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// The approximate size in bytes of the peer message for one put.
const MESSAGE_LEN: usize = 256;
/// The target for the median put latency, beyond one round trip and one disk sync.
const PUT_OVERHEAD_TARGET: Duration = Duration::from_micros(300);
/// The target for the median latency of `MoveLeader`.
const TRANSFER_TARGET: Duration = Duration::from_millis(50);
/// The targets for the median and the p99 of the time from killing the leader to the next successful put.
const FAILOVER_TARGETS: [Duration; 2] = [Duration::from_millis(1200), Duration::from_secs(2)];
/// The time after which a write is considered to hang.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Takes the measurements. Only a `full` run has enough leader changes for meaningful percentiles.
pub(crate) fn run(binary: &Binary, full: bool, report: &mut Report) -> Result<()> {
    let (writes, leader_changes) = if full { (3000, 20) } else { (300, 2) };
    let scratch = Scratch::new("peer-latency")?;
    let block = Block::create(&scratch.path().join("alone"))?;
    let disk = repeat(writes, || Ok(block.write()?))?;
    let round_trip = echo(delayed_echo(None)?, writes)?;
    let minimal = echo(minimal_cluster(scratch.path())?, writes)?;
    let mut cluster = Cluster::start(binary, Network::Delayed(ROUND_TRIP / 2), scratch.path(), MEMBERS)?;
    let mut leader = cluster.wait_leader()?;
    let mut client = Client::open(cluster.clients()[leader])?;
    let puts = repeat(writes, || put(&mut client))?;

    let (mut transfers, mut failovers) = (Vec::new(), Vec::new());
    for _ in 0..leader_changes {
        let next = (leader + 1) % MEMBERS;
        transfers.push(timed(|| Ok(cluster.move_leader(leader, next)?))?);
        leader = cluster.wait_leader()?;
        ensure!(leader == next, "leadership moved to member {leader} instead of {next}");
    }
    for _ in 0..leader_changes {
        cluster.kill(leader)?;
        let others = (0..MEMBERS).filter(|index| *index != leader).map(|index| cluster.clients()[index]);
        let others = others.collect::<Vec<_>>();
        failovers.push(timed(|| put_anywhere(&others))?);
        cluster.launch(leader)?;
        cluster.wait_ready(leader)?;
        leader = cluster.wait_leader()?;
    }
    let (transfers, failovers) =
        (LatencySummary::from_samples(transfers), LatencySummary::from_samples(failovers));
    println!("  round trip: {round_trip}\n  disk sync: {disk}\n  minimal cluster: {minimal}");
    println!("  puts: {puts}\n  MoveLeader: {transfers}\n  failover: {failovers}");
    report.at_most("put p50", puts.p50, round_trip.p50 + disk.p50 + PUT_OVERHEAD_TARGET);
    report.at_most("MoveLeader p50", transfers.p50, TRANSFER_TARGET);
    report.at_most("failover p50", failovers.p50, FAILOVER_TARGETS[0]);
    report.at_most("failover p99", failovers.p99, FAILOVER_TARGETS[1]);
    Ok(())
}

fn timed(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let started = Instant::now();
    work().map(|()| started.elapsed())
}

fn repeat(count: usize, mut work: impl FnMut() -> Result<()>) -> Result<LatencySummary> {
    Ok(LatencySummary::from_samples((0..count).map(|_| timed(&mut work)).collect::<Result<_, _>>()?))
}

fn put(client: &mut Client) -> Result<()> {
    Ok(expect_ok(client.put(b"key", b"value")).map(drop)?)
}

/// Tries the members in rotation until a put succeeds.
fn put_anywhere(members: &[SocketAddr]) -> Result<()> {
    let started = Instant::now();
    for address in members.iter().cycle() {
        let outcome = Client::open(*address).map_err(Into::into).and_then(|mut client| put(&mut client));
        if outcome.is_ok() {
            break;
        }
        ensure!(started.elapsed() < WRITE_TIMEOUT, "no put succeeded within {WRITE_TIMEOUT:?}: {outcome:?}");
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// Sends `count` messages, one at a time, and measures how long each takes to come back.
fn echo(mut stream: TcpStream, count: usize) -> Result<LatencySummary> {
    let mut message = [0; MESSAGE_LEN];
    repeat(count, || Ok(stream.write_all(&message).and_then(|()| stream.read_exact(&mut message))?))
}

/// Returns a connection to an echo thread that has the same delay as a peer. If `block` is given, the thread
/// syncs it before each response.
fn delayed_echo(block: Option<Block>) -> io::Result<TcpStream> {
    let (near, mut far) = connect(|address| relay::open(address, ROUND_TRIP / 2, None))?;
    spawn_handler(far.try_clone()?, move |message| {
        block.iter().try_for_each(Block::write)?;
        far.write_all(message)
    });
    Ok(near)
}

/// Returns a connection to a minimal imitation of a three-member cluster, made of threads.
///
/// The leader forwards each message to two followers, all three sync a block in `dir`, and the first follower
/// to respond completes the write. Its latency shows how much is due to the members sharing one disk and a
/// few CPUs.
fn minimal_cluster(dir: &Path) -> io::Result<TcpStream> {
    let block = |member: usize| Block::create(&dir.join(format!("bare-{member}")));
    let (client, leader) = connect(Ok)?;
    let followers = [delayed_echo(Some(block(1)?))?, delayed_echo(Some(block(2)?))?];
    let committed = Arc::new(AtomicU64::new(0));
    for follower in &followers {
        let (mut responses, committed, mut matched) = (leader.try_clone()?, Arc::clone(&committed), 0);
        spawn_handler(follower.try_clone()?, move |message| {
            matched += 1;
            let is_first = committed.fetch_max(matched, Ordering::Relaxed) < matched;
            if is_first { responses.write_all(message) } else { Ok(()) }
        });
    }
    let own = block(0)?;
    spawn_handler(leader, move |message| {
        followers.iter().try_for_each(|mut follower| follower.write_all(message))?;
        own.write()
    });
    Ok(client)
}

/// Returns both ends of a new TCP connection. `via` maps the listening address to the address to dial.
fn connect(via: impl FnOnce(SocketAddr) -> io::Result<SocketAddr>) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(via(listener.local_addr()?)?)?;
    let (far, _) = listener.accept()?;
    near.set_read_timeout(Some(WRITE_TIMEOUT))?;
    [&near, &far].iter().try_for_each(|end| end.set_nodelay(true))?;
    Ok((near, far))
}

/// Spawns a thread that calls `handle` for each message on `stream`, and shuts the stream down on any error.
fn spawn_handler(mut stream: TcpStream, mut handle: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static) {
    thread::spawn(move || {
        let mut message = [0; MESSAGE_LEN];
        while stream.read_exact(&mut message).and_then(|()| handle(&message)).is_ok() {}
        stream.shutdown(Shutdown::Both)
    });
}

/// A file of one 4 KiB block, used to measure disk syncs.
struct Block(File);

impl Block {
    fn create(path: &Path) -> io::Result<Block> {
        File::create(path).map(Block)
    }

    /// Overwrites the block and syncs it to disk.
    fn write(&self) -> io::Result<()> {
        self.0.write_all_at(&[1; 4096], 0)?;
        self.0.sync_data()
    }
}
