//! The event loop of the simulator, which runs real replicas and dispatchers on simulated disks, clocks and a
//! network.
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
//! - `purge` requests purges, and checks the files that they leave.
//! - `attacks` runs the hostile clients.
//! - `scripted` gives the clients of a [fairness run](crate::fairness) access to the threads.
//! - `replica_thread` and `frontend` are the event loops of a member's threads.
//! - `work_time` makes the work of a replica thread take simulated time.
//! - `reopen` replaces a member's replica when it has received a Raft snapshot.
//! - `cluster` delivers messages and runs the recovery phase (see [`crate::cluster`]).
//! - [`holds`] keeps chosen messages in flight until a directed scenario releases them.
//! - [`members`] handles membership changes.
//! - `disks` injects disk faults into cluster members.
//! - `copy_on_write` lets disks refuse overwrites, and interrupts writes.
//! - [`hangs`] makes some operations of a disk hang, or all its writes slow.
//! - `transport` lets a [liveness run](crate::liveness) carry the messages itself.
//! - `store_damage` corrupts the index and the history, and follows their repair.
//! - `data_loss` wipes a member's disk or rolls it back.
//! - `inspect` reads a member's store and verifies it.
//! - `coverage_probes` detects coverage points.

mod administrator;
mod attacks;
mod clients;
mod cluster;
mod copy_on_write;
mod coverage_probes;
mod data_loss;
mod disks;
mod frontend;
pub mod hangs;
pub mod holds;
mod inspect;
pub mod members;
mod purge;
mod reopen;
mod replica_thread;
mod scripted;
mod store_damage;
mod transport;
mod wal_reads;
mod work_time;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};
use std::time::{Duration, Instant};

use administrator::Administrator;
use attacks::HostileClients;
use engine::replica::view::ReadView;
use engine::replica::{self, CheckpointJob, Fatal, Replica, Work};
use frontend::Frontend;
use inspect::Inspection;
use raft::MemberId;
use reopen::ReopenStage;
use service::PasswordJob;
use storage::disk::mem::{Fault, MemDisk};
use storage::disk::pcg::Pcg;
use storage::disk::{Disk, FileName, Op, Owner, Token};
use storage::seeded;

use crate::call::{FIRST_MEMBER_ID, Request};
use crate::checker::Checker;
use crate::clock::Clock;
use crate::compaction_hashes::CompactionHashChecker;
use crate::consensus::ConsensusChecker;
use crate::leader_stickiness::StickinessChecker;
use crate::network::Network;
use crate::service_thread::ServiceThread;
use crate::settings::Settings;
use crate::trace::Trace;
use crate::watch_clients::WatchClients;
use crate::workload::Workload;

/// An error that ends a run, unless an injected fault explains it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// The replica exited with a fatal error. This is acceptable only after a disk fault.
    #[error("the process exited: {0}")]
    Fatal(#[from] Fatal),
    /// The data directory could not be opened. This is acceptable only after a disk fault.
    #[error("cannot open the data directory: {0}")]
    Open(replica::open::Error),
    /// A check failed. This is never acceptable.
    #[error("{0}")]
    Violation(String),
}

/// An entry in the event queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// An event inside a process. It is dropped if the process has exited.
    Process(ProcessId, ProcessEvent),
    /// The client with this index starts its next call.
    Client(usize),
    /// The timeout of a call expires. The fields are the client and the call.
    ClientTimeout(usize, usize),
    /// The hostile client with this index continues its attack.
    Hostile(usize),
    /// The message with this delivery number arrives.
    Message(u64),
    /// A time for which a scripted client waits has come.
    Wakeup,
}

/// Identifies a process by its node and by the number of times that the node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ProcessId {
    node: usize,
    incarnation: u64,
}

/// An event inside a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ProcessEvent {
    /// A disk operation completes.
    Disk(Token),
    /// The replica continues with work that did not fit into its last iteration.
    Iteration,
    /// The replica's timer fires.
    Timer,
    /// The frontend thread with this index runs one iteration.
    Frontend(usize),
    /// The running password job completes.
    Password,
    /// The data directory has been opened again to install a snapshot.
    Reopen,
}

