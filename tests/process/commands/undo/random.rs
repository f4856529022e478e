//! Undoes deletions in random histories from each kind of source, and compares the result with a simple model.
//!
//! A history has puts, deletions, leases, compactions, a snapshot, and a backup that stops at some time. The model is the
//! list of the versions of each key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use anyhow::Result;

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use kontiki_tests::harness::server::Binary;
use kontiki_tests::harness::wait::HANG_TIMEOUT;

use super::Setup;
use crate::commands::{Outcome, Tools};
use crate::subject;

const KEYS: u64 = 6;
const STEPS: u64 = 24;

/// One write to a key, and the revision at which exactly this version was deleted. Its value is its revision.
#[derive(Clone, Copy, Debug)]
struct Version {
    revision: i64,
    lease: i64,
    deleted_at: Option<i64>,
}

/// The keys under one prefix of a server.
struct Model<'a> {
    setup: &'a Setup<'a>,
    client: Client,
    prefix: String,
    versions: BTreeMap<String, Vec<Version>>,
    revision: i64,
    compacted: i64,
    lease: i64,
}

impl Model<'_> {
    fn step(&mut self, random: &mut Random) -> Result<()> {
        let key = format!("{}{}", self.prefix, random.below(KEYS));
        match random.weighted([10, 2, 4, 2, 1, 1]) {
            0 => self.put(key, 0),
            1 => {
                if self.lease == 0 {
                    let grant = pb::LeaseGrantRequest { id: 0, ttl: 3600 };
                    let reply = self.client.call("/etcdserverpb.Lease/LeaseGrant", &grant);
                    self.lease = expect_ok::<pb::LeaseGrantResponse>(reply)?.id;
                }
                self.put(key, self.lease)
            }
            2 => self.delete(&key, &format!("{key}\0")),
            3 => self.delete(&key, &format!("{}~", self.prefix)),
            4 if self.lease != 0 => {
                let revoke = pb::LeaseRevokeRequest { id: std::mem::take(&mut self.lease) };
                expect_ok::<pb::LeaseRevokeResponse>(
                    self.client.call("/etcdserverpb.Lease/LeaseRevoke", &revoke),
                )?;
                self.on_deleted(|_, version| version.lease != 0);
                Ok(())
            }
            5 if self.compacted < self.revision => {
                self.compacted = random.between(self.compacted.max(self.revision - 6) + 1, self.revision);
                Ok(expect_ok(self.client.compact(self.compacted, true)).map(drop)?)
            }
            _ => Ok(()),
        }
    }

    fn put(&mut self, key: String, lease: i64) -> Result<()> {
        self.revision += 1;
        let value = self.revision.to_string().into();
        let request = pb::PutRequest { key: key.clone().into(), value, lease, ..Default::default() };
        expect_ok::<pb::PutResponse>(self.client.call("/etcdserverpb.KV/Put", &request))?;
        self.versions.entry(key).or_default().push(Version {
            revision: self.revision,
            lease,
            deleted_at: None,
        });
        Ok(())
    }

    fn delete(&mut self, first: &str, end: &str) -> Result<()> {
        let (key, range_end) = (first.to_owned().into(), end.to_owned().into());
        expect_ok(self.client.delete(&pb::DeleteRangeRequest { key, range_end, ..Default::default() }))?;
        self.on_deleted(|key, _| (first..end).contains(&key));
        Ok(())
    }

    fn on_deleted(&mut self, is_deleted: impl Fn(&str, &Version) -> bool) {
        let revision = self.revision + 1;
        for (key, versions) in &mut self.versions {
            if let Some(last) =
                versions.last_mut().filter(|last| last.deleted_at.is_none() && is_deleted(key, last))
            {
                last.deleted_at = Some(revision);
                self.revision = revision;
            }
        }
    }

    /// Returns the value and the revision of each key that the server has.
    fn live(&mut self) -> Result<BTreeMap<String, (i64, i64)>> {
        let (key, range_end) = (self.prefix.clone().into(), format!("{}~", self.prefix).into());
        let kvs =
            expect_ok(self.client.range(&pb::RangeRequest { key, range_end, ..Default::default() }))?.kvs;
        let entry = |kv: kontiki_tests::harness::proto::mvccpb::KeyValue| {
            Ok((String::from_utf8(kv.key.into())?, (str::from_utf8(&kv.value)?.parse()?, kv.mod_revision)))
        };
        kvs.into_iter().map(entry).collect()
    }

    /// Undoes the deletions at the revisions `chosen` from a source that ends at `end`, checks the result, and adds the
    /// writes to the model.
    fn undo(&mut self, from: &str, end: i64, flag: &str, chosen: RangeInclusive<i64>) -> Result<Outcome> {
        let before = self.live()?;
        let outcome =
            self.setup.shell.kontiki(&format!("undo --prefix {} --yes {from} {flag}", self.prefix))?;
        let after = self.live()?;
        for (key, versions) in &mut self.versions {
            let last = versions[versions.len() - 1];
            let context = format!("{key}: {versions:?}, compacted at {}, {outcome:#?}", self.compacted);
            if before.contains_key(key) {
                assert_eq!(after.get(key), before.get(key), "an existing key has changed: {context}");
                continue;
            }
            let is_chosen = |version: &Version| version.deleted_at.is_some_and(|at| chosen.contains(&at));
            let Some(&(value, revision)) = after.get(key) else {
                let is_owed = versions.iter().any(|version| is_chosen(version) && version.lease == 0);
                assert!(!(is_owed && outcome.has_succeeded()), "a chosen key is missing: {context}");
                continue;
            };
            assert!(matches!(outcome.status, Some(0 | 3)), "a failure has written a key: {context}");
            assert!(versions.iter().any(is_chosen), "a key was not chosen: {context}");
            let original = versions.iter().find(|version| version.revision == value);
            assert!(
                original.is_some_and(|version| version.lease == 0),
                "a value is invented or leased: {context}"
            );
            if value != last.revision {
                let is_unknown =
                    last.revision > end && last.deleted_at.is_some_and(|at| at <= self.compacted);
                assert!(is_unknown && !outcome.has_succeeded(), "an older value was written: {context}");
            }
            self.revision = self.revision.max(revision);
        }
        Ok(outcome)
    }
}

