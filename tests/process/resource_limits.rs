//! Checks a member whose host runs short of resources.
//!
//! The member must keep serving when its log output is blocked and when idle connections compete for its file
//! descriptors. After an OOM kill, it must still have every acknowledged write.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::fs::{CWD, Mode, mkfifoat};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::memory::MemoryGroup;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, SERVER_START_TIMEOUT, Server, Site};
use kontiki_tests::harness::wait::wait_until;

use crate::restrictions::{via_shell, with_ulimit};
use crate::subject;

/// The duration of the writes while the log output is blocked.
const BLOCKED_LOG_DURATION: Duration = Duration::from_secs(2);
/// The limit on the member's open files.
const FILES_MAX: usize = 256;
/// The number of idle connections to each port. It exceeds the limit on open files.
const IDLE_CONNECTIONS: usize = 300;
const VALUE_LEN: usize = 1 << 20;
/// The memory limit that the member sees at startup.
const MEMORY_BYTES: u64 = 1 << 30;
/// The additional memory that the member may use once the limit is lowered.
const MEMORY_HEADROOM_BYTES: u64 = 64 << 20;

test_with!(member_serves_while_stderr_is_blocked:
    #[ignore = "writes for a fixed time"] io_uring,
    #[ignore = "writes for a fixed time"] epoll,
);

test_with!(member_serves_while_its_log_file_is_blocked:
    #[ignore = "writes for a fixed time"] io_uring,
    #[ignore = "writes for a fixed time"] epoll,
);

test_with!(member_serves_while_descriptors_are_scarce:
    #[ignore = "writes enough data for new files and a checkpoint"] io_uring,
    #[ignore = "writes enough data for new files and a checkpoint"] epoll,
);

test_with!(acknowledged_writes_survive_an_oom_kill:
    #[ignore = "needs root, for a memory cgroup"] io_uring,
    #[ignore = "needs root, for a memory cgroup"] epoll,
);

fn member_serves_while_stderr_is_blocked(binary: &Binary) -> Result<()> {
    check_blocked_log(binary, |pipe| format!("exec \"$0\" \"$@\" 2>'{pipe}'"))
}

fn member_serves_while_its_log_file_is_blocked(binary: &Binary) -> Result<()> {
    check_blocked_log(binary, |pipe| format!("exec \"$0\" \"$@\" --log-outputs='{pipe}'"))
}

/// Writes to a server that logs every request into a full pipe.
///
/// `script` returns the shell command that directs the log to the pipe with the given path.
fn check_blocked_log(binary: &Binary, script: impl Fn(&str) -> String) -> Result<()> {
    let scratch = Scratch::new("blocked-log")?;
    let path = scratch.path().join("pipe");
    let _pipe = full_pipe(&path)?;
    let binary = via_shell(binary, script(&path.display().to_string()));
    let server = Server::launch(&binary, Site::new("blocked-log")?, &["--warning-apply-duration=1ns"])?;
    assert!(accepts_clients(&server), "the server does not start while its log is blocked");
    let (mut client, started) = (Client::open(server.client())?, Instant::now());
    while started.elapsed() < BLOCKED_LOG_DURATION {
        expect_ok(client.put(b"key", b"value"))?;
    }
    Ok(())
}

/// Creates a named pipe and fills it. It stays full for as long as the returned file is open.
fn full_pipe(path: &Path) -> Result<File> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
    let mut pipe = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    loop {
        match pipe.write(&[b'\n'; 4096]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(pipe),
            written => written?,
        };
    }
}

/// Opens more connections to both ports than the member has descriptors.
///
/// The member must still be able to open every file that it needs, and must accept new clients once the
/// connections are closed.
fn member_serves_while_descriptors_are_scarce(binary: &Binary) -> Result<()> {
    /// Enough data to require new WAL and history files and a checkpoint.
    const WRITTEN_MIB: u64 = 160;
    let mib = subject::size(20, 3072);
    let binary = with_ulimit(binary, &format!("-n {FILES_MAX}")).with_flags(&["--quota-backend-bytes=-1"]);
    let mut server = Server::start(&binary, &[])?;
    write(&mut Client::open(server.client())?, mib)?;
    // After the restart, no data is cached and no data file is open.
    server.kill_and_restart(&binary)?;
    let mut client = Client::open(server.client())?;
    expect_ok(client.status())?;
    let ports = [server.client(), server.site().peer()];
    // Send one request on each connection, because the server closes silent ones after ten seconds.
    let idle_connections = ports.into_iter().flat_map(|port| [port; IDLE_CONNECTIONS]).map(|port| {
        let mut stream = TcpStream::connect(port)?;
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n");
        Ok(stream)
    });
    let idle_connections = idle_connections.collect::<Result<Vec<_>>>()?;
    let is_logged = server.wait_for_line("too many connections", SERVER_START_TIMEOUT);
    assert!(is_logged, "the connection limit was not logged: {:#?}", server.log());
    let result = read(&mut client, mib).and_then(|()| write(&mut client, WRITTEN_MIB));
    result.with_context(|| format!("at the connection limit: {:?}", server.log().last()))?;
    drop(idle_connections);
    assert!(accepts_clients(&server), "new clients are rejected after the idle connections closed");
    Ok(())
}

/// Lowers the cgroup limit so that the kernel kills the member during writes, and checks that every
/// acknowledged write survives.
fn acknowledged_writes_survive_an_oom_kill(binary: &Binary) -> Result<()> {
    let group = MemoryGroup::new(MEMORY_BYTES)?;
    // With the default cache, the server stays within the limit however much is written.
    let cache = format!("--kontiki-history-cache-bytes={MEMORY_BYTES}");
    let mut server = Server::start(&group.wrap(binary), &[&cache])?;
    let (mut client, mut written) = (Client::open(server.client())?, 0);
    group.limit_headroom(MEMORY_HEADROOM_BYTES)?;
    while written < MEMORY_BYTES >> 20 && matches!(client.put(&key(written), &value(written)), Ok(Ok(_))) {
        written += 1;
    }
    let is_killed = wait_until(SERVER_START_TIMEOUT, || group.oom_kills() > Some(0)).is_some();
    assert!(is_killed, "no OOM kill happened after writing {written} MiB");
    server.kill_and_restart(binary)?;
    read(&mut Client::open(server.client())?, written)
}

/// Waits until the server serves a new connection. Returns false on timeout.
fn accepts_clients(server: &Server) -> bool {
    let serves = || Client::open(server.client()).is_ok_and(|mut client| client.status().is_ok());
    wait_until(SERVER_START_TIMEOUT, serves).is_some()
}

fn write(client: &mut Client, count: u64) -> Result<()> {
    (0..count).try_for_each(|number| {
        expect_ok(client.put(&key(number), &value(number)))?;
        expect_ok(client.put(&short_value_key(number), b"short"))?;
        Ok(())
    })
}

fn read(client: &mut Client, count: u64) -> Result<()> {
    (0..count).try_for_each(|number| {
        expect_ok(client.range(&get(short_value_key(number))))?;
        let found = expect_ok(client.range(&get(key(number))))?.kvs;
        assert!(found.len() == 1 && found[0].value == value(number), "value {number} is wrong");
        Ok(())
    })
}

fn key(number: u64) -> Vec<u8> {
    format!("value/{number}").into_bytes()
}

/// Returns the key of the short value that accompanies each long one. The server reads short values through a
/// different path, which needs its own descriptors.
fn short_value_key(number: u64) -> Vec<u8> {
    format!("mark/{number}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    vec![number as u8; VALUE_LEN]
}
