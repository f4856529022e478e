//! Strangers at the peer port: other clusters, removed members, later versions, nonsense, and what members once said, said again.
//! None of it may end a member, change the store, or fill the log.
//!
//! First words are put together here by `docs/internals/formats/peer-protocol.md`, so this judges that page as well. etcd cannot stand in.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{Buf, BufMut};

use crate::harness::client::Client;
use crate::harness::cluster::Cluster;
use crate::harness::network::Network;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::harness::relay::{Tape, Track};
use crate::harness::scratch::Scratch;
use crate::harness::server::{Binary, Process};

use super::{Failure, Verdict, answered, ensure};

const MEMBERS: usize = 3;
const MAGIC: &[u8] = b"\0kontiki";
/// Bytes before the body of first words.
const HEAD_LEN: usize = 12;
/// A member has closed by then what its caller has closed.
const CLOSED_WITHIN: Duration = Duration::from_secs(20);
/// Through each member, under each leader.
const PUTS: usize = 20;
/// Connections that are closed without a word, at each port.
const KNOCKS: usize = 200;
/// Lines about strangers that a member may write in a minute: one for each kind of nonsense.
const LINES_MAX: usize = 2;

/// Kinds of answers.
const WELCOME: u8 = 0;
const OTHER_CLUSTER: u8 = 1;
const OTHER_MEMBER: u8 = 2;
const REMOVED: u8 = 3;
const OTHER_FORMAT: u8 = 5;

/// Runs all, with `count` connections that bring damaged recordings.
pub fn run(binary: &Binary, count: u64, seed: u64) -> Verdict {
    let (scratch, tape) = (Scratch::new("strangers")?, Tape::default());
    let mut cluster = Cluster::start(binary, Network::Overheard(tape.clone()), scratch.path(), MEMBERS)?;
    let removed = add_and_remove(&cluster)?;
    for _ in 0..MEMBERS {
        write_through_all(&cluster)?;
        let leader = cluster.wait_leader()?;
        cluster.move_leader(leader, (leader + 1) % MEMBERS)?;
    }
    let revision = write_through_all(&cluster)?;

    let greetings = greet(cluster.members()[0].place.listens, &headers(&cluster)?, removed)?;
    knock(&mut cluster)?;
    let tracks: Vec<Track> = tape.tracks().into_iter().filter(|(_, said)| said.starts_with(MAGIC)).collect();
    ensure(tracks.len() >= 2 * MEMBERS * (MEMBERS - 1), || format!("only {} were overheard", tracks.len()))?;
    tracks.iter().try_for_each(|(to, said)| say(*to, said).map(drop))?;
    let mut random = Random::new(seed);
    for _ in 0..count {
        let (to, said) = random.pick(&tracks);
        say(*to, &damaged(said, &mut random))?;
    }

    // A write that a follower once passed on would be carried out twice.
    let (after, expected) = (write_through_all(&cluster)?, revision + (MEMBERS * PUTS) as i64);
    ensure(after == expected, || format!("the revision is {after} and should be {expected}"))?;
    judge(&mut cluster, after)?;
    Ok(format!(
        "{greetings} greetings, {KNOCKS} knocks at each port, {} connections replayed whole and {count} damaged",
        tracks.len()
    ))
}

/// The id of a learner that was a member for a moment.
fn add_and_remove(cluster: &Cluster) -> Result<u64, Failure> {
    let request =
        pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true };
    let added: pb::MemberAddResponse = cluster.change("a learner was not added", |client| {
        client.call("/etcdserverpb.Cluster/MemberAdd", &request).ok()?.ok()
    })?;
    let request = pb::MemberRemoveRequest { id: added.member.unwrap_or_default().id };
    let _: pb::MemberRemoveResponse =
        answered(Client::open(cluster.clients()[0])?.call("/etcdserverpb.Cluster/MemberRemove", &request))?;
    Ok(request.id)
}

/// The revision afterwards.
fn write_through_all(cluster: &Cluster) -> Result<i64, Failure> {
    let mut revision = 0;
    for address in cluster.clients() {
        let mut client = Client::open(address)?;
        for _ in 0..PUTS {
            revision = answered(client.put(b"key", b"value"))?.header.unwrap_or_default().revision;
        }
    }
    Ok(revision)
}

fn headers(cluster: &Cluster) -> Result<Vec<pb::ResponseHeader>, Failure> {
    let header = |address| Ok(answered(Client::open(address)?.status())?.header.unwrap_or_default());
    cluster.clients().into_iter().map(header).collect()
}

