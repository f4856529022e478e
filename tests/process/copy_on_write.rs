//! Fills real file systems that need free space even to overwrite a WAL segment: btrfs, and XFS after a copy that shares
//! the member's blocks.

use std::process::Command;

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::disk::Disk;
use kontiki_tests::harness::requests::{del, get};
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use rustix::process::Signal;

use crate::nospace;

test_with!(member_survives_a_full_btrfs:
    #[ignore = "needs root, a loop device and mkfs.btrfs"] io_uring,
    #[ignore = "needs root, a loop device and mkfs.btrfs"] epoll,
);

test_with!(member_survives_a_full_xfs_with_reflinks:
    #[ignore = "needs root, a loop device and mkfs.xfs"] io_uring,
    #[ignore = "needs root, a loop device and mkfs.xfs"] epoll,
);

fn member_survives_a_full_btrfs(binary: &Binary) -> Result<()> {
    fill_and_free(binary, "mkfs.btrfs", &[])
}

/// The reserve is not copied, because deleting a file whose blocks are shared frees nothing.
fn member_survives_a_full_xfs_with_reflinks(binary: &Binary) -> Result<()> {
    fill_and_free(binary, "mkfs.xfs", &["log", "history", "index.db", "wal.manifest"])
}

/// Fills the disk of a member, after making reflinks of its files `shared`.
fn fill_and_free(binary: &Binary, mkfs: &str, shared: &[&str]) -> Result<()> {
    let site = Site::new("copy-on-write")?;
    let (disk, member) = (Disk::mount_with(&site.data_dir(), mkfs, &[])?, site.member_dir());
    let mut server = Server::start_at(binary, site, &[]).map_err(|(error, _)| error)?;
    let (mut client, value) = (Client::open(server.client())?, vec![b'v'; 30_000]);
    expect_ok(client.put(b"deleted", &value))?;
    let has_reserve = || member.join("reserve").metadata().is_ok_and(|found| found.len() == 16 << 20);
    ensure!(wait_until(HANG_TIMEOUT, has_reserve).is_some(), "there is no reserve");
    // The filler must not get the space that the member frees.
    server.process().pause()?;
    for name in shared {
        let mut copy = Command::new("cp");
        copy.args(["-r", "--reflink", name, ".."]).current_dir(&member);
        ensure!(copy.status()?.success(), "cannot copy {name}");
    }
    disk.fill()?;
    server.process().signal(Signal::CONT)?;

    let put = |key: &String| expect_ok(client.put(key.as_bytes(), &value)).is_ok();
    let written: Vec<String> = (0..3000).map(|number| number.to_string()).take_while(put).collect();
    assert!(nospace::is_active(&mut client)?, "{} puts have raised no alarm", written.len());
    assert_eq!(expect_ok(client.range(&get("deleted")))?.count, 1);
    assert_eq!(expect_ok(client.delete(&del("deleted")))?.deleted, 1);

    disk.free()?;
    let mut is_writable =
        || nospace::set_active(&mut client, false).is_ok() && expect_ok(client.put(b"last", &value)).is_ok();
    assert!(wait_until(HANG_TIMEOUT, &mut is_writable).is_some(), "the member does not write again");
    server.kill_and_restart(binary)?;
    let mut client = Client::open(server.client())?;
    for key in written.iter().map(String::as_str).chain(["last"]) {
        assert_eq!(expect_ok(client.range(&get(key)))?.count, 1, "{key} is lost");
    }
    assert_eq!(expect_ok(client.range(&get("deleted")))?.count, 0);
    Ok(())
}
