//! Checks that a copy of the data directory, taken with `cp -r` under write load, is usable.
//!
//! The copy must hold every write that was acknowledged before the copy began. `cp` does not copy all files
//! at the same moment, so the WAL of a copy can be older than its manifest or its index. That looks exactly
//! like a WAL whose end was lost. The server must then refuse to start and name the export, whose
//! snapshot must hold those writes.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::model::Model;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::harness::workload::{Mix, RetryPolicy, Workload, current_revision};

use crate::snapshot::restore;
use crate::subject;

const CLIENTS: [RetryPolicy; 2] = [RetryPolicy::Never; 2];
const PAUSE_MS_MAX: u64 = 400;
const EXPORT_COMMAND: [&str; 4] = ["utl", "snapshot", "export", "--accept-data-loss"];

test_with!(copy_holds_every_earlier_write: io_uring, epoll);

/// Takes several copies of one server, each at a random time under a new load.
fn copy_holds_every_earlier_write(binary: &Binary) -> Result<()> {
    let (mut model, mut random) = (Model::default(), Random::new(subject::seed()?));
    let server = Server::start(binary, &[])?;
    for round in 0..subject::size(3, 100) {
        println!("copy {round}");
        let (site, before) = copy_under_load(&server, &mut model, &mut random, round)?;
        verify_copy(binary, site, &model, before)?;
    }
    Ok(())
}

test_with!(copy_without_a_segment_is_refused_and_exported: io_uring, epoll);

/// Makes a copy inconsistent on purpose, so that this case does not depend on timing.
fn copy_without_a_segment_is_refused_and_exported(binary: &Binary) -> Result<()> {
    let (mut model, mut random) = (Model::default(), Random::new(subject::seed()?));
    let mut server = Server::start(binary, &[])?;
    let (site, before) = copy_under_load(&server, &mut model, &mut random, 0)?;
    // A restart begins a new segment, which the manifest lists and the copy lacks.
    server.kill_and_restart(binary)?;
    copy(&server.site().member_dir().join("wal.manifest"), &site.member_dir())?;
    assert!(verify_copy(binary, site, &model, before)?, "a copy with a missing segment was not refused");
    Ok(())
}

/// Copies the data directory under load, and adds the writes to `model`. Returns the copy, and the revision
/// of the store before the copy began.
fn copy_under_load(
    server: &Server,
    model: &mut Model,
    random: &mut Random,
    round: u64,
) -> Result<(Site, i64)> {
    let workload = Workload::start(&[server.client()], Mix::PIPELINED_WRITES, CLIENTS, round);
    workload.wait_for_writes(1)?;
    thread::sleep(Duration::from_millis(50 + random.below(PAUSE_MS_MAX)));
    let before = current_revision(&mut Client::open(server.client())?)?;
    let site = Site::new("copy")?;
    copy(&server.site().data_dir(), &site.data_dir())?;
    model.record_acknowledged(&workload.stop()?.calls)?;
    Ok((site, before))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-r").arg(from).arg(to).output()?;
    // `cp` exits non-zero if the server deletes a file during the copy. That is part of the scenario, so only
    // termination by a signal counts as a failure.
    assert!(status.status.code().is_some(), "cp: {status:?}");
    Ok(())
}

/// Starts a server on the copy. If the server advises an export, starts one on the restored snapshot instead. Returns the
/// server, and whether it needed the export.
fn open_copy(binary: &Binary, site: Site) -> Result<(Server, bool)> {
    let started = match Server::start_at(binary, site, &[]) {
        Err((error, site)) if error.to_string().contains(&EXPORT_COMMAND.join(" ")) => {
            let file = site.data_dir().with_file_name("rescued.db");
            let paths = [&site.data_dir(), &file].map(|path| path.display().to_string());
            let export =
                binary.run(&[&EXPORT_COMMAND[..], &[&paths[0], &paths[1]]].concat(), HANG_TIMEOUT)?;
            assert!(export.status.code() == Some(3), "the export of the copy failed: {export:?}");
            Ok((restore(binary, binary, &["utl"], &file, &[])?, true))
        }
        started => started.map(|server| (server, false)),
    };
    Ok(started.expect("the copy should open"))
}

/// Opens the copy, which must be at revision `before` or later, and match the model at its revision. Returns
/// whether it had to be exported.
fn verify_copy(binary: &Binary, site: Site, model: &Model, before: i64) -> Result<bool> {
    let (server, was_exported) = open_copy(binary, site)?;
    let mut client = Client::open(server.client())?;
    let current = current_revision(&mut client)?;
    assert!(
        current >= before,
        "the copy is at revision {current}, but revision {before} was acknowledged before it began"
    );
    model.verify(&mut client, current)?;
    Ok(was_exported)
}
