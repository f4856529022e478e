//! Simulated watch clients and their streams.
//!
//! This module drives the engine's [`Watchers`] in place of the service layer of the `net` crate. Clients
//! create and cancel watchers, read responses, sometimes stop reading, and reconnect after every restart.
//! [`crate::watchers`] checks what they receive.
//!
//! Applied changes are *published* when they become visible to readers, as a new version of the store.

use std::time::{Duration, Instant};

use engine::disk::pcg::Pcg;
use engine::mvcc::CacheMiss;
use engine::mvcc::scan::Budget;
use engine::replica::view::ReadStore;
use engine::replica::{CallId, Fatal};
use engine::types::Revision;
use engine::watch::{self, Batch, CreateRequest, Filter, Message, Next, Options, Poll, StreamId, Watchers};

use crate::checker::to_kv;
use crate::model::{Change, Model};
use crate::watchers::{WatchEvent, Watcher, random_keys};
use bytes::Bytes;

/// The call ID under which watchers load data after a cache miss. Its resume events are ignored, because
/// watchers are polled in every iteration anyway.
pub const WATCH_LOAD_CALL: CallId = CallId((u64::MAX >> 1) - 1);

const STREAMS: usize = 3;
const WATCHERS_MAX: usize = 12;

/// The watch clients of one node. They outlive the node's processes.
#[derive(Clone, Debug)]
pub struct WatchClients {
    rng: Pcg,
    clients: Vec<Client>,
    config: watch::Config,
}

/// The server-side state of the watch streams, which is lost when the process exits.
#[derive(Debug)]
pub struct WatchServer {
    watchers: Watchers,
    streams: Vec<StreamId>,
    /// For each stream, the batch that is being read and the events read from it so far.
    batches: Vec<Option<(Batch, Vec<WatchEvent>)>>,
}

impl WatchServer {
    /// Returns the oldest revision that any watcher needs, which must not be reclaimed.
    pub fn oldest_pin(&mut self, now: Instant) -> Option<Revision> {
        self.watchers.oldest(now)
    }
}

/// The client of one watch stream.
#[derive(Clone, Debug, Default)]
struct Client {
    /// Whether the client is currently reading from its stream.
    is_reading: bool,
    /// Watchers whose creation the current process has not confirmed yet, in request order.
    pending: Vec<Watcher>,
    /// Confirmed watchers with their watch IDs.
    watchers: Vec<(i64, Watcher)>,
}

impl WatchClients {
    /// Creates the clients and draws the server's watch configuration from `seed`.
    pub fn new(seed: u64) -> WatchClients {
        let mut rng = Pcg::new(seed ^ 0x3a7c);
        let config = watch::Config {
            progress_interval: Duration::from_millis(1 + rng.below(20)),
            queue_max: 1 + rng.below(12) as usize,
            batch_revisions_max: 1 + rng.below(5) as u32,
            // Simulated clients stall for longer than the production limit allows, so raise the limit.
            lag: watch::LagLimits { time_max: Duration::from_secs(3600), ..watch::LagLimits::default() },
        };
        WatchClients { rng, clients: vec![Client { is_reading: true, ..Client::default() }; STREAMS], config }
    }

    /// Connects to a process that has just started. Each client opens a stream and resumes its watchers.
    pub fn connect(&mut self, now: Instant, backend: &impl ReadStore) -> WatchServer {
        let mut watchers = Watchers::new(self.config);
        let streams: Vec<StreamId> = (0..STREAMS as u64).map(|n| watchers.open(now, n)).collect();
        for (client, &stream) in self.clients.iter_mut().zip(&streams) {
            let resumed = client.watchers.drain(..).map(|(_, watcher)| watcher);
            let pending: Vec<Watcher> =
                client.pending.drain(..).chain(resumed).filter(|watcher| !watcher.is_cancelled).collect();
            for watcher in pending {
                request_watch(&mut watchers, stream, client, watcher, backend);
            }
        }
        WatchServer { watchers, streams, batches: vec![None; STREAMS] }
    }