/// First words of a dialler.
#[derive(Clone, Copy, Debug)]
struct Hello {
    format: u16,
    cluster: u64,
    from: u64,
    to: u64,
    features: u32,
    version: &'static str,
    /// Fields that this version does not know.
    more: &'static [u8],
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        [self.cluster, self.from, self.to].into_iter().for_each(|id| body.put_u64_le(id));
        body.put_u32_le(self.features);
        // The bulk lane,
        body.put_u8(1);
        body.put_u16_le(self.version.len() as u16);
        body.put_slice(self.version.as_bytes());
        // and no URLs.
        body.put_u8(0);
        body.put_slice(self.more);
        let mut bytes =
            [MAGIC, &self.format.to_le_bytes(), &(body.len() as u16).to_le_bytes(), &body].concat();
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }
}

/// Who greets the first of `members` at `port` is told the kind of answer that fits, and its number. How many did.
fn greet(port: SocketAddr, members: &[pb::ResponseHeader], removed: u64) -> Result<usize, Failure> {
    let (cluster, to, from) = (members[0].cluster_id, members[0].member_id, members[1].member_id);
    let sound = Hello { format: 1, cluster, from, to, features: 0, version: "3.6.16", more: b"" };
    let cases = [
        (sound, WELCOME, 0),
        (Hello { version: "3.9.0", features: u32::MAX, more: b"news", ..sound }, WELCOME, 0),
        (Hello { format: 2, ..sound }, OTHER_FORMAT, 1),
        (Hello { cluster: cluster ^ 1, ..sound }, OTHER_CLUSTER, cluster),
        (Hello { to: members[2].member_id, ..sound }, OTHER_MEMBER, to),
        (Hello { from: to, ..sound }, OTHER_MEMBER, to),
        (Hello { from: removed, ..sound }, REMOVED, 0),
    ];
    for (hello, kind, number) in cases {
        let answer = say(port, &hello.encode())?;
        let mut body = answer.get(HEAD_LEN..).unwrap_or_default();
        let found = body.try_get_u8().ok().zip(body.try_get_u64_le().ok());
        ensure(found == Some((kind, number)), || format!("{hello:?} is told {}", answer.escape_ascii()))?;
    }
    Ok(cases.len())
}

/// What probes of load balancers do.
fn knock(cluster: &mut Cluster) -> io::Result<()> {
    let place = &cluster.members()[0].place;
    (0..KNOCKS).flat_map(|_| [place.client, place.listens]).try_for_each(|port| say(port, b"").map(drop))
}

/// Says `bytes` and no more. Gives all that is answered until the member closes.
fn say(port: SocketAddr, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(port)?;
    stream.set_read_timeout(Some(CLOSED_WITHIN))?;
    // Who has heard enough may close before all is said.
    let _ = stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write));
    let mut answer = Vec::new();
    match stream.read_to_end(&mut answer) {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(answer),
    }
}

/// Cut off, with a bit flipped, with a part left out, or going on as noise; half of the times within the first words.
fn damaged(said: &[u8], random: &mut Random) -> Vec<u8> {
    let within = if random.percent(50) { said.len().min(64) } else { said.len() };
    let (mut said, at) = (said.to_vec(), random.below(within as u64) as usize);
    match random.below(4) {
        0 => said.truncate(at),
        1 => said[at] ^= 1 << random.below(8),
        2 => drop(said.drain(at..said.len().min(at + 1 + random.below(200) as usize))),
        _ => said[at..].fill_with(|| random.bits() as u8),
    }
    said
}

/// All members run, hold the same, and have said little.
fn judge(cluster: &mut Cluster, revision: i64) -> Result<(), Failure> {
    cluster.wait_applied(revision)?;
    let hash = |address| Ok(answered(Client::open(address)?.hash_kv(revision))?.hash);
    let hashes = cluster.clients().into_iter().map(hash).collect::<Result<Vec<_>, Failure>>()?;
    ensure(hashes.iter().all(|hash| *hash == hashes[0]), || format!("hashes at {revision}: {hashes:?}"))?;
    for member in cluster.members() {
        let log = member.log();
        ensure(member.process().is_some_and(Process::is_running), || {
            format!("a member has ended: {log:#?}")
        })?;
        let lines: Vec<_> = log.iter().filter(|line| line.contains("remote-addr")).collect();
        ensure(lines.len() <= LINES_MAX, || format!("strangers fill the log: {lines:#?}"))?;
    }
    Ok(())
}
