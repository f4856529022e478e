//! Runs a scenario at three sizes and with different credentials, and compares the heap with the accounted
//! memory after each step.

use std::cell::{RefCell, RefMut};
use std::fmt::Write;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Waker};
use std::time::Duration;

use net::grpc::{LocalCall, Status};
use service::rpc::concurrency::{self, Winners};
use service::{ConcurrencyCall, Dispatcher};
use test_client::frame::FRAME_SIZE_MAX;
use test_client::grpc::frame_message;

use super::store;
use crate::node::{Member, Node, ON_FRONTEND};

/// The credentials that the client of a run presents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Credentials {
    /// Authentication is disabled.
    NotNeeded,
    /// The client has a token of `root`.
    Valid,
    /// Authentication is enabled, and the client has no token.
    Missing,
}

/// The runs of each scenario: the factor by which it multiplies its numbers of calls and its sizes, whether
/// its client is on a frontend thread, and its credentials.
const RUNS: [(usize, bool, Credentials); 5] = [
    (1, false, Credentials::NotNeeded),
    (4, false, Credentials::NotNeeded),
    (16, true, Credentials::NotNeeded),
    (16, false, Credentials::Valid),
    (16, false, Credentials::Missing),
];

/// The error message of a call without credentials.
const USER_EMPTY: &str = "etcdserver: user name is empty";

/// The heap that may be held without being charged, in bytes. It covers the connection itself, and the buffers
/// and tables that a thread reuses.
const CONSTANT_BYTES: i64 = 256 << 10;

/// The further heap that a frontend thread may hold in the batches that it exchanges with the replica thread.
const BATCH_BUFFER_BYTES: i64 = 512 << 10;

fn constant_bytes() -> i64 {
    CONSTANT_BYTES + if ON_FRONTEND.get() { BATCH_BUFFER_BYTES } else { 0 }
}

/// Number of copies of a request that may exist during one step without being charged. A thread handles one
/// request at a time, so this scratch memory does not add up.
const REQUEST_COPIES: usize = 3;

/// Opens the steps of one Lock or Election call, as the server does.
struct Steps<'a>(&'a Member, &'a ConcurrencyCall, Winners);

impl concurrency::Host for Steps<'_> {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        let Steps(member, call, _) = self;
        let now = member.0.borrow().now;
        member.replica_dispatcher().connections_mut().call_local(now, path, call.step_caller())
    }

    fn call_as_member(&self, _: &str) -> Result<LocalCall, Status> {
        unreachable!("no user loses a permission")
    }

    fn fail(&self, status: Status) {
        self.0.replica_dispatcher().end_concurrency_call(self.1, Err(status));
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.0.replica_dispatcher().is_unreported(revision)
    }

    fn winners(&self) -> &Winners {
        &self.2
    }

    async fn sleep(&self, _: Duration) {
        unreachable!("the member is never overloaded")
    }
}

impl Member {
    /// Returns the dispatcher of the replica thread, which serves all locks and elections.
    fn replica_dispatcher(&self) -> RefMut<'_, Dispatcher> {
        RefMut::map(self.0.borrow_mut(), |node| node.dispatchers().last().expect("a member has a dispatcher"))
    }

    async fn serve(self, call: ConcurrencyCall) {
        let send = |message: Vec<u8>| self.replica_dispatcher().send_concurrency_response(&call, message);
        let steps = Steps(&self, &call, Winners::default());
        let outcome = concurrency::serve(call.method, &call.message, &steps, &call.cancel, send).await;
        self.replica_dispatcher().end_concurrency_call(&call, outcome);
    }

    pub(super) fn accounted_bytes(&self) -> i64 {
        self.0.borrow_mut().dispatchers().map(|dispatcher| dispatcher.usage().accounted_bytes as i64).sum()
    }
}

type Task = Pin<Box<dyn Future<Output = ()>>>;

/// The behaviour of a client at a given scale.
type Client = dyn Fn(&mut Probe, usize);

/// One way in which a client holds memory.
pub(super) struct Scenario {
    pub name: String,
    prepare: fn(&mut Node, usize),
    hold: Box<Client>,
    grows_store: bool,
    cancels: bool,
    queues_writes: bool,
    scratch_bytes: usize,
    status: Option<u32>,
}

