//! One run of a plan: connections served in turn from one thread, until the time or the requests are used up.

use std::io;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::caller::{Caller, Unary};
use super::crowd::{COARSE_WAIT, Crowd};
use super::latencies::Latencies;
use super::socket::Target;
use super::workload::{Keys, Workload, scatter};

/// After the end of a run its last requests may take this long.
pub const DRAIN_MAX: Duration = Duration::from_secs(10);
/// An open loop ends when it is so far behind: that is an overload, not a measurement.
const BEHIND_MAX: Duration = Duration::from_millis(500);

/// When requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Pace {
    /// So many streams of each connection are always under way.
    Closed {
        /// Streams a connection.
        streams: usize,
    },
    /// So many requests a second, whatever the server does.
    Open {
        /// Requests a second over all connections.
        rate: f64,
    },
}

/// A run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// What is asked.
    pub workload: Workload,
    /// Over how many connections.
    pub connections: usize,
    /// When.
    pub pace: Pace,
    /// For how long.
    pub duration: Duration,
    /// At most so many requests; with that many keys or more, each key once in order.
    pub requests: Option<u64>,
    /// Chooses the keys.
    pub seed: u64,
}

/// What a run measured.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Requests answered.
    pub answered: u64,
    /// Of those, not with OK.
    pub failures: u64,
    /// The first failure.
    pub failure: Option<String>,
    /// From the first request to the end of the run.
    pub elapsed: Duration,
    /// All operations of the run, with those answered after its end: the server's CPU time is for these.
    pub operations: u64,
    /// Of all answers.
    pub latencies: Latencies,
    /// Whether an open loop went on to its end: the server kept up with its rate.
    pub kept_up: bool,
}

impl Summary {
    /// Answers a second.
    pub fn rate(&self) -> f64 {
        self.answered as f64 / self.elapsed.as_secs_f64()
    }
}

/// Carries out `plan` against the server at `target`.
pub fn run(target: &Target, plan: &Plan) -> io::Result<Summary> {
    run_watched(target, plan, &mut |_| ControlFlow::Continue(()))
}

/// Hears again and again how many answers there are, and may end the run.
pub type Progress<'a> = &'a mut dyn FnMut(usize) -> ControlFlow<()>;

/// The same, for as long as `progress` wants.
pub fn run_watched(target: &Target, plan: &Plan, progress: Progress<'_>) -> io::Result<Summary> {
    let open = |_| Unary::open(target, &plan.workload);
    let mut connections = (0..plan.connections).map(open).collect::<io::Result<Vec<_>>>()?;
    greet(&mut connections)?;
    run_with(connections, plan, progress)
}

/// Waits until the server has said its first words to each: with ten thousand that takes a second, which is no part of a rate.
fn greet(connections: &mut [Unary]) -> io::Result<()> {
    let (mut crowd, end) = (Crowd::new()?, Instant::now() + DRAIN_MAX);
    let mut is_greeted = vec![false; connections.len()];
    while is_greeted.contains(&false) && Instant::now() < end {
        crowd.flush(connections.iter_mut().map(Caller::socket))?;
        for at in crowd.wait(COARSE_WAIT)? {
            connections[at].receive(&mut |_| ())?;
            is_greeted[at] = true;
        }
    }
    Ok(())
}

/// The same over connections that are open.
pub fn run_with<C: Caller>(connections: Vec<C>, plan: &Plan, progress: Progress<'_>) -> io::Result<Summary> {
    let keys = match plan.requests {
        Some(requests) if requests >= plan.workload.keys => Keys::InOrder(0),
        _ => Keys::Uniform { turn: scatter(plan.seed), keys: plan.workload.keys },
    };
    let (crowd, latencies) = (Crowd::new()?, Latencies::default());
    Run { plan, connections, crowd, keys, sent: 0, latencies, start: Instant::now() }.finish(progress)
}

