//! Proves that a backup restores, by comparing its newest point with the cluster at the same revision.
//!
//! The point is rebuilt as a snapshot file, and goes through a restore whose output is discarded. Its keys are then
//! compared with the responses to `Range`. `HashKV` would be cheaper, but it depends on the last compaction, which the
//! backup may not have seen yet, and it cannot name a key that differs. [`KeyComparer`] does no I/O.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;

use bytes::Bytes;
use client::Client;
use net::pb::etcdserverpb::{RangeRequest, RangeResponse};
use net::pb::mvccpb::KeyValue;
use recovery::snapshot_file::read::{self, Database};
use recovery::snapshot_file::restore::{self, RestorePlan, measure_store};
use serde::Serialize;

use crate::ReportProgress;
use crate::catalog::ChainEnd;
use crate::error::Error;
use crate::keys::{ValueDigest, for_each_version};
use crate::rebuild::rebuild;
use crate::recorder::Observation;
use crate::run::member::{COMPACTED, Member};
use crate::select::RestorePoint;
use crate::target::Target;

/// The number of keys that one request reads at most.
const PAGE_KEYS_MAX: usize = 1000;

/// The size of the values after which a request reads no further key of the backup.
const PAGE_BYTES: usize = 4 << 20;

/// The number of differences that are described. Further ones are only counted.
const EXAMPLES_MAX: usize = 10;

/// The first possible key. As the end of a range, it means that there is no end.
const FIRST_KEY: Bytes = Bytes::from_static(b"\0");

/// The result of [`compare`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Comparison {
    /// The number of the chain that was rebuilt.
    pub chain: u32,
    /// The newest revision of that chain, at which the keys were compared.
    pub revision: i64,
    /// The address of the member that was read.
    pub endpoint: String,
    /// The ID of its cluster in hexadecimal.
    pub cluster_id: String,
    /// The revision that the cluster had reached when the comparison began.
    pub cluster_revision: i64,
    /// The number of keys that exist in the backup at `revision`.
    pub keys: u64,
    /// The number of those that were found to be the same in the cluster.
    pub equal_keys: u64,
    /// The number of keys that differ, or that only one side has.
    pub different_keys: u64,
    /// A description of each of the first differences. It names the key, but no value.
    pub differences: Vec<String>,
    /// Whether the comparison ended early, because the cluster has compacted `revision`.
    pub is_compacted: bool,
    /// Whether a restore of this point would report that it may lack writes or users.
    pub is_restore_partial: bool,
    /// The warnings of that restore, as complete sentences.
    pub warnings: Vec<String>,
}

/// Rebuilds the newest point of the newest chain in a temporary file, and compares its keys with those that the cluster
/// of `client` had at that revision. Values, revisions, versions and the IDs of leases are compared. Earlier versions,
/// the TTLs of leases, users and roles are not, because a cluster does not show their past states.
///
/// # Errors
///
/// Fails if the point cannot be restored, if no member can be read, or if the chain is the backup of another cluster or
/// store. A difference and a compaction are not errors.
pub async fn compare(
    target: &Target,
    client: &Client,
    progress: ReportProgress<'_>,
) -> Result<Comparison, Error> {
    let chains = target.chains().await?;
    let chain = chains.iter().rfind(|chain| !chain.is_empty()).ok_or(Error::NoSnapshot)?;
    let file = tempfile::tempfile().map_err(Error::TemporaryFile)?;
    let rebuilt = rebuild(target, RestorePoint::Latest, Some(chain.number), &file, progress).await;
    let rebuilt = rebuilt.map_err(|error| match error {
        Error::Output(error) => Error::TemporaryFile(error),
        error => error,
    })?;
    let mut comparer = KeyComparer::new(restore_keys(&file, progress)?);
    let keys = comparer.unseen.len() as u64;

    // The cluster is observed last, so that it has every revision that the backup has received from it.
    let (member, cluster) = connect(client).await?;
    check_same_store(chain.end, rebuilt.revision, &cluster)?;
    let mut is_compacted = false;
    while let Some(request) = comparer.next_request(rebuilt.revision) {
        match member.range(request.clone()).await {
            Ok(response) => comparer.handle_response(&request, &response),
            Err(error) if error.server_message() == Some(COMPACTED) => {
                is_compacted = true;
                break;
            }
            Err(error) => return Err(error.into()),
        }
        progress("Comparing the keys", keys - comparer.unseen.len() as u64, keys);
    }
    Ok(Comparison {
        chain: rebuilt.chain,
        revision: rebuilt.revision,
        endpoint: member.endpoint.address,
        cluster_id: format!("{:x}", cluster.cluster_id),
        cluster_revision: cluster.revision,
        keys,
        equal_keys: comparer.equal_keys,
        different_keys: comparer.different_keys,
        differences: comparer.examples,
        is_compacted,
        is_restore_partial: rebuilt.is_outdated || rebuilt.may_have_older_users,
        warnings: [rebuilt.warnings, rebuilt.member_warnings].concat(),
    })
}

