//! Checks that a backup counts only when it has been read back.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use anyhow::Result;
use kontiki_tests::harness::scratch::Scratch;

use super::storage::Storage;
use super::{Check, PROGRESS_TIMEOUT, Variant, text};

#[test]
fn snapshot_of_an_earlier_process_is_replaced_if_it_is_damaged() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    check.stop(backup)?;
    let snapshot = check.storage.plain_files().into_iter().find(|file| text(file).ends_with(".zst"));
    fs::write(snapshot.expect("a snapshot was saved"), "damaged")?;
    let mut backup = check.start_backup(&[])?;
    backup.wait_for_line("its checksum does not match; taking a new snapshot")?;
    check.source.write(5)?;
    assert!(backup.process.terminate()?.is_some_and(|status| status.success()));
    check.restore_and_compare(*check.source.samples.last().expect("there are samples"), &[]).map(drop)
}

/// Returns the segments in the target, from the oldest to the newest.
fn segments(check: &Check) -> Vec<PathBuf> {
    let mut files = check.storage.plain_files();
    files.retain(|file| text(file).contains("/changes-"));
    files.sort();
    files
}

#[test]
fn damaged_segment_of_an_earlier_process_is_passed_with_a_new_snapshot() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    check.stop(backup)?;
    let needed = segments(check).pop().expect("a segment was written");
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("continuing chain 1")?;
    check.stop(backup)?;
    fs::write(needed, "damaged")?;
    let mut backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    assert!(backup.process.terminate()?.is_some_and(|status| status.success()));
    check.restore_and_compare(*check.source.samples.last().expect("there are samples"), &[]).map(drop)
}

#[test]
fn chain_that_has_lost_its_snapshot_is_never_taken_for_a_whole_backup() -> Result<()> {
    let check = &mut Check::start(Variant::OneMember)?;
    let backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    check.stop(backup)?;
    check.source.write(5)?;
    check.source.compact(check.source.revision)?;
    let mut backup = check.start_backup(&[])?;
    backup.wait_for_line("saved a snapshot")?;
    let snapshots = |check: &Check| {
        let files = check.storage.plain_files().into_iter();
        files.filter(|file| text(file).contains("chain-000002/snapshot-")).collect::<Vec<_>>()
    };
    snapshots(check).iter().try_for_each(fs::remove_file)?;
    // The process may notice the loss in time to take another snapshot.
    let status = backup.process.terminate()?.and_then(|status| status.code());
    assert!(status == Some(3) || !snapshots(check).is_empty(), "{status:?}: {:?}", backup.process.lines());
    snapshots(check).iter().try_for_each(fs::remove_file)?;

    let (scratch, url) = (Scratch::new("backup-file")?, check.storage.url());
    let file = format!("--snapshot-file={}", text(&scratch.path().join("restored.db")));
    let endpoints = format!("--endpoints={}", check.cluster.clients()[0]);
    for (args, status, part) in [
        (&["backup", "verify"][..], 3, "has no snapshot yet"),
        (&["backup", "restore", &file], 3, "has no snapshot yet"),
        (&["backup", "restore", &file, "--overwrite", "--chain=1"], 0, "Saved revision"),
        (&["undo", "--prefix=s", "--yes", &endpoints], 1, "Only chain 1 is read"),
    ] {
        let result = check.tool.run(&[args, &["--from", &url]].concat(), PROGRESS_TIMEOUT)?;
        let output = result.output.join("\n");
        assert!(result.status.code() == Some(status) && output.contains(part), "{args:?}: {output}");
    }

    segments(check).iter().try_for_each(|file| fs::write(file, "damaged"))?;
    let (cluster, mut refused) = (check.new_cluster_flag()?, check.start_backup(&[])?);
    assert_eq!(refused.process.wait(PROGRESS_TIMEOUT)?.and_then(|status| status.code()), Some(1));
    assert_eq!(refused.count_lines(&cluster), 1, "{:?}", refused.process.lines());
    check.start_backup(&[&cluster])?.wait_for_line("/chain-000003/snapshot-")
}