struct Run<'a, C> {
    plan: &'a Plan,
    connections: Vec<C>,
    crowd: Crowd,
    keys: Keys,
    sent: u64,
    latencies: Latencies,
    start: Instant,
}

impl<C: Caller> Run<'_, C> {
    fn finish(mut self, progress: Progress<'_>) -> io::Result<Summary> {
        let end = self.start + self.plan.duration;
        while Instant::now() < end && !self.spent() && self.keeps_up() {
            self.send_due();
            self.turn(end)?;
            if progress(self.latencies.len()).is_break() {
                break;
            }
        }
        let kept_up = self.keeps_up();
        // What was answered until here counts; what is still under way only has to end.
        let mut elapsed = self.start.elapsed();
        let answered = self.latencies.len();
        let drained = Instant::now() + DRAIN_MAX;
        while self.under_way() > 0 && Instant::now() < drained {
            self.turn(drained)?;
        }
        let answered = if self.plan.requests.is_some() {
            elapsed = self.start.elapsed();
            self.latencies.len()
        } else {
            answered
        };
        let failures = self.connections.iter().map(|connection| connection.failures().0).sum::<u64>();
        let failure = self.connections.iter().find_map(|connection| connection.failures().1);
        Ok(Summary {
            answered: answered as u64,
            failures: failures + self.under_way() as u64,
            failure: failure.map(str::to_owned),
            elapsed,
            operations: self.latencies.len() as u64,
            latencies: self.latencies,
            kept_up,
        })
    }

    fn spent(&self) -> bool {
        self.plan.requests.is_some_and(|requests| self.sent >= requests)
    }

    fn under_way(&self) -> usize {
        self.connections.iter().map(Caller::under_way).sum()
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        match self.plan.pace {
            Pace::Closed { streams } => {
                for index in 0..self.connections.len() {
                    while self.connections[index].under_way() < streams
                        && self.connections[index].has_room()
                        && !self.spent()
                    {
                        self.send(index, now);
                    }
                }
            }
            Pace::Open { rate } => {
                let count = self.connections.len() as u64;
                while self.due_at(rate) <= now && !self.spent() {
                    let index = (self.sent % count) as usize;
                    if !self.connections[index].has_room() {
                        return;
                    }
                    self.send(index, self.due_at(rate));
                }
            }
        }
    }

    fn send(&mut self, index: usize, due: Instant) {
        let key = self.keys.next();
        self.connections[index].request(key, due);
        self.sent += 1;
    }

    fn due_at(&self, rate: f64) -> Instant {
        self.start + Duration::from_secs_f64(self.sent as f64 / rate)
    }

    /// Whether the next request of an open loop can be sent in time.
    fn keeps_up(&self) -> bool {
        match self.plan.pace {
            Pace::Closed { .. } => true,
            Pace::Open { rate } => {
                // A request that waits for its answer has been sent; so both count, but for the newest.
                let waiting = self.under_way().saturating_sub(1) as f64 / rate;
                self.due_at(rate).elapsed().as_secs_f64() + waiting < BEHIND_MAX.as_secs_f64()
            }
        }
    }

    /// Sends, waits for answers or the next request, and takes what came.
    fn turn(&mut self, end: Instant) -> io::Result<()> {
        let limit = self.next_wait(end);
        let latencies = &mut self.latencies;
        self.crowd.flush(self.connections.iter_mut().map(Caller::socket))?;
        for at in self.crowd.wait(limit)? {
            let now = Instant::now();
            self.connections[at].receive(&mut |due| latencies.add(now.saturating_duration_since(due)))?;
        }
        Ok(())
    }

    fn next_wait(&self, end: Instant) -> Duration {
        let next = match self.plan.pace {
            Pace::Open { rate } => self.due_at(rate).min(end),
            Pace::Closed { .. } => end,
        };
        next.saturating_duration_since(Instant::now()).min(COARSE_WAIT)
    }
}
