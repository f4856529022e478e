//! Simulated watch clients, each with one `Watch` stream on a connection of its own.
//!
//! The clients create and cancel watchers, and request progress notifications. They return flow-control
//! credit in small amounts and sometimes not at all, so their watchers fall behind. When a stream ends or the
//! process exits, a client reconnects and resumes its watchers. [`crate::watchers`] checks what they receive.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use engine::error::ApiError;
use engine::replica::Replica;
use engine::watch::{self, WatchConfig};
use net::pb::etcdserverpb::watch_create_request::FilterType;
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::etcdserverpb::{self as pb};
use net::pb::mvccpb::{self, event::EventType};
use prost::Message;
use storage::disk::pcg::Pcg;

use crate::connection::{CallFailure, Reading, SimulatedConnection};
use crate::model::{Change, Model};
use crate::service_thread::{ClientId, ServiceThread};
use crate::watchers::{WatchEvent, Watcher, random_keys};
use crate::wire;

const CLIENTS: usize = 3;
const WATCHERS_MAX: usize = 12;

/// The stream ID of the `Watch` call, which is the only call on its connection.
const STREAM: u32 = 1;

/// The amounts of credit that a client grants at a time, in bytes. The smallest is about one event.
const CREDITS: [u32; 3] = [64, 700, 12_000];

/// The credit that a client grants while the streams are being drained, in bytes.
const DRAIN_CREDIT: u32 = 32_000;

/// The watch clients of one node. They outlive the node's processes.
#[derive(Clone, Debug)]
pub struct WatchClients {
    rng: Pcg,
    clients: Vec<Client>,
    /// The watch configuration of the node's processes.
    pub config: WatchConfig,
    /// Whether the clients read everything and send no new requests.
    pub is_draining: bool,
    /// Whether the clients do not reconnect.
    pub is_away: bool,
}

/// The client of one watch stream.
#[derive(Clone, Debug, Default)]
struct Client {
    /// Whether the client has stopped granting credit.
    is_stalled: bool,
    /// Watchers whose creation has not been confirmed on the current stream, in request order.
    pending: VecDeque<Watcher>,
    /// Confirmed watchers with their watch IDs.
    watchers: Vec<(i64, Watcher)>,
}

/// Returns the index of the thread that serves a client. The frontend threads come first.
fn thread_of(client: usize, threads: usize) -> usize {
    (client + 1) % threads
}

impl WatchClients {
    /// Creates the clients and draws the server's watch configuration from `seed`.
    pub fn new(seed: u64) -> WatchClients {
        let mut rng = Pcg::new(seed ^ 0x3a7c);
        let progress_ms_max = [20, 2_000, 20_000][rng.below(3) as usize];
        let config = WatchConfig {
            progress_interval: Duration::from_millis(1 + rng.below(progress_ms_max)),
            queue_max: 1 + rng.below(12) as usize,
            total_queued_max: [2, 8, WatchConfig::default().total_queued_max]
                [Pcg::new(seed ^ 0x70a1).below(3) as usize],
            batch_revisions_max: 1 + rng.below(5) as u32,
            // Simulated clients stall for longer than the production limit allows, so raise the limit.
            lag: watch::LagLimits { time_max: Duration::from_secs(3600), ..watch::LagLimits::default() },
        };
        WatchClients {
            rng,
            clients: vec![Client::default(); CLIENTS],
            config,
            is_draining: false,
            is_away: false,
        }
    }

    /// Makes the clients reconnect and act at random again.
    pub fn resume_activity(&mut self) {
        self.is_draining = false;
        self.is_away = false;
    }

    /// Returns the number of events that all watchers have received since the last verification.
    pub fn received_count(&self) -> usize {
        let watchers = self.clients.iter().flat_map(|client| &client.watchers);
        watchers.map(|(_, watcher)| watcher.received_count()).sum()
    }

