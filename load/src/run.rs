//! The run loop, which drives all connections from one thread until a plan's duration or request count is
//! reached.

use std::io;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use super::connection::{LoadConnection, UnaryConnection};
use super::latencies::Latencies;
use super::poller::{EPOLL_TIMEOUT_MIN, Poller};
use super::socket::Target;
use super::workload::{KeyGenerator, Workload, splitmix64};

/// How long a run waits after its end for the requests that are still in flight.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// An open loop stops when it falls this far behind its schedule. The server is then overloaded, and the
/// latencies would only measure the length of the queue.
const LAG_MAX: Duration = Duration::from_millis(500);

/// Determines when requests are sent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LoadMode {
    /// Each connection keeps a fixed number of requests in flight, and sends a new one as soon as one
    /// completes.
    ClosedLoop {
        /// The number of requests in flight on each connection.
        streams: usize,
    },
    /// Requests are sent at a fixed rate, regardless of how fast the server responds.
    OpenLoop {
        /// Requests per second, summed over all connections. Must be positive.
        rate: f64,
    },
}

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The requests to send.
    pub workload: Workload,
    /// The number of connections, at least 1.
    pub connections: usize,
    /// Whether the run is a closed or an open loop.
    pub mode: LoadMode,
    /// The maximum duration of the run.
    pub duration: Duration,
    /// The maximum number of requests, if any.
    ///
    /// If this is at least the number of keys, the key numbers are used in order from 0, which fills a store
    /// with each key once. Otherwise keys are chosen at random.
    pub requests: Option<u64>,
    /// The seed for the random choice of keys.
    pub seed: u64,
}

/// The measurements of a run.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The number of operations that succeeded within `elapsed`.
    pub completed: u64,
    /// The number of operations that failed or never received a response.
    pub failures: u64,
    /// A description of the first error response, if there was one.
    pub first_failure: Option<String>,
    /// The time from the first request to the end of the run.
    pub elapsed: Duration,
    /// The number of successful operations, including those that completed after the end of the run. Divide
    /// the server's CPU time by this number to get the cost of one operation.
    pub operations: u64,
    /// The latencies of all successful requests.
    pub latencies: Latencies,
    /// Whether the server sustained the rate of an open loop until the end. Always true for a closed loop.
    pub kept_up: bool,
}

impl Summary {
    /// Returns the throughput in successful operations per second.
    pub fn rate(&self) -> f64 {
        self.completed as f64 / self.elapsed.as_secs_f64()
    }
}

/// Runs `plan` against the server at `target`.
///
/// # Errors
///
/// Returns an error if a connection cannot be established or breaks. Error responses do not end the run; they
/// are counted in [`Summary::failures`].
pub fn run(target: &Target, plan: &Plan) -> io::Result<Summary> {
    run_with_callback(target, plan, &mut |_| ControlFlow::Continue(()))
}

/// The number of responses that a run has received so far.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    /// The number of requests that have succeeded.
    pub succeeded: u64,
    /// The number of requests that have failed.
    pub failed: u64,
}

/// A callback that is called after each iteration of the run loop. It can end the run by returning
/// [`ControlFlow::Break`].
pub type ProgressCallback<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// Runs `plan` against the server at `target`, and reports to `progress`, which can end the run early.
///
/// # Errors
///
/// Returns an error if a connection cannot be established or breaks.
pub fn run_with_callback(
    target: &Target,
    plan: &Plan,
    progress: ProgressCallback<'_>,
) -> io::Result<Summary> {
    let open = |_| UnaryConnection::open(target, &plan.workload);
    let mut connections = (0..plan.connections).map(open).collect::<io::Result<Vec<_>>>()?;
    wait_for_handshakes(&mut connections)?;
    run_on_connections(connections, plan, progress)
}

