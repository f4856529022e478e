//! Tests the checker against an exhaustive linearizability search on small histories.
//!
//! The checker never searches, because it takes the order of calls from their revisions. The `search`
//! function here tries every order instead (Wing and Gong's algorithm, as in Porcupine), and treats the
//! revision as an ordinary counter in the store.
//!
//! Histories are generated from a correct store, and two thirds of them then get one random mutation. A
//! mutation does not always make a history invalid, so the test only requires that both algorithms give the
//! same verdict.

use std::collections::BTreeMap;

use bytes::Bytes;
use engine::request::CompareResult;
use sim::call::{Compare, CompareTarget, Keys, Kv, Op, Range, Reply, Request, Txn};
use sim::checker::Checker;
use sim::dump::Dump;
use sim::model::Change;
use storage::disk::pcg::Pcg;

const HISTORIES: u64 = 20_000;
const CALLS_MAX: u64 = 8;
const CLIENTS: u64 = 4;

/// A sequential store with two keys. It is independent of the simulator's model.
#[derive(Clone, Debug, Default)]
struct Store {
    kvs: BTreeMap<Bytes, Kv>,
    /// The changes of each revision, starting with revision 2.
    changes: Vec<Vec<Change>>,
}

impl Store {
    fn revision(&self) -> i64 {
        1 + self.changes.len() as i64
    }

    fn execute(&mut self, request: &Request) -> Reply {
        let Request::Op(op) = request else { unreachable!("this test never generates {request:?}") };
        let Op::Txn(txn) = op else { return self.op(op) };
        let succeeded = txn.compare.iter().all(|compare| {
            let created = self.kvs.get(&compare.keys.key).map_or(0, |kv| kv.created);
            compare.target == CompareTarget::Create(created)
        });
        let branch = if succeeded { &txn.success } else { &txn.failure };
        let reply = self.op(&branch[0]);
        Reply::Txn { revision: self.revision(), succeeded, ops: vec![reply] }
    }

    fn op(&mut self, op: &Op) -> Reply {
        match op {
            Op::Put { key, value, prev_kv, .. } => {
                let before = self.kvs.get(key).cloned();
                let modified = self.revision() + 1;
                let (created, version) = before.as_ref().map_or((modified, 0), |kv| (kv.created, kv.version));
                let (key, value) = (key.clone(), value.clone());
                let kv = Kv { key: key.clone(), value, created, modified, version: version + 1, lease: 0 };
                self.kvs.insert(key.clone(), kv.clone());
                self.changes.push(vec![Change { key, kv: Some(kv) }]);
                Reply::Put { revision: modified, prev: before.filter(|_| *prev_kv) }
            }
            Op::Delete { keys, prev_kv } => {
                let found = self.kvs.remove(&keys.key);
                let deletions = found.iter().map(|kv| Change { key: kv.key.clone(), kv: None });
                let deletions: Vec<Change> = deletions.collect();
                let deleted = deletions.len() as i64;
                self.changes.extend(found.is_some().then_some(deletions));
                let prev = found.into_iter().filter(|_| *prev_kv).collect();
                Reply::Delete { revision: self.revision(), deleted, prev }
            }
            Op::Range(range) => {
                let kvs: Vec<Kv> =
                    self.kvs.values().filter(|kv| range.keys.contains(&kv.key)).cloned().collect();
                Reply::Range { revision: self.revision(), count: kvs.len() as i64, kvs, more: false }
            }
            Op::Txn(_) => unreachable!("this test never nests transactions"),
        }
    }

    fn dump(&self) -> Dump {
        let changes = (2..).zip(self.changes.iter().cloned()).collect();
        Dump { revision: self.revision(), compacted: -1, changes, ..Dump::default() }
    }
}

/// One event of a history. Calls are identified by their index in `History::requests`.
#[derive(Clone, Debug)]
enum Event {
    Begin(usize),
    End(usize, Reply),
    /// The member crashes. If it is the only member, its open calls receive no reply and have either taken
    /// effect by now or never will.
    Crash,
}

#[derive(Clone, Debug, Default)]
struct History {
    requests: Vec<Request>,
    events: Vec<Event>,
    dump: Dump,
    /// Whether the history is from a cluster, where a call may still take effect after a crash.
    is_cluster: bool,
}

