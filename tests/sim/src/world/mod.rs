//! The event loop of the simulator, which runs real replicas on simulated disks, clocks and a network.
//!
//! A [`World`] holds the state of one run and executes it on one thread. It takes events from a queue in
//! order of simulated time, and drives each replica as the server's event loop would. Disk operations
//! complete in any order that the disk interface allows. All randomness comes from the seed.
//!
//! A *node* is a simulated machine with a disk and a clock. A *process* is one run of the server on a node.
//! It starts with [`World::open`] and ends with [`World::shut_down`], [`World::kill`] or
//! [`World::cut_power`]. The next process recovers from what the disk has kept.
//!
//! Most methods act on the *selected node*. Set it with [`World::select_node`]. Processing an event selects
//! the node on which the event occurs, so select a node again after running events.
//!
//! The submodules add methods to [`World`]:
//!
//! - `clients` and `administrator` send key-value requests and auth requests.
//! - `frontend` simulates a member's frontend thread.
//! - `cluster` delivers messages and runs the recovery phase (see [`crate::cluster`]).
//! - [`members`] handles membership changes.
//! - `disks` injects disk faults into cluster members.
//! - `inspect` reads a member's store and verifies it.
//! - `coverage_probes` detects coverage points.

mod administrator;
mod clients;
mod cluster;
mod coverage_probes;
mod disks;
mod frontend;
mod inspect;
pub mod members;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::time::{Duration, Instant};

use engine::disk::mem::{Fault, MemDisk};
use engine::disk::pcg::Pcg;
use engine::disk::{Disk, FileName, Op, Owner, Token};
use engine::replica::{self, CheckpointJob, Fatal, Replica, Work};
use engine::seeded::{self, Bug};
use engine::types::Revision;
use raft::MemberId;

use crate::call::{MEMBER, Request};
use crate::checker::Judge;
use crate::clock::Clock;
use crate::compaction_hashes::Hashes;
use crate::consensus::Consensus;
use crate::leader_stickiness::Loyalty;
use crate::network::Network;
use crate::serve::{PROBE, Serving};
use crate::settings::Settings;
use crate::trace::Trace;
use crate::watching::{self, Watching};
use crate::workload::Workload;
use administrator::Administrator;
use frontend::Elsewhere;

/// An error that ends a run, unless an injected fault explains it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stop {
    /// The replica exited with a fatal error. This is acceptable only after a disk fault.
    #[error("the process exited: {0}")]
    Fatal(#[from] Fatal),
    /// The data directory could not be opened. This is acceptable only after a disk fault.
    #[error("cannot open the data directory: {0}")]
    Refused(replica::open::Error),
    /// A check failed. This is never acceptable.
    #[error("{0}")]
    Violation(String),
}

/// An entry in the event queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// An event inside a process. It is dropped if the process has exited.
    Process(Life, Inside),
    /// The client with this index starts its next call.
    Client(usize),
    /// The timeout of a call expires. The fields are the client and the call.
    Impatience(usize, usize),
    /// The message with this delivery number arrives.
    Mail(u64),
}

/// Identifies a process by its node and by the number of times that the node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Life {
    node: usize,
    nth: u64,
}

/// An event inside a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Inside {
    /// A disk operation completes.
    Disk(Token),
    /// The replica continues with work that did not fit into its last iteration.
    Turn,
    /// The replica's timer fires.
    Timer,
    /// The read with this call ID continues with a new budget.
    Slice(u64),
    /// The frontend thread runs one iteration.
    Elsewhere,
}

/// The in-memory state of a running server process.
struct Member {
    replica: Replica,
    serving: Serving,
    /// The watch streams, or `None` if the frontend thread serves them.
    watches: Option<watching::Serving>,
    elsewhere: Option<Elsewhere>,
    job: Option<CheckpointJob>,
    /// For each client, the call that it is waiting for on this process.
    clients: Vec<Option<usize>>,
    /// Calls that are still in flight although their clients have timed out.
    left: BTreeSet<usize>,
    /// Whether a `ProcessEvent::Iteration` is in the queue.
    turning: bool,
    /// The time for which the timer is scheduled.
    timer: Option<Instant>,
}

