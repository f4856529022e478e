//! A reference model of the key-value store, against which the calls of a [workload](super::workload) are
//! verified.
//!
//! Given the writes and their revisions, a [`Model`] computes the contents at any revision and compares them
//! with a server's. The [`Checker`] uses it to verify that the reads and writes of a cluster are
//! linearizable.

mod checker;

use std::collections::BTreeMap;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;

use crate::harness::client::{Client, expect_ok};
use crate::harness::proto::etcdserverpb as pb;
use crate::harness::proto::mvccpb::event::EventType;
use crate::harness::proto::mvccpb::{Event, KeyValue};
use crate::harness::requests::{get, range};
use crate::harness::workload::{Call, Change, INSERTED_PREFIX, all_keys};

pub use checker::Checker;

const OUT_OF_RANGE: i32 = 11;

/// The key-value pairs at one revision.
pub type State = BTreeMap<Bytes, KeyValue>;

/// The history of the store: a base state and the changes of every later revision.
#[derive(Clone, Debug, Default)]
pub struct Model {
    changes: BTreeMap<i64, Vec<Change>>,
    /// The state at `base_revision`, to which `changes` are applied.
    base: State,
    base_revision: i64,
}

impl Model {
    /// Records the changes of the transaction that was applied at `revision`.
    fn record(&mut self, revision: i64, changes: &[Change]) -> Result<()> {
        let base = self.base_revision;
        ensure!(revision > base, "a write got revision {revision}, which is not above {base}");
        if let Some(other) = self.changes.insert(revision, changes.to_vec()) {
            bail!("two writes got revision {revision}: {other:?} and {changes:?}");
        }
        Ok(())
    }

    /// Records the writes of a server that was never interrupted.
    ///
    /// # Errors
    ///
    /// Fails if a call is not an acknowledged write, or if its revision belongs to another one.
    pub fn record_acknowledged(&mut self, calls: &[Call]) -> Result<()> {
        calls.iter().try_for_each(|call| {
            let revision = call.written_revision();
            let revision = revision.with_context(|| format!("{call:?} failed on a running server"))?;
            self.record(revision, call.operation.changes())
        })
    }

    /// Records the writes of a server that has been restarted: the acknowledged ones, and the others that
    /// `client` finds in the store.
    ///
    /// A write without a response is found by its first value, so no later call may have overwritten that.
    ///
    /// # Errors
    ///
    /// Fails if a read fails, or if two writes have the same revision.
    pub fn record_after_restart(&mut self, calls: &[Call], client: &mut Client) -> Result<()> {
        for call in calls {
            let changes = call.operation.changes();
            let mut revision = call.written_revision();
            if let (None, Some(first)) = (&call.outcome, changes.first()) {
                let found = expect_ok(client.range(&get(first.key.clone())))?.kvs.pop();
                revision =
                    found.filter(|kv| Some(&kv.value) == first.value.as_ref()).map(|kv| kv.mod_revision);
            }
            revision.map_or(Ok(()), |revision| self.record(revision, changes))?;
        }
        Ok(())
    }

    /// Returns the revisions above the base, up to and including `current`, that have no recorded write.
    pub fn gaps(&self, current: i64) -> Vec<i64> {
        (self.base_revision.max(1) + 1..=current)
            .filter(|revision| !self.changes.contains_key(revision))
            .collect()
    }

    /// Returns the newest recorded revision, or 1 for an empty store.
    pub fn newest(&self) -> i64 {
        self.changes.keys().next_back().copied().unwrap_or(self.base_revision.max(1))
    }

    /// Returns all keys that exist at `revision`.
    ///
    /// # Panics
    ///
    /// Panics if `revision` is below the base revision.
    pub fn at(&self, revision: i64) -> State {
        assert!(revision >= self.base_revision, "{revision} is below the base {}", self.base_revision);
        let mut state = self.base.clone();
        for (&revision, changes) in self.changes.range(..=revision) {
            for change in changes {
                apply(&mut state, revision, change);
            }
        }
        state
    }

