//! What kube-apiserver asks for in a running cluster: reads of one object, updates guarded by its revision, objects that
//! come and go, and pages of lists. Each client has objects of its own, so it knows what every answer must be.

use std::collections::VecDeque;
use std::io;
use std::time::{Duration, Instant};

use kontiki_tests::differential::build::{compare, del, del_range, get, op, put, range, txn};
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::random::Random;
use load::{DRAIN_MAX, Latencies, Pace, Summary, Target, call};
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use prost::Message;

use super::calls::{Calls, turn};
use super::fields::{bytes, number};

const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
/// All objects are between these.
const PODS: &str = "/registry/pods/";
const PODS_END: &str = "/registry/pods0";
/// Objects of each client, and the length of the longest and the shortest.
const OBJECTS: usize = 50;
const OBJECT_LEN: [i64; 2] = [300, 2000];
/// Keys of a page.
const PAGE: i64 = 500;

/// What a client does, and how often in a hundred times.
const STEPS: [(Step, u64); 4] = [(Step::Get, 47), (Step::Update, 45), (Step::Replace, 6), (Step::Page, 2)];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Get,
    Update,
    /// Deletes an object, or creates it again.
    Replace,
    Page,
}

/// A run.
#[derive(Clone, Copy, Debug)]
pub struct MixPlan {
    /// Over how many connections.
    pub connections: usize,
    /// Clients of each.
    pub clients: usize,
    /// All clients all the time, or so many requests a second.
    pub pace: Pace,
    /// For how long.
    pub duration: Duration,
    /// Chooses what is done.
    pub seed: u64,
}

/// Clients whose objects are there.
pub struct Mix {
    plan: MixPlan,
    connections: Vec<Calls>,
    /// By connection.
    clients: Vec<Client>,
    /// Those that have nothing under way.
    idle: VecDeque<usize>,
}

impl std::fmt::Debug for Mix {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Mix").field("plan", &self.plan).finish_non_exhaustive()
    }
}

impl Mix {
    /// Connects, deletes what an earlier run left, and creates all objects.
    pub fn open(target: &Target, plan: &MixPlan) -> io::Result<Mix> {
        call(target, DELETE, &del_range(PODS, PODS_END).encode_to_vec())?;
        let connections =
            (0..plan.connections).map(|_| Calls::open(target, TXN)).collect::<io::Result<Vec<_>>>()?;
        let count = plan.connections * plan.clients;
        let clients = (0..count).map(|number| Client::new(number as u64, plan.seed)).collect();
        let mut mix = Mix { plan: *plan, connections, clients, idle: (0..count).collect() };
        let mut unused = Latencies::default();
        for object in 0..OBJECTS {
            while let Some(client) = mix.idle.pop_front() {
                let calls = &mut mix.connections[client / plan.clients];
                mix.clients[client].ask(calls, Step::Replace, object, Instant::now())?;
            }
            let end = Instant::now() + DRAIN_MAX;
            while mix.idle.len() < count && Instant::now() < end {
                mix.turn(end, &mut unused)?;
            }
        }
        Ok(mix)
    }

    /// Asks until the time is over. Errors: an answer that is not what it must be.
    pub fn run(mut self) -> io::Result<Summary> {
        let start = Instant::now();
        let end = start + self.plan.duration;
        let mut latencies = Latencies::default();
        let mut sent = 0u64;
        while Instant::now() < end {
            let now = Instant::now();
            let due = |sent: u64| match self.plan.pace {
                Pace::Closed { .. } => now,
                Pace::Open { rate } => start + Duration::from_secs_f64(sent as f64 / rate),
            };
            // Whoever has no client waits for one, and its time counts.
            while due(sent) <= now
                && let Some(client) = self.idle.pop_front()
            {
                let calls = &mut self.connections[client / self.plan.clients];
                self.clients[client].step(calls, due(sent))?;
                sent += 1;
            }
            let next = if self.idle.is_empty() { end } else { due(sent).min(end) };
            self.turn(next, &mut latencies)?;
        }
        let (elapsed, answered) = (start.elapsed(), latencies.len() as u64);
        let drained = Instant::now() + DRAIN_MAX;
        while self.idle.len() < self.clients.len() && Instant::now() < drained {
            self.turn(drained, &mut latencies)?;
        }
        let failures = (self.clients.len() - self.idle.len()) as u64;
        let operations = latencies.len() as u64;
        let kept_up = match self.plan.pace {
            Pace::Closed { .. } => true,
            Pace::Open { rate } => answered as f64 > 0.95 * rate * elapsed.as_secs_f64(),
        };
        Ok(Summary { answered, failures, failure: None, elapsed, operations, latencies, kept_up })
    }

