//! Checks that unwanted traffic on the peer port cannot stop a member, change the store, or flood the log.
//!
//! The test sends handshakes from another cluster, from a removed member and in other formats. It also
//! records the traffic between three members and replays it, both intact and corrupted.
//!
//! The handshakes are encoded here from `docs/internals/formats/peer-protocol.md`, so the test also verifies
//! that page. It cannot run against etcd, which uses a different peer protocol.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::{Context, Result};
use bytes::{Buf, BufMut};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::relay::{RecordedConn, TrafficLog};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::subject;

const MEMBERS: usize = 3;
const MAGIC: &[u8] = b"\0kontiki";
/// The format number of the peer protocol.
const FORMAT: u16 = 4;
/// The Kontiki cluster version of this release.
const CLUSTER_VERSION: u32 = 2;
/// The length in bytes of the handshake header: magic, format and body length.
const HEADER_LEN: usize = 12;
/// The number of puts sent through each member under each leader.
const PUTS: usize = 20;
/// The number of connections to each port that are closed without sending anything.
const EMPTY_CONNECTIONS: usize = 200;
/// The number of log messages about rejected connections that a member may write in a minute: one for each
/// kind of error.
const LOG_LINES_MAX: usize = 5;

/// The result codes in the response to a handshake.
const WELCOME: u8 = 0;
const OTHER_CLUSTER: u8 = 1;
const OTHER_MEMBER: u8 = 2;
const REMOVED: u8 = 3;
const TOO_OLD: u8 = 4;
const OTHER_FORMAT: u8 = 5;
const OTHER_FOUNDING: u8 = 6;
const NOT_ADMITTED: u8 = 8;

test_with!(unwanted_peer_traffic_has_no_effect:
    #[ignore = "counts log messages that are limited per minute"] io_uring,
    #[ignore = "counts log messages that are limited per minute"] epoll,
);

/// Sends all kinds of unwanted traffic to one cluster, because the limit on log messages covers them
/// together.
fn unwanted_peer_traffic_has_no_effect(binary: &Binary) -> Result<()> {
    let (scratch, tape) = (Scratch::new("foreign-peers")?, TrafficLog::default());
    let mut cluster = Cluster::start(binary, Network::Recorded(tape.clone()), scratch.path(), MEMBERS)?;
    let removed = add_and_remove(&cluster)?;
    for _ in 0..MEMBERS {
        write_through_all(&cluster)?;
        let leader = cluster.wait_leader()?;
        cluster.move_leader(leader, (leader + 1) % MEMBERS)?;
    }
    let revision = write_through_all(&cluster)?;

    let founding = logged_founding(&cluster.members()[0].log())?;
    let ports = [0, 1].map(|member| cluster.members()[member].addrs.peer_listen);
    check_handshakes(ports, &headers(&cluster)?, removed, founding)?;
    open_empty_connections(&mut cluster)?;
    let recordings: Vec<RecordedConn> =
        tape.connections().into_iter().filter(|(_, recorded)| recorded.starts_with(MAGIC)).collect();
    assert!(
        recordings.len() >= 2 * MEMBERS * (MEMBERS - 1),
        "only {} peer connections were recorded",
        recordings.len()
    );
    recordings.iter().try_for_each(|(to, recorded)| exchange(*to, recorded).map(drop))?;
    let mut random = Random::new(subject::seed()?);
    for _ in 0..subject::size(200, 2000) {
        let (to, recorded) = random.pick(&recordings);
        exchange(*to, &corrupt(recorded, &mut random))?;
    }

    // If a replayed proposal from a follower had been applied again, the revision would be too high.
    let (after, expected) = (write_through_all(&cluster)?, revision + (MEMBERS * PUTS) as i64);
    assert_eq!(after, expected, "the replays changed the revision");
    check_members(&mut cluster, after)?;
    let log = cluster.members()[0].log();
    for reason in ["the peer belongs to another cluster", "the peer uses another format"] {
        assert!(log.iter().any(|line| line.contains(reason)), "{reason:?} was not logged: {log:#?}");
    }
    Ok(())
}