/// The in-memory state of a running server process.
struct Process {
    replica: Replica,
    /// The replica thread, followed by the frontend threads.
    threads: Vec<ServiceThread>,
    /// The other state of the frontend threads. The one at index `i` belongs to `threads[i + 1]`.
    frontends: Vec<Frontend>,
    stage: ReopenStage,
    /// The highest log index whose effects clients may have seen before the replica was last closed.
    served_index: u64,
    /// The views of a new replica that have been created for the frontend threads so far.
    new_views: Vec<ReadView>,
    inspection: Inspection,
    password_job: Option<PasswordJob>,
    checkpoint_job: Option<CheckpointJob>,
    /// Whether [`World::block_wal`] keeps the WAL's operations from reaching the disk.
    is_wal_blocked: bool,
    /// The latest time to which a stall or a pause has postponed a disk operation. A repair does not bring it forward.
    disk_postponed_until: Duration,
    /// The number of reads from the WAL into which a fault was injected.
    damaged_wal_reads: u64,
    /// For each client, the call that it is waiting for on this process.
    clients: Vec<Option<usize>>,
    /// The calls in flight, including those whose clients have timed out.
    calls: BTreeSet<usize>,
    /// The simulated time of the earliest `ProcessEvent::Iteration` in the queue.
    next_iteration: Option<Duration>,
    /// The time for which the timer is scheduled.
    timer: Option<Instant>,
    work_time: work_time::WorkTime,
}

/// A simulated machine. Its disk and its watch clients outlive its processes.
struct Node {
    id: u64,
    disk: MemDisk,
    clock: Clock,
    watch_clients: WatchClients,
    process: Option<Process>,
    /// The number of processes that have started on this node.
    incarnation: u64,
    /// Whether the node is an initial member of the cluster. Other nodes join later.
    is_initial_member: bool,
    /// Whether the node has been taken out of service permanently.
    decommissioned: bool,
    /// Until this time the node's events are postponed. The process then continues without noticing the
    /// pause.
    paused_until: Duration,
    disk_state: disks::DiskState,
    hangs: hangs::Hangs,
    store_damage: store_damage::StoreDamage,
    /// The last create or rename, which a power cut undoes. Only the seeded bug `SkipDirectorySync` sets it.
    unsynced_name: Option<Op>,
}

impl Node {
    fn new(id: u64, disk: MemDisk, clock: Clock, watch_clients: WatchClients) -> Node {
        let paused_until = Duration::ZERO;
        let (is_initial_member, decommissioned, unsynced_name) = (true, false, None);
        let disk_state = disks::DiskState::default();
        Node {
            id,
            disk,
            clock,
            watch_clients,
            process: None,
            incarnation: 0,
            is_initial_member,
            decommissioned,
            paused_until,
            disk_state,
            hangs: hangs::Hangs::default(),
            store_damage: store_damage::StoreDamage::None,
            unsynced_name,
        }
    }
}

/// The complete state of one simulation run: nodes, network, clients, checkers and the event queue.
pub struct World {
    nodes: Vec<Node>,
    /// The settings and the record of membership changes.
    pub membership: members::MembershipPlan,
    /// The index of the selected node.
    selected: usize,
    /// Whether an inspection has just ended early because its node installed a snapshot.
    is_inspection_interrupted: bool,
    /// The network between the nodes.
    pub network: Network,
    /// The messages that a scenario has yet to take, if it carries them in place of the network.
    diverted: Option<VecDeque<transport::SentMessage>>,
    holds: holds::Holds,
    /// Checks Raft's safety invariants.
    pub consensus: ConsensusChecker,
    /// Checks that members compute the same compaction hashes.
    pub hashes: CompactionHashChecker,
    stickiness: StickinessChecker,
    coverage_probes: coverage_probes::CoverageProbes,
    data_loss: data_loss::DataLoss,
    /// Checks the replies to clients against the stored history.
    pub checker: Checker,
    /// The trace of the run.
    pub trace: Trace,
    /// The main random number generator. Changing the order of its draws changes the run of every seed.
    pub rng: Pcg,
    /// A separate generator for the threads, windows and budgets with which clients are served.
    service_rng: Pcg,
    hostile: HostileClients,
    administrator: Administrator,
    /// The generator that decides when to request a purge, if the run has purges.
    purge_rng: Option<Pcg>,
    /// The generator that interrupts writes, if the run has copy-on-write disks.
    copy_on_write_rng: Option<Pcg>,
    /// The numbers of the disk operations that wrote WAL blocks.
    pub wal_writes: Vec<u64>,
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
    retries: BTreeMap<usize, (usize, Request)>,
    /// The number of the disk operation given to [`World::inject`], and the operation once it is submitted.
    injected: Option<(u64, Option<Op>)>,
    /// Copies of the disk at each disk event, if [`World::record_disk_images`] has enabled them.
    disk_images: Option<Vec<MemDisk>>,
}

