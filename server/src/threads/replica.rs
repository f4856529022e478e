//! The state core's loop: it feeds the replica and the front, and does what they ask.
//!
//! Everything here happens on one executor. Inputs (socket bytes, completions, time) go into the cores at once and
//! ring the bell; one task answers it, after letting all other ready tasks run, so that everything that arrived together
//! is proposed, logged and answered together. A turn ends with one send per connection.
//!
//! Work that waits for a disk outside the log, or burns CPU, goes to a few background threads.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::io;
use std::ops::Deref;
use std::path::PathBuf;
use std::rc::Rc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use engine::disk::nowait::{self, Peeked, Peeks};
use engine::disk::{Durability, FileName, Op, Outcome, Output, Owner, Token};
use engine::error::ApiError;
use engine::mvcc::history::buffer_pool::Fresh;
use engine::pager::MapError;
use engine::replica::message::Message;
use engine::replica::{CheckpointJob, Fatal, Replica, Work};
use engine::types::Revision;
use net::concurrency;
use net::grpc::Page;
use net::http::endpoints::{Port, Request, Response};
use net::http::io as http_io;
use net::http::serve::{self, Step};
use net::http::sniff::Protocol;
use net::http::timeouts::Pace;
use net::service::{Front, PasswordWork, Recipe, Wanted};
use tokio::sync::{Notify, Semaphore};

use crate::conn::Caller;
use crate::conn::limits::Paced;
use crate::disk_io::{Disks, LogFiles, Pacer, Timed};
use crate::http::{Checks, connect};
use crate::lifecycle::{clock, random};
use crate::runtime::notify::Wake;
use crate::runtime::watchdog::Beat;
use crate::runtime::{COLD_READS_MAX, PASSWORDS_MAX, Runtime, aside, half_of_processors};
use crate::telemetry::cluster_events::News;
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::Metrics;
use crate::threads::event_loop::{self, Core, Cores, Lobby};
use crate::threads::frontend::Branches;
use crate::threads::write_priority::{Precedence, Slice};
use crate::transport::piggyback::Piggyback;
use crate::transport::{self, Mesh};

/// Time is looked at least this often, so a deadline that is set meanwhile is at most this late.
pub(crate) const TICK_MAX: Duration = Duration::from_millis(50);

/// The same while nothing happens: waking up is all that an idle server costs.
const TICK_IDLE: Duration = Duration::from_millis(100);

/// And at most this often.
pub(crate) const TICK_MIN: Duration = Duration::from_millis(2);

/// Bytes that cold reads of one turn may take out of the page cache: a millisecond of copying,
const PEEKED_BYTES_MAX: usize = 2 << 20;

/// where a short read counts as much as this many.
const PEEKED_BYTES_MIN: usize = 4 << 10;

/// A longer read, such as that of a whole chunk, is worth the way to a thread.
const PEEK_LEN_MAX: usize = 64 << 10;

/// Another member may take so long to lead when this one ends.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// A member that cannot publish itself in this time serves all the same: what a full disk needs is a client that deletes.
const PUBLISH_MAX: Duration = Duration::from_secs(5);

/// The state core.
pub struct Node {
    lobby: Lobby<Replica>,
    log_files: LogFiles,
    disks: Disks,
    pub(crate) mesh: Mesh,
    piggyback: RefCell<Piggyback>,
    /// Other cores that serve clients.
    pub(crate) branches: Branches,
    /// Cold reads that need not wait.
    peeks: RefCell<Peeks>,
    /// Cold reads for which the last turn had no time; the history bounds them.
    unpeeked: RefCell<Vec<Work>>,
    /// Background threads that cold reads may have.
    cold_reads: Semaphore,
    /// The same for passwords.
    passwords: Semaphore,
    /// Of hashing them.
    bcrypt_cost: u32,
    /// Reads for HTTP checks that are under way.
    outside: RefCell<HashMap<u64, Rc<OutsideRead>>>,
    next_outside: Cell<u64>,
    /// A linearizable read was answered since the start.
    has_caught_up: Cell<bool>,
    news: RefCell<News>,
    /// The clock has come round.
    ticks: Notify,
    pacer: Pacer,
    precedence: RefCell<Precedence>,
}

