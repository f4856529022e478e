//! Checks that a copy of the data directory, taken with `cp -r` under write load, is usable.
//!
//! The copy must hold every write that was acknowledged before the copy began. `cp` does not copy all files at
//! the same moment, so the WAL of a copy can be older than its manifest or its index. That looks exactly like
//! a WAL whose end was lost. The server must then refuse to start and name the command that accepts the loss,
//! and it must start after that command.

use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::scratch::Scratch;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::load::{Acknowledged, ClientWrites, Load};
use super::model::Model;
use super::{CheckResult, Failure, HANG_TIMEOUT, ensure, expect_ok};

const CLIENTS: u64 = 2;
const PAUSE_MS_MAX: u64 = 400;
const CUT_COMMAND: [&str; 4] = ["utl", "wal", "cut", "--accept-data-loss"];

/// Takes and verifies `count` copies, each under a new load. `seed` chooses when each copy begins. One more
/// copy of Kontiki's directory is always inconsistent, so that this case does not depend on timing.
pub fn run(binary: &Binary, count: u64, seed: u64) -> CheckResult {
    let mut random = Random::new(seed);
    let mut server = Server::start(binary, &[])?;
    let (mut model, mut cuts) = (Model::default(), 0);
    let copies = count + u64::from(server.site().member_dir().join("log").is_dir());
    for round in 0..copies {
        let load = Load::start(server.client(), CLIENTS, round);
        thread::sleep(Duration::from_millis(50 + random.below(PAUSE_MS_MAX)));
        let before = revision(&mut Client::open(server.client())?)?;
        let site = Site::with_scratch(Scratch::new("copy")?)?;
        copy(&server.site().data_dir(), &site.data_dir())?;
        record_writes(&mut model, load.stop())?;
        let is_inconsistent = round == count;
        if is_inconsistent {
            // A restart begins a new segment, which the manifest lists and the copy lacks.
            server.kill_and_restart(binary)?;
            copy(&server.site().member_dir().join("wal.manifest"), &site.member_dir())?;
        }
        let was_cut = verify_copy(binary, site, &model, before)
            .inspect_err(|_| println!("copies: failed at copy {round} with seed {seed}"))?;
        assert!(was_cut || !is_inconsistent, "a copy with a missing segment was not refused");
        cuts += u64::from(was_cut);
    }
    Ok(format!("{copies} copies opened, {cuts} of them after a cut; {} revisions", model.newest()))
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = Command::new("cp").arg("-r").arg(from).arg(to).output()?;
    // `cp` exits non-zero if the server deletes a file during the copy. That is part of the scenario, so only
    // termination by a signal counts as a failure.
    assert!(status.status.code().is_some(), "cp: {status:?}");
    Ok(())
}

/// Adds the acknowledged writes to `model`. The server was never stopped, so every write must have succeeded.
fn record_writes(model: &mut Model, written: Vec<ClientWrites>) -> Result<()> {
    for client in written {
        let all_succeeded = client.unexpected_error.is_none() && client.unknown.is_empty();
        assert!(all_succeeded, "writes failed although the server was running: {client:?}");
        for Acknowledged { revision, write, .. } in client.acknowledged {
            model.record(revision, write.changes).map_err(Failure::Violation)?;
        }
    }
    Ok(())
}

/// Starts a server on the copy. If the server advises cutting the WAL, follows the advice and starts it again.
/// Returns the server and whether the WAL was cut.
fn open_copy(binary: &Binary, site: Site) -> Result<(Server, bool)> {
    let started = match Server::start_at(binary, site, &[]) {
        Err((error, site)) if error.to_string().contains(&CUT_COMMAND.join(" ")) => {
            let directory = site.data_dir().display().to_string();
            let cut = binary.run(&[&CUT_COMMAND[..], &[&directory]].concat(), HANG_TIMEOUT)?;
            assert!(cut.status.success(), "cutting the WAL of the copy failed: {cut:?}");
            Server::start_at(binary, site, &[]).map(|server| (server, true))
        }
        started => started.map(|server| (server, false)),
    };
    started.map_err(|(error, mut site)| {
        Failure::Violation(format!("the copy in {} does not open: {error}", site.scratch().keep().display()))
    })
}

/// Opens the copy, which must be at revision `before` or later, and match the model at its revision. Returns
/// whether its WAL had to be cut.
fn verify_copy(binary: &Binary, site: Site, model: &Model, before: i64) -> Result<bool> {
    let (server, was_cut) = open_copy(binary, site)?;
    let mut client = Client::open(server.client())?;
    let current = revision(&mut client)?;
    assert!(
        current >= before,
        "the copy is at revision {current}, but revision {before} was acknowledged before it began"
    );
    let found = client.range(&range("load/", "load0"))?;
    let found = found.map_err(|status| Failure::Violation(format!("{status:?}")))?.kvs;
    let expected = model.at(current).into_values().collect::<Vec<_>>();
    assert!(found == expected, "the copy differs from the original at revision {current}");
    Ok(was_cut)
}

fn revision(client: &mut Client) -> Result<i64> {
    let request = pb::RangeRequest { limit: 1, ..range("load/", "load0") };
    let response = expect_ok(client.range(&request))?;
    Ok(response.header.unwrap_or_default().revision)
}