impl World {
    /// Creates a single node with an empty disk and settings drawn from `seed`. No process is running yet.
    pub fn new(seed: u64) -> World {
        let mut rng = Pcg::new(seed);
        let settings = Settings::new(&mut rng);
        World::with_disk(settings, seed, MemDisk::new(), Checker::default())
    }

    /// Creates a single node with an existing `disk`. `checker` must hold the calls that produced its
    /// contents.
    pub fn with_disk(settings: Settings, seed: u64, disk: MemDisk, checker: Checker) -> World {
        let mut world = World::with_nodes(settings, seed, vec![(disk, Clock::default())], checker);
        world.consensus.initial_member_count = 1;
        world
    }

    /// Creates one node for each disk and clock in `nodes`. No process is running yet.
    pub fn with_nodes(
        mut settings: Settings,
        seed: u64,
        nodes: Vec<(MemDisk, Clock)>,
        checker: Checker,
    ) -> World {
        let mut rng = Pcg::new(seed ^ 0x5eed);
        let workload = Workload::new(&mut rng);
        let administrator = Administrator::new(seed);
        settings.may_enable_auth |= administrator.enabled;
        let now = checker.now;
        let node = |(index, (disk, clock)): (usize, (MemDisk, Clock))| {
            let index = index as u64;
            Node::new(FIRST_MEMBER_ID + index, disk, clock, WatchClients::new(seed ^ index << 32))
        };
        World {
            nodes: nodes.into_iter().enumerate().map(node).collect(),
            membership: members::MembershipPlan::default(),
            selected: 0,
            is_inspection_interrupted: false,
            network: Network::default(),
            diverted: None,
            holds: holds::Holds::default(),
            consensus: ConsensusChecker::default(),
            hashes: CompactionHashChecker::default(),
            stickiness: StickinessChecker::default(),
            coverage_probes: coverage_probes::CoverageProbes::default(),
            data_loss: data_loss::DataLoss::default(),
            checker,
            trace: Trace::default(),
            rng,
            service_rng: Pcg::new(seed ^ 0xe15e),
            hostile: HostileClients::new(seed),
            administrator,
            purge_rng: purge::generator(seed),
            copy_on_write_rng: None,
            wal_writes: Vec::new(),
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
            retries: BTreeMap::new(),
            injected: None,
            disk_images: None,
        }
    }

    /// Creates an independent single-node world that has `disk` and copies of this world's settings and
    /// checker. No process is running in it.
    pub fn fork(&self, disk: MemDisk, seed: u64) -> World {
        World::with_disk(self.settings.clone(), seed, disk, self.checker.clone())
    }

    /// Returns the number of nodes, including stopped and decommissioned ones.
    pub fn nodes(&self) -> usize {
        self.nodes.len()
    }

    /// Selects the node that later calls act on, until an event selects another one.
    pub fn select_node(&mut self, node: usize) {
        self.selected = node;
    }

    /// Returns the disk of the selected node.
    pub fn disk(&self) -> &MemDisk {
        &self.nodes[self.selected].disk
    }

    /// Returns the disk of the selected node, for example to inject a fault.
    pub fn disk_mut(&mut self) -> &mut MemDisk {
        &mut self.nodes[self.selected].disk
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
        self.origin + self.nodes[self.selected].clock.local_time(self.now)
    }

    /// Returns the simulated time until the selected node's clock reads `due`, which is at least 1 µs.
    fn time_until(&self, due: Instant) -> Duration {
        let local = due.saturating_duration_since(self.now());
        self.nodes[self.selected].clock.simulated_duration(local).max(Duration::from_micros(1))
    }

