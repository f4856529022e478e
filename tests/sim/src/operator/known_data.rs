//! Records what each founding's store must contain, and compares members and exported files with that record.

use std::collections::BTreeMap;

use engine::membership::FoundingId;
use engine::mvcc::hash::KvHash;
use engine::wire::KeyValue;
use storage::disk::pcg::Pcg;

/// The number of keys that the workload writes.
pub(crate) const KEY_COUNT: u8 = 12;

/// One put of the workload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Version {
    /// The only byte of the key.
    pub key: u8,
    /// The number of the put, which is unique in the run and determines the value.
    pub number: u64,
}

impl Version {
    pub(crate) fn value(self) -> Vec<u8> {
        self.number.to_le_bytes().repeat(1 + (self.number * 37 % 90) as usize)
    }

    /// Returns the put that wrote `kv`, or an error if no put has written such a value.
    pub(super) fn of(kv: &KeyValue<'_>) -> Result<Version, String> {
        let number = kv.value.first_chunk().map(|number| u64::from(u32::from_le_bytes(*number)));
        let version = kv.key.first().zip(number).map(|(&key, number)| Version { key, number });
        version
            .filter(|version| version.value() == kv.value)
            .ok_or_else(|| format!("no client has written {kv:?}"))
    }
}

/// The current version of every key of a store.
#[derive(Clone, Debug, Default)]
pub(crate) struct Contents {
    pub revision: i64,
    /// The versions by their revisions.
    pub versions: BTreeMap<i64, Version>,
}

/// The known part of the history of one founding.
#[derive(Clone, Debug, Default)]
pub(crate) struct KnownData {
    /// The revision of the store with which the founding began.
    first_revision: i64,
    /// The puts that were restored, acknowledged or served, by their revisions.
    versions: BTreeMap<i64, Version>,
    /// The hash that was first served at each applied index.
    hashes: BTreeMap<u64, KvHash>,
    /// The number of voters, once the founding has been seen healthy. It does not change within a founding.
    pub(super) voters: Option<usize>,
}

impl KnownData {
    /// Creates the known data of a founding that begins with `contents`.
    pub(super) fn starting_from(contents: &Contents) -> KnownData {
        let versions = contents.versions.clone();
        KnownData { first_revision: contents.revision, versions, ..KnownData::default() }
    }

    /// Returns the highest revision that a client has seen.
    pub(crate) fn last_revision(&self) -> i64 {
        self.versions.last_key_value().map_or(0, |(revision, _)| *revision).max(self.first_revision)
    }

    /// Records that a client has seen `version` at `revision`.
    pub(crate) fn record(&mut self, revision: i64, version: Version) -> Result<(), String> {
        match *self.versions.entry(revision).or_insert(version) {
            known if known == version => Ok(()),
            known => Err(format!("the data of its founding has {known:?} at {revision}, not {version:?}")),
        }
    }

    /// Checks the store of a member that serves clients at the applied index `index`, and records it.
    pub(super) fn observe(&mut self, index: u64, hash: KvHash, contents: &Contents) -> Result<(), String> {
        let known = *self.hashes.entry(index).or_insert(hash);
        if known != hash {
            return Err(format!("at the same applied index {index}, it has {hash:?} and another {known:?}"));
        }
        self.check(contents, contents.revision.max(self.first_revision))?;
        contents.versions.iter().try_for_each(|(revision, version)| self.record(*revision, *version))
    }

    /// Returns a copy without the puts of `keys`.
    pub(super) fn without(&self, keys: &[u8]) -> KnownData {
        let mut known = self.clone();
        known.versions.retain(|_, version| !keys.contains(&version.key));
        known
    }

    /// Returns a copy without the puts above `revision`.
    pub(super) fn up_to(&self, revision: i64) -> KnownData {
        let mut known = self.clone();
        known.versions.retain(|at, _| *at <= revision);
        known
    }

    /// Returns the first revision at which `history` has another put than the one that clients have seen.
    pub(super) fn first_contradiction(&self, history: &BTreeMap<i64, Version>) -> Option<i64> {
        history.iter().find(|(at, version)| self.is_replaced(**at, **version)).map(|(at, _)| *at)
    }

    fn is_replaced(&self, at: i64, version: Version) -> bool {
        self.versions.get(&at).is_some_and(|known| *known != version)
    }

    /// Returns the known puts that are current in `holder` and that `other` lacks. `history` has the puts of `other`.
    pub(super) fn missing_writes(
        &self,
        holder: &Contents,
        other: &Contents,
        history: &BTreeMap<i64, Version>,
    ) -> Vec<(i64, Version)> {
        let fork = self.first_contradiction(history).unwrap_or(i64::MAX);
        let is_missing = |(at, put): &(i64, Version)| {
            // A put that is proposed again after an election can get the same revision in both histories.
            let is_on_other_history = *at >= fork && history.get(at) != Some(put);
            is_on_other_history || !other.versions.range(at..).any(|(_, version)| version.key == put.key)
        };
        let known = holder.versions.iter().filter(|(at, put)| self.versions.get(at) == Some(put));
        known.map(|(at, put)| (*at, *put)).filter(is_missing).collect()
    }

    /// Checks that `contents` includes the effect of every known put up to `revision`, and contradicts none.
    pub(crate) fn check(&self, contents: &Contents, revision: i64) -> Result<(), String> {
        for (at, put) in self.versions.range(..=revision) {
            if !contents.versions.range(at..).any(|(_, version)| version.key == put.key) {
                return Err(format!("the data of its founding has {put:?} at {at}, unlike {contents:?}"));
            }
        }
        match contents.versions.iter().find(|(at, version)| self.is_replaced(**at, **version)) {
            Some((at, version)) => Err(format!("the data of its founding has no {version:?} at {at}")),
            None => Ok(()),
        }
    }
}

/// The known data of all foundings of a run.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownFoundings(BTreeMap<u64, KnownData>);

impl KnownFoundings {
    /// Returns a random founding of the run. There must be one.
    pub(super) fn pick(&self, rng: &mut Pcg) -> FoundingId {
        let id = self.0.keys().nth(rng.below(self.0.len() as u64) as usize);
        id.copied().and_then(FoundingId::decode).expect("the run has had a founding")
    }

    /// Returns the known data of `founding`. That of a founding that was not seen before begins with the data
    /// of its provisional form, or else with an empty store.
    pub(super) fn of(&mut self, founding: FoundingId) -> &mut KnownData {
        let [key, source] = [founding, founding.to_provisional()].map(|id| FoundingId::encode(Some(id)));
        if !self.0.contains_key(&key) {
            self.0.insert(key, self.0.get(&source).cloned().unwrap_or_default());
        }
        self.0.get_mut(&key).expect("the entry exists")
    }
}
