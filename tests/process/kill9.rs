//! Checks durability by repeatedly killing the server with SIGKILL under load and restarting it on the same
//! data.

use std::collections::BTreeMap;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::model::{Model, verify_compacted};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::{Binary, Server, Site};
use kontiki_tests::harness::workload::{Mix, RetryPolicy, Workload, current_revision};

use crate::{nospace, subject};

const CLIENTS: [RetryPolicy; 4] = [RetryPolicy::Never; 4];
/// The maximum random delay, in milliseconds, between the start of the load and the kill.
const LOAD_MS_MAX: u64 = 700;
/// The number of acknowledged writes to wait for before a kill, so that the kill hits a busy server.
const ACKNOWLEDGED_MIN: u64 = 20;
/// The number of revisions that are read in full after each kill.
const SAMPLES: u64 = 6;
/// The maximum size of the WAL directory (1.5 GiB). The WAL must not grow with the number of restarts, even
/// if no single run lasts long enough to reach a checkpoint.
const WAL_BYTES_MAX: u64 = 3 << 29;

test_with!(acknowledged_writes_survive_kills: io_uring, epoll, frontend_thread);

/// After each restart, every acknowledged write is present at its revision, and a write that got no response
/// has been applied once or not at all. Sampled revisions match the model. Compactions, alarms and `HashKV`
/// results survive as well.
fn acknowledged_writes_survive_kills(binary: &Binary) -> Result<()> {
    let random = Random::new(subject::seed()?);
    let mut check = Check { random, model: Model::default(), hashes: BTreeMap::new(), compacted: 0 };
    let mut site = Site::new("kill9")?;
    for round in 0..subject::size(5, 200) {
        println!("round {round}");
        let mut server = Server::start_at(binary, site, &[]).expect("the server should start");
        check.run_round(binary, &mut server, round).expect("the round should pass");
        site = server.kill()?;
    }
    Ok(())
}

/// The state that the test carries from one round to the next.
struct Check {
    random: Random,
    model: Model,
    /// The `HashKV` results seen so far, by compaction revision and hashed revision.
    hashes: BTreeMap<(i64, i64), u32>,
    compacted: i64,
}

impl Check {
    fn run_round(&mut self, binary: &Binary, server: &mut Server, round: u64) -> Result<()> {
        let workload = Workload::start(&[server.client()], Mix::PIPELINED_WRITES, CLIENTS, round);
        thread::sleep(Duration::from_millis(self.random.below(LOAD_MS_MAX)));
        workload.wait_for_writes(ACKNOWLEDGED_MIN)?;
        if round % 2 == 1 {
            self.compact(server)?;
        }
        let has_alarm = round % 5 == 4;
        let record = if has_alarm {
            // Writes fail while NOSPACE is active, so stop the load first.
            let record = workload.stop()?;
            nospace::set_active(&mut Client::open(server.client())?, true)?;
            server.kill_and_restart(binary)?;
            record
        } else {
            server.kill_and_restart(binary)?;
            workload.stop()?
        };
        let mut client = Client::open(server.client())?;
        assert_eq!(nospace::is_active(&mut client)?, has_alarm, "the kill has changed NOSPACE");
        if has_alarm {
            nospace::set_active(&mut client, false)?;
        }
        check_wal_size(server)?;
        self.model.record_after_restart(&record.calls, &mut client)?;
        self.check_revisions(&mut client)?;
        self.check_hashes(&mut client)
    }

    fn compact(&mut self, server: &Server) -> Result<()> {
        let at = (self.model.newest() - 50).max(self.compacted + 1);
        if Client::open(server.client())?.compact(at, self.random.percent(50))?.is_ok() {
            self.compacted = at;
        }
        Ok(())
    }

    /// Checks that every revision belongs to exactly one write, that the newest revision and some older ones
    /// match the model, and that compacted revisions cannot be read.
    fn check_revisions(&mut self, client: &mut Client) -> Result<()> {
        let (current, newest) = (current_revision(client)?, self.model.newest());
        let gaps = self.model.gaps(current);
        assert!(gaps.is_empty(), "revisions {gaps:?} match no write, or a write was applied twice");
        assert!(newest <= current, "revision {newest} was acknowledged, but the store is at {current}");
        if self.compacted > 1 {
            verify_compacted(client, self.compacted)?;
            self.model.forget_below(self.compacted);
        }
        self.model.verify(client, newest)?;
        (1..SAMPLES)
            .try_for_each(|_| self.model.verify(client, self.random.between(self.compacted.max(1), newest)))
    }

    /// Checks that every hash returned in an earlier round is still the same, and records some new ones.
    fn check_hashes(&mut self, client: &mut Client) -> Result<()> {
        let (oldest, newest) = (self.compacted.max(1), self.model.newest());
        self.hashes.retain(|(_, revision), _| *revision >= oldest);
        let mut revisions: Vec<i64> = self.hashes.keys().map(|(_, revision)| *revision).collect();
        revisions.extend((0..SAMPLES).map(|_| self.random.between(oldest, newest)));
        revisions.push(newest);
        for revision in revisions {
            let found = expect_ok(client.hash_kv(revision))?;
            let hash_key = (found.compact_revision, found.hash_revision);
            let previous = *self.hashes.entry(hash_key).or_insert(found.hash);
            assert_eq!(found.hash, previous, "the hash at (compaction, revision) {hash_key:?} has changed");
        }
        Ok(())
    }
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