/// A simulated machine. Its disk and its watch clients outlive its processes.
struct Node {
    id: u64,
    disk: MemDisk,
    clock: Clock,
    watching: Watching,
    member: Option<Member>,
    /// The number of processes that have started on this node.
    lives: u64,
    /// Whether the node is an initial member of the cluster. Other nodes join later.
    founds: bool,
    /// Whether the node has been taken out of service permanently.
    gone: bool,
    /// Until this time the node's events are postponed. The process then continues without noticing the
    /// pause.
    paused_until: Duration,
    trouble: disks::Trouble,
    /// The last create or rename, which a power cut undoes. Only the seeded bug `SkipDirectorySync` sets it.
    unsynced_name: Option<Op>,
}

impl Node {
    fn new(id: u64, disk: MemDisk, clock: Clock, watching: Watching) -> Node {
        let paused_until = Duration::ZERO;
        let (founds, gone, unsynced_name) = (true, false, None);
        let trouble = disks::Trouble::default();
        Node {
            id,
            disk,
            clock,
            watching,
            member: None,
            lives: 0,
            founds,
            gone,
            paused_until,
            trouble,
            unsynced_name,
        }
    }
}

/// The complete state of one simulation run: nodes, network, clients, checkers and the event queue.
pub struct World {
    nodes: Vec<Node>,
    /// The settings and the record of membership changes.
    pub coming: members::Coming,
    /// The index of the selected node.
    at: usize,
    /// The network between the nodes.
    pub network: Network,
    /// Checks Raft's safety invariants.
    pub consensus: Consensus,
    /// Checks that members compute the same compaction hashes.
    pub hashes: Hashes,
    loyalty: Loyalty,
    sights: coverage_probes::Sights,
    /// Checks the replies to clients against the stored history.
    pub judge: Judge,
    /// The trace of the run.
    pub trace: Trace,
    /// The main random number generator. Changing the order of its draws changes the run of every seed.
    pub pcg: Pcg,
    /// A separate generator for the scheduling of frontend threads.
    elsewhere: Pcg,
    administrator: Administrator,
    /// The numbers of the disk operations that wrote WAL blocks.
    pub blocks: Vec<u64>,
    settings: Settings,
    workload: Workload,
    /// The `Instant` that corresponds to a clock reading of zero.
    origin: Instant,
    now: Duration,
    /// Pending events, ordered by simulated time and then by the order in which they were scheduled.
    events: BinaryHeap<Reverse<(Duration, u64, Event)>>,
    scheduled: u64,
    /// The number of calls that clients may still start.
    calls_left: u64,
    /// For each client that will retry: the node to avoid, and the request to send again.
    again: BTreeMap<usize, (usize, Request)>,
    /// The number of the disk operation given to [`World::inject`], and the operation once it is submitted.
    watched: Option<(u64, Option<Op>)>,
    /// Copies of the disk at each disk event, if [`World::record_disk_images`] has enabled them.
    probes: Option<Vec<MemDisk>>,
}

impl World {
    /// Creates a single node with an empty disk and settings drawn from `seed`. No process is running yet.
    pub fn new(seed: u64) -> World {
        let mut pcg = Pcg::new(seed);
        let settings = Settings::new(&mut pcg);
        World::with(settings, seed, MemDisk::new(), Judge::default())
    }

    /// Creates a single node with an existing `disk`. `checker` must hold the calls that produced its
    /// contents.
    pub fn with(settings: Settings, seed: u64, disk: MemDisk, judge: Judge) -> World {
        World::of_nodes(settings, seed, vec![(disk, Clock::default())], judge)
    }