/// What a node is made of.
pub struct Parts {
    /// What runs it.
    pub runtime: Runtime,
    /// The member.
    pub replica: Replica,
    /// Its clients.
    pub front: Front,
    /// Where it logs.
    pub log: Logger,
    /// Files of the log.
    pub log_files: LogFiles,
    /// All other files.
    pub disks: Disks,
    /// Its numbers.
    pub metrics: Metrics,
    /// The other members.
    pub mesh: Mesh,
    /// How many of these may be connected.
    pub clients_max: u64,
    /// How many files may be kept open for cold reads that need not wait.
    pub peeks_max: usize,
    /// Of hashing passwords.
    pub bcrypt_cost: u32,
    /// How long requests to the JSON gateway may be, if there is one.
    pub gateway_len_max: Option<usize>,
}

/// What the cluster has decided about this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// It belongs to the cluster no more.
    Removed,
    /// It was too far behind, and has the state of another one now, which a start installs.
    Received,
}

impl Deref for Node {
    type Target = Lobby<Replica>;

    fn deref(&self) -> &Lobby<Replica> {
        &self.lobby
    }
}

impl Core for Node {
    type Member = Replica;

    async fn serve_other(self: &Rc<Node>, caller: Caller) -> io::Result<()> {
        let Caller { stream, remote, port, head, protocol, guest } = caller;
        if protocol == Protocol::Member {
            drop(guest);
            return transport::hear(self, stream, remote, &head).await;
        }
        guest.pace(Pace::on_recognised);
        let stream = Paced { stream, guest: Rc::clone(&guest) };
        let io = http_io::Rewind::new(Bytes::from(head), http_io::Stream(stream));
        let on_step = |step| {
            let now = Instant::now();
            guest.pace(|pace| match step {
                Step::Request => pace.on_request(now),
                Step::Body => pace.on_body(now),
                Step::Call => pace.on_call(now),
                Step::Lines => pace.on_lines(now),
            });
        };
        let checks = Checks { node: Rc::clone(self) };
        let served = serve::serve(io, &port, &checks, on_step);
        guest.in_time(served).await.transpose().map_err(io::Error::other)?;
        Ok(())
    }

    async fn answer_page(self: &Rc<Node>, page: &Page, port: &Port) -> Response {
        serve::answer(&Request::of(page), port, &Checks { node: Rc::clone(self) }).await
    }
}

/// A read for somebody outside gRPC.
#[derive(Default)]
struct OutsideRead {
    wake: Wake,
    outcome: Cell<Option<Result<(), ApiError>>>,
}

impl Node {
    /// A node of one executor, which must be the one this is called on.
    pub fn new(parts: Parts) -> Rc<Node> {
        let Parts { runtime, replica, front, log, log_files, disks, metrics, mesh, .. } = parts;
        let Parts { clients_max, peeks_max, bcrypt_cost, gateway_len_max, .. } = parts;
        let news = News::new(log.clone(), &replica);
        Rc::new(Node {
            lobby: Lobby::new(runtime, replica, front, log, metrics, clients_max, gateway_len_max),
            log_files,
            peeks: RefCell::new(Peeks::new(disks.root().to_owned(), peeks_max)),
            disks,
            mesh,
            piggyback: RefCell::default(),
            unpeeked: RefCell::default(),
            branches: Branches::default(),
            cold_reads: Semaphore::new(COLD_READS_MAX),
            passwords: Semaphore::new(half_of_processors().min(PASSWORDS_MAX)),
            bcrypt_cost,
            outside: RefCell::default(),
            next_outside: Cell::new(0),
            has_caught_up: Cell::new(false),
            news: RefCell::new(news),
            ticks: Notify::new(),
            pacer: Pacer::default(),
            precedence: RefCell::new(Precedence::new(Instant::now())),
        })
    }