impl Scenario {
    /// Creates a scenario in which `hold` plays the client. Its second argument is the scale.
    pub(super) fn new(name: impl Into<String>, hold: impl Fn(&mut Probe, usize) + 'static) -> Scenario {
        let (name, hold) = (name.into(), Box::new(hold));
        Scenario {
            name,
            prepare: |_, _| (),
            hold,
            grows_store: false,
            cancels: false,
            queues_writes: false,
            scratch_bytes: 0,
            status: None,
        }
    }

    /// Fills the store for the given scale before the measurement starts.
    pub(super) fn on(self, prepare: fn(&mut Node, usize)) -> Scenario {
        Scenario { prepare, ..self }
    }

    /// Declares that the log or the store grows. That growth cannot be told from the client's memory while the
    /// scenario runs, so the heap held for the client is measured as what its disconnection frees.
    pub(super) fn growing_the_store(self) -> Scenario {
        Scenario { grows_store: true, ..self }
    }

    /// Turns the scenario into a flood whose calls are all cancelled before the event loop has continued
    /// them, while no write completes. It runs only at the largest scale.
    pub(super) fn cancelled_at_once(self) -> Scenario {
        Scenario { name: self.name + ", cancelled", cancels: true, ..self }
    }

    /// Lets only one write be in flight, so that the others wait in the write queue.
    pub(super) fn in_the_write_queue(self) -> Scenario {
        Scenario { name: self.name + ", queued", queues_writes: true, ..self }
    }

    /// Allows one step to use `scratch_bytes` for each unit of scale before it frees or charges them, in addition
    /// to [`REQUEST_COPIES`].
    pub(super) fn with_scratch(self, scratch_bytes: usize) -> Scenario {
        Scenario { scratch_bytes, ..self }
    }

    /// Declares that the first call ends with this gRPC status. Otherwise it must still be open at the end,
    /// which shows that the server has not simply rejected the scenario's requests.
    /// A call without credentials may also be rejected for that reason.
    pub(super) fn ending_with(self, status: u32) -> Scenario {
        Scenario { status: Some(status), ..self }
    }
}

/// The heap and the accounted memory at one moment, in bytes.
#[derive(Clone, Copy, Default)]
struct Sample {
    heap: i64,
    accounted: i64,
}

impl Sample {
    /// Returns by how many bytes the heap exceeds 1.5 times the accounted memory.
    fn excess(&self) -> i64 {
        self.heap - self.accounted * 3 / 2
    }
}

/// A client that reads no response data, and the measurements of the server that it talks to.
pub(super) struct Probe {
    pub member: Member,
    pub client: usize,
    /// The token that the client presents.
    pub token: Option<String>,
    /// A token for the other clients of a scenario, if authentication is enabled.
    pub root_token: Option<String>,
    /// If the client cancels each call as soon as it has sent its requests, the calls that are still open.
    to_cancel: Option<Vec<u32>>,
    /// The tasks of Lock and Election calls.
    server_tasks: Vec<Task>,
    /// The tasks that end when the client disconnects.
    client_tasks: Vec<Task>,
    first_stream: Option<u32>,
    request_len_max: usize,
    /// The current state. The heap is counted from the start of the scenario.
    current: Sample,
    /// The state after each step.
    between_steps: Vec<Sample>,
    /// The highest heap during each step, and the higher of the charges before and after it.
    within_steps: Vec<Sample>,
}

impl Probe {
    /// Runs `work` as one measured step. Everything that changes the server's heap must run in a step.
    fn step<T>(&mut self, work: impl FnOnce(&mut Probe) -> T) -> T {
        let (before, mut output) = (self.current, None);
        let counts = allocation_counter::measure(|| output = Some(work(self)));
        let accounted = self.member.accounted_bytes();
        self.current = Sample { heap: before.heap + counts.bytes_current, accounted };
        self.between_steps.push(self.current);
        let heap = before.heap + counts.bytes_max as i64;
        self.within_steps.push(Sample { heap, accounted: accounted.max(before.accounted) });
        output.expect("the closure has run")
    }

    /// Runs `work` on the member as one measured step.
    pub(super) fn on_node<T>(&mut self, work: impl FnOnce(&mut Node) -> T) -> T {
        self.step(|probe| work(&mut probe.member.0.borrow_mut()))
    }