fn random_request(rng: &mut Pcg, index: usize) -> Request {
    let key = Bytes::from_static([b"a", b"b"][rng.below(2) as usize]);
    let value = Bytes::from(index.to_string());
    let put = Op::Put { key: key.clone(), value, prev_kv: rng.one_in(2), ignore_value: false, lease: 0 };
    let get = Op::Range(Range::new(Keys::one(key.clone()), 0));
    Request::Op(match rng.below(8) {
        0..=2 => put,
        3 => Op::Delete { keys: Keys::one(key), prev_kv: rng.one_in(2) },
        4 => get,
        5 | 6 => Op::Range(Range::new(Keys::all(), 0)),
        _ => {
            let (keys, result) = (Keys::one(key), CompareResult::Equal);
            let compare = vec![Compare { keys, result, target: CompareTarget::Create(0) }];
            Op::Txn(Txn { compare, success: vec![put], failure: vec![get] })
        }
    })
}

/// Generates a valid history by running concurrent clients against a correct store.
fn valid_history(rng: &mut Pcg) -> History {
    let mut history = History { is_cluster: rng.one_in(2), ..History::default() };
    let mut store = Store::default();
    // The calls in flight. A call has a reply once it has been executed.
    let mut open: Vec<(usize, Option<Reply>)> = Vec::new();
    let calls = 1 + rng.below(CALLS_MAX);
    while (history.requests.len() as u64) < calls || (!open.is_empty() && !rng.one_in(8)) {
        let more = (history.requests.len() as u64) < calls && (open.len() as u64) < CLIENTS;
        if more && (open.is_empty() || rng.one_in(3)) {
            let index = history.requests.len();
            history.requests.push(random_request(rng, index));
            history.events.push(Event::Begin(index));
            open.push((index, None));
            continue;
        }
        if rng.one_in(16) {
            history.events.push(Event::Crash);
            if history.is_cluster {
                // Only one call is interrupted. Other members may still complete the rest.
                open.pop();
            } else {
                open.clear();
            }
            continue;
        }
        let at = rng.below(open.len() as u64) as usize;
        match open[at].1.take() {
            None => open[at].1 = Some(store.execute(&history.requests[open[at].0])),
            Some(reply) => history.events.push(Event::End(open.remove(at).0, reply)),
        }
    }
    history.dump = store.dump();
    history
}

/// Applies one random mutation to `history`, if it has anything to mutate.
fn mutate(rng: &mut Pcg, history: &mut History) {
    let ends: Vec<usize> =
        (0..history.events.len()).filter(|at| matches!(history.events[*at], Event::End(..))).collect();
    if ends.is_empty() {
        return;
    }
    let pick = |rng: &mut Pcg, ends: &[usize]| ends[rng.below(ends.len() as u64) as usize];
    let at = pick(rng, &ends);
    match rng.below(7) {
        // Replace a reply with the reply to another call.
        0 => {
            let Event::End(_, other) = history.events[pick(rng, &ends)].clone() else { unreachable!() };
            let Event::End(_, reply) = &mut history.events[at] else { unreachable!() };
            *reply = other;
        }
        // Replace a reply with the one that the call would have received at another revision.
        1 | 2 => {
            let Event::End(call, reply) = &mut history.events[at] else { unreachable!() };
            let upto = rng.below(history.dump.revision as u64) as i64 + 1;
            let mut store = Store::default();
            for change in history.dump.changes.range(..=upto).flat_map(|(_, changes)| changes) {
                match &change.kv {
                    Some(kv) => drop(store.kvs.insert(change.key.clone(), kv.clone())),
                    None => drop(store.kvs.remove(&change.key)),
                }
                store.changes.push(vec![change.clone()]);
            }
            *reply = store.execute(&history.requests[*call]);
        }
        // Move a call to another time. This is skipped if a single member crashes, because a crash ends all
        // open calls.
        3 | 4 if history.is_cluster || !history.events.iter().any(|event| matches!(event, Event::Crash)) => {
            let to = rng.below(history.events.len() as u64) as usize;
            let event = history.events.remove(at);
            history.events.insert(to, event);
            let Event::End(call, _) = history.events[to] else { unreachable!() };
            let begin = history
                .events
                .iter()
                .position(|event| matches!(event, Event::Begin(index) if *index == call));
            let begin = history.events.remove(begin.expect("the call has a Begin event"));
            let end = history
                .events
                .iter()
                .position(|event| matches!(event, Event::End(index, _) if *index == call));
            let end = end.expect("the call has an End event");
            history.events.insert(rng.below(end as u64 + 1) as usize, begin);
        }
        // Drop the newest revision from the store.
        3..=5 => {
            if history.dump.changes.remove(&history.dump.revision).is_some() {
                history.dump.revision -= 1;
            }
        }
        // Swap the changes of the last two revisions.
        _ => {
            let last = history.dump.revision;
            if last > 2 {
                let first = history.dump.changes.remove(&(last - 1)).expect("the revision is in the dump");
                let second = history.dump.changes.insert(last, first).expect("the revision is in the dump");
                history.dump.changes.insert(last - 1, second);
            }
        }
    }
}