    fn schedule(&mut self, after: Duration, event: Event) {
        self.scheduled += 1;
        self.events.push(Reverse((self.now + after, self.scheduled, event)));
    }

    fn schedule_in_process(&mut self, after: Duration, process_event: ProcessEvent) {
        let process_id =
            ProcessId { node: self.selected, incarnation: self.nodes[self.selected].incarnation };
        self.schedule(after, Event::Process(process_id, process_event));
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
    pub fn open(&mut self) -> Result<(), RunError> {
        assert!(!self.is_running(), "a process is already running on this node");
        let mut replica = self.open_replica(false)?;
        let now = self.now();
        let node = &mut self.nodes[self.selected];
        let config = self.settings.service_config(now, node.watch_clients.config);
        let new_thread = || ServiceThread::new(config.clone(), self.settings.may_enable_auth);
        let (mut threads, mut frontends) = (vec![new_thread()], Vec::new());
        for _ in 0..self.settings.frontends {
            let read_view = replica.add_read_view()?.expect("a new replica has no apply in progress");
            frontends
                .push(Frontend::new(read_view, threads[0].dispatcher.connections_mut().accept_frontend()));
            threads.push_mut(new_thread()).dispatcher.start_forwarding();
        }
        node.incarnation += 1;
        node.watch_clients.resume_activity();
        node.process = Some(Process {
            replica,
            threads,
            frontends,
            stage: ReopenStage::Serving,
            served_index: 0,
            new_views: Vec::new(),
            inspection: Inspection::default(),
            password_job: None,
            checkpoint_job: None,
            is_wal_blocked: false,
            disk_postponed_until: Duration::ZERO,
            damaged_wal_reads: 0,
            clients: vec![None; self.settings.clients],
            calls: BTreeSet::new(),
            next_iteration: None,
            timer: None,
            work_time: work_time::WorkTime::default(),
        });
        self.on_replica_opened()?;
        self.schedule_in_process(Duration::ZERO, ProcessEvent::Timer);
        self.run_once()
    }

    /// Opens the data directory of the selected node. `has_served` is whether this process has used it before.
    fn open_replica(&mut self, has_served: bool) -> Result<Replica, RunError> {
        let mut config = replica::Config { has_served, ..self.settings.replica_config() };
        self.configure_member(&mut config);
        config.has_lost_data |= self.data_loss.is_unopened(self.selected);
        let node = &self.nodes[self.selected];
        config.raft = raft::Config { id: MemberId(node.id), seed: node.id + node.incarnation, ..config.raft };
        // Request IDs count up from the nonce. A random value keeps the IDs of different processes apart.
        let nonce = self.rng.next_u64() >> 1;
        let now = self.now();
        let opened = replica::open::open_or_repair(config, self.disk_mut(), None, nonce, now)
            .map_err(RunError::Open)?;
        self.observe_repair(&opened)?;
        if let Some(error) = opened.discarded {
            // A real server would request the snapshot again. In the simulator a discarded snapshot indicates
            // a bug.
            return Err(RunError::Open(replica::open::Error::Snapshot(error)));
        }
        self.trace.record(format_args!("open: {} replayed, {:?}\n", opened.replayed, opened.warnings));
        self.data_loss.on_opened(self.selected);
        self.data_loss.has_unverified_repair |= opened.replica.integrity().is_verifying_repair();
        Ok(opened.replica)
    }

    /// Tells the checkers that the selected node has a new replica.
    fn on_replica_opened(&mut self) -> Result<(), RunError> {
        let World { consensus, nodes, selected, .. } = self;
        let replica = &nodes[*selected].process.as_ref().expect("the process was just started").replica;
        consensus
            .on_start(*selected, replica.membership().conf_index(), replica.raft())
            .map_err(RunError::Violation)?;
        self.stickiness.on_start(self.selected);
        self.probe_start();
        Ok(())
    }

    /// Tells the administrator and the checkers that the selected node's replica is gone.
    fn on_replica_dropped(&mut self) {
        self.administrator.on_exit(self.selected);
        self.hashes.on_exit(self.selected);
    }

    /// Returns whether a process is running on the selected node.
    pub fn is_running(&self) -> bool {
        self.nodes[self.selected].process.is_some()
    }

    /// Processes the next event. Returns `false` if the queue is empty.
    ///
    /// # Errors
    ///
    /// Returns a violation, or a replica error that no injected disk fault of a cluster member explains.
    pub fn step(&mut self) -> Result<bool, RunError> {
        self.advance().or_else(|error| self.accept_if_injected(error).map(|()| true))
    }

    fn advance(&mut self) -> Result<bool, RunError> {
        let Some(Reverse((time, _, event))) = self.events.pop() else { return Ok(false) };
        self.now = time;
        self.checker.now = time;
        match event {
            Event::Process(process_id, process_event) => {
                self.selected = process_id.node;
                if self.nodes[self.selected].incarnation != process_id.incarnation || !self.is_running() {
                    return Ok(true);
                }
                if self.postpone_if_paused(event)
                    || (matches!(process_event, ProcessEvent::Disk(_)) && self.postpone_if_stalled(event))
                    || (process_event == ProcessEvent::Timer && self.postpone_if_busy(event))
                {
                    return Ok(true);
                }
                match process_event {
                    ProcessEvent::Disk(token) if self.hold_if_hung(token) => return Ok(true),
                    ProcessEvent::Disk(token) if self.maybe_interrupt(token) => return Ok(true),
                    ProcessEvent::Disk(token) => self.complete(token)?,
                    ProcessEvent::Iteration => self.process().next_iteration = None,
                    ProcessEvent::Timer => self.on_timer(),
                    ProcessEvent::Frontend(index) => {
                        if !self.run_frontend_once(index)? {
                            return Ok(true);
                        }
                    }
                    ProcessEvent::Password => self.complete_password_job()?,
                    ProcessEvent::Reopen => self.reopen_replica()?,
                }
            }
            Event::Client(client) => {
                if !self.begin_call(client)? {
                    return Ok(true);
                }
            }
            Event::ClientTimeout(client, call) => {
                self.on_client_timeout(client, call);
                return Ok(true);
            }
            Event::Hostile(client) => {
                if !self.continue_attack(client) {
                    return Ok(true);
                }
            }
            Event::Wakeup => return Ok(true),
            Event::Message(number) => {
                let Some(to) = self.network.receiver(number) else { return Ok(true) };
                self.selected = to;
                if self.postpone_if_paused(event) || !self.deliver(number) {
                    return Ok(true);
                }
            }
        }
        if !self.defer_iteration_if_busy() {
            self.run_once()?;
        }
        Ok(true)
    }

    /// Postpones `event` if the selected node is paused, and returns whether it did.
    fn postpone_if_paused(&mut self, event: Event) -> bool {
        self.postpone_until(self.nodes[self.selected].paused_until, event)
    }

    /// Postpones `event` if the selected node's disk is stalled, and returns whether it did.
    fn postpone_if_stalled(&mut self, event: Event) -> bool {
        self.postpone_until(self.nodes[self.selected].disk_state.stalls_until, event)
    }

    /// Postpones `event` if the selected node's replica thread is busy, and returns whether it did.
    fn postpone_if_busy(&mut self, event: Event) -> bool {
        let until = self.process().work_time.busy_until;
        self.postpone_until(until, event)
    }

    fn postpone_until(&mut self, until: Duration, event: Event) -> bool {
        let is_postponed = until > self.now;
        if is_postponed {
            self.schedule(until - self.now, event);
            if let Event::Process(_, ProcessEvent::Disk(_)) = event {
                let latest = &mut self.process().disk_postponed_until;
                *latest = until.max(*latest);
            }
        }
        is_postponed
    }

    /// Processes events until all calls have been started and have ended.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn run_until_idle(&mut self) -> Result<(), RunError> {
        self.run_until(World::is_idle)
    }

