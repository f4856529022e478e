//! Whether what clients were told can have happened: linearizability without a search, because every answer carries a
//! revision.
//!
//! The stored history gives the order. Each of its revisions must be one call's, whose bytes it holds; every answered call
//! must be in it, at the revision that was told; every read must show exactly the state of its revision; and who began
//! after another had ended must be later, or at least not earlier. What became of calls without an answer is read from
//! the history too: they may take effect once, at any time after they began.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;

use crate::harness::proto::mvccpb::event::EventType;
use crate::harness::proto::mvccpb::{Event, KeyValue};
use crate::process::model::{Change, apply};

use super::load::{Ask, Call, Told};

/// All events of each revision that has some.
pub type History = BTreeMap<i64, Vec<Event>>;

/// What earlier rounds have left.
#[derive(Clone, Debug)]
pub struct Past {
    /// Newest revision that was judged.
    pub revision: i64,
    state: BTreeMap<Bytes, KeyValue>,
    /// Writes without an answer that were not in the history yet.
    open: Vec<Call>,
}

impl Default for Past {
    fn default() -> Past {
        Past { revision: 1, state: BTreeMap::new(), open: Vec::new() }
    }
}

/// How much was judged.
#[derive(Clone, Copy, Debug, Default)]
pub struct Judged {
    /// Calls with an answer.
    pub answered: usize,
    /// Writes without one.
    pub unanswered: usize,
    /// Those of them that took effect.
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
    /// All pairs at its revision.
    pub fn state(&self) -> &BTreeMap<Bytes, KeyValue> {
        &self.state
    }

    /// Judges `calls` by `history`, which goes from the revision after the past's to `newest`. Revisions in `elsewhere` are
    /// of keys that are not judged. Errors: a sentence that says what cannot have happened.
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
            // A member that was away may know less than the past, to those who do not ask for the newest.
            let may_be_old = matches!(call.ask, Ask::Read { serializable: true, .. });
            if told.revision > newest || told.revision < first && !may_be_old {
                return Err(format!("{call:?} was told a revision outside {first}..={newest}"));
            }
        }
        effects.retain(|at, _| calls[*at].told.is_none());
        judged.applied = effects.len();
        check_real_time(&calls, &effects)?;
        check_connections(&calls)?;
        let mut at = 0..;
        calls.retain(|call| {
            let at = at.next().expect("endless");
            call.told.is_none() && !call.ask.changes().is_empty() && !effects.contains_key(&at)
        });
        self.open = calls;
        Ok(judged)
    }

    /// Goes through the history revision by revision, compares every event with the call that made it and every read with
    /// the state; gives the revision of each call that took effect.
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
                    let at = writer
                        .ok_or_else(|| format!("revision {revision} was written by nobody: {events:?}"))?;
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

    /// Carries out `call` and compares what that gives with what was stored.
    fn follow(&mut self, revision: i64, events: &[Event], call: &Call) -> Result<(), String> {
        if let Ask::Swap(change, from) = &call.ask {
            let found = self.state.get(&change.key).map_or(0, |kv| kv.mod_revision);
            if found != *from {
                return Err(format!("{call:?} took effect at {revision}, where the key was of {found}"));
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
            return Err(format!("revision {revision} holds {stored:?}, should be {expected:?} of {call:?}"));
        }
        Ok(())
    }
}

/// What a watcher is told of a change; nothing of a deletion of what is not there.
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

/// Compares what was read with `state`, which is that of the revision that was told.
fn check_reads(state: &BTreeMap<Bytes, KeyValue>, reads: Option<&Vec<&Call>>) -> Result<(), String> {
    for call in reads.into_iter().flatten() {
        let Some(Told { kvs, succeeded, .. }) = &call.told else { continue };
        let expected: Vec<KeyValue> = match &call.ask {
            Ask::Read { key: None, .. } => state.values().cloned().collect(),
            Ask::Read { key: Some(key), .. } => state.get(key).cloned().into_iter().collect(),
            Ask::Swap(change, from) if !succeeded => {
                let found = state.get(&change.key).cloned();
                if found.as_ref().map_or(0, |kv| kv.mod_revision) == *from {
                    return Err(format!("{call:?} was refused, and the condition held"));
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

/// Who began after another had ended is not earlier, and later if it wrote. `calls` are in the order of their beginning;
/// `effects` has the revisions of writes without an answer.
fn check_real_time(calls: &[Call], effects: &HashMap<usize, i64>) -> Result<(), String> {
    let mut ends: Vec<(u64, i64, usize)> = Vec::new();
    for (at, call) in calls.iter().enumerate() {
        ends.extend(call.told.as_ref().map(|told| (call.ended, told.revision, at)));
    }
    ends.sort_unstable();
    let mut ends = ends.into_iter().peekable();
    // The newest revision that was told before now, and to whom.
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

/// What one process tells one client never goes back.
fn check_connections(calls: &[Call]) -> Result<(), String> {
    let mut newest: HashMap<u64, i64> = HashMap::new();
    for call in calls {
        let Some(told) = &call.told else { continue };
        let seen = newest.entry(call.connection).or_default();
        if told.revision < *seen {
            return Err(format!("{call:?} was told less than revision {seen}, which this connection knew"));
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

    /// "1" at revision 2, "2" at 3.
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

    /// The two writes, the second without an answer if `unanswered`, and `more`.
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
    fn what_can_have_happened_passes() {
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
    fn what_cannot_is_found() {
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
        // The write without an answer cannot have come before it was asked for.
        check(true, read((21, 25), 3, vec![pair("2", 3, 2)]), "before it began");
    }

    #[test]
    fn a_history_must_be_whole_and_written_by_calls() {
        let calls = [call((10, 20), Ask::Write(vec![put("1")]), Some((2, Vec::new())))];
        let judge = |history, newest| Past::default().judge(&history, newest, &BTreeSet::new(), &calls);
        assert!(judge(history(), 3).unwrap_err().contains("written by nobody"));
        assert!(judge(history().split_off(&3), 3).unwrap_err().contains("no events"));
    }

    #[test]
    fn a_write_without_an_answer_may_come_rounds_later() {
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
