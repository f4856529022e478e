//! Checks durability by repeatedly killing the server with SIGKILL under load and restarting it on the same
//! data.
//!
//! After each restart, every acknowledged write must be present at its revision, and a write that got no
//! response must have been applied once or not at all. Sampled revisions must match the model.
//! Compactions, alarms and `HashKV` results must survive as well.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::client::Client;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::range;
use kontiki_tests::harness::server::{Binary, Server, Site};

use super::load::{Acknowledged, ClientWrites, Load, Write};
use super::model::Model;
use super::{CheckResult, Failure, ensure};

const CLIENTS: u64 = 4;
/// The maximum random delay, in milliseconds, between the start of the load and the kill.
const LOAD_MS_MAX: u64 = 700;
/// The number of acknowledged writes to wait for before a kill, so that the kill hits a busy server.
const ACKNOWLEDGED_MIN: u64 = 20;
/// The number of revisions that are read in full after each kill.
const SAMPLES: u64 = 6;
/// The maximum size of the WAL directory (1.5 GiB). The WAL must not grow with the number of restarts, even
/// if no single run lasts long enough to reach a checkpoint.
const WAL_BYTES_MAX: u64 = 3 << 29;
const OUT_OF_RANGE: i32 = 11;
const NOSPACE: i32 = pb::AlarmType::Nospace as i32;

/// Kills and restarts the server `rounds` times. `seed` chooses the delays and the sampled revisions.
pub fn run(binary: &Binary, rounds: u64, seed: u64) -> CheckResult {
    let mut check = Check {
        random: Random::new(seed),
        model: Model::default(),
        hashes: BTreeMap::new(),
        compacted: 0,
        applied: 0,
        not_applied: 0,
    };
    let mut site = Site::new("kill9")?;
    for round in 0..rounds {
        match check.round(binary, site, round) {
            Ok(kept) => site = kept,
            Err(failure) => {
                println!("kill9: failed in round {round} with seed {seed}");
                return Err(failure);
            }
        }
    }
    let newest = check.model.newest();
    Ok(format!(
        "{rounds} kills, {newest} revisions; of the unacknowledged writes, {} were applied and {} \
         were not",
        check.applied, check.not_applied
    ))
}

fn check_wal_size(server: &Server) -> Result<()> {
    let mut bytes = 0;
    for entry in std::fs::read_dir(server.site().member_dir().join("log"))? {
        // The server may rename a segment during the scan.
        bytes += entry?.metadata().map_or(0, |meta| meta.len());
    }
    assert!(bytes <= WAL_BYTES_MAX, "the WAL occupies {bytes} bytes, more than the limit");
    Ok(())
}

/// The state that the check carries from one round to the next.
struct Check {
    random: Random,
    model: Model,
    /// The `HashKV` results seen so far, by compaction revision and hashed revision.
    hashes: BTreeMap<(i64, i64), u32>,
    compacted: i64,
    /// The number of unacknowledged writes that were applied.
    applied: u64,
    /// The number of unacknowledged writes that were not applied.
    not_applied: u64,
}

impl Check {
    fn round(&mut self, binary: &Binary, site: Site, round: u64) -> Result<Site> {
        let mut server = Server::start_at(binary, site, &[]).map_err(|(error, mut site)| {
            println!("kill9: data kept in {}", site.scratch().keep().display());
            error
        })?;
        let result = self.kill_and_check(binary, &mut server, round);
        if result.is_err() {
            let mut site = server.kill()?;
            println!("kill9: data kept in {}", site.scratch().keep().display());
            return Err(result.expect_err("the result is an error"));
        }
        Ok(server.kill()?)
    }

    fn kill_and_check(&mut self, binary: &Binary, server: &mut Server, round: u64) -> Result<()> {
        let load = Load::start(server.client(), CLIENTS, round);
        thread::sleep(Duration::from_millis(self.random.below(LOAD_MS_MAX)));
        while load.acknowledged() < ACKNOWLEDGED_MIN && server.is_running() {
            thread::sleep(Duration::from_millis(2));
        }
        if round % 2 == 1 {
            self.compact(server)?;
        }
        let alarm = round % 5 == 4;
        let written = if alarm {
            // Writes fail while NOSPACE is active, so stop the load first.
            let written = load.stop();
            set_alarm(server, pb::alarm_request::AlarmAction::Activate)?;
            server.kill_and_restart(binary)?;
            written
        } else {
            server.kill_and_restart(binary)?;
            load.stop()
        };
        self.check_alarm(server, alarm)?;
        check_wal_size(server)?;
        let mut client = Client::open(server.client())?;
        self.record_writes(&mut client, written)?;
        self.check_revisions(&mut client)?;
        self.check_hashes(&mut client)
    }

    /// Checks that every hash returned in an earlier round is still the same, and records some new ones.
    fn check_hashes(&mut self, client: &mut Client) -> Result<()> {
        let oldest = self.compacted.max(1);
        let newest = self.model.newest();
        self.hashes.retain(|(_, revision), _| *revision >= oldest);
        let mut revisions: Vec<i64> = self.hashes.keys().map(|(_, revision)| *revision).collect();
        revisions.extend((0..SAMPLES).map(|_| self.random.between(oldest, newest)));
        revisions.push(newest);
        for revision in revisions {
            let found = hash(client, revision)?;
            let hash_key = (found.compact_revision, found.hash_revision);
            let previous = *self.hashes.entry(hash_key).or_insert(found.hash);
            assert!(
                previous == found.hash,
                "the hash at (compaction, revision) {hash_key:?} changed from {previous} to {}",
                found.hash
            );
        }
        Ok(())
    }