    /// Processes events until all calls have ended, or for at most `time`.
    ///
    /// The limit is needed on a full disk, where a renewal may wait indefinitely for a revocation that cannot
    /// be written to the WAL.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::run_until`].
    pub fn run_until_idle_or_timeout(&mut self, time: Duration) -> Result<(), RunError> {
        let until = self.now + time;
        self.run_until(|world| world.is_idle() || world.now >= until)
    }

    /// Processes events until `is_done` returns true.
    ///
    /// # Errors
    ///
    /// Returns the errors of [`World::step`], or a violation if the event queue becomes empty first.
    pub fn run_until(&mut self, is_done: impl Fn(&World) -> bool) -> Result<(), RunError> {
        while !is_done(self) {
            if !self.step()? {
                return Err(RunError::Violation(
                    "the event queue is empty, but the awaited condition does not hold".into(),
                ));
            }
        }
        Ok(())
    }

    fn process(&mut self) -> &mut Process {
        self.nodes[self.selected].process.as_mut().expect("the process runs")
    }

    /// Returns the replica of the selected node.
    ///
    /// # Panics
    ///
    /// Panics if no process is running on the node.
    pub fn replica(&self) -> &Replica {
        &self.nodes[self.selected].process.as_ref().expect("the process runs").replica
    }

