//! Three members whose messages are on their way for half a millisecond: what distance costs a write, how soon there is another
//! leader when one is gone or asked to go, and what clients notice of members that are restarted one after the other.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::relay;
use crate::harness::scratch::Scratch;
use crate::harness::server::Binary;

use super::times::Times;
use super::{Failure, Verdict, ensure};

const MEMBERS: usize = 3;
/// To another member and back; what carries the bytes wakes up late, and adds to it.
const ROUND_TRIP: Duration = Duration::from_millis(1);
/// About as long as what members tell each other of a put.
const MESSAGE_LEN: usize = 256;
/// What a write may take beside the round trip and the disk.
const OWN_MAX: Duration = Duration::from_micros(300);
/// From the request to its answer, half the times.
const MOVE_MAX: Duration = Duration::from_millis(50);
/// From the kill of a leader to the next write, half the times and always.
const KILL_MAX: [Duration; 2] = [Duration::from_millis(1200), Duration::from_secs(2)];
/// No write may take longer to be answered by anybody.
const WRITE_MAX: Duration = Duration::from_secs(30);

/// How much.
#[derive(Clone, Copy, Debug)]
pub struct Size {
    writes: usize,
    turns: usize,
    /// Whether the times are held against us; they are those of a quiet machine.
    judges: bool,
}

impl Size {
    /// A look.
    pub const SHORT: Size = Size { writes: 300, turns: 2, judges: false };
    /// Numbers.
    pub const LONG: Size = Size { writes: 3000, turns: 20, judges: true };
}

/// Runs it.
pub fn run(binary: &Binary, size: Size) -> Verdict {
    let scratch = Scratch::new("distance")?;
    let block = Block::create(&scratch.path().join("alone"))?;
    let disk = repeat(size.writes, || Ok(block.write()?))?;
    let way = echo(far_thread(None)?, size.writes)?;
    let bare = echo(bare_cluster(scratch.path())?, size.writes)?;
    let mut cluster = Cluster::start(binary, Network::Apart(ROUND_TRIP / 2), scratch.path(), MEMBERS)?;
    let mut leader = cluster.wait_leader()?;
    let mut client = Client::open(cluster.clients()[leader])?;
    let puts = repeat(size.writes, || put(&mut client))?;

    let (mut moves, mut kills) = (Vec::new(), Vec::new());
    for _ in 0..size.turns {
        let next = (leader + 1) % MEMBERS;
        moves.push(timed(|| Ok(cluster.move_leader(leader, next)?))?);
        leader = cluster.wait_leader()?;
        ensure(leader == next, || format!("member {leader} leads, not {next}"))?;
    }
    for _ in 0..size.turns {
        cluster.kill(leader)?;
        let others = (0..MEMBERS).filter(|at| *at != leader).map(|at| cluster.clients()[at]);
        let others = others.collect::<Vec<_>>();
        kills.push(timed(|| put_anywhere(&others))?);
        cluster.launch(leader)?;
        cluster.wait_ready(leader)?;
        leader = cluster.wait_leader()?;
    }
    let (moves, kills) = (Times::of(moves), Times::of(kills));
    let numbers = format!(
        "there and back {way}, the disk {disk}, three bare threads {bare}: puts {puts}; MoveLeader {moves}; from a leader's kill \
         to the next put {kills}, {} times each",
        size.turns
    );
    let is_well = puts.p50 <= way.p50 + disk.p50 + OWN_MAX
        && moves.p50 <= MOVE_MAX
        && kills.p50 <= KILL_MAX[0]
        && kills.p99 <= KILL_MAX[1];
    ensure(is_well || !size.judges, || format!("slow: {numbers}"))?;
    Ok(numbers)
}

fn timed(work: impl FnOnce() -> Result<(), Failure>) -> Result<Duration, Failure> {
    let begun = Instant::now();
    work().map(|()| begun.elapsed())
}

