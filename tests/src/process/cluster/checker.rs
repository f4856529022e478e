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

use bytes::Bytes;

use crate::harness::proto::mvccpb::event::EventType;
use crate::harness::proto::mvccpb::{Event, KeyValue};
use crate::process::model::{Change, apply};

use super::load::{Ask, Call, Told};

/// The watch events of each revision that changed a checked key.
pub type History = BTreeMap<i64, Vec<Event>>;

/// The linearizability checker, with the state that it carries from one round to the next.
#[derive(Clone, Debug)]
pub struct Past {
    /// The newest revision that has been verified.
    pub revision: i64,
    /// The key-value pairs at `revision`.
    state: BTreeMap<Bytes, KeyValue>,
    /// The indeterminate writes that have not appeared in the history so far.
    open: Vec<Call>,
}

impl Default for Past {
    fn default() -> Past {
        Past { revision: 1, state: BTreeMap::new(), open: Vec::new() }
    }
}

/// Counts of the calls that were verified.
#[derive(Clone, Copy, Debug, Default)]
pub struct Judged {
    /// The number of calls that got a response.
    pub answered: usize,
    /// The number of writes that got no response. A write that stays pending is counted in every round.
    pub unanswered: usize,
    /// The number of indeterminate writes that took effect.
    pub applied: usize,
}

impl std::ops::AddAssign for Judged {
    fn add_assign(&mut self, more: Judged) {
        self.answered += more.answered;
        self.unanswered += more.unanswered;
        self.applied += more.applied;
    }
}

impl Past {
    /// Returns the key-value pairs at the newest verified revision.
    pub fn state(&self) -> &BTreeMap<Bytes, KeyValue> {
        &self.state
    }

    /// Verifies `calls` against `history`, which covers the revisions after `self.revision` up to `newest`.
    ///
    /// `bulk_revisions` changed only keys outside the checked prefix, and therefore have no events.
    ///
    /// # Errors
    ///
    /// Returns a description of the first violation.
    pub fn judge(
        &mut self,
        history: &History,
        newest: i64,
        elsewhere: &BTreeSet<i64>,
        calls: &[Call],
    ) -> Result<Judged, String> {
        let first = self.revision;
        let mut calls: Vec<Call> = self.open.drain(..).chain(calls.iter().cloned()).collect();
        calls.sort_by_key(|call| call.begun);
        let is_write = |call: &&Call| call.told.is_none() && !call.ask.changes().is_empty();
        let mut judged = Judged {
            answered: calls.iter().filter(|call| call.told.is_some()).count(),
            unanswered: calls.iter().filter(is_write).count(),
            ..Judged::default()
        };

        let mut effects = self.replay(history, newest, elsewhere, &calls)?;
        for (at, call) in calls.iter().enumerate() {
            let Some(told) = &call.told else { continue };
            let wrote = told.succeeded && !call.ask.changes().is_empty();
            let found = effects.get(&at).copied();
            if wrote && found != Some(told.revision) || !wrote && found.is_some() {
                return Err(format!("{call:?} is in the history at {found:?}"));
            }
            // A serializable read from a lagging member may return a revision of an earlier round.
            let may_be_old = matches!(call.ask, Ask::Read { serializable: true, .. });
            if told.revision > newest || told.revision < first && !may_be_old {
                return Err(format!("{call:?} got a revision outside {first}..={newest}"));
            }
        }
        effects.retain(|at, _| calls[*at].told.is_none());
        judged.applied = effects.len();
        check_real_time(&calls, &effects)?;
        check_connections(&calls)?;
        let mut at = 0..;
        calls.retain(|call| {
            let at = at.next().expect("the range is unbounded");
            call.told.is_none() && !call.ask.changes().is_empty() && !effects.contains_key(&at)
        });
        self.open = calls;
        Ok(judged)
    }