    /// Opens a call and returns its stream ID.
    pub(super) fn open(&mut self, path: &str, headers: &[(&'static str, &str)]) -> u32 {
        let (client, is_first) = (self.client, self.first_stream.is_none());
        let token = self.token.clone().filter(|_| headers.iter().all(|(name, _)| *name != "token"));
        let headers = [headers, token.as_deref().map(|token| ("token", token)).as_slice()].concat();
        let stream = self.on_node(|node| {
            let stream = node.open_stream(client, path, &headers);
            if !is_first {
                node.forget_stream(client, stream);
            }
            stream
        });
        self.first_stream.get_or_insert(stream);
        self.to_cancel.iter_mut().for_each(|streams| streams.push(stream));
        stream
    }

    fn cancel_open_calls(&mut self) {
        let client = self.client;
        for stream in self.to_cancel.as_mut().map(std::mem::take).unwrap_or_default() {
            self.on_node(|node| node.cancel(client, stream));
        }
    }

    /// Sends raw bytes of a request, with one step for each frame.
    pub(super) fn send_bytes(&mut self, stream: u32, bytes: &[u8], ends: bool) {
        let (client, mut parts) = (self.client, bytes.chunks(FRAME_SIZE_MAX).peekable());
        while let Some(part) = parts.next() {
            self.on_node(|node| {
                // The client has forgotten most of its streams, and so their windows. It relies on getting
                // credit.
                node.write(client, |http2| http2.send_data(stream, part, ends && parts.peek().is_none()));
            });
        }
    }

    /// Sends `count` copies of an encoded request message.
    pub(super) fn send(&mut self, stream: u32, message: &[u8], count: usize, ends: bool) {
        self.request_len_max = self.request_len_max.max(message.len());
        self.send_bytes(stream, &frame_message(message, false).repeat(count), ends);
        if ends {
            self.cancel_open_calls();
        }
    }

    /// Returns whether the server rejects the client because it has no credentials.
    pub(super) fn lacks_credentials(&self) -> bool {
        self.root_token.is_some() && self.token.is_none()
    }

    /// Starts a task that serves the client, such as the handler of an HTTP request.
    pub(super) fn spawn<F: Future<Output = ()> + 'static>(&mut self, task: impl FnOnce(Member) -> F) {
        self.step(|probe| probe.client_tasks.push(Box::pin(task(probe.member.clone()))));
    }

    /// Runs the event loop and the tasks until none of them makes progress.
    pub(super) fn run(&mut self) {
        self.cancel_open_calls();
        loop {
            let progressed = self.on_node(Node::run_once);
            self.step(Probe::poll_tasks);
            if !progressed && !self.member.0.borrow_mut().dispatchers().any(|one| one.has_pending_work()) {
                return;
            }
        }
    }

    fn poll_tasks(&mut self) {
        let next_call = || self.member.replica_dispatcher().poll_concurrency_call();
        for call in std::iter::from_fn(next_call) {
            self.server_tasks.push(Box::pin(self.member.clone().serve(call)));
        }
        let context = &mut Context::from_waker(Waker::noop());
        for tasks in [&mut self.server_tasks, &mut self.client_tasks] {
            tasks.retain_mut(|task| task.as_mut().poll(context).is_pending());
        }
    }

    /// Disconnects the client.
    fn disconnect(&mut self) {
        self.step(|probe| {
            probe.client_tasks.clear();
            let node = &mut *probe.member.0.borrow_mut();
            node.close(probe.client);
            node.run_frontend_once();
        });
    }
}

/// The result of one scenario at one scale.
struct Outcome {
    /// The [`worst`] state between two steps.
    held: Sample,
    /// The worst of the peaks within steps, after subtracting the scratch memory of one request.
    peak: Sample,
    /// The memory that remains after the client has gone.
    left: Sample,
    /// The gRPC status of the first call, and its message.
    status: Option<u32>,
    message: String,
}

/// Returns the sample that exceeds the bound the most or, if none does, the one with the largest heap.
fn worst(samples: impl Iterator<Item = Sample>) -> Sample {
    samples.max_by_key(|sample| (sample.excess().max(constant_bytes()), sample.heap)).unwrap_or_default()
}

fn measure(scenario: &Scenario, scale: usize, credentials: Credentials) -> Outcome {
    let mut node = store::empty(scenario.queues_writes);
    (scenario.prepare)(&mut node, scale);
    let root_token = (credentials != Credentials::NotNeeded).then(|| store::root_token(&mut node));
    let client = node.connect(0);
    node.set_window_updates(client, false);
    node.block_wal(scenario.cancels);
    let mut probe = Probe {
        member: Member(Rc::new(RefCell::new(node))),
        client,
        token: root_token.clone().filter(|_| credentials == Credentials::Valid),
        root_token,
        to_cancel: scenario.cancels.then(Vec::new),
        server_tasks: Vec::new(),
        client_tasks: Vec::new(),
        first_stream: None,
        request_len_max: 0,
        current: Sample::default(),
        between_steps: Vec::new(),
        within_steps: Vec::new(),
    };
    let accounted_before = probe.member.accounted_bytes();
    (scenario.hold)(&mut probe, scale);
    let (status, message) = probe.first_stream.map_or_else(Default::default, |stream| {
        let node = &mut *probe.member.0.borrow_mut();
        let stream = node.stream(client, stream);
        (stream.status, stream.message.clone())
    });
    let scratch = (REQUEST_COPIES * probe.request_len_max + scenario.scratch_bytes * scale) as i64;
    let mut held = worst(probe.between_steps.iter().copied());
    let mut peak = worst(probe.within_steps.iter().map(|peak| Sample { heap: peak.heap - scratch, ..*peak }));
    let connected = probe.current;
    probe.disconnect();
    if scenario.grows_store {
        // The tasks are dropped here because the deletion of their keys would change the store again.
        probe.step(|probe| probe.server_tasks.clear());
        probe.on_node(Node::handle_local_input);
        held = Sample { heap: connected.heap - probe.current.heap, ..connected };
        peak = held;
    }
    probe.on_node(|node| node.block_wal(false));
    probe.run();
    let mut left = Sample { accounted: probe.current.accounted - accounted_before, ..probe.current };
    if scenario.grows_store {
        let node = Rc::into_inner(probe.member.0).expect("all tasks have ended").into_inner();
        left.heap = -allocation_counter::measure(|| drop(node.dispatcher)).bytes_current;
    }
    Outcome { held, peak, left, status, message }
}

/// Measures every scenario at every scale, prints a table, and fails if any row breaks a rule.
pub(super) fn check(scenarios: impl IntoIterator<Item = Scenario>) {
    let mut table = format!("{:<52} scale  KiB: held charged    peak charged    left\n", "scenario");
    let mut failures = String::new();
    for scenario in scenarios {
        for (scale, on_frontend, credentials) in
            RUNS.into_iter().filter(|run| run.0 == 16 || !scenario.cancels)
        {
            ON_FRONTEND.set(on_frontend);
            let Outcome { held, peak, left, status, message } = measure(&scenario, scale, credentials);
            let mark = match credentials {
                Credentials::NotNeeded if on_frontend => 'F',
                Credentials::NotNeeded => ' ',
                Credentials::Valid => 'T',
                Credentials::Missing => 'N',
            };
            let mut row = format!("{:<52} {scale:>5} {mark} ", scenario.name);
            // As in etcd, an `Observe` call that is denied ends without an error.
            let has_ended_quietly = scenario.name.starts_with("Observe:") && status == Some(0);
            let is_denial = message == USER_EMPTY || has_ended_quietly;
            let is_rejected = credentials == Credentials::Missing && is_denial;
            let is_expected = status == scenario.status || is_rejected || scenario.cancels;
            for bytes in [held.heap, held.accounted, peak.heap, peak.accounted, left.heap] {
                write!(row, "{:>8}", bytes.max(0) >> 10).unwrap();
            }
            let rules = [
                (held.excess() <= constant_bytes(), "too little is charged"),
                (peak.excess() <= constant_bytes(), "the peak is too high"),
                (left.heap <= constant_bytes(), "memory is not freed"),
                (left.accounted == 0, "a charge is not released"),
                (is_expected, &format!("the first call has the status {status:?} {message}")),
            ];
            for (_, problem) in rules.iter().filter(|(holds, _)| !holds) {
                writeln!(failures, "{row}  {problem}").unwrap();
            }
            writeln!(table, "{row}").unwrap();
        }
    }
    println!("{table}");
    assert!(failures.is_empty(), "\n{failures}");
}