    /// Turns for as long as the process lives.
    pub async fn run_turns(self: Rc<Node>) {
        let mut more = false;
        loop {
            self.wait_for_turn(more).await;
            let now = Instant::now();
            self.settle_precedence(now, more);
            more = match self.turn(now) {
                Ok(more) => more,
                Err(fatal) => self.end_with(&fatal),
            };
            self.settle_ended(now);
            if self.cores.borrow().has_line() && self.slice.get() != Slice::None {
                if self.blocks_under_way.get() > 0 {
                    // A write of the log that this turn began is with the disk before long answers take their time.
                    self.runtime.yield_to_io().await;
                    self.yield_to_disk();
                }
                if let Err(fatal) = event_loop::flush_line(&self, &mut self.cores.borrow_mut()) {
                    self.end_with(&fatal);
                }
            }
        }
    }

    /// Until the next turn is due; the last one has `left_over` something, or not.
    async fn wait_for_turn(&self, left_over: bool) {
        let patience = if !left_over {
            let piggyback = self.piggyback.borrow();
            let held = piggyback.is_holding().then(|| piggyback.patience(Instant::now()).unwrap_or_default());
            held.into_iter().chain(self.pause_of_snapshots()).min()
        } else if let Some(pause) = self.pause_of_long_reads() {
            // Tasks that ring each other must not keep the write from the disk.
            self.runtime.yield_to_io().await;
            self.yield_to_disk();
            Some(pause)
        } else {
            self.yield_to_disk();
            return self.runtime.yield_to_io().await;
        };
        self.wait_for_ring(patience).await;
    }

    /// Decides whether long reads stand back in this turn: those that the last one `left_over`, and who comes after them.
    fn settle_precedence(&self, now: Instant, left_over: bool) {
        let cores = self.cores.borrow();
        let has_long_reads = left_over && cores.front.has_long_reads();
        let writes = has_long_reads.then(|| cores.replica.pending());
        self.slice.set(self.precedence.borrow_mut().slice(now, writes));
    }

    /// For how long they stand back, if this core has nothing else to do.
    fn pause_of_long_reads(&self) -> Option<Duration> {
        let replica = &self.cores.borrow().replica;
        self.precedence.borrow().pause(Instant::now(), replica.pending()).filter(|_| !replica.has_more())
    }

    /// Looks at the time for as long as the process lives.
    pub async fn run_clock(self: Rc<Node>, beat: Beat) {
        let (mut replica_due, mut turns) = (Instant::now(), 0);
        loop {
            // One turn is the clock's own.
            let is_idle = self.turns.get() <= std::mem::replace(&mut turns, self.turns.get()) + 1;
            let wait = replica_due.saturating_duration_since(Instant::now());
            let wait = self.next_timeout().map_or(wait, |other| other.min(wait));
            self.runtime.sleep(wait.clamp(TICK_MIN, if is_idle { TICK_IDLE } else { TICK_MAX })).await;
            beat.beat();
            let now = Instant::now();
            if now >= replica_due {
                replica_due = self.cores.borrow_mut().replica.handle_timeout(now);
                self.ring();
            }
            self.cores.borrow_mut().front.set_clock(clock());
            self.expire_connections(now);
            self.branches.look(now);
            self.pace_checkpoint();
            self.ticks.notify_waiters();
        }
    }

    /// Waits until the clock comes round. Whoever looks at something from time to time does so then: each timer of its own would
    /// wake an idle server once more.
    pub(crate) async fn tick(&self) {
        self.ticks.notified().await;
    }

