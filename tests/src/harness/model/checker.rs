//! Checks linearizability without a search, by using the revision that every response carries.
//!
//! The history stored by the members defines the order of writes. The checker verifies that:
//!
//! - each revision was written by exactly one call and holds that call's changes;
//! - each acknowledged write is in the history at the revision that its response reported;
//! - each read returned exactly the state at its revision;
//! - a call that started after another had ended has a revision that is not lower, and is higher if it wrote.
//!
//! A write without a response is *indeterminate*. It may take effect at most once, at any time after it
//! started, even in a later round. The history shows whether it did.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;

use super::{State, apply};
use crate::harness::client::{Client, expect_ok};
use crate::harness::cluster::Cluster;
use crate::harness::proto::mvccpb::{Event, KeyValue};
use crate::harness::watcher::{History, Watcher};
use crate::harness::workload::{Call, Operation, Outcome};

/// The linearizability checker, with the state that it carries from one round to the next.
#[derive(Clone, Debug)]
pub struct Checker {
    /// The newest revision that has been verified.
    revision: i64,
    /// The key-value pairs at `revision`.
    state: State,
    /// The indeterminate writes that have not appeared in the history so far.
    pending: Vec<Call>,
}

impl Default for Checker {
    fn default() -> Checker {
        Checker { revision: 1, state: BTreeMap::new(), pending: Vec::new() }
    }
}

impl Checker {
    /// Returns the newest revision that has been verified.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    /// Returns the key-value pairs at the newest verified revision.
    pub fn state(&self) -> &State {
        &self.state
    }

    /// Verifies one round of `calls` on a cluster, and returns the history of that round.
    ///
    /// The round covers the revisions after [`Checker::revision`] up to `newest`. All members must have the
    /// same history and hash, the `watchers` must have received exactly that history, and the calls must be
    /// linearizable. `bulk_revisions` changed only keys outside the workload, and therefore have no events.
    ///
    /// # Errors
    ///
    /// Fails if any of these does not hold, or if a member does not reach `newest`.
    pub fn verify_round(
        &mut self,
        cluster: &Cluster,
        watchers: Vec<Watcher>,
        calls: &[Call],
        newest: i64,
        bulk_revisions: &BTreeSet<i64>,
    ) -> Result<History> {
        cluster.wait_applied(newest)?;
        let members = cluster.clients();
        let read_history =
            |index| Watcher::resuming(&members[index..=index], 0, self.revision).history(newest);
        let (history, mut hashes) = (read_history(cluster.wait_leader()?)?, Vec::new());
        for (index, &member) in members.iter().enumerate() {
            compare(&read_history(index)?, &history)
                .with_context(|| format!("the history of member {index} differs from the leader's"))?;
            let hash = expect_ok(Client::open(member)?.hash_kv(newest))?;
            hashes.push((hash.hash, hash.compact_revision, hash.hash_revision));
        }
        ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes differ at {newest}: {hashes:?}");
        for (index, watcher) in watchers.into_iter().enumerate() {
            compare(&watcher.history(newest)?, &history)
                .with_context(|| format!("the events of watcher {index} differ from the history"))?;
        }
        self.verify(&history, newest, bulk_revisions, calls)?;
        Ok(history)
    }

