//! Switches a member under Kubernetes' kind of load, with a store that fills a given part of the quota.

use std::thread;
use std::time::Duration;

use anyhow::{Result, ensure};
use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::requests::{compare, get, op, put, txn};
use kontiki_tests::harness::server::{Binary, Site};
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::{Import, Voter};
use crate::import::rollback::assert_exit;
use crate::import::{as_strs, save_snapshot};
use crate::subject;

const QUOTA_BYTES: usize = 64 << 20;
const VALUE_BYTES: usize = 16 << 10;

/// The number of updates between two compactions. The history holds up to twice as many.
const COMPACTION_INTERVAL: usize = 25;

/// The number of updates after which the test waits for the rehearsal, so that a slow machine does not leave it behind.
const BATCH: usize = 400;

/// The objects of an API server, which it updates with transactions, and whose history it compacts.
struct Objects {
    /// The revision of each object's last update.
    revisions: Vec<i64>,
    /// The revision of the next compaction, which is the one at the time of the last.
    next_compaction: Option<i64>,
    random: Random,
}

impl Objects {
    fn key(number: usize) -> String {
        format!("/registry/pods/default/{number}")
    }

    fn write(&mut self, client: &mut Client, number: usize) -> Result<i64> {
        let (key, revision) = (Objects::key(number), TargetUnion::ModRevision(self.revisions[number]));
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| self.random.bits().to_le_bytes()).collect();
        let is_unchanged = compare(key.as_str(), CompareTarget::Mod, CompareResult::Equal, revision);
        let update = txn([is_unchanged], [op(put(key.as_str(), value))], [op(get(key.as_str()))]);
        let response = expect_ok(client.txn(&update))?;
        ensure!(response.succeeded, "{key} is not at revision {}", self.revisions[number]);
        self.revisions[number] = response.header.map_or(0, |header| header.revision);
        Ok(self.revisions[number])
    }

    fn update(&mut self, client: &mut Client, count: usize) -> Result<()> {
        for done in 1..=count {
            let number = self.random.bits() as usize % self.revisions.len();
            let revision = self.write(client, number)?;
            if done % COMPACTION_INTERVAL == 0
                && let Some(due) = self.next_compaction.replace(revision)
            {
                expect_ok(client.compact(due, false))?;
            }
        }
        Ok(())
    }
}

fn switch_at(percent: usize) -> Result<()> {
    let etcd = Binary::etcd()?;
    let mut voter = Voter::start_at(&etcd, Site::new("prepare")?, &["--snapshot-count=500"])?;
    // Only Kontiki gets the quota, because etcd's file also has free pages.
    voter.flags.push(format!("--quota-backend-bytes={QUOTA_BYTES}"));
    let count = QUOTA_BYTES * percent / 100 / VALUE_BYTES - 2 * COMPACTION_INTERVAL;
    let mut objects =
        Objects { revisions: vec![0; count], next_compaction: None, random: Random::new(subject::seed()?) };
    let mut client = voter.client()?;
    (0..count).try_for_each(|number| objects.write(&mut client, number).map(drop))?;
    let mut following = voter.follow()?;

    // A node renews its lease until etcd is killed, so the rehearsal is never idle.
    let mut node = voter.client()?;
    let node = thread::spawn(move || {
        while expect_ok(node.put(b"/registry/leases/node", b"renewed")).is_ok() {
            thread::sleep(Duration::from_millis(20));
        }
    });
    for batch in 0..count.div_ceil(BATCH) {
        objects.update(&mut client, BATCH)?;
        match batch {
            0 => save_snapshot(
                &etcd,
                voter.address(),
                &voter.server.site().data_dir().with_file_name("snapshot.db"),
            )?,
            1 => expect_ok::<()>(client.call("/etcdserverpb.Maintenance/Defragment", &()))?,
            _ => {}
        }
        following.catch_up(voter.address())?;
    }
    let flags = voter.all_flags();
    let check =
        subject::kontiki()?.run(&[&["migrate", "check"], &as_strs(&flags)[..]].concat(), HANG_TIMEOUT)?;
    println!("{}", check.output.join("\n"));
    assert_exit(&check, 0, "the switch would use the prepared store");
    objects.update(&mut client, 2 * COMPACTION_INTERVAL)?;
    ensure!(!node.is_finished(), "a renewal has failed");

    let voter = voter.restart(&subject::kontiki()?, |_| Ok(()))?;
    Import::Prepared.assert_logged(&voter.server.log());
    following.expect_exit(0, "")?;
    following.assert_rebuilds(0);
    let mut client = voter.client()?;
    for (number, revision) in objects.revisions.iter().enumerate() {
        let found = expect_ok(client.range(&get(Objects::key(number))))?.kvs;
        assert_eq!(found.first().map(|kv| kv.mod_revision), Some(*revision), "object {number}");
    }
    objects.update(&mut client, 2 * COMPACTION_INTERVAL)
}

#[test]
#[ignore = "writes 300 MiB"]
fn busy_member_uses_its_prepared_store_at_30_60_and_85_percent_of_the_quota() -> Result<()> {
    [30, 60, 85].into_iter().try_for_each(switch_at)
}
