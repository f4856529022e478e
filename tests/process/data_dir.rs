//! Checks what operators do to the directory `member`, and that etcd does not start on it.
//!
//! Each test moves, links and deletes `member`, with the WAL in a different place. In between, it starts etcd
//! on the complete directory, and on those that an interrupted first start leaves. etcd must exit with an
//! error and change no file.

use std::fs;
use std::os::unix::fs::{chown, symlink};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use crate::file_tree::read_tree;
use crate::subject;

/// Defines a test with each release of etcd for each value of `--wal-dir`, relative to the data directory.
macro_rules! test_wal_dirs {
    ($($name:ident: $wal_dir:expr,)+) => {$(
        mod $name {
            use super::*;

            #[test]
            fn etcd_3_7() -> Result<()> {
                check_location(&subject::kontiki()?, &Binary::etcd()?, $wal_dir)
            }

            #[test]
            #[ignore = "needs etcd 3.6"]
            fn etcd_3_6() -> Result<()> {
                check_location(&subject::kontiki()?, &Binary::etcd_3_6()?, $wal_dir)
            }
        }
    )+};
}

test_wal_dirs! {
    wal_in_the_default_place: None,
    wal_beside_the_data_dir: Some("../wal"),
    wal_below_the_data_dir: Some("wal"),
    wal_in_the_data_dir: Some("."),
    wal_in_the_member_dir: Some("member"),
    wal_below_the_member_dir: Some("member/wal"),
}

fn check_location(binary: &Binary, etcd: &Binary, wal_dir: Option<&str>) -> Result<()> {
    let site = Site::new("data-dir")?;
    let (data, member) = (site.data_dir(), site.member_dir());
    fs::create_dir_all(&member)?;
    fs::write(data.join(".keep"), [])?;
    let flag = wal_dir.map(|dir| format!("--wal-dir={}", data.join(dir).display()));
    let flags: Vec<&str> = flag.as_deref().into_iter().collect();
    let all_flags: Vec<String> = site.flags().into_iter().chain(flag.clone()).collect();
    let all_flags: Vec<&str> = all_flags.iter().map(String::as_str).collect();
    let check_etcd = || etcd_exits(etcd, &all_flags, &data);

    let site = serve(binary, site, &flags, false)?;
    check_etcd()?;

    // The data follows `member`, which may be a symbolic link.
    let moved = data.with_file_name("moved");
    fs::rename(&member, &moved)?;
    symlink(&moved, &member)?;
    let site = serve(binary, site, &flags, true)?;
    fs::remove_file(&member)?;
    fs::rename(&moved, &member)?;

    // Undoing the first start step by step gives the states that a crash can leave.
    fs::rename(member.join("identity"), member.join("identity.new"))?;
    check_etcd()?;
    fs::remove_file(member.join("index.db"))?;
    check_etcd()?;
    let site = serve(binary, site, &flags, false)?;

    fs::rename(&member, &moved)?;
    let separate_wal = wal_dir.filter(|dir| !dir.starts_with("member"));
    if separate_wal.is_some() {
        let exit = binary.run(&all_flags, HANG_TIMEOUT)?;
        let message = exit.output.iter().find(|line| line.contains("holds the WAL of a member"));
        let command =
            message.and_then(|line| line.split('`').nth(1)).filter(|_| exit.status.code() == Some(1));
        let command =
            command.with_context(|| format!("the WAL without its member was not rejected: {exit:?}"))?;
        assert!(Command::new("sh").args(["-c", command]).status()?.success(), "{command} failed");
    }
    // The first file that a first start creates is enough to stop etcd, even while it is empty.
    fs::create_dir(&member)?;
    fs::write(member.join("snap"), [])?;
    check_etcd()?;
    let site = serve(binary, site, &flags, false)?;

    // The WAL that the advice has set aside still fits the old member.
    if let Some(wal) = separate_wal {
        fs::remove_dir_all(&member)?;
        fs::rename(&moved, &member)?;
        let flag = format!("--wal-dir={}", data.join(wal).join("old-wal").display());
        let server = Server::start_at(binary, site, &[&flag]).map_err(|(error, _)| error)?;
        assert_eq!(expect_ok(Client::open(server.client())?.range(&get("key")))?.count, 1);
    }
    Ok(())
}

/// Starts the server, checks whether it has the key of an earlier call, writes that key and stops the server.
fn serve(binary: &Binary, site: Site, flags: &[&str], expects_key: bool) -> Result<Site> {
    let server = Server::start_at(binary, site, flags).map_err(|(error, _)| error)?;
    let mut client = Client::open(server.client())?;
    let has_key = !expect_ok(client.range(&get("key")))?.kvs.is_empty();
    assert_eq!(has_key, expects_key, "whether the key of the earlier start exists");
    expect_ok(client.put(b"key", b"value"))?;
    drop(client);
    let mut warnings = server.log();
    warnings.retain(|line| line.contains("found invalid file") && !line.contains("old-wal"));
    assert!(
        warnings.len() == 1 && warnings[0].contains(".keep"),
        "expected a warning about .keep only: {warnings:?}"
    );
    Ok(server.terminate()?.1)
}

/// Checks that etcd exits with an ordinary error, and changes no file in or beside the data directory.
fn etcd_exits(etcd: &Binary, flags: &[&str], data_dir: &Path) -> Result<()> {
    let root = data_dir.parent().expect("the data directory is inside a scratch directory");
    let before = read_tree(root)?;
    let exit = etcd.run(flags, HANG_TIMEOUT)?;
    let is_reported = exit.output.iter().any(|line| line.contains("failed to create snapshot directory"));
    assert!(
        exit.status.code() == Some(1) && is_reported,
        "{} should have exited with an error: {:?}, {:?}",
        etcd.name,
        exit.status,
        exit.output
    );
    assert!(read_tree(root)? == before, "{} modified the files", etcd.name);
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn starts_as_root_leave_every_file_to_the_owner_of_the_member() -> Result<()> {
    // Before the first start, only the data directory shows who the owner is.
    for has_member in [true, false] {
        let (binary, mut site) = (subject::kontiki()?, Site::new("data-dir")?);
        let (data, wal) = (site.data_dir(), format!("--wal-dir={}", site.data_dir().join("wal").display()));
        for dir in [data.clone()].into_iter().chain(has_member.then(|| site.member_dir())) {
            fs::create_dir_all(&dir)?;
            chown(&dir, Some(4242), Some(4243))?;
        }
        for flag in ["--peer-auto-tls", "--force-new-cluster"] {
            let server = Server::start_at(&binary, site, &[&wal, flag]).map_err(|(error, _)| error)?;
            expect_ok(Client::open(server.client())?.put(b"k", b"v"))?;
            site = server.terminate()?.1;
        }
        let found = Command::new("find")
            .arg(&data)
            .args(["!", "-uid", "4242", "-o", "!", "-gid", "4243"])
            .output()?;
        assert!(found.status.success());
        assert_eq!(String::from_utf8_lossy(&found.stdout), "");
    }
    Ok(())
}