/// Waits until the server has sent something on every connection. With ten thousand connections the
/// handshakes take a second, which must not count towards the measured rate.
fn wait_for_handshakes(connections: &mut [UnaryConnection]) -> io::Result<()> {
    let (mut poller, end) = (Poller::new()?, Instant::now() + DRAIN_TIMEOUT);
    let mut is_established = vec![false; connections.len()];
    while is_established.contains(&false) && Instant::now() < end {
        poller.flush(connections.iter_mut().map(LoadConnection::socket))?;
        for index in poller.wait(EPOLL_TIMEOUT_MIN)? {
            connections[index].receive(&mut |_| ())?;
            is_established[index] = true;
        }
    }
    Ok(())
}

/// Runs `plan` on connections that are already open. [`Plan::connections`] is ignored.
///
/// # Errors
///
/// Returns an error if a connection breaks or cannot be polled.
pub fn run_on_connections<C: LoadConnection>(
    connections: Vec<C>,
    plan: &Plan,
    progress: ProgressCallback<'_>,
) -> io::Result<Summary> {
    let keys = match plan.requests {
        Some(requests) if requests >= plan.workload.keys => KeyGenerator::InOrder(0),
        _ => KeyGenerator::Uniform { counter: splitmix64(plan.seed), keys: plan.workload.keys },
    };
    let (poller, latencies) = (Poller::new()?, Latencies::default());
    Run { plan, connections, poller, keys, sent: 0, latencies, start: Instant::now() }.run_to_end(progress)
}

/// The state of a run in progress.
struct Run<'a, C> {
    plan: &'a Plan,
    connections: Vec<C>,
    poller: Poller,
    keys: KeyGenerator,
    sent: u64,
    latencies: Latencies,
    start: Instant,
}