    /// Checks that the keys of the workload at `revision` are those of the model.
    ///
    /// # Errors
    ///
    /// Fails if they differ or cannot be read.
    pub fn verify(&self, client: &mut Client, revision: i64) -> Result<()> {
        let found = expect_ok(client.range(&pb::RangeRequest { revision, ..all_keys() }));
        let found = found.with_context(|| format!("cannot read revision {revision}"))?.kvs;
        let expected: Vec<KeyValue> = self.at(revision).into_values().collect();
        let at = found.iter().zip(&expected).take_while(|(found, expected)| found == expected).count();
        ensure!(
            found == expected,
            "pair {at} of revision {revision} is {:?}, expected {:?} ({} pairs, expected {})",
            found.get(at),
            expected.get(at),
            found.len(),
            expected.len()
        );
        Ok(())
    }

    /// Makes `revision` the base and discards the history before it, as a compaction does.
    pub fn forget_below(&mut self, revision: i64) {
        self.base = self.at(revision);
        self.base_revision = revision;
        self.changes = self.changes.split_off(&(revision + 1));
    }
}

/// Checks that the revision before a compaction at `compacted` cannot be read.
///
/// # Errors
///
/// Fails unless the server rejects the read as out of range.
pub fn verify_compacted(client: &mut Client, compacted: i64) -> Result<()> {
    let response = client.range(&pb::RangeRequest { revision: compacted - 1, ..all_keys() })?;
    let is_rejected = response.is_err_and(|status| status.code == OUT_OF_RANGE);
    ensure!(is_rejected, "revision {} is readable after a compaction at {compacted}", compacted - 1);
    Ok(())
}

/// Checks that the store holds every acknowledged [insert](super::workload::Kind::Insert) among `calls`.
/// Unlike [`Model::verify`], this also works for a mix with operations that the model does not predict.
///
/// # Errors
///
/// Fails if a key is missing, or if the keys cannot be read.
pub fn verify_inserted(client: &mut Client, calls: &[Call]) -> Result<()> {
    let stored = expect_ok(client.range(&range(INSERTED_PREFIX, INSERTED_PREFIX.replace('/', "0"))))?.kvs;
    let acknowledged = calls.iter().filter(|call| call.written_revision().is_some());
    let lost: Vec<&Bytes> = acknowledged
        .map(|call| &call.operation.changes()[0].key)
        .filter(|key| key.starts_with(INSERTED_PREFIX.as_bytes()))
        .filter(|key| stored.binary_search_by(|kv| kv.key.cmp(key)).is_err())
        .collect();
    ensure!(lost.is_empty(), "acknowledged writes are missing: {lost:?}");
    Ok(())
}

/// Applies `change` to `state` at `revision`, and returns its watch event. Deleting a missing key has none.
fn apply(state: &mut State, revision: i64, change: &Change) -> Option<Event> {
    let mut kv = KeyValue { key: change.key.clone(), mod_revision: revision, ..KeyValue::default() };
    let Some(value) = &change.value else {
        let before = state.remove(&change.key)?;
        return Some(Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: Some(before) });
    };
    let before = state.get(&change.key);
    kv.create_revision = before.map_or(revision, |before| before.create_revision);
    kv.version = before.map_or(1, |before| before.version + 1);
    kv.value = value.clone();
    let prev_kv = state.insert(change.key.clone(), kv.clone());
    Some(Event { r#type: EventType::Put as i32, kv: Some(kv), prev_kv })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(key: &'static str, value: Option<&'static str>) -> Vec<Change> {
        vec![Change { key: key.into(), value: value.map(Bytes::from) }]
    }

    #[test]
    fn model_reproduces_each_revision_and_reports_gaps() {
        let mut model = Model::default();
        model.record(2, &change("a", Some("1"))).unwrap();
        model.record(3, &change("a", Some("2"))).unwrap();
        model.record(5, &change("a", None)).unwrap();
        assert!(model.clone().record(3, &change("b", None)).is_err());
        assert_eq!(model.gaps(6), [4, 6]);
        let three = model.at(3);
        let kv = &three[b"a".as_slice()];
        assert_eq!((kv.create_revision, kv.mod_revision, kv.version, &kv.value[..]), (2, 3, 2, &b"2"[..]));
        model.forget_below(3);
        assert_eq!(model.at(3), three);
        assert!(model.at(5).is_empty());
        assert_eq!(model.gaps(5), [4]);
    }
}