    /// Verifies `calls` against `history`. Returns the number of indeterminate writes that took effect.
    fn verify(
        &mut self,
        history: &History,
        newest: i64,
        bulk_revisions: &BTreeSet<i64>,
        calls: &[Call],
    ) -> Result<usize> {
        let first = self.revision;
        let mut calls: Vec<Call> = self.pending.drain(..).chain(calls.iter().cloned()).collect();
        calls.sort_by_key(|call| call.started);
        let mut effects = self.replay(history, newest, bulk_revisions, &calls)?;
        for (index, call) in calls.iter().enumerate() {
            let Some(outcome) = &call.outcome else { continue };
            let found = effects.get(&index).copied();
            ensure!(found == call.written_revision(), "{call:?} is in the history at {found:?}");
            // A serializable read from a lagging member may return a revision of an earlier round.
            let may_be_old = matches!(call.operation, Operation::Read { serializable: true, .. });
            if outcome.revision > newest || outcome.revision < first && !may_be_old {
                bail!("{call:?} got a revision outside {first}..={newest}");
            }
        }
        effects.retain(|index, _| calls[*index].outcome.is_none());
        check_real_time(&calls, &effects)?;
        check_connections(&calls)?;
        let mut index = 0..;
        calls.retain(|call| {
            let index = index.next().expect("the range is unbounded");
            call.outcome.is_none() && !call.operation.changes().is_empty() && !effects.contains_key(&index)
        });
        self.pending = calls;
        Ok(effects.len())
    }

    /// Replays the history, comparing each revision with the call that wrote it and each read with the state
    /// at its revision. Returns the revision of each write that took effect, by its index in `calls`.
    fn replay(
        &mut self,
        history: &History,
        newest: i64,
        bulk_revisions: &BTreeSet<i64>,
        calls: &[Call],
    ) -> Result<HashMap<usize, i64>> {
        let value = |call: &Call| call.operation.changes().first().and_then(|change| change.value.clone());
        let writers: HashMap<Bytes, usize> =
            calls.iter().enumerate().filter_map(|(index, call)| Some((value(call)?, index))).collect();
        let mut reads: BTreeMap<i64, Vec<&Call>> = BTreeMap::new();
        for call in calls {
            if let Some(outcome) = &call.outcome {
                reads.entry(outcome.revision).or_default().push(call);
            }
        }
        let mut effects = HashMap::new();
        check_reads(&self.state, reads.get(&self.revision))?;
        for revision in self.revision + 1..=newest {
            match history.get(&revision) {
                Some(events) => {
                    let put = events.iter().find_map(|event| event.kv.as_ref().filter(|kv| kv.version > 0));
                    let writer = put.and_then(|kv| writers.get(&kv.value)).copied();
                    let index =
                        writer.with_context(|| format!("revision {revision} matches no call: {events:?}"))?;
                    if let Some(before) = effects.insert(index, revision) {
                        let call = &calls[index];
                        bail!("{call:?} took effect at {before} and again at {revision}");
                    }
                    self.apply_call(revision, events, &calls[index])?;
                }
                None if bulk_revisions.contains(&revision) => {}
                None => bail!("revision {revision} has no events"),
            }
            self.revision = revision;
            check_reads(&self.state, reads.get(&revision))?;
        }
        Ok(effects)
    }

    /// Applies `call` to the state, and compares the resulting events with the stored `events`.
    fn apply_call(&mut self, revision: i64, events: &[Event], call: &Call) -> Result<()> {
        if let Operation::CompareAndSwap(change, from) = &call.operation {
            let found = self.state.get(&change.key).map_or(0, |kv| kv.mod_revision);
            if found != *from {
                bail!("{call:?} took effect at {revision}, but the mod revision was {found}");
            }
        }
        let changes = call.operation.changes().iter();
        let expected: Vec<Event> =
            changes.filter_map(|change| apply(&mut self.state, revision, change)).collect();
        ensure!(
            events == expected,
            "revision {revision} holds {events:?}, but {call:?} implies {expected:?}"
        );
        Ok(())
    }
}

/// Fails with the first revision at which two histories differ.
fn compare(found: &History, expected: &History) -> Result<()> {
    for revision in found.keys().chain(expected.keys()).collect::<BTreeSet<_>>() {
        let (found, expected) = (found.get(revision), expected.get(revision));
        ensure!(found == expected, "revision {revision} is {found:?}, should be {expected:?}");
    }
    Ok(())
}

