//! Checks what operators do to the directory `member`, and that etcd does not start on it.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::power::disk_model::read_tree;
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok};

/// The values of `--wal-dir` that are tried, relative to the data directory.
const WAL_DIRS: [Option<&str>; 6] =
    [None, Some("../wal"), Some("wal"), Some("."), Some("member"), Some("member/wal")];

/// Runs every scenario with each location of the WAL, against etcd 3.7 and, if it is built, etcd 3.6.
pub fn run(binary: &Binary) -> CheckResult {
    let mut etcds = vec![Binary::etcd()?];
    etcds.extend(Binary::etcd_3_6().ok());
    for wal_dir in WAL_DIRS {
        check_location(binary, &etcds, wal_dir)
            .inspect_err(|_| println!("data-dir: failed with the WAL in {wal_dir:?}"))?;
    }
    Ok(format!("{} WAL locations; {} versions of etcd exited", WAL_DIRS.len(), etcds.len()))
}

fn check_location(binary: &Binary, etcds: &[Binary], wal_dir: Option<&str>) -> Result<()> {
    let site = Site::new("data-dir")?;
    let (data, member) = (site.data_dir(), site.member_dir());
    fs::create_dir_all(&member)?;
    fs::write(data.join(".keep"), [])?;
    let flag = wal_dir.map(|dir| format!("--wal-dir={}", data.join(dir).display()));
    let flags: Vec<&str> = flag.as_deref().into_iter().collect();
    let all_flags: Vec<String> = site.flags().into_iter().chain(flag.clone()).collect();
    let all_flags: Vec<&str> = all_flags.iter().map(String::as_str).collect();
    let check_etcd = || etcds.iter().try_for_each(|etcd| etcd_exits(etcd, &all_flags, &data));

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

    fs::remove_dir_all(&member)?;
    if let Some(wal) = wal_dir.filter(|dir| !dir.starts_with("member")) {
        let exit = binary.run(&all_flags, HANG_TIMEOUT)?;
        let is_reported = exit.output.iter().any(|line| line.contains("holds the WAL of a member"));
        assert!(
            exit.status.code() == Some(1) && is_reported,
            "the WAL of the wiped member was not rejected: {:?}",
            exit.output
        );
        for entry in fs::read_dir(data.join(wal))? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "log") {
                fs::remove_file(path)?;
            }
        }
    }
    // The first file that a first start creates is enough to stop etcd, even while it is empty.
    fs::create_dir(&member)?;
    fs::write(member.join("snap"), [])?;
    check_etcd()?;
    serve(binary, site, &flags, false).map(drop)
}

/// Starts the server, checks whether it has the key of an earlier call, writes that key and stops the server.
fn serve(binary: &Binary, site: Site, flags: &[&str], expects_key: bool) -> Result<Site> {
    let server = Server::start_at(binary, site, flags).map_err(|(error, _)| error)?;
    let mut client = Client::open(server.client())?;
    let has_key = !expect_ok(client.range(&get("key")))?.kvs.is_empty();
    assert!(has_key == expects_key, "key present: {has_key}, expected: {expects_key}");
    expect_ok(client.put(b"key", b"value"))?;
    drop(client);
    let mut warnings = server.log();
    warnings.retain(|line| line.contains("found invalid file"));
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