impl<C: LoadConnection> Run<'_, C> {
    fn run_to_end(mut self, progress: ProgressCallback<'_>) -> io::Result<Summary> {
        let end = self.start + self.plan.duration;
        while Instant::now() < end && !self.has_sent_all() && self.keeps_up() {
            self.send_due();
            self.poll_once(self.next_send().map_or(end, |due| due.min(end)))?;
            if progress(Progress { succeeded: self.latencies.len() as u64, failed: self.failures() })
                .is_break()
            {
                break;
            }
        }
        let kept_up = self.keeps_up();
        // The rate counts only the requests that have completed by now, unless the plan has a request count.
        // The remaining requests are awaited so that their latencies and failures are recorded.
        let mut elapsed = self.start.elapsed();
        let completed = self.latencies.len();
        let drain_deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.in_flight() > 0 && Instant::now() < drain_deadline {
            self.poll_once(drain_deadline)?;
        }
        let completed = if self.plan.requests.is_some() {
            elapsed = self.start.elapsed();
            self.latencies.len()
        } else {
            completed
        };
        let first_failure = self.connections.iter().find_map(|connection| connection.failures().1);
        Ok(Summary {
            completed: completed as u64,
            failures: self.failures() + self.in_flight() as u64,
            first_failure: first_failure.map(str::to_owned),
            elapsed,
            operations: self.latencies.len() as u64,
            latencies: self.latencies,
            kept_up,
        })
    }

    fn has_sent_all(&self) -> bool {
        self.plan.requests.is_some_and(|requests| self.sent >= requests)
    }

    fn failures(&self) -> u64 {
        self.connections.iter().map(|connection| connection.failures().0).sum()
    }

    fn in_flight(&self) -> usize {
        self.connections.iter().map(LoadConnection::in_flight).sum()
    }

    fn send_due(&mut self) {
        let now = Instant::now();
        match self.plan.mode {
            LoadMode::ClosedLoop { streams } => {
                for index in 0..self.connections.len() {
                    while self.connections[index].in_flight() < streams
                        && self.connections[index].can_send()
                        && !self.has_sent_all()
                    {
                        self.send(index, now);
                    }
                }
            }
            LoadMode::OpenLoop { rate } => {
                let count = self.connections.len() as u64;
                // A late iteration must not send requests that were due after the end of the run.
                let end = self.start + self.plan.duration;
                while self.due_at(rate) <= now && self.due_at(rate) < end && !self.has_sent_all() {
                    let index = (self.sent % count) as usize;
                    if !self.connections[index].can_send() {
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

    /// Returns the time at which the next request of an open loop is due.
    fn due_at(&self, rate: f64) -> Instant {
        self.start + Duration::from_secs_f64(self.sent as f64 / rate)
    }

    /// Returns whether an open loop is less than [`LAG_MAX`] behind its schedule.
    fn keeps_up(&self) -> bool {
        match self.plan.mode {
            LoadMode::ClosedLoop { .. } => true,
            LoadMode::OpenLoop { rate } => {
                // The lag has two parts: requests that are overdue but not yet sent, and requests that are
                // still in flight. The newest request in flight does not count.
                let waiting = self.in_flight().saturating_sub(1) as f64 / rate;
                self.due_at(rate).elapsed().as_secs_f64() + waiting < LAG_MAX.as_secs_f64()
            }
        }
    }

    /// Flushes the output, waits for a response until `deadline` at the latest, and processes the responses.
    fn poll_once(&mut self, deadline: Instant) -> io::Result<()> {
        let limit = deadline.saturating_duration_since(Instant::now()).min(EPOLL_TIMEOUT_MIN);
        let latencies = &mut self.latencies;
        self.poller.flush(self.connections.iter_mut().map(LoadConnection::socket))?;
        for index in self.poller.wait(limit)? {
            let now = Instant::now();
            self.connections[index].receive(&mut |due| latencies.add(now.saturating_duration_since(due)))?;
        }
        Ok(())
    }

    /// Returns the time of the next request, or `None` if that depends on the server.
    ///
    /// An overdue request that cannot be sent must not end every wait at once. The spinning thread would take a CPU from
    /// a server on the same host, and do so just when that server has fallen behind.
    fn next_send(&self) -> Option<Instant> {
        let LoadMode::OpenLoop { rate } = self.plan.mode else { return None };
        let connection = &self.connections[(self.sent % self.connections.len() as u64) as usize];
        connection.can_send().then(|| self.due_at(rate))
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::workload::Method;

    /// Returns a run of `plan` that should have begun `delay` ago.
    fn late_run<'a>(plan: &'a Plan, listener: &TcpListener, delay: Duration) -> Run<'a, UnaryConnection> {
        let target = listener.local_addr().unwrap().into();
        Run {
            plan,
            connections: vec![UnaryConnection::open(&target, &plan.workload).unwrap()],
            poller: Poller::new().unwrap(),
            keys: KeyGenerator::InOrder(0),
            sent: 0,
            latencies: Latencies::default(),
            start: Instant::now() - delay,
        }
    }

    #[test]
    fn an_open_loop_that_is_late_sends_no_more_than_its_plan() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 1 };
        let (mode, duration) = (LoadMode::OpenLoop { rate: 10.0 }, Duration::from_secs(1));
        let plan = Plan { workload, connections: 1, mode, duration, requests: None, seed: 0 };
        let mut run = late_run(&plan, &listener, 2 * duration);
        run.send_due();
        assert_eq!(run.sent, 10);
    }

    /// The listener never answers, so the connection's window fills up.
    #[test]
    fn an_open_loop_that_cannot_send_waits_for_the_server() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 10_000 };
        let (mode, duration) = (LoadMode::OpenLoop { rate: 1_000.0 }, Duration::from_secs(10));
        let plan = Plan { workload, connections: 1, mode, duration, requests: None, seed: 0 };
        let mut run = late_run(&plan, &listener, Duration::from_secs(1));
        assert_eq!(run.next_send(), Some(run.start));
        run.send_due();
        assert!(run.sent < 1_000, "all {} overdue requests were sent", run.sent);
        assert_eq!(run.next_send(), None);
    }
}