/// Compares the results of `reads` with `state`, which is the state at the revision that they reported.
fn check_reads(state: &State, reads: Option<&Vec<&Call>>) -> Result<()> {
    for call in reads.into_iter().flatten() {
        let Some(Outcome { kvs, succeeded, .. }) = &call.outcome else { continue };
        let expected: Vec<KeyValue> = match &call.operation {
            Operation::Read { key: None, .. } => state.values().cloned().collect(),
            Operation::Read { key: Some(key), .. } => state.get(key).cloned().into_iter().collect(),
            Operation::CompareAndSwap(change, from) if !succeeded => {
                let found = state.get(&change.key).cloned();
                if found.as_ref().map_or(0, |kv| kv.mod_revision) == *from {
                    bail!("{call:?} failed although the condition held");
                }
                found.into_iter().collect()
            }
            _ => continue,
        };
        if *kvs != expected {
            bail!("{call:?} should have read {expected:?}");
        }
    }
    Ok(())
}

/// Checks real-time order: a call that started after another had ended must not have a lower revision, and
/// must have a higher one if it wrote.
///
/// `calls` must be sorted by start time. `effects` holds the revisions of the indeterminate writes that took
/// effect.
fn check_real_time(calls: &[Call], effects: &HashMap<usize, i64>) -> Result<()> {
    let mut ends: Vec<(u64, i64, usize)> = Vec::new();
    for (index, call) in calls.iter().enumerate() {
        ends.extend(call.outcome.as_ref().map(|outcome| (call.ended, outcome.revision, index)));
    }
    ends.sort_unstable();
    let mut ends = ends.into_iter().peekable();
    // The highest revision returned before the current call started, and the index of the call that got it.
    let mut seen = (0, 0);
    for (index, call) in calls.iter().enumerate() {
        while let Some((_, revision, by)) = ends.next_if(|(ended, ..)| *ended < call.started) {
            seen = seen.max((revision, by));
        }
        let (min_revision, revision) = match (&call.operation, &call.outcome) {
            (Operation::Read { serializable: true, .. }, _) => continue,
            (Operation::Read { .. }, Some(outcome)) => (seen.0, outcome.revision),
            (_, Some(outcome)) => (seen.0 + i64::from(outcome.succeeded), outcome.revision),
            (_, None) => match effects.get(&index) {
                Some(revision) => (seen.0 + 1, *revision),
                None => continue,
            },
        };
        if revision < min_revision {
            let before = &calls[seen.1];
            bail!("{call:?} has revision {revision}, but before it began {before:?} had ended");
        }
    }
    Ok(())
}