/// Returns the founding identifier that a member has logged.
fn logged_founding(log: &[String]) -> Result<u64> {
    let text = log.iter().find_map(|line| line.split_once(r#""founding-id":""#)?.1.split('"').next());
    text.and_then(|text| u64::from_str_radix(text, 16).ok())
        .with_context(|| format!("no founding was logged: {log:#?}"))
}

/// Adds a learner, removes it again, and returns its member ID.
fn add_and_remove(cluster: &Cluster) -> Result<u64> {
    let request =
        pb::MemberAddRequest { peer_ur_ls: vec!["http://127.0.0.1:1".to_owned()], is_learner: true };
    let added: pb::MemberAddResponse = cluster.retry_on_leader("cannot add a learner", |client| {
        client.call("/etcdserverpb.Cluster/MemberAdd", &request).ok()?.ok()
    })?;
    let request = pb::MemberRemoveRequest { id: added.member.unwrap_or_default().id };
    let _: pb::MemberRemoveResponse =
        expect_ok(Client::open(cluster.clients()[0])?.call("/etcdserverpb.Cluster/MemberRemove", &request))?;
    Ok(request.id)
}

/// Writes through every member and returns the revision of the last put.
fn write_through_all(cluster: &Cluster) -> Result<i64> {
    let mut revision = 0;
    for address in cluster.clients() {
        let mut client = Client::open(address)?;
        for _ in 0..PUTS {
            revision = expect_ok(client.put(b"key", b"value"))?.header.unwrap_or_default().revision;
        }
    }
    Ok(revision)
}

fn headers(cluster: &Cluster) -> Result<Vec<pb::ResponseHeader>> {
    let header = |address| Ok(expect_ok(Client::open(address)?.status())?.header.unwrap_or_default());
    cluster.clients().into_iter().map(header).collect()
}

/// The handshake message that a connecting peer sends.
#[derive(Clone, Copy, Debug)]
struct Hello {
    format: u16,
    cluster: u64,
    from: u64,
    to: u64,
    supported_version: u32,
    founding: u64,
    incarnation: u64,
    version: &'static str,
    /// Trailing fields that this release does not know.
    unknown_fields: &'static [u8],
}

impl Hello {
    fn encode(&self) -> Vec<u8> {
        let mut body = Vec::new();
        [self.cluster, self.from, self.to].into_iter().for_each(|id| body.put_u64_le(id));
        body.put_u32_le(self.supported_version);
        // Lane 1 is the bulk lane.
        body.put_u8(1);
        body.put_u16_le(self.version.len() as u16);
        body.put_slice(self.version.as_bytes());
        // The list of URLs is empty.
        body.put_u8(0);
        // The dialled URL is empty too.
        body.put_u16_le(0);
        // The cluster version is 1.
        body.put_u32_le(1);
        body.put_u64_le(self.founding);
        // No entry has settled the founding.
        body.put_u64_le(0);
        // The flags claim that the listener has run before, and that the dialer speaks for its cluster.
        body.put_u8(3);
        body.put_u64_le(self.incarnation);
        // Keepalives are wanted every 500 ms.
        body.put_u32_le(500);
        body.put_slice(self.unknown_fields);
        let mut bytes =
            [MAGIC, &self.format.to_le_bytes(), &(body.len() as u16).to_le_bytes(), &body].concat();
        bytes.put_u32_le(crc32c::crc32c(&bytes));
        bytes
    }
}

/// Sends valid and invalid handshakes to the first of `members` in the name of the second, and checks the result code
/// and its argument in each response. The two listen on `ports`.
fn check_handshakes(
    ports: [SocketAddr; 2],
    members: &[pb::ResponseHeader],
    removed: u64,
    founding: u64,
) -> Result<()> {
    let (cluster, to, from) = (members[0].cluster_id, members[0].member_id, members[1].member_id);
    let unknown = Hello {
        format: FORMAT,
        cluster,
        from,
        to,
        supported_version: CLUSTER_VERSION,
        founding,
        incarnation: 1,
        version: "3.6.0",
        unknown_fields: b"",
    };
    let (kind, incarnation) = shake_hands(ports[1], Hello { from: to, to: from, ..unknown })?;
    assert_eq!(kind, NOT_ADMITTED);
    let valid = Hello { incarnation, ..unknown };
    let cases = [
        (valid, WELCOME, CLUSTER_VERSION.into()),
        (
            Hello { version: "3.9.0", supported_version: 9, unknown_fields: b"more", ..valid },
            WELCOME,
            CLUSTER_VERSION.into(),
        ),
        (Hello { supported_version: CLUSTER_VERSION - 1, ..valid }, TOO_OLD, CLUSTER_VERSION.into()),
        (Hello { founding: !founding, ..valid }, OTHER_FOUNDING, founding),
        (Hello { format: FORMAT - 1, ..valid }, OTHER_FORMAT, FORMAT.into()),
        (Hello { format: FORMAT + 1, ..valid }, OTHER_FORMAT, FORMAT.into()),
        (Hello { cluster: cluster ^ 1, ..valid }, OTHER_CLUSTER, cluster),
        (Hello { to: members[2].member_id, ..valid }, OTHER_MEMBER, to),
        (Hello { from: to, ..valid }, OTHER_MEMBER, to),
        (Hello { from: removed, ..valid }, REMOVED, 0),
    ];
    for (hello, kind, number) in cases {
        assert_eq!(shake_hands(ports[0], hello)?, (kind, number), "unexpected response to {hello:?}");
    }
    Ok(())
}

/// Sends `hello` to `port`, and returns the result code of the response and its argument.
fn shake_hands(port: SocketAddr, hello: Hello) -> Result<(u8, u64)> {
    let response = exchange(port, &hello.encode())?;
    let header = [MAGIC, &hello.format.to_le_bytes()].concat();
    assert!(response.starts_with(&header), "the dialer cannot read the response to {hello:?}");
    let mut body = response.get(HEADER_LEN..).unwrap_or_default();
    Ok((body.try_get_u8()?, body.try_get_u64_le()?))
}

/// Opens and closes connections without sending data, as the TCP probes of a load balancer do.
fn open_empty_connections(cluster: &mut Cluster) -> io::Result<()> {
    let place = &cluster.members()[0].addrs;
    (0..EMPTY_CONNECTIONS)
        .flat_map(|_| [place.client, place.peer_listen])
        .try_for_each(|port| exchange(port, b"").map(drop))
}

/// Sends `bytes`, half-closes the connection, and returns everything received until the member closes it.
fn exchange(port: SocketAddr, bytes: &[u8]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(port)?;
    stream.set_read_timeout(Some(HANG_TIMEOUT))?;
    // The member may close the connection before it has read everything.
    let _ = stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write));
    let mut response = Vec::new();
    match stream.read_to_end(&mut response) {
        Err(error) if error.kind() != io::ErrorKind::ConnectionReset => Err(error),
        _ => Ok(response),
    }
}