    /// Lets the clients write to their sockets on the `threads` of the process that runs `replica`. Clients
    /// without a stream open one, one client may send a random request, and each may grant some credit.
    pub fn act(&mut self, now: Instant, threads: &mut [ServiceThread], replica: &Replica) {
        let WatchClients { rng, clients, is_draining, is_away, .. } = self;
        let published = replica.store().published_state();
        let acting = rng.below(CLIENTS as u64) as usize;
        for (index, client) in clients.iter_mut().enumerate() {
            let thread = &mut threads[thread_of(index, threads.len())];
            if !thread.sockets.contains_key(&ClientId::Watch(index))
                && (*is_away || !serves_watchers(replica) || thread.refuses_calls(replica))
            {
                continue;
            }
            let connection =
                thread.connection(now, ClientId::Watch(index), || client.connect(rng, published.compacted.0));
            if *is_draining {
                connection.grant_credit(STREAM, DRAIN_CREDIT);
                continue;
            }
            if index == acting {
                client.act(rng, connection, published.revision.0, published.compacted.0);
            }
            if !client.is_stalled && rng.one_in(2) {
                connection.grant_credit(STREAM, CREDITS[rng.below(CREDITS.len() as u64) as usize]);
            }
        }
    }

    /// Handles what `thread` has sent to the clients in its last iteration. `compacted` is the member's
    /// current compaction revision.
    ///
    /// # Errors
    ///
    /// Returns a violation if a watch guarantee is broken, or if a stream ends without a reason.
    pub fn receive(&mut self, thread: &mut ServiceThread, compacted: i64) -> Result<(), String> {
        for (index, client) in self.clients.iter_mut().enumerate() {
            let Some(socket) = thread.sockets.get_mut(&ClientId::Watch(index)) else { continue };
            if thread.dispatcher.is_suspended() {
                // The watchers will start again in the new store.
                client.all_watchers().for_each(|watcher| watcher.compacted = None);
            } else if socket.client.is_flushed() && thread.dispatcher.connections().wants_input(socket.conn) {
                client.all_watchers().for_each(|watcher| _ = watcher.compacted.get_or_insert(compacted));
            }
            let (messages, status) = match socket.client.poll_ended() {
                Some(ended) => (ended.messages, Some(ended.status)),
                None => (socket.client.take_messages(STREAM), None),
            };
            messages.into_iter().try_for_each(|message| client.on_response(wire::parse(message)))?;
            match status {
                None => {}
                Some(Err(CallFailure::Api(ApiError::NotSupportedForLearner | ApiError::Repairing))) => {
                    thread.disconnect(ClientId::Watch(index));
                }
                Some(Err(failure))
                    if (socket.may_be_interrupted || socket.is_shed) && !failure.is_refusal() =>
                {
                    thread.disconnect(ClientId::Watch(index));
                }
                Some(Err(failure)) if failure.is_refusal() => {
                    return Err(format!(
                        "an ordinary client was refused: a watch stream ended with {failure:?}"
                    ));
                }
                Some(status) => return Err(format!("the stream of a watcher ended with {status:?}")),
            }
        }
        Ok(())
    }

    /// Verifies every watcher against `model` with [`Watcher::verify`], and then drops the cancelled ones. If
    /// `all` is true, every watcher must have been created and must have received all of its events.
    ///
    /// # Errors
    ///
    /// Returns the first violation of a watch guarantee.
    pub fn verify(&mut self, model: &Model, compactions: &[i64], all: bool) -> Result<(), String> {
        for client in &mut self.clients {
            if let Some(watcher) = client.pending.front().filter(|_| all) {
                return Err(format!("the creation of a watcher was never confirmed: {watcher:?}"));
            }
            for (_, watcher) in &mut client.watchers {
                watcher.verify(model, compactions, all)?;
            }
            client.watchers.retain(|(_, watcher)| !watcher.is_cancelled);
        }
        Ok(())
    }
}

/// Returns whether a member accepts new `Watch` calls. As in etcd, a learner does not. Nor does a member that
/// is repairing its store or shedding its clients.
pub fn serves_watchers(replica: &Replica) -> bool {
    let status = engine::replica::view::ReadStore::status(replica);
    !status.is_learner && !status.is_repairing && status.shedding.is_none()
}

/// Encodes a request of a `Watch` stream.
pub fn encode(request: RequestUnion) -> Vec<u8> {
    pb::WatchRequest { request_union: Some(request) }.encode_to_vec()
}