    /// True if there is more to do at once.
    fn turn(self: &Rc<Node>, now: Instant) -> Result<bool, Fatal> {
        let mut cores = self.cores.borrow_mut();
        let Cores { replica, front, .. } = &mut *cores;
        front.begin_turn(now);
        if replica.wants_pin() {
            replica.pin(front.oldest_pin(now));
        }
        let (published, pending) = (replica.published().index, replica.pending());
        replica.turn(now)?;
        // Before this member's own disk is asked: the others write at the same time.
        self.post(now, replica);
        if let applied @ 1.. = replica.published().index - published {
            let answered = pending.saturating_sub(replica.pending());
            self.piggyback.borrow_mut().on_applied(now, answered as u64 == applied);
        }
        if let Some(budget) = self.slice.get().budget() {
            front.run_slices(now, budget, replica)?;
        }
        front.run_watches(now, replica)?;
        self.metrics.count_leases(replica.lessor_mut());
        if self.news.borrow_mut().follow(now, replica) {
            self.metrics.leader_changes.inc();
        }
        while let Some(event) = replica.poll_event() {
            front.on_event(now, event, replica)?;
        }
        while let Some((id, outcome)) = front.poll_outside() {
            if let Some(read) = self.outside.borrow_mut().remove(&id) {
                read.outcome.set(Some(outcome));
                read.wake.ring();
            }
        }
        while let Some(work) = front.poll_password() {
            self.runtime.spawn_local(Rc::clone(self).work_on_password(work));
        }
        while let Some(recipe) = front.poll_recipe() {
            self.runtime.spawn_local(Rc::clone(self).follow(recipe));
        }
        let has_peeked = self.start_all(replica)?;
        if let Some(fresh) = replica.spare_mut().poll_fresh() {
            self.runtime.spawn_local(Rc::clone(self).touch(fresh));
        }
        while let Some(branch) = replica.poll_called() {
            self.branches.ring(branch);
        }
        event_loop::flush(self, now, &mut cores)?;
        if self.piggyback.borrow().patience(now).is_none() {
            self.post_held(&mut cores.replica);
        }
        // Connections that were given more may have found something cold.
        let has_more = cores.replica.has_more() || cores.front.has_slices() || cores.has_output();
        Ok(has_peeked || has_more)
    }

    /// Starts what the replica has to do, and does the cold reads that need not wait. True if they make another turn due.
    fn start_all(self: &Rc<Node>, replica: &mut Replica) -> Result<bool, Fatal> {
        let peeked_max = match self.slice.get() {
            Slice::Whole => PEEKED_BYTES_MAX,
            Slice::Brief => PEEKED_BYTES_MAX / 16,
            Slice::None => 0,
        };
        let (mut peeked, mut put_off) = (0, self.unpeeked.take().into_iter());
        while let Some(work) = put_off.next().or_else(|| replica.poll_work()) {
            match work {
                Work::Disk(Token { owner: Owner::History, .. }, Op::Read { .. }) if peeked >= peeked_max => {
                    self.unpeeked.borrow_mut().push(work);
                }
                Work::Disk(token, op) if let Some(data) = self.peek(token, &op) => {
                    peeked += data.len().max(PEEKED_BYTES_MIN);
                    replica.on_disk(token, Ok(Output::Data(data)))?;
                }
                work => self.start(work),
            }
        }
        Ok(peeked > 0 || !self.unpeeked.borrow().is_empty())
    }

    /// Sends what the replica has to say to others; mere news of a commit not before clients have their answers.
    fn post(self: &Rc<Node>, now: Instant, replica: &mut Replica) {
        self.mesh.follow(self, replica.roster(), replica.roster_changes());
        let mut is_awaited = false;
        while let Some(message) = replica.poll_message() {
            if let Some(message) = self.piggyback.borrow_mut().offer(now, message) {
                is_awaited = true;
                self.post_one(&message, replica);
            }
        }
        if is_awaited {
            // A follower that is told the index of a read must know that it is committed.
            self.post_held(replica);
        }
    }