/// Returns a corrupted copy of a recording: truncated, with a flipped bit, with a gap, or with a random tail.
/// Half of the corruptions fall in the first 64 bytes, which hold the handshake.
fn corrupt(recorded: &[u8], random: &mut Random) -> Vec<u8> {
    let within = if random.percent(50) { recorded.len().min(64) } else { recorded.len() };
    let (mut recorded, at) = (recorded.to_vec(), random.below(within as u64) as usize);
    match random.below(4) {
        0 => recorded.truncate(at),
        1 => recorded[at] ^= 1 << random.below(8),
        2 => drop(recorded.drain(at..recorded.len().min(at + 1 + random.below(200) as usize))),
        _ => recorded[at..].fill_with(|| random.bits() as u8),
    }
    recorded
}

/// Checks that all members are running, have the same hash at `revision`, and have logged few rejections.
fn check_members(cluster: &mut Cluster, revision: i64) -> Result<()> {
    cluster.wait_applied(revision)?;
    let hash = |address| Ok(expect_ok(Client::open(address)?.hash_kv(revision))?.hash);
    let hashes = cluster.clients().into_iter().map(hash).collect::<Result<Vec<_>>>()?;
    assert!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes differ at {revision}: {hashes:?}");
    for member in cluster.members() {
        let log = member.log();
        assert!(member.process().is_some_and(Process::is_running), "a member exited; log: {log:#?}");
        let lines: Vec<_> = log.iter().filter(|line| line.contains("remote-addr")).collect();
        assert!(lines.len() <= LOG_LINES_MAX, "too many rejections were logged: {lines:#?}");
    }
    Ok(())
}