/// Restores the snapshot in `file` without writing a data directory, and returns the keys that exist at its end.
fn restore_keys(file: &File, progress: ReportProgress<'_>) -> Result<BTreeMap<Vec<u8>, KeySummary>, Error> {
    const STEP: &str = "Restoring the keys";
    let len = file.metadata().map_err(Error::TemporaryFile)?.len();
    let read_at = |buffer: &mut [u8], offset: u64| file.read_exact_at(buffer, offset);
    let mut restore = || -> Result<_, restore::Error> {
        progress(STEP, 0, 2);
        let database = Database::open(&read_at, len, false)?;
        measure_store(&RestorePlan::new(&database, 0)?)?;
        progress(STEP, 1, 2);
        let mut keys = BTreeMap::new();
        for_each_version(&database, |kv| {
            // A deletion has no version, and neither has the row that `--bump-revision` leaves.
            if kv.version == 0 {
                keys.remove(kv.key);
            } else {
                let numbers = [kv.create_revision, kv.mod_revision, kv.version, kv.lease];
                keys.insert(kv.key.to_vec(), KeySummary::new(kv.value, numbers));
            }
            Ok::<_, read::Error>(())
        })?;
        Ok(keys)
    };
    restore().map_err(|error| Error::Unrestorable(Box::new(error)))
}