#[test]
#[ignore = "needs MinIO"]
fn backup_that_may_not_be_read_is_unverified_and_deletes_nothing() -> Result<()> {
    let (scratch, may_read) = (Scratch::new("backup-denied")?, Arc::new(AtomicBool::new(false)));
    let conflicts = Arc::new(AtomicBool::new(false));
    let check = &mut Check::start(Variant::OneMember)?;
    check.storage = Storage::start(scratch.path().join("storage"), false, true)?;
    check.tool = check.storage.connect(&check.server);
    let url = check.tool.launcher.iter_mut().find(|variable| variable.starts_with("AWS_ENDPOINT_URL="));
    let url = url.expect("the storage has an endpoint");
    let minio = url.rsplit('/').next().unwrap_or_default().parse()?;
    *url = format!("AWS_ENDPOINT_URL=http://{}", deny_reads(minio, may_read.clone(), conflicts.clone())?);

    let mut backup = check.start_backup(&["--snapshot-interval=1s", "--retain=1s"])?;
    backup.wait("several snapshots", || backup.count_lines("but it is unverified") >= 5)?;
    assert_eq!(["unverified", "revision"].map(|name| backup.metric(name)), [Some(1.0), Some(0.0)]);
    assert_eq!(backup.count_lines("deleted s3://"), 0, "a snapshot was deleted");
    backup.expect_partial_stop("The backup is unverified")?;

    let cluster = check.new_cluster_flag()?;
    let mut refused = check.start_backup(&[])?;
    assert_eq!(refused.process.wait(PROGRESS_TIMEOUT)?.and_then(|status| status.code()), Some(1));
    assert_eq!(refused.count_lines(&cluster), 1, "{:?}", refused.process.lines());
    let backup = check.start_backup(&[&cluster])?;
    backup.wait_for_line("but it is unverified")?;
    // A write that is repeated after a lost response meets a segment that exists.
    conflicts.store(true, Ordering::Relaxed);
    check.source.put("key", b"")?;
    backup.wait_for_line("its next segment already exists")?;
    backup.wait_for_line("/chain-000003/snapshot-")?;
    may_read.store(true, Ordering::Relaxed);
    backup.wait_for_revision(1)?;
    assert_eq!(backup.metric("unverified"), Some(0.0));
    check.stop(backup)
}

/// Opens a proxy to `storage` that denies the reading of objects unless `may_read` is set. While `conflicts`
/// is set, it responds to the next write of a segment that the object exists.
fn deny_reads(
    storage: SocketAddr,
    may_read: Arc<AtomicBool>,
    conflicts: Arc<AtomicBool>,
) -> io::Result<SocketAddr> {
    let serve = move |mut client: TcpStream| -> io::Result<()> {
        let (mut server, mut buffer) = (TcpStream::connect(storage)?, vec![0; 1 << 16]);
        let (mut responses, mut output) = (server.try_clone()?, client.try_clone()?);
        thread::spawn(move || {
            io::copy(&mut responses, &mut output).and_then(|_| output.shutdown(Shutdown::Both))
        });
        // The client waits for each response, so a request begins with a read.
        while let len @ 1.. = client.read(&mut buffer)? {
            if buffer[..len].starts_with(b"GET /bucket/a/") && !may_read.load(Ordering::Relaxed) {
                let body = "<Error><Code>AccessDenied</Code></Error>";
                write!(client, "HTTP/1.1 403 Forbidden\r\nContent-Length: {}\r\n\r\n{body}", body.len())?;
            } else if buffer[..len].starts_with(b"PUT /bucket/a/b/chain-000002/changes-")
                && conflicts.swap(false, Ordering::Relaxed)
            {
                write!(
                    client,
                    "HTTP/1.1 412 Precondition Failed\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
                )?;
            } else {
                server.write_all(&buffer[..len])?;
            }
        }
        server.shutdown(Shutdown::Both)
    };
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let serve = serve.clone();
            thread::spawn(move || serve(client));
        }
    });
    Ok(address)
}