    /// Sends all that was posted or held.
    fn post_held(&self, replica: &mut Replica) {
        self.piggyback.borrow_mut().release().iter().for_each(|message| self.post_one(message, replica));
        self.mesh.flush();
    }

    fn post_one(&self, message: &Message, replica: &mut Replica) {
        if !self.mesh.post(message) {
            self.metrics.on_peer_failure(message.to());
            if !message.is_urgent() {
                replica.on_unreachable(message.to());
            }
        }
    }

    /// Messages to a member were lost.
    pub(crate) fn on_unreachable(&self, member: u64) {
        self.metrics.on_peer_failure(member);
        self.cores.borrow_mut().replica.on_unreachable(member);
    }

    /// A member closed its connection.
    pub(crate) fn on_disconnected(&self, member: u64) {
        self.cores.borrow_mut().replica.on_disconnected(member);
    }

    /// A member refuses this one because it was removed.
    pub(crate) fn on_told_removed(&self) {
        self.cores.borrow_mut().replica.on_told_removed();
        self.ring();
    }

    /// Whether this process must end, for the cluster's sake.
    pub(crate) fn verdict(&self) -> Option<Verdict> {
        let cores = self.cores.borrow();
        match (cores.replica.wants_reopening(), cores.replica.is_removed()) {
            (true, _) => Some(Verdict::Received),
            (false, true) => Some(Verdict::Removed),
            (false, false) => None,
        }
    }

    /// Starts work; its end comes back as input.
    fn start(self: &Rc<Node>, work: Work) {
        let node = Rc::clone(self);
        let work = match work {
            Work::Disk(token, op) if is_block(token, &op) => return self.start_block(token, op),
            work => work,
        };
        let task = async move {
            let outcome = match work {
                Work::Disk(token, op) => {
                    let outcome = node.run_disk(op).await;
                    node.cores.borrow_mut().replica.on_disk(token, outcome)
                }
                Work::Checkpoint(job) => {
                    let (job, outcome) = node.run_checkpoint(job).await;
                    node.cores.borrow_mut().replica.on_checkpoint(job, outcome)
                }
                Work::Prefault(prefault) => match node.runtime.spawn_blocking(move || prefault.run()).await {
                    Ok(done) => {
                        node.cores.borrow_mut().replica.on_prefaulted(done);
                        Ok(())
                    }
                    Err(error) => Err(Fatal::Index(MapError::Memory(error.to_string()))),
                },
                Work::Populate(populate) => {
                    let done = node.in_background_cold(move || populate.run()).await;
                    node.cores.borrow_mut().replica.on_populated(done)
                }
            };
            node.go_on(outcome);
        };
        self.runtime.spawn_local(task);
    }

    /// A log block is on its way to the disk before this returns: the rest of the turn does not delay it.
    fn start_block(self: &Rc<Node>, token: Token, op: Op) {
        let (node, started, block) = (Rc::clone(self), Instant::now(), Block::of(&op));
        let written = self.log_files.run(op);
        self.blocks_under_way.update(|blocks| blocks + 1);
        self.runtime.spawn_at_once(async move {
            let outcome = written.await;
            node.blocks_under_way.update(|blocks| blocks - 1);
            node.on_log_written(started, block);
            let heard = node.cores.borrow_mut().replica.on_disk(token, outcome);
            node.go_on(heard);
        });
    }

    /// The replica heard of something: a turn is due, or the end.
    fn go_on(&self, heard: Result<(), Fatal>) {
        match heard {
            Ok(()) => self.ring(),
            Err(fatal) => self.end_with(&fatal),
        }
    }

    /// What a cold read asks for, if the page cache holds it.
    fn peek(self: &Rc<Node>, token: Token, op: &Op) -> Option<Bytes> {
        let Op::Read { file, offset, enough, .. } = *op else { return None };
        if token.owner != Owner::History || enough > PEEK_LEN_MAX || !self.disks.stall().is_zero() {
            return None;
        }
        match self.peeks.borrow_mut().read(file, offset, enough) {
            Peeked::Here(data) => Some(data),
            Peeked::Elsewhere => None,
            Peeked::Unopened(path) => {
                self.open_to_peek(file, path);
                None
            }
        }
    }

