//! Checks what clients and probes see of members whose disks are full or hang.
//!
//! Each cluster uses mutual TLS.

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::hang::Hang;
use kontiki_tests::harness::network::{self, Network};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{del, get};
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::secure::HttpsConn;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::watch::{Watch, watch_key};
use kontiki_tests::harness::wire::StreamEnd;

const LIVENESS_PATHS: [&str; 2] = ["/livez", "/health?serializable=true&exclude=NOSPACE"];
/// The number of puts of one megabyte that exceeds the space which a member has allocated in advance.
const FILLING_PUTS_MAX: usize = 400;
/// The number of such puts that a full member cannot store even with all the space that it can free.
const BACKLOG_PUTS: usize = 100;

/// A cluster of three whose first members have their own disks. The order of the fields kills the processes
/// before the disks are unmounted.
struct Scene {
    cluster: Cluster,
    disks: Vec<Disk>,
    _scratch: Scratch,
}

impl Scene {
    /// Starts the cluster, and makes the second member its leader.
    fn start(binary: &Binary, disk_count: usize) -> Result<Scene> {
        network::enter()?;
        let scratch = Scratch::new("shedding")?;
        let disks = (0..disk_count).map(|index| Disk::mount(&scratch.path().join(format!("m{index}"))));
        let disks = disks.collect::<Result<Vec<_>, _>>()?;
        let cluster = Cluster::start_with_tls(binary, Network::Loopback, scratch.path(), 3)?;
        while let leader @ (0 | 2) = cluster.wait_leader()? {
            cluster.move_leader(leader, 1)?;
        }
        Ok(Scene { cluster, disks, _scratch: scratch })
    }

    fn client(&self, index: usize) -> Result<Client> {
        Ok(Client::open(self.cluster.clients()[index])?)
    }

    fn connect(&self, index: usize, protocols: &[&str]) -> HttpsConn {
        let config = self.cluster.tls_client(protocols).expect("the cluster uses TLS");
        HttpsConn::open(self.cluster.clients()[index], &config).expect("the port should stay open")
    }

    fn probe(&self, index: usize, path: &str) -> (u16, String) {
        self.connect(index, &["http/1.1"]).get(path).expect("the endpoint should answer")
    }

    /// Returns whether the client port of a member refuses connections.
    fn looks_gone(&self, index: usize) -> bool {
        TcpStream::connect(self.cluster.clients()[index])
            .is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
    }

    /// Returns how long the first member takes to answer the HTTP/2 handshake of a client that waits for that, as gRPC does.
    fn time_handshake(&self) -> Result<Duration> {
        let (mut stream, began_at) = (self.connect(0, &["h2"]).into_stream(), Instant::now());
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")?;
        stream.flush()?;
        stream.read_exact(&mut [0]).context("the handshake is not answered")?;
        Ok(began_at.elapsed())
    }

    /// Returns a watch on the first member that does not require a leader, and whose watcher has been created.
    fn watch(&self) -> Result<Watch> {
        let mut watch = Watch::open(self.cluster.clients()[0])?;
        watch.create(watch_key("unused"))?;
        assert!(watch.recv(HANG_TIMEOUT)?.is_some_and(|response| response.created));
        Ok(watch)
    }

    /// Checks that the first member refuses the calls that it cannot serve because of `cause`.
    fn assert_sheds(&self, watch: Watch, cause: &str) -> Result<()> {
        let status = watch.end()?.status().context("the watch ended without a status")?;
        assert!(status.code == 14 && status.message.contains(cause), "{status:?}");
        for path in ["/readyz", "/health"] {
            let (status, body) = self.probe(0, path);
            assert!(status == 503 && body.contains(cause), "{path}: {status} {body}");
        }
        for path in LIVENESS_PATHS.into_iter().chain(["/metrics"]) {
            assert_eq!(self.probe(0, path).0, 200, "{path}");
        }
        expect_ok(self.client(0)?.status())?;
        let (mut gateway, mut answer) = (self.connect(0, &["http/1.1"]).into_stream(), Vec::new());
        gateway.write_all(b"POST /v3/kv/range HTTP/1.0\r\nContent-Length: 14\r\n\r\n{\"key\":\"aw==\"}")?;
        let end = gateway.read_to_end(&mut answer).map_err(|error| error.kind());
        assert!(answer.is_empty() && end != Err(ErrorKind::WouldBlock), "{end:?}: {}", answer.escape_ascii());
        assert_eq!((self.probe(1, "/readyz").0, self.probe(2, "/readyz").0), (200, 200));
        Ok(())
    }

