//! Checks that invalid requests and clients that disconnect early do no harm.
//!
//! Each invalid request must fail with the expected gRPC code. After each request, the server must still be
//! running, must restart after SIGKILL, and must have an unchanged store. The restart matters because some
//! requests are rejected only when they are applied, and so are replayed from the WAL.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;
use prost::Message;

use kontiki_tests::harness::client::{Client, Reply, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::{Conn, Frame, FrameKind, Request};

/// The size of a value whose response does not fit in a socket buffer.
const LARGE_VALUE_LEN: usize = 1 << 20;

const INVALID_ARGUMENT: i32 = 3;
const NOT_FOUND: i32 = 5;
const OUT_OF_RANGE: i32 = 11;
const UNIMPLEMENTED: i32 = 12;

test_with!(put_with_an_empty_key_is_rejected: io_uring, epoll, frontend_thread);
test_with!(transaction_that_puts_a_key_twice_is_rejected: io_uring, epoll, frontend_thread);
test_with!(transaction_with_an_unknown_lease_has_no_effect: io_uring, epoll, frontend_thread);
test_with!(compaction_at_a_future_revision_is_rejected: io_uring, epoll, frontend_thread);
test_with!(unknown_method_is_rejected: io_uring, epoll, frontend_thread);
test_with!(early_disconnects_have_no_effect: io_uring, epoll, frontend_thread);
test_with!(protocol_error_closes_a_connection_that_is_not_read: io_uring, epoll, frontend_thread);

fn put_with_an_empty_key_is_rejected(binary: &Binary) -> Result<()> {
    check_no_effect(binary, |client, _| expect_code(client.put(b"", b"value"), INVALID_ARGUMENT))
}

fn transaction_that_puts_a_key_twice_is_rejected(binary: &Binary) -> Result<()> {
    let request = txn([], [op(put("marker", "1")), op(put("marker", "2"))], []);
    check_no_effect(binary, |client, _| expect_code(client.txn(&request), INVALID_ARGUMENT))
}

/// The first put is valid, but must not take effect because the second one fails.
fn transaction_with_an_unknown_lease_has_no_effect(binary: &Binary) -> Result<()> {
    let leased = pb::PutRequest { lease: 1, ..put("leased", "value") };
    let request = txn([], [op(put("marker", "changed")), op(leased)], []);
    check_no_effect(binary, |client, _| expect_code(client.txn(&request), NOT_FOUND))
}

fn compaction_at_a_future_revision_is_rejected(binary: &Binary) -> Result<()> {
    check_no_effect(binary, |client, _| expect_code(client.compact(1_000_000, false), OUT_OF_RANGE))
}

fn unknown_method_is_rejected(binary: &Binary) -> Result<()> {
    check_no_effect(binary, |client, _| {
        let reply = client.call::<_, pb::RangeResponse>("/etcdserverpb.KV/Unknown", &get("marker"));
        expect_code(reply, UNIMPLEMENTED)
    })
}

/// Closes connections with responses still unread, so that the server's next write to them fails.
///
/// The delay varies so that some writes fail immediately and others after they have blocked.
fn early_disconnects_have_no_effect(binary: &Binary) -> Result<()> {
    let message = get("large").encode_to_vec();
    check_no_effect(binary, |_, address| {
        for round in 0..20 {
            let mut conn = Conn::open(address)?;
            for _ in 0..8 {
                conn.start(&Request::grpc("/etcdserverpb.KV/Range", &message))?;
            }
            std::thread::sleep(Duration::from_millis(round % 4 * 5));
        }
        Ok(())
    })
}

/// Breaks the protocol on connections whose responses have filled the socket. The server must close them all.
fn protocol_error_closes_a_connection_that_is_not_read(binary: &Binary) -> Result<()> {
    let server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    expect_ok(client.put(b"medium", &[0; 50_000]))?;
    let count_sockets = || {
        let descriptors = std::fs::read_dir(format!("/proc/{}/fd", server.id())).into_iter().flatten();
        let targets = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
        targets.filter(|target| target.to_string_lossy().starts_with("socket:")).count()
    };
    let (before, message) = (count_sockets(), get("medium").encode_to_vec());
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

/// Runs `misbehave` with a client and the address of a server that has the keys `large` and `marker`. Then
/// kills and restarts the server, and checks that the store is unchanged.
fn check_no_effect(
    binary: &Binary,
    misbehave: impl FnOnce(&mut Client, SocketAddr) -> Result<()>,
) -> Result<()> {
    let mut server = Server::start(binary, &[])?;
    let mut client = Client::open(server.client())?;
    expect_ok(client.put(b"large", &vec![0; LARGE_VALUE_LEN]))?;
    let before = expect_ok(client.put(b"marker", b"kept"))?.header.unwrap_or_default().revision;
    misbehave(&mut client, server.client())?;
    assert!(server.is_running(), "the server exited");
    server.kill_and_restart(binary)?;
    let after = expect_ok(Client::open(server.client())?.range(&get("marker")))?;
    assert_eq!(after.header.unwrap_or_default().revision, before, "the store changed: {:?}", after.kvs);
    assert_eq!(after.kvs.len(), 1, "the marker is missing");
    Ok(())
}

fn expect_code<R: std::fmt::Debug>(reply: Reply<R>, code: i32) -> Result<()> {
    let status = reply?.expect_err("the request should be rejected");
    assert_eq!(status.code, code, "{status:?}");
    Ok(())
}
