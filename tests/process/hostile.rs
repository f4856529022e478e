//! Checks that invalid requests and clients that disconnect early do no harm.
//!
//! Each invalid request must fail with the expected gRPC code. After every case, the server must still be
//! running, must restart after SIGKILL, and must have an unchanged store. The restart matters because some
//! requests are rejected only when they are applied, and so are replayed from the WAL.

use std::net::SocketAddr;
use std::time::Duration;

use prost::Message;

use kontiki_tests::harness::client::{Client, Reply};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wire::{Conn, Frame, FrameKind, Request};

use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok, wait_until};

/// One case. It receives a connected client and the server's address.
type Case = fn(&mut Client, SocketAddr) -> Result<()>;

/// The size of a value whose response does not fit in a socket buffer.
const LARGE_VALUE_LEN: usize = 1 << 20;

const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const OUT_OF_RANGE: i32 = 11;
const UNIMPLEMENTED: i32 = 12;

/// Runs every case, and kills and restarts the server after each.
pub fn run(binary: &Binary) -> CheckResult {
    let mut server = Server::start(binary, &[])?;
    let cases: [(&str, Case); 6] = [
        ("put with an empty key", empty_key),
        ("transaction that puts a key twice", duplicate_key),
        ("transaction with an unknown lease", unknown_lease),
        ("compaction at a future revision", future_compaction),
        ("call to an unknown method", unknown_method),
        ("clients that disconnect before the response", disconnect_early),
    ];
    let mut client = Client::open(server.client())?;
    expect_ok(client.put(b"large", &vec![0; LARGE_VALUE_LEN]))?;
    for (name, case) in cases {
        let mut client = Client::open(server.client())?;
        let before = put_marker(&mut client)?;
        case(&mut client, server.client())
            .map_err(|failure| Failure::Violation(format!("{name}: {failure}")))?;
        assert!(server.is_running(), "{name}: the server exited");
        server.kill_and_restart(binary)?;
        let mut client = Client::open(server.client())?;
        let after = expect_ok(client.range(&get("marker")))?;
        let revision = after.header.unwrap_or_default().revision;
        let is_unchanged = revision == before && after.kvs.len() == 1;
        assert!(
            is_unchanged,
            "{name}: the store changed from revision {before} to {revision}; marker: {:?}",
            after.kvs
        );
    }
    violate_protocol_without_reading(&server)?;
    Ok(format!("{} cases", cases.len() + 1))
}

/// Breaks the protocol on connections whose responses have filled the socket. The server must close them all.
fn violate_protocol_without_reading(server: &Server) -> Result<()> {
    let count_sockets = || {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", server.id())).into_iter().flatten();
        let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
    };
    let (before, message) = (count_sockets(), get("medium").encode_to_vec());
    expect_ok(Client::open(server.client())?.put(b"medium", &[0; 50_000]))?;
    for _ in 0..4 {
        let mut conn = Conn::open(server.client())?;
        for _ in 0..12 {
            conn.start(&Request::grpc("/etcdserverpb.KV/Range", &message))?;
            std::thread::sleep(Duration::from_millis(10));
        }
        // An increment of zero is a protocol error.
        conn.send(&Frame::new(FrameKind::WindowUpdate, 0, 0, [0; 4]))?;
        std::thread::sleep(Duration::from_millis(100));
    }
    let closed = wait_until(HANG_TIMEOUT, || count_sockets() <= before);
    assert!(closed.is_some(), "{} sockets are open, but {before} were before", count_sockets());
    Ok(())
}

/// Writes the key that must survive a case, and returns its revision.
fn put_marker(client: &mut Client) -> Result<i64> {
    let response = expect_ok(client.put(b"marker", b"kept"))?;
    Ok(response.header.unwrap_or_default().revision)
}

fn expect_code<R: std::fmt::Debug>(reply: Reply<R>, code: i32) -> Result<()> {
    let result = reply?;
    assert!(
        result.as_ref().is_err_and(|status| status.code == code),
        "expected gRPC code {code}, got {result:?}"
    );
    Ok(())
}

fn empty_key(client: &mut Client, _: SocketAddr) -> Result<()> {
    expect_code(client.put(b"", b"value"), INVALID_ARGUMENT)
}

fn duplicate_key(client: &mut Client, _: SocketAddr) -> Result<()> {
    let request = txn([], [op(put("marker", "1")), op(put("marker", "2"))], []);
    expect_code(client.txn(&request), INVALID_ARGUMENT)
}

/// The first put is valid, but must not take effect because the second one fails.
fn unknown_lease(client: &mut Client, _: SocketAddr) -> Result<()> {
    let leased = pb::PutRequest { lease: 1, ..put("leased", "value") };
    expect_code(client.txn(&txn([], [op(put("marker", "changed")), op(leased)], [])), NOT_FOUND)
}

fn future_compaction(client: &mut Client, _: SocketAddr) -> Result<()> {
    expect_code(client.compact(1_000_000, false), OUT_OF_RANGE)
}

fn unknown_method(client: &mut Client, _: SocketAddr) -> Result<()> {
    let reply = client.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Unknown", &get("marker"));
    expect_code(reply, UNIMPLEMENTED)
}

/// Closes connections with responses still unread, so that the server's next write to them fails.
///
/// The delay varies so that some writes fail immediately and others after they have blocked.
fn disconnect_early(_: &mut Client, address: SocketAddr) -> Result<()> {
    let message = get("large").encode_to_vec();
    for round in 0..20 {
        let mut conn = Conn::open(address)?;
        for _ in 0..8 {
            conn.start(&Request::grpc("/etcdserverpb.KV/Range", &message))?;
        }
        std::thread::sleep(Duration::from_millis(round % 4 * 5));
    }
    Ok(())
}
