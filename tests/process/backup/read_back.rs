//! Checks that a backup counts only when it has been read back.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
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

#[test]
#[ignore = "needs MinIO"]
fn backup_that_may_not_be_read_is_unverified_and_deletes_nothing() -> Result<()> {
    let (scratch, may_read) = (Scratch::new("backup-denied")?, Arc::new(AtomicBool::new(false)));
    let check = &mut Check::start(Variant::OneMember)?;
    check.storage = Storage::start(scratch.path().join("storage"), false, true)?;
    check.tool = check.storage.connect(&check.server);
    let url = check.tool.launcher.iter_mut().find(|variable| variable.starts_with("AWS_ENDPOINT_URL="));
    let url = url.expect("the storage has an endpoint");
    let minio = url.rsplit('/').next().unwrap_or_default().parse()?;
    *url = format!("AWS_ENDPOINT_URL=http://{}", deny_reads(minio, may_read.clone())?);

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
    may_read.store(true, Ordering::Relaxed);
    backup.wait_for_revision(1)?;
    assert_eq!(backup.metric("unverified"), Some(0.0));
    check.stop(backup)
}

/// Opens a proxy to `storage` that denies the reading of objects unless `may_read` is set.
fn deny_reads(storage: SocketAddr, may_read: Arc<AtomicBool>) -> io::Result<SocketAddr> {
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