    /// Replays the history, comparing each revision with the call that wrote it and each read with the state
    /// at its revision. Returns the revision of each write that took effect, by its index in `calls`.
    fn replay(
        &mut self,
        history: &History,
        newest: i64,
        elsewhere: &BTreeSet<i64>,
        calls: &[Call],
    ) -> Result<HashMap<usize, i64>, String> {
        let value = |call: &Call| call.ask.changes().first().and_then(|change| change.value.clone());
        let writers: HashMap<Bytes, usize> =
            calls.iter().enumerate().filter_map(|(at, call)| Some((value(call)?, at))).collect();
        let mut reads: BTreeMap<i64, Vec<&Call>> = BTreeMap::new();
        for call in calls {
            if let Some(told) = &call.told {
                reads.entry(told.revision).or_default().push(call);
            }
        }
        let mut effects = HashMap::new();
        check_reads(&self.state, reads.get(&self.revision))?;
        for revision in self.revision + 1..=newest {
            match history.get(&revision) {
                Some(events) => {
                    let put = events.iter().find_map(|event| event.kv.as_ref().filter(|kv| kv.version > 0));
                    let writer = put.and_then(|kv| writers.get(&kv.value)).copied();
                    let at =
                        writer.ok_or_else(|| format!("revision {revision} matches no call: {events:?}"))?;
                    if let Some(before) = effects.insert(at, revision) {
                        let call = &calls[at];
                        return Err(format!("{call:?} took effect at {before} and again at {revision}"));
                    }
                    self.follow(revision, events, &calls[at])?;
                }
                None if elsewhere.contains(&revision) => {}
                None => return Err(format!("revision {revision} has no events")),
            }
            self.revision = revision;
            check_reads(&self.state, reads.get(&revision))?;
        }
        Ok(effects)
    }

    /// Applies `call` to the state, and compares the resulting events with the stored `events`.
    fn follow(&mut self, revision: i64, events: &[Event], call: &Call) -> Result<(), String> {
        if let Ask::Swap(change, from) = &call.ask {
            let found = self.state.get(&change.key).map_or(0, |kv| kv.mod_revision);
            if found != *from {
                return Err(format!("{call:?} took effect at {revision}, but the mod revision was {found}"));
            }
        }
        let mut expected = Vec::new();
        for change in call.ask.changes() {
            let before = self.state.get(&change.key).cloned();
            apply(&mut self.state, revision, change);
            expected.extend(event(change, revision, before, &self.state));
        }
        let stored: Vec<Event> = events.to_vec();
        if stored != expected {
            return Err(format!("revision {revision} holds {stored:?}, but {call:?} implies {expected:?}"));
        }
        Ok(())
    }
}

/// Returns the watch event for `change`, given the state after it. Deleting a missing key produces no event.
fn event(
    change: &Change,
    revision: i64,
    before: Option<KeyValue>,
    state: &BTreeMap<Bytes, KeyValue>,
) -> Option<Event> {
    let (kind, kv) = match state.get(&change.key) {
        Some(kv) => (EventType::Put, kv.clone()),
        None => {
            before.as_ref()?;
            let gone = KeyValue { key: change.key.clone(), mod_revision: revision, ..KeyValue::default() };
            (EventType::Delete, gone)
        }
    };
    Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv: before })
}

/// Compares the results of `reads` with `state`, which is the state at the revision that they reported.
fn check_reads(state: &BTreeMap<Bytes, KeyValue>, reads: Option<&Vec<&Call>>) -> Result<(), String> {
    for call in reads.into_iter().flatten() {
        let Some(Told { kvs, succeeded, .. }) = &call.told else { continue };
        let expected: Vec<KeyValue> = match &call.ask {
            Ask::Read { key: None, .. } => state.values().cloned().collect(),
            Ask::Read { key: Some(key), .. } => state.get(key).cloned().into_iter().collect(),
            Ask::Swap(change, from) if !succeeded => {
                let found = state.get(&change.key).cloned();
                if found.as_ref().map_or(0, |kv| kv.mod_revision) == *from {
                    return Err(format!("{call:?} failed although the condition held"));
                }
                found.into_iter().collect()
            }
            Ask::Swap(..) | Ask::Write(_) => continue,
        };
        if *kvs != expected {
            return Err(format!("{call:?} should have read {expected:?}"));
        }
    }
    Ok(())
}

/// Checks real-time order: a call that started after another had ended must not have a lower revision, and
/// must have a higher one if it wrote.
///
/// `calls` must be sorted by start time. `effects` holds the revisions of the indeterminate writes that took
/// effect.
fn check_real_time(calls: &[Call], effects: &HashMap<usize, i64>) -> Result<(), String> {
    let mut ends: Vec<(u64, i64, usize)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        ends.extend(call.told.as_ref().map(|told| (call.ended, told.revision, at)));
    }
    ends.sort_unstable();
    let mut ends = ends.into_iter().peekable();
    // The highest revision returned before the current call started, and the index of the call that got it.
    let mut seen = (0, 0);
    for (at, call) in calls.iter().enumerate() {
        while let Some((_, revision, by)) = ends.next_if(|(ended, ..)| *ended < call.begun) {
            seen = seen.max((revision, by));
        }
        let (least, revision) = match (&call.ask, &call.told) {
            (Ask::Read { serializable: true, .. }, _) => continue,
            (Ask::Read { .. }, Some(told)) => (seen.0, told.revision),
            (_, Some(told)) => (seen.0 + i64::from(told.succeeded), told.revision),
            (_, None) => match effects.get(&at) {
                Some(revision) => (seen.0 + 1, *revision),
                None => continue,
            },
        };
        if revision < least {
            let before = &calls[seen.1];
            return Err(format!(
                "{call:?} has revision {revision}, but before it began {before:?} had ended"
            ));
        }
    }
    Ok(())
}