/// Connects to the first member that serves a linearizable read.
async fn connect(client: &Client) -> Result<(Member, Observation), client::Error> {
    let mut failure = client::Error::NoEndpoints;
    for endpoint in &client.endpoints {
        let attempt = async {
            let member = Member::connect(client, endpoint).await?;
            member.observe().await.map(|cluster| (member, cluster))
        };
        match attempt.await {
            Ok(connected) => return Ok(connected),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Fails if `cluster` is known not to have the history of a chain that has `end` and reaches `revision`. Its revisions
/// then mean other writes, and a restore that has compacted them must not pass for an ordinary compaction.
fn check_same_store(end: Option<ChainEnd>, revision: i64, cluster: &Observation) -> Result<(), Error> {
    if let Some(end) = end.filter(|end| end.cluster_id != cluster.cluster_id) {
        return Err(Error::ComparedWithOtherCluster { recorded: end.cluster_id, found: cluster.cluster_id });
    }
    let founding_id = end.map_or(0, |end| end.founding_id);
    let is_other_founding =
        founding_id != 0 && cluster.founding_id != 0 && founding_id != cluster.founding_id;
    if is_other_founding || cluster.revision < revision {
        return Err(Error::ComparedWithOtherStore { recorded: revision, found: cluster.revision });
    }
    Ok(())
}

/// The fields of a key that are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeySummary {
    value: ValueDigest,
    value_bytes: usize,
    /// The create revision, the mod revision, the version and the lease.
    numbers: [i64; 4],
}

impl KeySummary {
    fn new(value: &[u8], numbers: [i64; 4]) -> KeySummary {
        KeySummary { value: ValueDigest::of(value), value_bytes: value.len(), numbers }
    }

    fn of(kv: &KeyValue) -> KeySummary {
        KeySummary::new(&kv.value, [kv.create_revision, kv.mod_revision, kv.version, kv.lease])
    }
}

/// Compares the keys of a backup with those of a cluster, one range after another.
///
/// The keys of the backup determine where each range ends. That bounds the size of a response, and the work of the
/// member, which counts all keys of a range whatever the limit. The ranges leave no gap, so they also find the keys that
/// only the cluster has.
struct KeyComparer {
    /// The keys of the backup from `next_key` on.
    unseen: BTreeMap<Vec<u8>, KeySummary>,
    /// The start of the next range, or `None` if all keys have been compared.
    next_key: Option<Bytes>,
    equal_keys: u64,
    different_keys: u64,
    examples: Vec<String>,
}

impl KeyComparer {
    fn new(unseen: BTreeMap<Vec<u8>, KeySummary>) -> KeyComparer {
        KeyComparer {
            unseen,
            next_key: Some(FIRST_KEY),
            equal_keys: 0,
            different_keys: 0,
            examples: Vec::new(),
        }
    }

    /// Returns the next read at `revision`, or `None` if the comparison is complete.
    fn next_request(&self, revision: i64) -> Option<RangeRequest> {
        let mut bytes = 0;
        let first_excluded = self.unseen.iter().enumerate().find(|(count, (_, summary))| {
            let is_full = *count >= PAGE_KEYS_MAX || bytes >= PAGE_BYTES;
            bytes += summary.value_bytes;
            is_full
        });
        Some(RangeRequest {
            key: self.next_key.clone()?,
            range_end: first_excluded.map_or(FIRST_KEY, |(_, (key, _))| Bytes::copy_from_slice(key)),
            limit: PAGE_KEYS_MAX as i64,
            revision,
            serializable: true,
            ..RangeRequest::default()
        })
    }

    fn handle_response(&mut self, request: &RangeRequest, response: &RangeResponse) {
        for kv in &response.kvs {
            self.pass_missing_keys(Some(&kv.key));
            match self.unseen.remove(&kv.key[..]) {
                Some(saved) if saved == KeySummary::of(kv) => self.equal_keys += 1,
                Some(saved) if saved.value != ValueDigest::of(&kv.value) => {
                    self.add_difference(&kv.key, "has another value in the backup");
                }
                Some(_) => {
                    self.add_difference(&kv.key, "has another revision, version or lease in the backup")
                }
                None => self.add_difference(&kv.key, "is missing from the backup"),
            }
        }
        let next_key = match response.kvs.last().filter(|_| response.more) {
            Some(last) => Some(Bytes::from([&last.key[..], b"\0"].concat())),
            None => Some(request.range_end.clone()).filter(|end| *end != FIRST_KEY),
        };
        self.pass_missing_keys(next_key.as_deref());
        self.next_key = next_key;
    }

    /// Reports the unseen keys before `end`, or all of them. The cluster has responded for that range without them.
    fn pass_missing_keys(&mut self, end: Option<&[u8]>) {
        while let Some(first) =
            self.unseen.first_entry().filter(|first| end.is_none_or(|end| first.key()[..] < *end))
        {
            let (key, _) = first.remove_entry();
            self.add_difference(&key, "is only in the backup");
        }
    }

    fn add_difference(&mut self, key: &[u8], problem: &str) {
        self.different_keys += 1;
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(format!("The key \"{}\" {problem}.", key.escape_ascii()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::{chain, ending};
    use crate::recorder::tests::cluster;

    /// Returns a key for each of `numbers`, in the same order.
    fn keys(numbers: impl IntoIterator<Item = usize>) -> Vec<KeyValue> {
        let kv = |number| KeyValue { key: format!("{number:05}").into(), version: 1, ..KeyValue::default() };
        numbers.into_iter().map(kv).collect()
    }

    /// Compares `saved` with a member that has the sorted keys `live`. Also returns the number of requests.
    fn compare_keys(saved: &[KeyValue], live: &[KeyValue]) -> (KeyComparer, usize) {
        let mut comparer =
            KeyComparer::new(saved.iter().map(|kv| (kv.key.to_vec(), KeySummary::of(kv))).collect());
        let mut requests = 0;
        while let Some(request) = comparer.next_request(7) {
            let RangeRequest { key, range_end, limit, .. } = &request;
            let mut found =
                live.iter().filter(|kv| kv.key >= *key && (*range_end == FIRST_KEY || kv.key < *range_end));
            let kvs = found.by_ref().take(*limit as usize).cloned().collect();
            let response = RangeResponse { kvs, more: found.next().is_some(), ..RangeResponse::default() };
            comparer.handle_response(&request, &response);
            requests += 1;
        }
        (comparer, requests)
    }

    #[test]
    fn key_that_only_one_side_has_is_found_at_every_edge_of_a_range() {
        let all = keys(0..2 * PAGE_KEYS_MAX + 1);
        for absent in [0, PAGE_KEYS_MAX - 1, PAGE_KEYS_MAX, PAGE_KEYS_MAX + 1, 2 * PAGE_KEYS_MAX] {
            let fewer = keys((0..all.len()).filter(|number| *number != absent));
            for (saved, live, problem) in [(&all, &fewer, "is only in"), (&fewer, &all, "is missing from")] {
                let (comparer, _) = compare_keys(saved, live);
                assert_eq!(comparer.examples, [format!("The key \"{absent:05}\" {problem} the backup.")]);
                assert_eq!(comparer.equal_keys, fewer.len() as u64);
            }
        }
    }

    #[test]
    fn all_differences_are_counted_and_the_first_are_described() {
        let all = keys(0..2500);
        for (saved, live) in [(&all[..], &[][..]), (&[], &all)] {
            let (comparer, _) = compare_keys(saved, live);
            assert_eq!((comparer.different_keys, comparer.examples.len()), (2500, EXAMPLES_MAX));
        }
        assert_eq!(compare_keys(&[], &[]).0.different_keys, 0);
    }

    #[test]
    fn every_field_of_a_key_is_compared() {
        let edits: [fn(&mut KeyValue); 5] = [
            |kv| kv.value = "secret".into(),
            |kv| kv.create_revision += 1,
            |kv| kv.mod_revision += 1,
            |kv| kv.version += 1,
            |kv| kv.lease += 1,
        ];
        for edit in edits {
            let mut live = keys(0..3);
            edit(&mut live[1]);
            let (comparer, _) = compare_keys(&keys(0..3), &live);
            assert_eq!((comparer.equal_keys, comparer.different_keys), (2, 1));
            assert!(comparer.examples[0].starts_with("The key \"00001\" has another "));
            assert!(!comparer.examples[0].contains("secret"));
        }
    }

    #[test]
    fn large_values_are_read_a_few_at_a_time() {
        let mut large = keys(0..5);
        large.iter_mut().for_each(|kv| kv.value = vec![0; PAGE_BYTES / 2].into());
        let (comparer, requests) = compare_keys(&large, &large);
        assert_eq!((comparer.equal_keys, requests), (5, 3));
    }

    #[test]
    fn cluster_with_another_id_or_founding_or_fewer_revisions_is_not_compared() {
        let same = Observation { cluster_id: 1, founding_id: 5, ..cluster(9, 0) };
        let end =
            ending(chain(1, &[], &[]), 1, 9).end.map(|end| ChainEnd { cluster_id: 1, founding_id: 5, ..end });
        let check = |cluster| check_same_store(end, 9, &cluster);
        assert!(check(same).is_ok() && check(Observation { founding_id: 0, ..same }).is_ok());
        let other_cluster = check(Observation { cluster_id: 2, ..same });
        assert!(matches!(other_cluster, Err(Error::ComparedWithOtherCluster { recorded: 1, found: 2 })));
        for other in [Observation { founding_id: 6, ..same }, Observation { revision: 8, ..same }] {
            assert!(matches!(check(other), Err(Error::ComparedWithOtherStore { .. })), "{other:?}");
        }
    }
}