    fn assert_recovers(&self) -> Result<()> {
        let serves =
            || self.client(0).is_ok_and(|mut client| expect_ok(client.put(b"k", b"recovered")).is_ok());
        let is_ready = || serves() && self.probe(0, "/readyz").0 == 200;
        assert!(wait_until(HANG_TIMEOUT * 2, is_ready).is_some(), "it stays unready");
        Ok(())
    }
}

fn full_follower_looks_gone_until_it_has_space(binary: &Binary) -> Result<()> {
    let scene = Scene::start(binary, 1)?;
    let (watch, mut writer) = (scene.watch()?, scene.client(1)?);
    let (mut idle, mut http) = (scene.client(0)?, scene.connect(0, &["http/1.1"]));
    expect_ok(idle.status())?;
    http.get("/version")?;
    scene.disks[0].fill()?;
    // The member first recovers for a while, by deleting its reserve file and old WAL segments.
    let mut unready_puts = 0;
    for _ in 0..FILLING_PUTS_MAX {
        expect_ok(writer.put(b"k", &vec![b'v'; 1_000_000]))?;
        unready_puts = if scene.looks_gone(0) { unready_puts + 1 } else { 0 };
        if unready_puts == BACKLOG_PUTS {
            break;
        }
    }
    let status = watch.end()?.status().context("the watch ended without a status")?;
    assert!(status.code == 14 && status.message.contains("the disk is full"), "{status:?}");
    assert!(scene.looks_gone(0) && http.get("/version").is_err() && expect_ok(idle.status()).is_err());
    scene.disks[0].free()?;
    scene.assert_recovers()
}
test_with!(full_follower_looks_gone_until_it_has_space:
    #[ignore = "needs root"] io_uring,
    #[ignore = "needs root"] epoll,
    #[ignore = "needs root"] frontend_thread,
);

fn follower_with_a_hung_disk_sends_its_clients_elsewhere(binary: &Binary) -> Result<()> {
    let scene = Scene::start(binary, 1)?;
    let (watch, mut writer) = (scene.watch()?, scene.client(1)?);
    let mut write =
        |count| (0..count).try_for_each(|_| expect_ok(writer.put(b"k", &vec![b'v'; 200_000])).map(drop));
    write(5)?;
    expect_ok(scene.client(0)?.range(&get("k")))?;
    let frozen = scene.disks[0].freeze()?;
    // The member is unready, but serves for as long as the leader's window has room.
    let mut client = scene.client(0)?;
    expect_ok(client.put(b"k", b"v"))?;
    assert!(
        wait_until(HANG_TIMEOUT, || scene.probe(0, "/readyz").0 == 503).is_some(),
        "the member stays ready"
    );
    (0..1000).try_for_each(|_| expect_ok(client.put(b"k", b"v")).map(drop))?;
    // The hung writes of the history for these values must not occupy the threads that handshakes and scrapes need.
    let served_at = Instant::now();
    write(100)?;
    scene.assert_sheds(watch, "writes to the disk do not complete")?;
    // A slow host can only make these two times longer.
    assert!(served_at.elapsed() >= Duration::from_secs(5), "the watch has not been spared");
    assert!(scene.time_handshake()? >= Duration::from_secs(1), "the handshake has not been held");
    drop(frozen);
    scene.assert_recovers()
}
test_with!(follower_with_a_hung_disk_sends_its_clients_elsewhere:
    #[ignore = "needs root"] io_uring,
    #[ignore = "needs root"] epoll,
    #[ignore = "needs root"] frontend_thread,
);