    fn compact(&mut self, server: &Server) -> Result<()> {
        let at = (self.model.newest() - 50).max(self.compacted + 1);
        let mut client = Client::open(server.client())?;
        let physical = self.random.percent(50);
        if let Ok(_response) = client.compact(at, physical)? {
            self.compacted = at;
        }
        Ok(())
    }

    fn check_alarm(&self, server: &Server, expected: bool) -> Result<()> {
        let response = set_alarm(server, pb::alarm_request::AlarmAction::Get)?;
        let found = response.alarms.iter().any(|alarm| alarm.alarm == NOSPACE);
        assert!(found == expected, "NOSPACE active before the kill: {expected}, after it: {found}");
        if expected {
            set_alarm(server, pb::alarm_request::AlarmAction::Deactivate)?;
        }
        Ok(())
    }

    /// Adds the writes of a round to the model: first the acknowledged ones, then the unacknowledged ones
    /// that the store turns out to contain. Every revision must belong to exactly one write.
    fn record_writes(&mut self, client: &mut Client, written: Vec<ClientWrites>) -> Result<()> {
        let mut unknown = Vec::new();
        for client_writes in written {
            if let Some(error) = client_writes.unexpected_error {
                return Err(Failure::Violation(error));
            }
            for Acknowledged { revision, write, .. } in client_writes.acknowledged {
                self.model.record(revision, write.changes).map_err(Failure::Violation)?;
            }
            unknown.extend(client_writes.unknown);
        }
        for write in unknown {
            match applied_at(client, &write)? {
                Some(revision) => {
                    self.applied += 1;
                    self.model.record(revision, write.changes).map_err(Failure::Violation)?;
                }
                None => self.not_applied += 1,
            }
        }
        let current =
            read(client, &pb::RangeRequest { limit: 1, ..all_keys() })?.header.unwrap_or_default().revision;
        let gaps = self.model.gaps(current);
        assert!(gaps.is_empty(), "revisions {gaps:?} match no write, or a write was applied twice");
        let newest = self.model.newest();
        assert!(newest <= current, "revision {newest} was acknowledged, but the store is at {current}");
        Ok(())
    }

    /// Compares the newest revision and some older ones with the model, and checks that compacted revisions
    /// cannot be read.
    fn check_revisions(&mut self, client: &mut Client) -> Result<()> {
        if self.compacted > 1 {
            let old = client.range(&pb::RangeRequest { revision: self.compacted - 1, ..all_keys() })?;
            assert!(
                old.as_ref().is_err_and(|status| status.code == OUT_OF_RANGE),
                "revision {} is readable after compaction at {}",
                self.compacted - 1,
                self.compacted
            );
            self.model.forget_below(self.compacted);
        }
        let newest = self.model.newest();
        let oldest = self.compacted.max(1);
        for sample in 0..SAMPLES {
            let revision = if sample == 0 { newest } else { self.random.between(oldest, newest) };
            let found = read(client, &pb::RangeRequest { revision, ..all_keys() })?.kvs;
            let expected = self.model.at(revision).into_values().collect::<Vec<_>>();
            assert!(found == expected, "{}", {
                let at = found
                    .iter()
                    .zip(&expected)
                    .position(|(a, b)| a != b)
                    .unwrap_or(found.len().min(expected.len()));
                format!(
                    "revision {revision} of {newest}: pair {at} is {:?}, expected {:?} ({} \
                     pairs, expected {})",
                    found.get(at),
                    expected.get(at),
                    found.len(),
                    expected.len()
                )
            });
        }
        Ok(())
    }
}

fn hash(client: &mut Client, revision: i64) -> Result<pb::HashKvResponse> {
    client
        .hash_kv(revision)?
        .map_err(|status| Failure::Violation(format!("HashKV at {revision} got {status:?}")))
}

fn all_keys() -> pb::RangeRequest {
    range("load/", "load0")
}

fn read(client: &mut Client, request: &pb::RangeRequest) -> Result<pb::RangeResponse> {
    client.range(request)?.map_err(|status| Failure::Violation(format!("{request:?} got {status:?}")))
}

/// Returns the revision at which an unacknowledged write was applied, if it was.
///
/// The write is identified by its first value. That value is unique, and it cannot have been overwritten,
/// because a client stops after its first unacknowledged write.
fn applied_at(client: &mut Client, write: &Write) -> Result<Option<i64>> {
    let change = &write.changes[0];
    let request = pb::RangeRequest { key: change.key.clone(), ..pb::RangeRequest::default() };
    let kv = read(client, &request)?.kvs.into_iter().next();
    Ok(kv.filter(|kv| Some(&kv.value) == change.value.as_ref()).map(|kv| kv.mod_revision))
}

/// Sends an `Alarm` request that lists the alarms, or activates or deactivates NOSPACE.
pub(super) fn set_alarm(
    server: &Server,
    action: pb::alarm_request::AlarmAction,
) -> Result<pb::AlarmResponse> {
    let mut client = Client::open(server.client())?;
    let status = client.status()?.map_err(|status| Failure::Violation(format!("Status got {status:?}")))?;
    let member_id = status.header.unwrap_or_default().member_id;
    let request = pb::AlarmRequest { action: action as i32, member_id, alarm: NOSPACE };
    client.alarm(&request)?.map_err(|status| Failure::Violation(format!("{request:?} got {status:?}")))
}