    fn turn(&mut self, end: Instant, latencies: &mut Latencies) -> io::Result<()> {
        let left = end.saturating_duration_since(Instant::now()).min(Duration::from_millis(100));
        let (clients, idle, each) = (&mut self.clients, &mut self.idle, self.plan.clients);
        turn(&mut self.connections, left, |connection, _, stream, message| {
            let mine = &mut clients[connection * each..][..each];
            let at = mine.iter().position(|client| client.stream == stream);
            let at = at.ok_or_else(|| io::Error::other("a second answer to one call"))?;
            latencies.add(mine[at].on_answer(message)?);
            idle.push_back(connection * each + at);
            Ok(())
        })
    }
}

/// Who has objects, and at most one call under way.
struct Client {
    number: u64,
    random: Random,
    /// The revision of each object; 0 is one that is not there.
    objects: Vec<i64>,
    stream: u32,
    under_way: (Step, usize),
    due: Instant,
}

impl Client {
    fn new(number: u64, seed: u64) -> Client {
        Client {
            number,
            random: Random::new(seed << 32 | number),
            objects: vec![0; OBJECTS],
            stream: 0,
            under_way: (Step::Get, 0),
            due: Instant::now(),
        }
    }

    fn step(&mut self, calls: &mut Calls, due: Instant) -> io::Result<()> {
        let (step, _) = STEPS[self.random.weighted(STEPS.iter().map(|(_, weight)| *weight))];
        let object = self.random.below(OBJECTS as u64) as usize;
        // What is not there can only be created.
        let step = if self.objects[object] == 0 && step == Step::Update { Step::Replace } else { step };
        self.ask(calls, step, object, due)
    }

    fn ask(&mut self, calls: &mut Calls, step: Step, object: usize, due: Instant) -> io::Result<()> {
        (self.under_way, self.due) = ((step, object), due);
        let (key, revision) = (format!("{PODS}{:05}/{object:02}", self.number), self.objects[object]);
        let is_unchanged =
            compare(&*key, CompareTarget::Mod, CompareResult::Equal, TargetUnion::ModRevision(revision));
        self.stream = match step {
            Step::Get => calls.ask(RANGE, &pb::RangeRequest { limit: 1, ..get(&*key) }.encode_to_vec())?,
            Step::Page => {
                let pods = pb::RangeRequest { limit: PAGE, ..range(&*key, PODS_END) };
                calls.ask(RANGE, &pods.encode_to_vec())?
            }
            Step::Replace if revision != 0 => {
                let delete = txn([is_unchanged], [op(del(&*key))], [op(get(&*key))]);
                calls.ask(TXN, &delete.encode_to_vec())?
            }
            Step::Update | Step::Replace => {
                let len = self.random.between(OBJECT_LEN[0], OBJECT_LEN[1]) as usize;
                let write = txn([is_unchanged], [op(put(&*key, vec![b'v'; len]))], [op(get(&*key))]);
                calls.ask(TXN, &write.encode_to_vec())?
            }
        };
        Ok(())
    }

    /// How long it took, from when it was due.
    fn on_answer(&mut self, message: &[u8]) -> io::Result<Duration> {
        let (step, object) = self.under_way;
        let revision = self.objects[object];
        let header = bytes(message, 1).and_then(|header| number(header, 3)).unwrap_or(0) as i64;
        let is_right = match step {
            // Field 4 of a range is the count; field 2 of a transaction says whether its guard held.
            Step::Get => number(message, 4).unwrap_or(0) == u64::from(revision != 0),
            Step::Page => header >= revision,
            Step::Update | Step::Replace => number(message, 2) == Some(1),
        };
        if !is_right {
            return Err(io::Error::other(format!("{step:?} of an object at {revision}: a wrong answer")));
        }
        self.objects[object] = match step {
            Step::Get | Step::Page => revision,
            Step::Replace if revision != 0 => 0,
            Step::Update | Step::Replace => header,
        };
        self.stream = 0;
        Ok(self.due.elapsed())
    }
}