    /// Returns the replica of `node`, or `None` if no process is running on it.
    pub fn replica_of(&self, node: usize) -> Option<&Replica> {
        self.nodes[node].process.as_ref().map(|process| &process.replica)
    }

    /// Returns the simulated time since the run began.
    pub fn elapsed(&self) -> Duration {
        self.now
    }

    /// Starts `work` of the selected node's replica, and whatever follows from the items that complete at once.
    fn start_work(&mut self, work: Vec<Work>) -> Result<(), RunError> {
        let may_complete = work.iter().any(|work| !matches!(work, Work::Disk(..)));
        let mut taken = work.into_iter();
        while let Some(work) =
            taken.next().or_else(|| may_complete.then(|| self.process().replica.poll_work()).flatten())
        {
            match work {
                Work::Disk(token, _) if token.owner == Owner::Wal && self.process().is_wal_blocked => {}
                Work::Disk(token, op) => self.submit(token, op),
                Work::Checkpoint(checkpoint_job) => {
                    assert!(self.process().checkpoint_job.is_none(), "a checkpoint is already in progress");
                    self.process().checkpoint_job = Some(checkpoint_job);
                    self.advance_checkpoint();
                }
                Work::Prefault(prefault) => {
                    let done = prefault.run().expect("the host has enough memory for the simulation");
                    self.process().replica.on_prefaulted(done);
                }
                Work::Populate(populate) => {
                    let done = populate.run();
                    self.process().replica.on_populated(done)?;
                }
            }
        }
        Ok(())
    }

    fn submit(&mut self, token: Token, op: Op) {
        let after = self.settings.latency(&mut self.rng, &op) + self.write_delay(&op);
        self.trace.record(format_args!("{} {token:?} {op}\n", self.now.as_micros()));
        if let Some((number, watched)) = &mut self.injected
            && *number == self.nodes[self.selected].disk.operations()
        {
            *watched = Some(op.clone());
        }
        if let Op::Write { file: FileName::Wal(_), .. } = &op {
            let number = self.disk().operations();
            self.wal_writes.push(number);
        }
        self.maybe_fail(&op);
        self.disk_mut().submit(token, op);
        self.schedule_in_process(after, ProcessEvent::Disk(token));
        self.save_disk_image();
    }

    /// Injects `fault` into the selected node's disk operation with the number `operation`.
    pub fn inject(&mut self, operation: u64, fault: Fault) {
        self.disk_mut().inject(operation, fault);
        self.injected = Some((operation, None));
    }

    /// Returns the operation that [`World::inject`] targeted, if the running process has submitted it.
    pub fn injected(&self) -> Option<&Op> {
        self.injected.as_ref().and_then(|(_, op)| op.as_ref())
    }

    fn save_disk_image(&mut self) {
        if let Some(disk_images) = &mut self.disk_images {
            disk_images.push(self.nodes[self.selected].disk.clone());
        }
    }

    /// Starts keeping a copy of the disk whenever an operation is submitted or completed. See
    /// [`World::take_disk_images`].
    pub fn record_disk_images(&mut self) {
        self.disk_images = Some(Vec::new());
    }

    /// Returns the copies of the disk that were made since the last call.
    pub fn take_disk_images(&mut self) -> Vec<MemDisk> {
        self.disk_images.as_mut().map(std::mem::take).unwrap_or_default()
    }