    /// Creates one node for each disk and clock in `nodes`. No process is running yet.
    pub fn of_nodes(settings: Settings, seed: u64, nodes: Vec<(MemDisk, Clock)>, judge: Judge) -> World {
        let mut pcg = Pcg::new(seed ^ 0x5eed);
        let workload = Workload::new(&mut pcg);
        let now = judge.now;
        let node = |(nth, (disk, clock)): (usize, (MemDisk, Clock))| {
            let nth = nth as u64;
            Node::new(MEMBER + nth, disk, clock, Watching::new(seed ^ nth << 32))
        };
        World {
            nodes: nodes.into_iter().enumerate().map(node).collect(),
            coming: members::Coming::default(),
            at: 0,
            network: Network::default(),
            consensus: Consensus::default(),
            hashes: Hashes::default(),
            loyalty: Loyalty::default(),
            sights: coverage_probes::Sights::default(),
            judge,
            trace: Trace::default(),
            pcg,
            elsewhere: Pcg::new(seed ^ 0xe15e),
            administrator: Administrator::new(seed),
            blocks: Vec::new(),
            workload,
            settings,
            #[allow(
                clippy::disallowed_methods,
                reason = "the simulated clock needs an origin; only differences from it are used"
            )]
            origin: Instant::now(),
            now,
            events: BinaryHeap::new(),
            scheduled: 0,
            calls_left: 0,
            again: BTreeMap::new(),
            watched: None,
            probes: None,
        }
    }

    /// Creates an independent single-node world that has `disk` and copies of this world's settings and
    /// checker. No process is running in it.
    pub fn fork(&self, disk: MemDisk, seed: u64) -> World {
        World::with(self.settings.clone(), seed, disk, self.judge.clone())
    }

    /// Returns the number of nodes, including stopped and decommissioned ones.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Selects the node that later calls act on, until an event selects another one.
    pub fn stand_at(&mut self, node: usize) {
        self.at = node;
    }

    /// Returns the disk of the selected node.
    pub fn disk(&self) -> &MemDisk {
        &self.nodes[self.at].disk
    }

    /// Returns the disk of the selected node, for example to inject a fault.
    pub fn disk_mut(&mut self) -> &mut MemDisk {
        &mut self.nodes[self.at].disk
    }

    /// Returns the settings of the run.
    pub fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the settings for modification. Changes to the replica configuration apply to processes that
    /// start later.
    pub fn settings_mut(&mut self) -> &mut Settings {
        &mut self.settings
    }

    /// Returns the current time on the selected node's clock.
    fn now(&self) -> Instant {
        self.origin + self.nodes[self.at].clock.show(self.now)
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.scheduled += 1;
        self.events.push(Reverse((self.now + after, self.scheduled, event)));
    }

    fn schedule_inside(&mut self, after: Duration, inside: Inside) {
        let life = Life { node: self.at, nth: self.nodes[self.at].lives };
        self.schedule(after, Event::Process(life, inside));
    }

    /// Starts a process on the selected node by opening its data directory.
    ///
    /// # Errors
    ///
    /// Returns [`RunError::Open`] if recovery fails, or another error if the first iteration or its checks
    /// fail.
    ///
    /// # Panics
    ///
    /// Panics if a process is already running on the node.
    pub fn open(&mut self) -> Result<(), Stop> {
        assert!(!self.is_running(), "a process is already running on this node");
        let mut config = self.settings.replica();
        self.introduce(&mut config);
        let node = &self.nodes[self.at];
        config.raft = raft::Config { id: MemberId(node.id), seed: node.id + node.lives, ..config.raft };
        // Request IDs count up from the nonce. A random value keeps the IDs of different processes apart.
        let nonce = self.pcg.next_u64() >> 1;
        let now = self.now();
        let opened = replica::open::open(config, self.disk_mut(), None, nonce, now).map_err(Stop::Refused)?;
        if let Some(error) = opened.discarded {
            // A real server would request the snapshot again. In the simulator a discarded snapshot indicates
            // a bug.
            return Err(Stop::Refused(replica::open::Error::Transfer(error)));
        }
        self.trace.note(format_args!("open: {} replayed, {:?}\n", opened.replayed, opened.warnings));
        let clients = vec![None; self.settings.clients];
        let mut replica = opened.replica;
        let serves_elsewhere = self.settings.elsewhere;
        let node = &mut self.nodes[self.at];
        node.lives += 1;
        let (watches, elsewhere) = if serves_elsewhere {
            let mut outpost = replica.add_outpost()?.expect("a new replica has no apply in progress");
            let watches = node.watching.serve(now, &outpost.visit());
            (None, Some(Elsewhere::new(outpost, watches)))
        } else {
            (Some(node.watching.serve(now, &replica)), None)
        };
        node.member = Some(Member {
            watches,
            elsewhere,
            replica,
            serving: Serving::default(),
            job: None,
            clients,
            left: BTreeSet::new(),
            turning: false,
            timer: None,
        });
        let World { consensus, nodes, at, .. } = self;
        let raft = nodes[*at].member.as_ref().expect("the process was just started").replica.raft();
        consensus.opened(*at, raft).map_err(Stop::Violation)?;
        self.loyalty.opened(self.at);
        self.look_at_opened();
        self.schedule_inside(Duration::ZERO, Inside::Timer);
        self.pump()
    }

    /// Returns whether a process is running on the selected node.
    pub fn is_running(&self) -> bool {
        self.nodes[self.at].member.is_some()
    }

    /// Processes the next event. Returns `false` if the queue is empty.
    ///
    /// # Errors
    ///
    /// Returns a violation, or a replica error that no injected disk fault of a cluster member explains.
    pub fn step(&mut self) -> Result<bool, Stop> {
        self.advance().or_else(|stop| self.excuse(stop).map(|()| true))
    }

    fn advance(&mut self) -> Result<bool, Stop> {
        let Some(Reverse((time, _, event))) = self.events.pop() else { return Ok(false) };
        self.now = time;
        self.judge.now = time;
        match event {
            Event::Process(life, inside) => {
                self.at = life.node;
                if self.nodes[self.at].lives != life.nth || !self.is_running() {
                    return Ok(true);
                }
                if self.is_put_off(event) || (matches!(inside, Inside::Disk(_)) && self.is_stalled(event)) {
                    return Ok(true);
                }
                match inside {
                    Inside::Disk(token) => self.complete(token)?,
                    Inside::Turn => self.member().turning = false,
                    Inside::Timer => self.on_timer(),
                    Inside::Slice(call) => self.slice(call)?,
                    Inside::Elsewhere => self.turn_elsewhere()?,
                }
            }
            Event::Client(client) => {
                if !self.begin_call(client)? {
                    return Ok(true);
                }
            }
            Event::Impatience(client, call) => {
                self.lose_patience(client, call);
                return Ok(true);
            }
            Event::Mail(number) => {
                let Some(to) = self.network.receiver(number) else { return Ok(true) };
                self.at = to;
                if self.is_put_off(event) || !self.deliver(number) {
                    return Ok(true);
                }
            }
        }
        self.pump()?;
        Ok(true)
    }

    /// Postpones `event` if the selected node is paused, and returns whether it did.
    fn is_put_off(&mut self, event: Event) -> bool {
        self.waits_until(self.nodes[self.at].paused_until, event)
    }

    /// Postpones `event` if the selected node's disk is stalled, and returns whether it did.
    fn is_stalled(&mut self, event: Event) -> bool {
        self.waits_until(self.nodes[self.at].trouble.stalls_until, event)
    }

    fn waits_until(&mut self, until: Duration, event: Event) -> bool {
        let waits = until > self.now;
        if waits {
            self.schedule(until - self.now, event);
        }
        waits
    }

    fn slice(&mut self, call: u64) -> Result<(), Stop> {
        let request = self.judge.request(call as usize).clone();
        let Member { serving, replica, .. } = self.member();
        let served = serving.advance(call, &request, replica)?;
        self.on_served(call, served);
        Ok(())
    }

    /// Processes events until all calls have been started and have ended.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn run_until_quiet(&mut self) -> Result<(), Stop> {
        self.run_until(World::is_quiet)
    }

    /// Processes events until all calls have ended, or for at most `time`.
    ///
    /// The limit is needed on a full disk, where a renewal may wait indefinitely for a revocation that cannot
    /// be written to the WAL.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn run_until_quiet_or(&mut self, time: Duration) -> Result<(), Stop> {
        let until = self.now + time;
        self.run_until(|world| world.is_quiet() || world.now >= until)
    }

    /// Processes events until `is_done` returns true.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the event queue becomes empty first.
    pub fn run_until(&mut self, is_done: impl Fn(&World) -> bool) -> Result<(), Stop> {
        while !is_done(self) {
            if !self.step()? {
                return Err(Stop::Violation(
                    "the event queue is empty, but the awaited condition does not hold".into(),
                ));
            }
        }
        Ok(())
    }

    fn member(&mut self) -> &mut Member {
        self.nodes[self.at].member.as_mut().expect("the process runs")
    }

    /// Returns the replica of the selected node.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn replica(&self) -> &Replica {
        &self.nodes[self.at].member.as_ref().expect("the process runs").replica
    }

    fn on_timer(&mut self) {
        let now = self.now();
        let member = self.member();
        if member.timer.take().is_some_and(|timer| timer > now) {
            // An earlier timer was scheduled in the meantime and has replaced this one.
            return;
        }
        let next = member.replica.handle_timeout(now);
        let after = self.nodes[self.at].clock.spell(next.saturating_duration_since(now));
        self.schedule_inside(after.max(Duration::from_micros(1)), Inside::Timer);
    }

    /// Runs one event-loop iteration of the selected node after it has received an input.
    ///
    /// This advances the replica and the watchers, starts disk work, dispatches the replica's events and
    /// sends its messages. It then checks the invariants that must hold after every event.
    fn pump(&mut self) -> Result<(), Stop> {
        let now = self.now();
        // Pin the last verified revision, so that no record is reclaimed before a dump has contained it.
        let judged = Revision(self.judge.model().revision());
        let member = self.member();
        let watched = member.watches.as_mut().and_then(|watches| watches.oldest(now));
        let pins = [member.serving.oldest_pin(), watched, Some(judged)];
        member.replica.pin(pins.into_iter().flatten().min());
        member.replica.turn(now)?;
        let published = self.replica().store().published().1.revision;
        self.judge.see(published.0);
        let Node { watching, member, .. } = &mut self.nodes[self.at];
        let Member { watches, replica, .. } = member.as_mut().expect("the process runs");
        if let Some(watches) = watches {
            watching.turn(now, watches, replica)?.map_err(Stop::Violation)?;
        } else {
            // Wake the frontend thread after every iteration, as if it had subscribed to all publications.
            self.wake_elsewhere();
        }
        self.start_work()?;
        while let Some(event) = self.member().replica.poll_event() {
            if matches!(event, replica::Event::Go { call: watching::COLD }) {
                continue;
            }
            if let replica::Event::Answer { call, answer, .. } = &event
                && (self.on_change_answer(*call, answer) || self.on_rights_answer(*call, answer)?)
            {
                continue;
            }
            let judge = &self.judge;
            let member = self.nodes[self.at].member.as_mut().expect("the process runs");
            let request = |call: u64| judge.request(call as usize).clone();
            let (call, served) = member.serving.on_event(now, event, request, &mut member.replica)?;
            if call != PROBE.0 {
                self.on_served(call, served);
            }
        }
        // Handling the events may have requested more work.
        self.start_work()?;
        self.post()?;
        let World { consensus, hashes, nodes, at, .. } = self;
        let replica = &nodes[*at].member.as_ref().expect("the process runs").replica;
        let committed = consensus.check(*at, replica.raft()).map_err(Stop::Violation)?;
        consensus.configured(*at, replica.conf_index(), replica.raft()).map_err(Stop::Violation)?;
        hashes.check(*at, replica).map_err(Stop::Violation)?;
        if let Some(before) = committed {
            self.check_majority(&before).map_err(Stop::Violation)?;
        }
        self.check_loyalty().map_err(Stop::Violation)?;
        self.look();
        if self.replica().wants_reopening() {
            self.nodes[self.at].disk.kill(&mut self.pcg);
            self.die("restarts to install a snapshot");
            self.judge.tally.installed += 1;
            return self.open();
        }
        if self.member().replica.has_more() && !self.member().turning {
            self.member().turning = true;
            self.schedule_inside(Duration::from_micros(5), Inside::Turn);
        }
        Ok(())
    }

    fn start_work(&mut self) -> Result<(), Stop> {
        while let Some(work) = self.member().replica.poll_work() {
            match work {
                Work::Disk(token, op) => self.submit(token, op),
                Work::Checkpoint(job) => {
                    assert!(self.member().job.is_none(), "a checkpoint is already in progress");
                    self.member().job = Some(job);
                    self.advance_job();
                }
                Work::Prefault(prefault) => {
                    let done = prefault.run().expect("the host has enough memory for the simulation");
                    self.member().replica.on_prefaulted(done);
                }
                Work::Populate(populate) => {
                    let done = populate.run();
                    self.member().replica.on_populated(done)?;
                }
            }
        }
        Ok(())
    }

    fn submit(&mut self, token: Token, op: Op) {
        let after = self.settings.latency(&mut self.pcg, &op);
        self.trace.note(format_args!("{} {token:?} {op}\n", self.now.as_micros()));
        if let Some((number, watched)) = &mut self.watched
            && *number == self.nodes[self.at].disk.operations()
        {
            *watched = Some(op.clone());
        }
        if let Op::Write { file: FileName::Log(_), .. } = &op {
            let number = self.disk().operations();
            self.blocks.push(number);
        }
        self.perhaps_fails(&op);
        self.disk_mut().submit(token, op);
        self.schedule_inside(after, Inside::Disk(token));
        self.probe();
    }

    /// Injects `fault` into the selected node's disk operation with the number `operation`.
    pub fn inject(&mut self, operation: u64, fault: Fault) {
        self.disk_mut().inject(operation, fault);
        self.watched = Some((operation, None));
    }

    /// Returns the operation that [`World::inject`] targeted, if the running process has submitted it.
    pub fn injected(&self) -> Option<&Op> {
        self.watched.as_ref().and_then(|(_, op)| op.as_ref())
    }

    fn probe(&mut self) {
        if let Some(probes) = &mut self.probes {
            probes.push(self.nodes[self.at].disk.clone());
        }
    }

    /// Starts keeping a copy of the disk whenever an operation is submitted or completed. See
    /// [`World::take_disk_images`].
    pub fn probe_disk(&mut self) {
        self.probes = Some(Vec::new());
    }

    /// Returns the copies of the disk that were made since the last call.
    pub fn take_probes(&mut self) -> Vec<MemDisk> {
        self.probes.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn complete(&mut self, token: Token) -> Result<(), Stop> {
        let Some(nth) = self.disk().in_flight().iter().position(|op| op.token == token) else {
            // The operation belonged to a process that has exited.
            return Ok(());
        };
        let op = self.disk().in_flight()[nth].op.clone();
        let (token, outcome) = self.disk_mut().complete(nth);
        if seeded::is(Bug::SkipDirectorySync) && matches!(op, Op::Create { .. } | Op::Rename { .. }) {
            self.nodes[self.at].unsynced_name = Some(op);
        }
        self.probe();
        if let Err(error) = &outcome {
            self.trace.note(format_args!("{} {error}\n", self.now.as_micros()));
        }
        if token.owner != Owner::Checkpoint {
            return Ok(self.member().replica.on_disk(token, outcome)?);
        }
        let mut job = self.member().job.take().expect("a checkpoint is in progress");
        if let Err(error) = job.checkpoint.on_completed(token, outcome) {
            return Ok(self.member().replica.on_checkpoint(job, Err(error))?);
        }
        if job.checkpoint.is_durable() {
            let outcome = job.checkpoint.settle();
            return Ok(self.member().replica.on_checkpoint(job, outcome)?);
        }
        if job.checkpoint.is_full() {
            return Ok(self.member().replica.on_checkpoint(job, Ok(()))?);
        }
        self.member().job = Some(job);
        self.advance_job();
        Ok(())
    }

    /// Submits the disk operations that the current checkpoint has ready.
    fn advance_job(&mut self) {
        while let Some((token, op)) = self.member().job.as_mut().and_then(|job| job.checkpoint.poll()) {
            self.submit(token, op);
        }
    }

    /// Discards the selected node's process and notifies the checkers and clients. `how` is written to the
    /// trace.
    fn die(&mut self, how: &str) {
        self.trace.note(format_args!("{} node {} {how}\n", self.now.as_micros(), self.at));
        self.look_at_death(how == "power cut");
        let member = self.nodes[self.at].member.take();
        self.judge.crash(self.at);
        self.administrator.lose(self.at);
        self.hashes.died(self.at);
        if self.nodes.len() == 1 {
            self.events.clear();
            self.calls_left = 0;
            return;
        }
        // Clients that were waiting for this process continue on other members.
        let waited = member.iter().flat_map(|member| &member.clients).enumerate();
        let waited: Vec<_> = waited.filter_map(|(client, call)| Some((client, (*call)?))).collect();
        for (client, call) in waited {
            self.perhaps_again(client, call);
            self.rest(client);
        }
    }

    /// Cuts the power of the selected node. Any part of the data that was not durable may be lost.
    pub fn cut_power(&mut self) {
        let Node { disk, unsynced_name, .. } = &mut self.nodes[self.at];
        disk.crash(&mut self.pcg);
        // Without a directory sync, the most recent create or rename is lost.
        match unsynced_name.take() {
            Some(Op::Create { file, .. }) => drop(disk.run(Op::Remove { file })),
            Some(Op::Rename { from, to }) => drop(disk.run(Op::Rename { from: to, to: from })),
            _ => {}
        }
        self.die("power cut");
    }

    /// Kills the process on the selected node. The machine keeps running, so completed writes are not lost.
    pub fn kill(&mut self) {
        self.nodes[self.at].disk.kill(&mut self.pcg);
        self.die("kill");
    }

    /// Waits for all calls to end and then shuts the selected node's process down gracefully.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the shutdown does not complete.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn stop(&mut self) -> Result<(), Stop> {
        self.run_until_quiet()?;
        self.member().replica.stop();
        self.pump()?;
        while !self.replica().is_stopped() {
            if !self.step()? {
                return Err(Stop::Violation("the graceful shutdown did not complete".into()));
            }
        }
        // A read may still be in flight for a caller that no longer needs it.
        let Node { disk, .. } = &mut self.nodes[self.at];
        if !disk.in_flight().is_empty() {
            disk.kill(&mut self.pcg);
        }
        self.die("stopped");
        Ok(())
    }
}
