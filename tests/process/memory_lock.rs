//! Checks `--memory-mlock` under limits on locked memory.

use anyhow::{Result, ensure};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{op, put};
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use crate::restrictions::{Restriction, with_ulimit};
use crate::subject;

const FLAG: &str = "--memory-mlock";

/// The part of the server's messages that names the limit.
const REMEDY: &str = "(ulimit -l, LimitMEMLOCK=)";

/// The memory that the index of an empty store locks, in KiB.
const EMPTY_INDEX_KIB: u64 = 4 << 10;

/// The usual default of the limit on locked memory, in bytes. It is enough for an empty store.
const USUAL_LIMIT_BYTES: u64 = 8 << 20;

/// The length of the keys that fill the index, and their number in one transaction.
const KEY_BYTES: usize = 500;
const BATCH_KEYS: usize = 100;

/// Checks that a server that may not lock memory refuses to start, says what to do, and has neither created
/// its data directory nor begun to import one.
#[test]
fn server_does_not_start_without_locked_memory() -> Result<()> {
    let binary = &subject::unconfigured()?;
    let site = Site::new("memory-lock")?;
    expect_refusal(binary, &site)?;
    assert!(!site.data_dir().exists(), "the data directory was created");
    // An import would reject this database with another error.
    std::fs::create_dir_all(site.member_dir().join("snap"))?;
    std::fs::write(site.member_dir().join("snap/db"), "damaged")?;
    expect_refusal(binary, &site)
}

fn expect_refusal(binary: &Binary, site: &Site) -> Result<()> {
    let flags = site.flags();
    let args: Vec<&str> = flags.iter().map(String::as_str).chain([FLAG]).collect();
    let exit =
        Restriction::NoIpcLock.apply_to(|| Ok(with_ulimit(binary, "-l 0").run(&args, HANG_TIMEOUT)?))?;
    let has_advice =
        exit.output.iter().any(|line| line.contains("cannot lock the index") && line.contains(REMEDY));
    assert!(exit.status.code() == Some(1) && has_advice, "unexpected exit: {exit:#?}");
    Ok(())
}

/// Checks that a server locks its index but not the address space that it has reserved, and that it keeps
/// serving when the index outgrows the limit.
#[test]
fn server_locks_the_index_as_far_as_allowed() -> Result<()> {
    let binary = &subject::unconfigured()?;
    ensure!(
        getrlimit(Resource::Memlock).maximum.is_none_or(|bytes| bytes >= USUAL_LIMIT_BYTES),
        "this test needs 8 MiB of locked memory; raise the hard limit to `ulimit -l 8192`"
    );
    let server = Restriction::NoIpcLock.apply_to(|| Ok(Server::start(binary, &[FLAG])?))?;
    wait_until(HANG_TIMEOUT, || locked_kib(&server) >= Some(EMPTY_INDEX_KIB));
    let locked = locked_kib(&server);
    assert!(
        locked.is_some_and(|kib| (EMPTY_INDEX_KIB..=USUAL_LIMIT_BYTES >> 10).contains(&kib)),
        "an empty server has locked {locked:?} KiB"
    );

    let none = Rlimit { current: Some(0), maximum: Some(0) };
    prlimit(Pid::from_raw(server.id().try_into()?), Resource::Memlock, none)?;
    let mut client = Client::open(server.client())?;
    // The keys take as much memory as could have been locked before the limit was lowered.
    for batch in 0..USUAL_LIMIT_BYTES as usize / (BATCH_KEYS * KEY_BYTES) {
        let puts =
            (0..BATCH_KEYS).map(|key| op(put(format!("{:x<KEY_BYTES$}", batch * BATCH_KEYS + key), "")));
        expect_ok(client.txn(&pb::TxnRequest { success: puts.collect(), ..Default::default() }))?;
    }
    assert!(
        server.wait_for_line("has outgrown the limit on locked memory", HANG_TIMEOUT),
        "the failure to lock was not logged: {:#?}",
        server.log()
    );
    expect_ok(client.put(b"key", b"value"))?;
    Ok(())
}

fn locked_kib(server: &Server) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.id())).ok()?;
    status.lines().find_map(|line| line.strip_prefix("VmLck:")?.split_whitespace().next()?.parse().ok())
}
