//! Checks that a copy of the data directory, taken with `cp -r` under write load, is usable.
//!
//! A server must start on the copy, and must hold every write that was acknowledged before the copy began.

use std::process::Command;
use std::thread;
use std::time::Duration;

use crate::harness::client::Client;
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::random::Random;
use crate::harness::requests::range;
use crate::harness::scratch::Scratch;
use crate::harness::server::{Binary, Server, Site};

use super::load::{Acknowledged, ClientWrites, Load};
use super::model::Model;
use super::{CheckResult, Failure, ensure, expect_ok};

const CLIENTS: u64 = 2;
const PAUSE_MS_MAX: u64 = 400;

/// Takes and verifies `count` copies, each under a new load. `seed` chooses when each copy begins.
///
/// # Errors
///
/// Fails if a copy does not open, or if its contents differ from the original at the same revision.
pub fn run(binary: &Binary, count: u64, seed: u64) -> CheckResult {
    let mut random = Random::new(seed);
    let server = Server::start(binary, &[])?;
    let mut model = Model::default();
    for round in 0..count {
        let load = Load::start(server.client(), CLIENTS, round);
        thread::sleep(Duration::from_millis(50 + random.below(PAUSE_MS_MAX)));
        let before = revision(&mut Client::open(server.client())?)?;
        let copy = copy(&server)?;
        record_writes(&mut model, load.stop())?;
        verify_copy(binary, copy, &model, before)
            .inspect_err(|_| println!("copies: failed at copy {round} with seed {seed}"))?;
    }
    Ok(format!("{count} copies opened, {} revisions", model.newest()))
}

fn copy(server: &Server) -> Result<Scratch, Failure> {
    let scratch = Scratch::new("copy")?;
    let status = Command::new("cp").arg("-r").arg(server.site().data_dir()).arg(scratch.path()).output()?;
    // `cp` exits non-zero if the server deletes a file during the copy. That is part of the scenario, so only
    // termination by a signal counts as a failure.
    ensure(status.status.code().is_some(), || format!("cp: {status:?}"))?;
    Ok(scratch)
}

/// Adds the acknowledged writes to `model`. The server was never stopped, so every write must have succeeded.
fn record_writes(model: &mut Model, written: Vec<ClientWrites>) -> Result<(), Failure> {
    for client in written {
        let all_succeeded = client.unexpected_error.is_none() && client.unknown.is_empty();
        ensure(all_succeeded, || format!("writes failed although the server was running: {client:?}"))?;
        for Acknowledged { revision, write, .. } in client.acknowledged {
            model.record(revision, write.changes).map_err(Failure::Violation)?;
        }
    }
    Ok(())
}

/// Starts a server on the copy. It must be at revision `before` or later, and match the model at its
/// revision.
fn verify_copy(binary: &Binary, copy: Scratch, model: &Model, before: i64) -> Result<(), Failure> {
    let server = Server::start_at(binary, Site::with_scratch(copy)?, &[]).map_err(|(error, mut site)| {
        Failure::Violation(format!("the copy in {} does not open: {error}", site.scratch().keep().display()))
    })?;
    let mut client = Client::open(server.client())?;
    let current = revision(&mut client)?;
    ensure(current >= before, || {
        format!("the copy is at revision {current}, but revision {before} was acknowledged before it began")
    })?;
    let found = client.range(&range("load/", "load0"))?;
    let found = found.map_err(|status| Failure::Violation(format!("{status:?}")))?.kvs;
    let expected = model.at(current).into_values().collect::<Vec<_>>();
    ensure(found == expected, || format!("the copy differs from the original at revision {current}"))
}

fn revision(client: &mut Client) -> Result<i64, Failure> {
    let request = pb::RangeRequest { limit: 1, ..range("load/", "load0") };
    let response = expect_ok(client.range(&request))?;
    Ok(response.header.unwrap_or_default().revision)
}