/// Checks that the revisions returned on each connection never decrease, even for serializable reads.
fn check_connections(calls: &[Call]) -> Result<(), String> {
    let mut newest: HashMap<u64, i64> = HashMap::new();
    for call in calls {
        let Some(told) = &call.told else { continue };
        let seen = newest.entry(call.connection).or_default();
        if told.revision < *seen {
            return Err(format!("{call:?} went back from revision {seen} on the same connection"));
        }
        *seen = told.revision;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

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

    fn call(times: (u64, u64), ask: Ask, told: Option<(i64, Vec<KeyValue>)>) -> Call {
        let told = told.map(|(revision, kvs)| Told { revision, succeeded: true, kvs });
        Call { client: 0, connection: times.0, begun: times.0, ended: times.1, ask, told }
    }

    fn read(times: (u64, u64), revision: i64, kvs: Vec<KeyValue>) -> Call {
        call(times, Ask::Read { key: Some(key()), serializable: false }, Some((revision, kvs)))
    }

    /// Verifies the two writes of [`history`] together with `more`. If `indeterminate` is set, the second
    /// write has no response.
    fn judge(unanswered: bool, more: Vec<Call>) -> Result<Judged, String> {
        let second = (!unanswered).then(|| (3, Vec::new()));
        let calls = [
            call((10, 20), Ask::Write(vec![put("1")]), Some((2, Vec::new()))),
            call((30, 40), Ask::Write(vec![put("2")]), second),
        ];
        let calls: Vec<Call> = calls.into_iter().chain(more).collect();
        Past::default().judge(&history(), 3, &BTreeSet::new(), &calls)
    }

    #[test]
    fn linearizable_calls_are_accepted() {
        for unanswered in [false, true] {
            let judged = judge(
                unanswered,
                vec![
                    read((15, 35), 3, vec![pair("2", 3, 2)]),
                    read((25, 35), 2, vec![pair("1", 2, 1)]),
                    read((5, 12), 1, vec![]),
                ],
            );
            assert_eq!(judged.unwrap().applied, usize::from(unanswered));
        }
    }

    #[test]
    fn each_kind_of_violation_is_detected() {
        let check = |unanswered: bool, call: Call, expected: &str| {
            let found = judge(unanswered, vec![call]).unwrap_err();
            assert!(found.contains(expected), "{found}");
        };
        let swap = |from, revision, succeeded| {
            let told = Told { revision, succeeded, kvs: vec![pair("2", 3, 2)] };
            Call { told: Some(told), ..call((50, 60), Ask::Swap(put("3"), from), None) }
        };
        check(false, read((50, 60), 2, vec![pair("1", 2, 1)]), "before it began");
        check(false, read((50, 60), 3, vec![pair("1", 2, 1)]), "should have read");
        check(false, read((50, 60), 4, vec![pair("2", 3, 2)]), "outside");
        check(true, call((50, 60), Ask::Write(vec![put("3")]), Some((4, vec![]))), "in the history at None");
        check(false, swap(3, 3, false), "the condition held");
        check(false, swap(3, 4, true), "in the history at None");
        // An indeterminate write cannot take effect before it started.
        check(true, read((21, 25), 3, vec![pair("2", 3, 2)]), "before it began");
    }

    #[test]
    fn history_with_a_gap_or_an_unknown_write_is_rejected() {
        let calls = [call((10, 20), Ask::Write(vec![put("1")]), Some((2, Vec::new())))];
        let judge = |history, newest| Past::default().judge(&history, newest, &BTreeSet::new(), &calls);
        assert!(judge(history(), 3).unwrap_err().contains("matches no call"));
        assert!(judge(history().split_off(&3), 3).unwrap_err().contains("no events"));
    }

    #[test]
    fn indeterminate_write_may_take_effect_in_a_later_round() {
        let mut past = Past::default();
        let calls = [
            call((10, 20), Ask::Write(vec![put("1")]), Some((2, Vec::new()))),
            call((30, 40), Ask::Write(vec![put("2")]), None),
        ];
        let early = history().into_iter().take(1).collect();
        assert_eq!(past.judge(&early, 2, &BTreeSet::new(), &calls).unwrap().applied, 0);
        let late = history().split_off(&3);
        assert_eq!(past.judge(&late, 3, &BTreeSet::new(), &[]).unwrap().applied, 1);
        assert_eq!(past.state()[&key()], pair("2", 3, 2));
    }
}