    fn complete(&mut self, token: Token) -> Result<(), RunError> {
        let Some(index) = self.disk().in_flight().iter().position(|op| op.token == token) else {
            // The operation belonged to a process that has exited.
            return Ok(());
        };
        let op = self.disk().in_flight()[index].op.clone();
        let (token, outcome) = self.disk_mut().complete(index);
        seeded!(SkipDirectorySync && matches!(op, Op::Create { .. } | Op::Rename { .. }), {
            self.nodes[self.selected].unsynced_name = Some(op);
        });
        self.save_disk_image();
        if let Err(error) = &outcome {
            self.trace.record(format_args!("{} {error}\n", self.now.as_micros()));
        }
        let outcome = if token.owner == Owner::WalReader { self.deliver_wal_read(outcome) } else { outcome };
        if token.owner != Owner::Checkpoint {
            return Ok(self.process().replica.on_disk(token, outcome)?);
        }
        let mut checkpoint_job = self.process().checkpoint_job.take().expect("a checkpoint is in progress");
        if let Err(error) = checkpoint_job.checkpoint.on_completed(token, outcome) {
            return Ok(self.process().replica.on_checkpoint(checkpoint_job, Err(error))?);
        }
        if checkpoint_job.checkpoint.is_durable() {
            let outcome = checkpoint_job.checkpoint.map_pages();
            return Ok(self.process().replica.on_checkpoint(checkpoint_job, outcome)?);
        }
        if checkpoint_job.checkpoint.is_disk_full() {
            return Ok(self.process().replica.on_checkpoint(checkpoint_job, Ok(()))?);
        }
        self.process().checkpoint_job = Some(checkpoint_job);
        self.advance_checkpoint();
        Ok(())
    }

    /// Submits the disk operations that the current checkpoint has ready.
    fn advance_checkpoint(&mut self) {
        while let Some((token, op)) =
            self.process().checkpoint_job.as_mut().and_then(|checkpoint_job| checkpoint_job.checkpoint.poll())
        {
            self.submit(token, op);
        }
    }

    /// Discards the selected node's process and notifies the checkers and clients. `how` is written to the
    /// trace.
    fn end_process(&mut self, how: &str) {
        self.trace.record(format_args!("{} node {} {how}\n", self.now.as_micros(), self.selected));
        self.probe_exit(how == "power cut");
        let process = self.nodes[self.selected].process.take();
        self.checker.crash(self.selected);
        self.on_replica_dropped();
        if self.nodes.len() == 1 {
            self.hostile.stop();
            self.events.clear();
            self.calls_left = 0;
            return;
        }
        // Clients that were waiting for this process continue on other members.
        let waiting = process.iter().flat_map(|process| &process.clients).enumerate();
        let waiting: Vec<_> = waiting.filter_map(|(client, call)| Some((client, (*call)?))).collect();
        for (client, call) in waiting {
            self.maybe_retry(client, call);
            self.schedule_next_call(client);
        }
    }

    /// Cuts the power of the selected node. Any part of the data that was not durable may be lost.
    pub fn cut_power(&mut self) {
        let Node { disk, unsynced_name, .. } = &mut self.nodes[self.selected];
        disk.crash(&mut self.rng);
        // Without a directory sync, the most recent create or rename is lost.
        match unsynced_name.take() {
            Some(Op::Create { file, .. }) => drop(disk.run(Op::Remove { file })),
            Some(Op::Rename { from, to }) => drop(disk.run(Op::Rename { from: to, to: from })),
            _ => {}
        }
        self.end_process("power cut");
    }

    /// Kills the process on the selected node. The machine keeps running, so completed writes are not lost.
    pub fn kill(&mut self) {
        self.nodes[self.selected].disk.kill(&mut self.rng);
        self.end_process("kill");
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
    pub fn shut_down(&mut self) -> Result<(), RunError> {
        let node = self.selected;
        self.run_until_idle()?;
        self.select_node(node);
        self.process().replica.stop();
        self.run_once()?;
        while !self.replica().is_stopped() {
            if !self.step()? {
                return Err(RunError::Violation("the graceful shutdown did not complete".into()));
            }
            self.select_node(node);
        }
        // A read may still be in flight for a caller that no longer needs it.
        let Node { disk, .. } = &mut self.nodes[self.selected];
        if !disk.in_flight().is_empty() {
            disk.kill(&mut self.rng);
        }
        self.end_process("stopped");
        Ok(())
    }
}