    /// Runs one event-loop iteration. The server matches new revisions, one client may take a random action,
    /// and each client may read a few messages.
    ///
    /// # Errors
    ///
    /// The outer error means that the store is corrupt. The inner error is a violation of a watch guarantee.
    pub fn run_once(
        &mut self,
        now: Instant,
        server: &mut WatchServer,
        backend: &mut impl ReadStore,
    ) -> Result<Result<(), String>, Fatal> {
        let mut budget = Budget(1 + self.rng.below(30) as u32);
        match server.watchers.on_published(now, &backend.view(), &mut budget) {
            Ok(_) => {}
            Err(miss) => backend.fetch(&miss, WATCH_LOAD_CALL)?,
        }
        server.watchers.handle_timeout(now);
        let index = self.rng.below(STREAMS as u64) as usize;
        match self.rng.below(24) {
            0 => self.create(index, server, backend),
            1 if self.rng.one_in(3) => self.cancel(index, server, backend),
            2 => server.watchers.request_progress(server.streams[index], backend.view().revision),
            3 => self.clients[index].is_reading = self.rng.one_in(2),
            _ => {}
        }
        for index in 0..STREAMS {
            if self.clients[index].is_reading && self.rng.one_in(2) {
                let max = self.rng.below(4);
                for _ in 0..max {
                    match self.read(index, server, backend)? {
                        Ok(true) => {}
                        Ok(false) => break,
                        Err(message) => return Ok(Err(message)),
                    }
                }
            }
        }
        Ok(Ok(()))
    }

    fn create(&mut self, index: usize, server: &mut WatchServer, backend: &impl ReadStore) {
        let client = &mut self.clients[index];
        if client.watchers.len() + client.pending.len() < WATCHERS_MAX {
            let keys = random_keys(&mut self.rng);
            let watcher = Watcher::new(&mut self.rng, keys, backend.view().revision.0);
            request_watch(&mut server.watchers, server.streams[index], client, watcher, backend);
        }
    }

    /// Cancels a random watcher. The client forgets it immediately and ignores its remaining responses.
    fn cancel(&mut self, index: usize, server: &mut WatchServer, backend: &impl ReadStore) {
        let client = &mut self.clients[index];
        if !client.watchers.is_empty() {
            let which = self.rng.below(client.watchers.len() as u64) as usize;
            let (id, _) = client.watchers.remove(which);
            server.watchers.cancel(server.streams[index], id, backend.view().revision);
        }
    }

    /// Reads one message or one event from a stream. Returns `false` if nothing can be read now.
    fn read(
        &mut self,
        index: usize,
        server: &mut WatchServer,
        backend: &mut impl ReadStore,
    ) -> Result<Result<bool, String>, Fatal> {
        let mut budget = Budget(1 + self.rng.below(30) as u32);
        let step = match &mut server.batches[index] {
            Some((batch, received)) => {
                let mut events = batch.events.clone();
                let next = events.next(&backend.view(), &mut budget).map(|next| match next {
                    Next::Event(event) => {
                        let record = event.record;
                        let kv = (!record.is_tombstone()).then(|| to_kv(&record.fields()));
                        let change = Change { key: Bytes::copy_from_slice(record.key()), kv };
                        let prev = event.prev.map(|prev| to_kv(&prev.fields()));
                        received.push(WatchEvent { revision: record.main().0, change, prev });
                        Ok(true)
                    }
                    Next::More => Ok(true),
                    Next::End => Ok(false),
                    Next::Lost => Err("the records of a pending watch response were reclaimed".to_owned()),
                });
                match next {
                    Ok(Ok(true)) => {
                        batch.events = events;
                        return Ok(Ok(true));
                    }
                    Ok(Ok(false)) => {
                        let (batch, received) =
                            server.batches[index].take().expect("the batch was just read");
                        return Ok(self.on_events(index, &batch, received).map(|()| true));
                    }
                    Ok(Err(message)) => return Ok(Err(message)),
                    Err(miss) => Err(miss),
                }
            }
            None => server.watchers.poll(server.streams[index], &backend.view(), &mut budget),
        };
        match step {
            Ok(Poll::Message(Message::Events(batch))) => {
                server.batches[index] = Some((batch, Vec::new()));
                Ok(Ok(true))
            }
            Ok(Poll::Message(message)) => Ok(self.on_message(index, &message).map(|()| true)),
            Ok(Poll::More) => Ok(Ok(true)),
            Ok(Poll::Idle) => Ok(Ok(false)),
            Err(miss) => self.start_load(&miss, backend).map(Ok),
        }
    }