test_against_each_server!(undo_loses_no_newer_write_and_succeeds_only_with_the_last_values, etcd: #[ignore = "is slow"]);

fn undo_loses_no_newer_write_and_succeeds_only_with_the_last_values(
    tools: &Tools,
    binary: &Binary,
) -> Result<()> {
    let setup = &Setup::start(tools, binary, &[])?;
    let mut random = Random::new(subject::seed()?);
    // The number of runs with each status, for each kind of source.
    let mut statuses: BTreeMap<(u64, Option<i32>), u64> = BTreeMap::new();
    for case in 0..subject::size(36, 600) {
        let client = Client::open(setup.server.client())?;
        let (prefix, revision) = (format!("/{case}/"), setup.shell.revision()?);
        let mut model = Model {
            setup,
            client,
            prefix,
            versions: BTreeMap::new(),
            revision,
            compacted: revision,
            lease: 0,
        };
        let (kind, end_step) = (case % 3, STEPS - random.below(STEPS / 2));
        let target = setup.target.path().join(case.to_string()).display().to_string();
        let mut backup =
            (kind == 2).then(|| setup.shell.spawn(&format!("backup run --to {target}"))).transpose()?;
        assert!(backup.as_mut().is_none_or(|backup| backup.wait_for_line("saved a snapshot", HANG_TIMEOUT)));
        (0..end_step).try_for_each(|_| model.step(&mut random))?;
        let (from, end, mut first) = match backup.take() {
            Some(mut backup) => {
                (backup.terminate().map(|_| format!("--from {target}"))?, model.revision, revision)
            }
            None if kind == 1 => {
                (setup.save_snapshot(&format!("{case}.db"))?, model.revision, model.compacted)
            }
            None => (String::new(), i64::MAX, 0),
        };
        (end_step..STEPS).try_for_each(|_| model.step(&mut random))?;
        if kind == 0 {
            first = model.compacted;
        }

        let last = end.min(model.revision);
        let start = random.between(first.min(last), last);
        let stop = random.between(start, last);
        let (flag, chosen) = match random.below(3) {
            0 => (format!("--deleted-at {start}-{stop}"), start..=stop),
            1 => (format!("--deleted-at {start}-"), start..=i64::MAX),
            _ => ("--deleted-at all".to_owned(), first..=i64::MAX),
        };
        let outcome = model.undo(&from, end, &flag, chosen)?;
        *statuses.entry((kind, outcome.status)).or_default() += 1;

        // Whatever that run has done, each last value that the cluster's history has is still recoverable.
        let live = model.live()?;
        for (key, versions) in model.versions.clone() {
            let Version { revision, lease: 0, deleted_at: Some(at) } = versions[versions.len() - 1] else {
                continue;
            };
            if at > model.compacted {
                if !live.contains_key(&key) {
                    setup.run(&[&format!("undo --exact-key {key} --deleted-at {at} --yes")])?;
                }
                assert_eq!(model.live()?[&key].0, revision, "{key}: {versions:?}");
            }
        }
    }
    println!("{statuses:?}");
    let is_covered = |kind| [0, 3].iter().all(|status| statuses.contains_key(&(kind, Some(*status))));
    assert!((0..3).all(is_covered), "the histories are too uniform: {statuses:?}");
    Ok(())
}
