//! A reference model of the key-value store. Given the writes and their revisions, it computes the expected
//! contents at any revision.

use std::collections::BTreeMap;

use bytes::Bytes;

use kontiki_tests::harness::proto::mvccpb::KeyValue;

/// A put or delete of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key that is changed.
    pub key: Bytes,
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
}

/// The history of the store: a base state and the changes of every later revision.
#[derive(Clone, Debug, Default)]
pub struct Model {
    changes: BTreeMap<i64, Vec<Change>>,
    /// The state at `base_revision`, to which `changes` are applied.
    base: BTreeMap<Bytes, KeyValue>,
    base_revision: i64,
}

impl Model {
    /// Records the changes of the transaction that was applied at `revision`.
    pub fn record(&mut self, revision: i64, changes: Vec<Change>) -> Result<(), String> {
        if revision <= self.base_revision {
            return Err(format!(
                "a write got revision {revision}, which is not above {}",
                self.base_revision
            ));
        }
        if let Some(other) = self.changes.get(&revision) {
            return Err(format!("two writes got revision {revision}: {other:?} and {changes:?}"));
        }
        self.changes.insert(revision, changes);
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
    pub fn at(&self, revision: i64) -> BTreeMap<Bytes, KeyValue> {
        assert!(revision >= self.base_revision, "{revision} is below the base {}", self.base_revision);
        let mut state = self.base.clone();
        for (&revision, changes) in self.changes.range(..=revision) {
            changes.iter().for_each(|change| apply(&mut state, revision, change));
        }
        state
    }

    /// Makes `revision` the base and discards the history before it, as a compaction does.
    pub fn forget_below(&mut self, revision: i64) {
        self.base = self.at(revision);
        self.base_revision = revision;
        self.changes = self.changes.split_off(&(revision + 1));
    }
}

/// Applies `change` to `state` at `revision`.
pub fn apply(state: &mut BTreeMap<Bytes, KeyValue>, revision: i64, change: &Change) {
    let Some(value) = &change.value else {
        state.remove(&change.key);
        return;
    };
    let kv = state.entry(change.key.clone()).or_insert_with(|| KeyValue {
        key: change.key.clone(),
        create_revision: revision,
        ..KeyValue::default()
    });
    kv.value = value.clone();
    kv.mod_revision = revision;
    kv.version += 1;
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
        model.record(2, change("a", Some("1"))).unwrap();
        model.record(3, change("a", Some("2"))).unwrap();
        model.record(5, change("a", None)).unwrap();
        assert!(model.record(3, change("b", None)).is_err());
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