    fn open_to_peek(self: &Rc<Node>, file: FileName, path: PathBuf) {
        let node = Rc::clone(self);
        self.runtime.spawn_local(async move {
            // Should it fail, the reads that may wait will say why.
            if let Ok(opened) = node.in_background_cold(move || nowait::open(&path)).await {
                node.peeks.borrow_mut().add(file, opened);
            }
        });
    }

    async fn run_disk(&self, op: Op) -> Outcome {
        if let Op::Remove { file } = op {
            self.peeks.borrow_mut().forget(file);
        }
        if matches!(op, Op::Rename { .. } | Op::Remove { .. }) {
            self.log_files.forget(op.file());
        }
        let disks = self.disks.clone();
        match op {
            Op::Read { .. } => self.in_background_cold(move || disks.get().run(op)).await,
            _ => self.runtime.spawn_blocking(move || disks.get().run(op)).await,
        }
    }

    async fn touch(self: Rc<Node>, fresh: Fresh) {
        let touched = self.runtime.spawn_blocking(|| fresh.touch()).await;
        self.cores.borrow_mut().replica.spare_mut().on_touched(touched);
    }

    /// Serves a call of the Lock or Election service.
    async fn follow(self: Rc<Node>, recipe: Recipe) {
        let tell = |message: Vec<u8>| {
            self.cores.borrow_mut().front.tell_recipe(&recipe, &message);
            self.ring();
        };
        let connect = || connect(&self, Wanted::Own);
        let Recipe { method, message, token, gone, .. } = &recipe;
        let outcome = concurrency::serve(*method, message, connect, token.as_deref(), gone, tell).await;
        self.cores.borrow_mut().front.end_recipe(&recipe, outcome);
        self.ring();
    }

    async fn work_on_password(self: Rc<Node>, work: PasswordWork) {
        let _permit = self.passwords.acquire().await.expect("nobody closes it");
        if !self.cores.borrow_mut().front.wants_password(&work) {
            return;
        }
        let (cost, random) = (self.bcrypt_cost, random());
        let done = self.runtime.spawn_blocking(move || aside(|| work.run(cost, random))).await;
        let outcome = {
            let Cores { replica, front, .. } = &mut *self.cores.borrow_mut();
            front.on_password(Instant::now(), done, replica)
        };
        if let Err(fatal) = outcome {
            self.end_with(&fatal);
        }
        self.ring();
    }

    /// A block of the log was written, or is durable, or both.
    fn on_log_written(&self, started: Instant, block: Block) {
        let now = Instant::now();
        let took = now - started;
        if let Some(len) = block.written_bytes {
            self.metrics.wal_write.observe_duration(took);
            self.metrics.wal_write_bytes.add(len as f64);
        }
        if block.synced {
            self.metrics.wal_fsync.observe_duration(took);
        }
        self.slowness.on_log_write(now, took);
    }