impl Client {
    fn all_watchers(&mut self) -> impl Iterator<Item = &mut Watcher> {
        self.pending.iter_mut().chain(self.watchers.iter_mut().map(|(_, watcher)| watcher))
    }

    /// Opens a new stream and resumes the watchers of the previous one.
    fn connect(&mut self, rng: &mut Pcg, compacted: i64) -> SimulatedConnection {
        let mut connection = SimulatedConnection::new(Reading::OnRequest, CREDITS[rng.below(2) as usize]);
        assert_eq!(connection.begin(wire::WATCH, 0), STREAM);
        let resumed = self.watchers.drain(..).map(|(_, watcher)| watcher);
        let watchers: Vec<Watcher> = self.pending.drain(..).chain(resumed).collect();
        for watcher in watchers.into_iter().filter(|watcher| !watcher.is_cancelled) {
            self.create(&mut connection, watcher, compacted);
        }
        connection
    }

    /// Occasionally sends a random request, or starts or stops granting credit.
    fn act(&mut self, rng: &mut Pcg, connection: &mut SimulatedConnection, revision: i64, compacted: i64) {
        match rng.below(24) {
            0 if self.watchers.len() + self.pending.len() < WATCHERS_MAX => {
                let keys = random_keys(rng);
                self.create(connection, Watcher::new(rng, keys, revision), compacted);
            }
            1 if !self.watchers.is_empty() && rng.one_in(3) => {
                // The client forgets the watcher immediately and ignores its remaining responses.
                let (watch_id, _) = self.watchers.remove(rng.below(self.watchers.len() as u64) as usize);
                let request = RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id });
                connection.send(STREAM, &encode(request));
            }
            2 => connection.send(STREAM, &encode(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))),
            3 => self.is_stalled = rng.one_in(2),
            _ => {}
        }
    }

    /// Sends the create request for a new or resumed watcher.
    fn create(&mut self, connection: &mut SimulatedConnection, mut watcher: Watcher, compacted: i64) {
        let filters = [FilterType::Noput, FilterType::Nodelete].into_iter().zip(watcher.filters);
        let request = pb::WatchCreateRequest {
            key: watcher.keys.key.clone(),
            range_end: watcher.keys.end.clone(),
            start_revision: watcher.next,
            progress_notify: watcher.progress_notify,
            filters: filters.filter_map(|(filter, is_set)| is_set.then_some(filter.into())).collect(),
            prev_kv: watcher.prev_kv,
            ..pb::WatchCreateRequest::default()
        };
        connection.send(STREAM, &encode(RequestUnion::CreateRequest(request)));
        watcher.compacted = None;
        watcher.must_be_cancelled = watcher.next > 0 && watcher.next < compacted;
        self.pending.push_back(watcher);
    }

    fn on_response(&mut self, response: pb::WatchResponse) -> Result<(), String> {
        let (id, revision) = (response.watch_id, wire::revision(response.header));
        if response.created {
            let mut watcher = match self.pending.pop_front() {
                Some(watcher) if !response.canceled => watcher,
                _ => return Err(format!("a watcher was rejected or was never requested: {response:?}")),
            };
            watcher.on_created(revision);
            self.watchers.push((id, watcher));
            return Ok(());
        }
        let is_addressed = |(known, _): &&mut (i64, Watcher)| id == watch::ALL_WATCHERS_ID || id == *known;
        for (_, watcher) in self.watchers.iter_mut().filter(is_addressed) {
            if response.canceled {
                watcher.on_compacted(response.compact_revision)?;
            } else if response.events.is_empty() {
                watcher.on_progress(revision);
            } else {
                watcher.on_events(revision, response.events.iter().cloned().map(decode_event).collect())?;
            }
        }
        Ok(())
    }
}

fn decode_event(event: mvccpb::Event) -> WatchEvent {
    let is_put = event.r#type() == EventType::Put;
    let kv = wire::decode_kv(event.kv.expect("an event has a key"));
    WatchEvent {
        revision: kv.modified,
        change: Change { key: kv.key.clone(), kv: is_put.then_some(kv) },
        prev: event.prev_kv.map(wire::decode_kv),
    }
}