fn repeat(count: usize, mut work: impl FnMut() -> Result<(), Failure>) -> Result<Times, Failure> {
    Ok(Times::of((0..count).map(|_| timed(&mut work)).collect::<Result<_, _>>()?))
}

fn put(client: &mut Client) -> Result<(), Failure> {
    match client.put(b"distance", b"value")? {
        Ok(_) => Ok(()),
        Err(status) => Err(Failure::Wrong(format!("put: {status:?}"))),
    }
}

/// Asks one after the other until a put is answered.
fn put_anywhere(members: &[SocketAddr]) -> Result<(), Failure> {
    let begun = Instant::now();
    for address in members.iter().cycle() {
        let outcome = Client::open(*address).map_err(Failure::from).and_then(|mut client| put(&mut client));
        if outcome.is_ok() {
            break;
        }
        ensure(begun.elapsed() < WRITE_MAX, || format!("no put within {WRITE_MAX:?}: {outcome:?}"))?;
        thread::sleep(Duration::from_millis(1));
    }
    Ok(())
}

/// How long messages take until they are answered.
fn echo(mut stream: TcpStream, count: usize) -> Result<Times, Failure> {
    let mut message = [0; MESSAGE_LEN];
    repeat(count, || Ok(stream.write_all(&message).and_then(|()| stream.read_exact(&mut message))?))
}

/// The way to a thread as far away as another member. It answers each message, when its `block` is durable if it has one.
fn far_thread(block: Option<Block>) -> io::Result<TcpStream> {
    let (near, mut far) = connect(|address| relay::open(address, ROUND_TRIP / 2, None))?;
    on_each(far.try_clone()?, move |message| {
        block.iter().try_for_each(Block::write)?;
        far.write_all(message)
    });
    Ok(near)
}

/// The way to the least that any three members do for a write: one tells the two others, each makes a block durable in `dir`,
/// and the first word back is the answer. It shows what is owed to their sharing one disk and a few processors.
fn bare_cluster(dir: &Path) -> io::Result<TcpStream> {
    let block = |member: usize| Block::create(&dir.join(format!("bare-{member}")));
    let (client, leader) = connect(Ok)?;
    let followers = [far_thread(Some(block(1)?))?, far_thread(Some(block(2)?))?];
    let committed = Arc::new(AtomicU64::new(0));
    for follower in &followers {
        let (mut answers, committed, mut matched) = (leader.try_clone()?, Arc::clone(&committed), 0);
        on_each(follower.try_clone()?, move |message| {
            matched += 1;
            let is_first = committed.fetch_max(matched, Ordering::Relaxed) < matched;
            if is_first { answers.write_all(message) } else { Ok(()) }
        });
    }
    let own = block(0)?;
    on_each(leader, move |message| {
        followers.iter().try_for_each(|mut follower| follower.write_all(message))?;
        own.write()
    });
    Ok(client)
}

/// Both ends of a connection; `via` gives the address to call for the one that listens.
fn connect(via: impl FnOnce(SocketAddr) -> io::Result<SocketAddr>) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let near = TcpStream::connect(via(listener.local_addr()?)?)?;
    let (far, _) = listener.accept()?;
    near.set_read_timeout(Some(WRITE_MAX))?;
    [&near, &far].iter().try_for_each(|end| end.set_nodelay(true))?;
    Ok((near, far))
}

/// A thread that handles the messages of `stream`, and ends it when either fails.
fn on_each(mut stream: TcpStream, mut handle: impl FnMut(&[u8]) -> io::Result<()> + Send + 'static) {
    thread::spawn(move || {
        let mut message = [0; MESSAGE_LEN];
        while stream.read_exact(&mut message).and_then(|()| handle(&message)).is_ok() {}
        stream.shutdown(Shutdown::Both)
    });
}

/// A file of one block.
struct Block(File);

impl Block {
    fn create(path: &Path) -> io::Result<Block> {
        File::create(path).map(Block)
    }

    /// Durably.
    fn write(&self) -> io::Result<()> {
        self.0.write_all_at(&[1; 4096], 0)?;
        self.0.sync_data()
    }
}