/// Checks that the revisions returned on each connection never decrease, even for serializable reads.
fn check_connections(calls: &[Call]) -> Result<()> {
    let mut newest: HashMap<u64, i64> = HashMap::new();
    for call in calls {
        let Some(outcome) = &call.outcome else { continue };
        let seen = newest.entry(call.connection).or_default();
        if outcome.revision < *seen {
            bail!("{call:?} went back from revision {seen} on the same connection");
        }
        *seen = outcome.revision;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::workload::Change;

    fn key() -> Bytes {
        Bytes::from_static(b"a")
    }

    fn put(value: &'static str) -> Change {
        Change { key: key(), value: Some(value.into()) }
    }

    fn pair(value: &'static str, revision: i64, version: i64) -> KeyValue {
        let (key, value) = (key(), value.into());
        KeyValue { key, value, create_revision: 2, mod_revision: revision, version, lease: 0 }
    }

    /// Returns a history that writes "1" at revision 2 and "2" at revision 3.
    fn history() -> History {
        let event = |kv: KeyValue, prev_kv| Event { kv: Some(kv), prev_kv, ..Event::default() };
        let (one, two) = (pair("1", 2, 1), pair("2", 3, 2));
        BTreeMap::from([(2, vec![event(one.clone(), None)]), (3, vec![event(two, Some(one))])])
    }

    fn call(times: (u64, u64), operation: Operation, outcome: Option<(i64, Vec<KeyValue>)>) -> Call {
        let outcome = outcome.map(|(revision, kvs)| Outcome { revision, succeeded: true, kvs });
        Call { client: 0, connection: times.0, started: times.0, ended: times.1, operation, outcome }
    }

    fn read(times: (u64, u64), revision: i64, kvs: Vec<KeyValue>) -> Call {
        call(times, Operation::Read { key: Some(key()), serializable: false }, Some((revision, kvs)))
    }

    /// Verifies the two writes of [`history`] together with `more`. If `indeterminate` is set, the second
    /// write has no response.
    fn verify(indeterminate: bool, more: Vec<Call>) -> Result<usize> {
        let second = (!indeterminate).then(|| (3, Vec::new()));
        let calls = [
            call((10, 20), Operation::Write(vec![put("1")]), Some((2, Vec::new()))),
            call((30, 40), Operation::Write(vec![put("2")]), second),
        ];
        let calls: Vec<Call> = calls.into_iter().chain(more).collect();
        Checker::default().verify(&history(), 3, &BTreeSet::new(), &calls)
    }

    #[test]
    fn linearizable_calls_are_accepted() {
        for indeterminate in [false, true] {
            let applied = verify(
                indeterminate,
                vec![
                    read((15, 35), 3, vec![pair("2", 3, 2)]),
                    read((25, 35), 2, vec![pair("1", 2, 1)]),
                    read((5, 12), 1, vec![]),
                ],
            );
            assert_eq!(applied.unwrap(), usize::from(indeterminate));
        }
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let check = |indeterminate: bool, call: Call, expected: &str| {
            let found = verify(indeterminate, vec![call]).unwrap_err().to_string();
            assert!(found.contains(expected), "{found}");
        };
        let swap = |from, revision, succeeded| {
            let outcome = Outcome { revision, succeeded, kvs: vec![pair("2", 3, 2)] };
            Call { outcome: Some(outcome), ..call((50, 60), Operation::CompareAndSwap(put("3"), from), None) }
        };
        check(false, read((50, 60), 2, vec![pair("1", 2, 1)]), "before it began");
        check(false, read((50, 60), 3, vec![pair("1", 2, 1)]), "should have read");
        check(false, read((50, 60), 4, vec![pair("2", 3, 2)]), "outside");
        check(
            true,
            call((50, 60), Operation::Write(vec![put("3")]), Some((4, vec![]))),
            "in the history at None",
        );
        check(false, swap(3, 3, false), "the condition held");
        check(false, swap(3, 4, true), "in the history at None");
        // An indeterminate write cannot take effect before it started.
        check(true, read((21, 25), 3, vec![pair("2", 3, 2)]), "before it began");
    }

    #[test]
    fn history_with_a_gap_or_an_unknown_write_is_rejected() {
        let calls = [call((10, 20), Operation::Write(vec![put("1")]), Some((2, Vec::new())))];
        let verify = |history, newest| Checker::default().verify(&history, newest, &BTreeSet::new(), &calls);
        assert!(verify(history(), 3).unwrap_err().to_string().contains("matches no call"));
        assert!(verify(history().split_off(&3), 3).unwrap_err().to_string().contains("no events"));
    }

    #[test]
    fn indeterminate_write_may_take_effect_in_a_later_round() {
        let mut checker = Checker::default();
        let calls = [
            call((10, 20), Operation::Write(vec![put("1")]), Some((2, Vec::new()))),
            call((30, 40), Operation::Write(vec![put("2")]), None),
        ];
        let early = history().into_iter().take(1).collect();
        assert_eq!(checker.verify(&early, 2, &BTreeSet::new(), &calls).unwrap(), 0);
        let late = history().split_off(&3);
        assert_eq!(checker.verify(&late, 3, &BTreeSet::new(), &[]).unwrap(), 1);
        assert_eq!(checker.state()[&key()], pair("2", 3, 2));
    }
}