fn frontend_sheds_its_clients_if_the_replica_thread_is_blocked(binary: &Binary) -> Result<()> {
    let mut scene = Scene::start(binary, 0)?;
    let (watch, mut client) = (scene.watch()?, scene.client(0)?);
    // The followers report to each other twice per election timeout.
    std::thread::sleep(Duration::from_secs(1));
    let pid = scene.cluster.members()[0].process().context("the member is running")?.id();
    let hang = Hang::main_thread(pid)?;
    let write = client.put(b"k", b"v")?.expect_err("the write cannot complete");
    for status in [write, watch.end()?.status().context("the watch ended without a status")?] {
        assert!(status.code == 14 && status.message.contains("reads from the disk"), "{status:?}");
    }
    assert_eq!(scene.probe(0, "/readyz").0, 503);
    drop(hang);
    // Each frontend thread notices by itself that the replica thread runs again.
    let serves = || scene.client(0).is_ok_and(|mut client| expect_ok(client.put(b"k", b"v")).is_ok());
    assert!(wait_until(HANG_TIMEOUT, serves).is_some(), "the member does not serve again");
    Ok(())
}
test_with!(frontend_sheds_its_clients_if_the_replica_thread_is_blocked: #[ignore = "needs root"] frontend_thread);

fn clients_of_a_blocked_event_loop_are_disconnected(binary: &Binary) -> Result<()> {
    let mut scene = Scene::start(binary, 0)?;
    let (watch, mut http) = (scene.watch()?, scene.connect(0, &["http/1.1"]));
    assert_eq!(http.get("/version")?.0, 200);
    // The followers report to each other twice per election timeout.
    std::thread::sleep(Duration::from_secs(2));
    let pid = scene.cluster.members()[0].process().context("the member is running")?.id();
    let mut loops = vec![pid];
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))?.flatten() {
        if std::fs::read_to_string(thread.path().join("comm")).is_ok_and(|name| name == "frontend\n") {
            loops.push(thread.file_name().to_string_lossy().parse()?);
        }
    }
    let hangs = loops.into_iter().rev().map(Hang::main_thread).collect::<Result<Vec<_>, _>>()?;
    assert_eq!(watch.end().context("the watch stays silent")?.end, StreamEnd::Closed);
    let error = http.get("/version").expect_err("the thread is blocked");
    assert!(!matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "HTTP/1 stays silent");
    drop(hangs);
    let serves = || scene.client(0).is_ok_and(|mut client| expect_ok(client.put(b"k", b"v")).is_ok());
    assert!(wait_until(HANG_TIMEOUT, serves).is_some(), "the member does not serve again");
    Ok(())
}
test_with!(clients_of_a_blocked_event_loop_are_disconnected:
    #[ignore = "needs root"] one_thread,
    #[ignore = "needs root"] frontend_thread,
);

fn member_without_a_quorum_answers_probes_and_keeps_its_clients(binary: &Binary) -> Result<()> {
    let mut scene = Scene::start(binary, 1)?;
    let (mut watch, mut client) = (scene.watch()?, scene.client(0)?);
    (1..3).try_for_each(|index| scene.cluster.kill(index))?;
    let _frozen = scene.disks[0].freeze()?;
    for _ in 0..2 {
        assert_eq!((scene.probe(0, "/readyz").0, scene.probe(0, "/health").0), (503, 503));
    }
    assert_eq!(LIVENESS_PATHS.map(|path| scene.probe(0, path).0), [200; 2]);
    expect_ok(client.range(&pb::RangeRequest { serializable: true, ..get("k") }))?;
    expect_ok(scene.client(0)?.status())?;
    watch.create(watch_key("other"))?;
    assert!(watch.recv(HANG_TIMEOUT)?.is_some_and(|response| response.created));
    Ok(())
}
test_with!(member_without_a_quorum_answers_probes_and_keeps_its_clients: #[ignore = "needs root"] frontend_thread);

fn full_cluster_serves_reads_deletes_and_compactions(binary: &Binary) -> Result<()> {
    let scene = Scene::start(binary, 3)?;
    let (mut writer, value) = (scene.client(1)?, vec![b'v'; 1_000_000]);
    expect_ok(writer.put(b"small", b"v"))?;
    scene.disks.iter().try_for_each(Disk::fill)?;
    let written = (0..FILLING_PUTS_MAX).take_while(|_| expect_ok(writer.put(b"k", &value)).is_ok()).count();
    assert!(written < FILLING_PUTS_MAX, "the disks did not fill up");
    // A member that filled up just before the others may have shed its clients until their reports arrived.
    let eventually = |what: &str, index: usize, call: &dyn Fn(&mut Client) -> bool| {
        let succeeds = || scene.client(index).is_ok_and(|mut client| call(&mut client));
        assert!(wait_until(HANG_TIMEOUT * 2, succeeds).is_some(), "member {index} serves no {what}");
    };
    for index in 0..3 {
        eventually("reads", index, &|client| expect_ok(client.range(&get("small"))).is_ok());
    }
    eventually("deletes", 0, &|client| expect_ok(client.delete(&del("k"))).is_ok());
    eventually("compactions", 2, &|client| {
        let revision = expect_ok(client.delete(&del("small"))).ok().and_then(|deleted| deleted.header);
        revision.is_some_and(|header| expect_ok(client.compact(header.revision, false)).is_ok())
    });
    Ok(())
}
test_with!(full_cluster_serves_reads_deletes_and_compactions: #[ignore = "needs root"] frontend_thread);