    /// A read of something cold. Cold reads wait for each other, and never take all threads: a disk that is slow to read
    /// must not hold up the log's new segments, the history and the checkpoint.
    async fn in_background_cold<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        let _permit = self.cold_reads.acquire().await.expect("nobody closes it");
        let stall = self.disks.stall();
        self.runtime
            .spawn_blocking(move || {
                if !stall.is_zero() {
                    thread::sleep(stall);
                }
                work()
            })
            .await
    }

    async fn run_checkpoint(&self, mut job: CheckpointJob) -> (CheckpointJob, Result<(), MapError>) {
        let disks = self.disks.clone();
        let pacer = self.pacer.clone();
        self.pace_checkpoint();
        self.metrics.checkpoints.set(1.0);
        let (job, outcome, syncs) = self
            .runtime
            .spawn_blocking(move || {
                let mut disk = Timed::new(disks.get());
                let outcome = job.run(&mut disk, pacer.pauses());
                (job, outcome, disk.syncs)
            })
            .await;
        self.metrics.checkpoints.set(0.0);
        if job.checkpoint.is_durable() {
            // The rest is pauses. Alerts for etcd's commits are about slow disks.
            self.metrics.backend_commit.observe_duration(syncs);
        }
        (job, outcome)
    }

    fn pace_checkpoint(&self) {
        self.pacer.set(self.cores.borrow().replica.haste());
    }

    /// A linearizable read for a health check.
    pub(crate) async fn read_outside(&self) -> Result<(), ApiError> {
        self.ask_outside(|front, id, replica| front.read_outside(Instant::now(), id, replica)).await
    }

    async fn ask_outside(&self, ask: impl FnOnce(&mut Front, u64, &mut Replica)) -> Result<(), ApiError> {
        let id = self.next_outside.get();
        self.next_outside.set(id + 1);
        let read = Rc::new(OutsideRead::default());
        self.outside.borrow_mut().insert(id, Rc::clone(&read));
        {
            let mut cores = self.cores.borrow_mut();
            let Cores { replica, front, .. } = &mut *cores;
            ask(front, id, replica);
        }
        self.ring();
        read.wake.wait().await;
        read.outcome.take().expect("set before the bell")
    }

    /// Waits until all that was committed before this start has taken effect here, and the list of members has this one's
    /// URLs: clients take their endpoints from it.
    pub(crate) async fn catch_up(&self) {
        while self.read_outside().await.is_err() {
            self.runtime.sleep(Duration::from_millis(1)).await;
        }
        let begun = Instant::now();
        while !self.cores.borrow().replica.is_self_published() && begun.elapsed() < PUBLISH_MAX {
            self.runtime.sleep(Duration::from_millis(1)).await;
        }
        self.has_caught_up.set(true);
    }

    /// Whether clients may come. Before, what they read would be as old as the last checkpoint, and so would their rights be; in
    /// etcd they wait, too. One that was removed has an answer for them.
    pub(crate) fn may_serve(&self) -> bool {
        self.has_caught_up.get() || self.cores.borrow().replica.is_removed()
    }

    /// Compares what this member stores with what the others do.
    pub(crate) async fn compare_outside(&self) -> Result<(), ApiError> {
        self.ask_outside(|front, id, replica| front.compare_outside(id, replica)).await
    }

    /// Compacts, for the member itself.
    pub(crate) async fn compact_outside(&self, revision: Revision) -> Result<(), ApiError> {
        self.ask_outside(|front, id, replica| front.compact_outside(Instant::now(), id, revision, replica))
            .await
    }

    /// Brings the gauges up to date, for a page of metrics.
    pub(crate) fn update_gauges(&self) {
        let cores = self.cores.borrow();
        let (replica, m) = (&cores.replica, &self.metrics);
        let (root, state) = replica.store().published();
        let raft = replica.raft();
        m.has_leader.set(f64::from(u8::from(raft.leader().is_some())));
        m.is_leader.set(f64::from(u8::from(raft.is_leader())));
        m.is_learner.set(f64::from(u8::from(replica.is_learner())));
        m.proposals_committed.set(raft.commit_index().0 as f64);
        m.proposals_applied.set(raft.applied_index().0 as f64);
        m.proposals_pending.set(replica.pending() as f64);
        m.db_total_size.set(replica.db_size() as f64);
        m.db_in_use_size.set(replica.db_size_in_use() as f64);
        let dead = replica.store().reclaimed().tally().dead;
        m.compacted_keys.add(dead - m.compacted_keys.count());
        m.heartbeat_send_failures.set(replica.heartbeats_late());
        m.proposals_failed.set(replica.failed());
        let (slow, failed) = replica.reads_late();
        m.slow_read_indexes.set(slow);
        m.read_indexes_failed.set(failed);
        m.put_bytes.set(replica.store().put_bytes() as f64);
        m.show_alarms(replica.store().alarms());
        m.disk_full.set(f64::from(u8::from(self.news.borrow().is_disk_full())));
        m.defragmentations.set(cores.front.defragments() as f64);
        m.auth_revision.set(replica.auth().revision as f64);
        m.keys.set(root.live as f64);
        m.current_revision.set(state.revision.0 as f64);
        m.compact_revision.set(state.compacted.0 as f64);
        // Without a quota there is nothing to alert on.
        if cores.front.quota() > 0 {
            m.quota_backend_bytes.set(cores.front.quota() as f64);
        }
        drop(cores);
        self.update_counts();
    }

    /// Stops taking requests, lets those under way finish, and writes everything down.
    pub async fn stop(self: &Rc<Node>, drain: Duration, all: Duration) {
        let begun = Instant::now();
        self.draining.set(true);
        self.branches.drain();
        self.cores.borrow_mut().front.shutdown(begun);
        self.ring();
        while begun.elapsed() < drain && !self.branches.are_drained() {
            self.runtime.sleep(Duration::from_millis(2)).await;
        }
        self.cores.borrow_mut().front.shutdown_own(Instant::now());
        self.ring();
        while begun.elapsed() < drain && !self.is_drained() {
            self.runtime.sleep(Duration::from_millis(2)).await;
        }
        self.hand_over().await;
        self.cores.borrow_mut().replica.stop();
        self.pace_checkpoint();
        while begun.elapsed() < all && !self.cores.borrow().replica.is_stopped() {
            self.ring();
            self.runtime.sleep(Duration::from_millis(2)).await;
        }
        if !self.cores.borrow().replica.is_stopped() {
            self.log.warn("the disk is too slow for an orderly end; the next start replays the log", &[]);
        }
    }

    /// Lets another voter lead, if this member does: the cluster need not find out by an election that it is gone.
    async fn hand_over(&self) {
        let begun = Instant::now();
        let (own, to) = {
            let replica = &mut self.cores.borrow_mut().replica;
            (replica.member(), replica.hand_over(begun))
        };
        let Some(to) = to else { return };
        self.ring();
        let (own, next) = (format!("{own:x}"), format!("{to:x}"));
        self.log.info(
            "leadership transfer starting",
            &[("local-member-id", &own), ("current-leader-member-id", &own), ("transferee-member-id", &next)],
        );
        let leads = || self.cores.borrow().replica.raft().leader().map(|leader| leader.0) == Some(to);
        while !leads() {
            if begun.elapsed() > HAND_OVER_MAX {
                let error = "the other member does not take over in time";
                self.log.warn("leadership transfer failed", &[("local-member-id", &own), ("error", &error)]);
                return;
            }
            self.runtime.sleep(Duration::from_millis(2)).await;
        }
        self.log.info(
            "leadership transfer finished",
            &[
                ("local-member-id", &own),
                ("old-leader-member-id", &own),
                ("new-leader-member-id", &next),
                ("took", &begun.elapsed()),
            ],
        );
    }
}

fn is_block(token: Token, op: &Op) -> bool {
    token.owner == Owner::Log && matches!(op, Op::Write { .. } | Op::Sync { .. })
}

/// What an operation does with a block of the log.
#[derive(Clone, Copy)]
struct Block {
    /// It writes so many bytes.
    written_bytes: Option<usize>,
    /// Its end makes them durable.
    synced: bool,
}

impl Block {
    fn of(op: &Op) -> Block {
        match op {
            Op::Write { data, durability, .. } => {
                Block { written_bytes: Some(data.len()), synced: *durability == Durability::Synced }
            }
            _ => Block { written_bytes: None, synced: true },
        }
    }
}