/// Returns the checker's verdict on `history`.
fn run_checker(history: &History) -> Result<(), String> {
    let mut checker = Checker::default();
    checker.is_cluster = history.is_cluster;
    let mut calls = vec![0; history.requests.len()];
    for event in &history.events {
        match event {
            Event::Begin(call) => calls[*call] = checker.begin(0, history.requests[*call].clone()),
            Event::End(call, reply) => checker.end(calls[*call], reply.clone()),
            Event::Crash => checker.crash(0),
        }
    }
    checker.crash(0);
    checker.verify(&history.dump)
}

/// A call whose start and end are positions in the list of events.
struct Call<'a> {
    request: &'a Request,
    started: usize,
    ended: usize,
    reply: Option<&'a Reply>,
}

/// Returns whether some sequential order of the calls explains all replies and the dump.
fn search(history: &History) -> bool {
    let mut calls: Vec<Call> = Vec::new();
    let index = |call: usize| {
        history
            .events
            .iter()
            .position(|event| matches!(event, Event::Begin(index) if *index == call))
            .unwrap()
    };
    for (call, request) in history.requests.iter().enumerate() {
        let started = index(call);
        let mut found = Call { request, started, ended: usize::MAX, reply: None };
        for (at, event) in history.events.iter().enumerate().skip(started) {
            match event {
                Event::End(index, reply) if *index == call => {
                    found.ended = at;
                    found.reply = Some(reply);
                }
                Event::Crash if !history.is_cluster && found.ended == usize::MAX => found.ended = at,
                _ => {}
            }
        }
        calls.push(found);
    }
    can_extend(&calls, 0, &Store::default(), &history.dump)
}

/// Returns whether the calls in the bit set `done`, which produced `store`, can be extended to a valid order.
/// Every call with a reply must be included. Calls without a reply are optional.
fn can_extend(calls: &[Call], done: u32, store: &Store, dump: &Dump) -> bool {
    let is_done = |index: usize| done & 1 << index != 0;
    let all_replies_explained =
        calls.iter().enumerate().all(|(index, call)| is_done(index) || call.reply.is_none());
    if all_replies_explained && store.dump().changes == dump.changes {
        return true;
    }
    (0..calls.len()).filter(|index| !is_done(*index)).any(|index| {
        let call = &calls[index];
        // The call cannot precede one that ended before it started, or follow one that started after it
        // ended.
        let respects_real_time = calls.iter().enumerate().all(|(other, earlier)| {
            if is_done(other) {
                earlier.started < call.ended
            } else {
                other == index || earlier.reply.is_none() || call.started < earlier.ended
            }
        });
        let mut store = store.clone();
        respects_real_time
            && call.reply.is_none_or(|reported| store.clone().execute(call.request) == *reported)
            && {
                store.execute(call.request);
                store.changes.iter().zip(2..).all(|(changes, at)| dump.changes.get(&at) == Some(changes))
            }
            && can_extend(calls, done | 1 << index, &store, dump)
    })
}

#[test]
fn checker_agrees_with_exhaustive_search() {
    let (mut good, mut bad) = (0, 0);
    for seed in 0..HISTORIES {
        let mut rng = Pcg::new(seed);
        let mut history = valid_history(&mut rng);
        if rng.one_in(3) {
            assert!(search(&history), "seed {seed}: the search rejected a valid history: {history:?}");
        } else {
            mutate(&mut rng, &mut history);
        }
        let (found, verdict) = (search(&history), run_checker(&history));
        assert_eq!(
            found,
            verdict.is_ok(),
            "seed {seed}: the search disagrees with the checker's {verdict:?} on {history:?}"
        );
        if found { good += 1 } else { bad += 1 }
    }
    assert!(good > HISTORIES / 4 && bad > HISTORIES / 4, "unbalanced sample: {good} valid, {bad} invalid");
}