    fn start_load(&mut self, miss: &CacheMiss, backend: &mut impl ReadStore) -> Result<bool, Fatal> {
        backend.fetch(miss, WATCH_LOAD_CALL)?;
        Ok(false)
    }

    fn on_events(&mut self, index: usize, batch: &Batch, received: Vec<WatchEvent>) -> Result<(), String> {
        match self.clients[index].watchers.iter_mut().find(|(id, _)| *id == batch.id) {
            Some((_, watcher)) => watcher.on_events(batch.revision.0, received),
            None => Ok(()),
        }
    }

    fn on_message(&mut self, index: usize, message: &Message) -> Result<(), String> {
        let client = &mut self.clients[index];
        match *message {
            Message::Created { id, revision } => {
                let mut watcher = client.pending.remove(0);
                watcher.on_created(revision.0);
                client.watchers.push((id, watcher));
            }
            Message::Compacted { id, compacted } => {
                if let Some((_, watcher)) = client.watchers.iter_mut().find(|(known, _)| *known == id) {
                    watcher.on_compacted(compacted.0)?;
                }
            }
            Message::Progress { id, revision } => {
                let applies_to = |known: i64| id == watch::ALL_WATCHERS_ID || id == known;
                let watchers = client.watchers.iter_mut().filter(|(known, _)| applies_to(*known));
                watchers.for_each(|(_, watcher)| watcher.on_progress(revision.0));
            }
            Message::Canceled { .. } => {}
            Message::Rejected { reason, .. } => {
                return Err(format!("the server rejected a watcher: {reason:?}"));
            }
            Message::Events(_) => unreachable!("event batches are handled by the caller"),
        }
        Ok(())
    }

    /// Makes every client read all available messages. Returns `true` if nothing remains to be delivered, in
    /// which case [`WatchClients::verify`] may be called with `all` set.
    ///
    /// # Errors
    ///
    /// The outer error means that the store is corrupt. The inner error is a violation of a watch guarantee.
    pub fn drain(
        &mut self,
        now: Instant,
        server: &mut WatchServer,
        backend: &mut impl ReadStore,
    ) -> Result<Result<bool, String>, Fatal> {
        let mut idle = match server.watchers.on_published(now, &backend.view(), &mut Budget::SLICE.clone()) {
            Ok(more) => !more,
            Err(miss) => self.start_load(&miss, backend)?,
        };
        for index in 0..STREAMS {
            while match self.read(index, server, backend)? {
                Ok(more) => more,
                Err(message) => return Ok(Err(message)),
            } {}
            idle &= server.batches[index].is_none();
        }
        let counts = server.watchers.counts();
        Ok(Ok(idle && counts.unsynced == 0 && counts.queued == 0))
    }

    /// Verifies every watcher against `model` with [`Watcher::verify`], and then drops the cancelled ones.
    ///
    /// # Errors
    ///
    /// Returns the first violation of a watch guarantee.
    pub fn verify(&mut self, model: &Model, compacted: i64, all: bool) -> Result<(), String> {
        for client in &mut self.clients {
            for (_, watcher) in &mut client.watchers {
                watcher.verify(model, compacted, all)?;
            }
            client.watchers.retain(|(_, watcher)| !watcher.is_cancelled);
        }
        Ok(())
    }
}

/// Sends the create request for a new or resumed watcher.
fn request_watch(
    watchers: &mut Watchers,
    stream: StreamId,
    client: &mut Client,
    mut watcher: Watcher,
    backend: &impl ReadStore,
) {
    let view = backend.view();
    let [no_put, no_delete] = watcher.filters;
    let options = Options {
        filter: Filter { no_put, no_delete },
        prev_kv: watcher.prev_kv,
        fragment: false,
        progress_notify: watcher.progress_notify,
    };
    let keys = watcher.keys.to_engine();
    watchers.create(stream, &CreateRequest { keys, start: watcher.next, id: 0, options }, &view);
    watcher.compacted = view.compacted.0;
    watcher.must_be_cancelled = watcher.next > 0 && Revision(watcher.next) < view.compacted;
    client.pending.push(watcher);
}
