//! A single member that runs on this thread, with an in-memory disk and a simulated clock.
//!
//! The input is fixed, so the counts repeat. Instructions and allocations are counted for what the event
//! loop does between the socket and the disk. The client, the disk and the writing of checkpoints are left
//! out, except that their writes count as bytes written.

use std::error::Error;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{self, Replica, Work, open};
use engine::types::MemberId;
use engine::watch::WatchConfig;
use load::{INDEXED_HEADER_BLOCK, first_header_block};
use net::{grpc, h2};
use service::forward::{RequestBatch, ResponseBatch};
use service::rpc::request_key;
use service::version::EtcdVersion;
use service::{ClientMemory, ConnId, ConnKind, Dispatcher};
use storage::disk::mem::MemDisk;
use storage::disk::{Disk, DiskError, FileName, Op, Outcome};
use storage::sched::Wakeup;
use test_client::Stream;
use test_client::frame::{self, setting};
use test_client::grpc::frame_message;

use crate::request::{KEYS, Request};

const NO_FAILURE: &str = "a member on an in-memory disk does not fail";
/// The room for the responses to one batch, which is reserved so that collecting them allocates nothing.
const OUTPUT_BYTES: usize = 1 << 20;

/// The average cost of one request.
pub(crate) struct Usage {
    pub allocations: f64,
    pub bytes_written: f64,
}

/// Fills a store, serves the batches of `request`, and returns their cost.
pub(crate) fn measure(request: Request) -> Result<Usage, Box<dyn Error>> {
    let mut member = Member::open(false);
    let mut client = Client::connect(&mut member, Request::Put)?;
    for _ in 0..KEYS / 100 {
        client.exchange(&mut member, 100)?;
    }
    let mut client = Client::connect(&mut member, request)?;
    member.allocations = Some(0);
    member.disk.bytes_written = 0;
    let (in_flight, batches) = request.batches();
    for _ in 0..batches {
        client.exchange(&mut member, in_flight)?;
    }
    let average = |total: u64| total as f64 / (in_flight * batches) as f64;
    Ok(Usage {
        allocations: average(member.allocations.unwrap_or(0)),
        bytes_written: average(member.disk.bytes_written),
    })
}

/// Calls `work`. callgrind finds this function by its name, and counts only the instructions inside it.
#[inline(never)]
fn run_counted(work: &mut dyn FnMut()) {
    work();
    // This keeps the call above from becoming a jump.
    std::hint::black_box(());
}

/// An in-memory disk that counts the bytes of its writes.
#[derive(Default)]
struct CountingDisk {
    files: MemDisk,
    bytes_written: u64,
}

impl Disk for CountingDisk {
    fn run(&mut self, op: Op) -> Outcome {
        if let Op::Write { data, .. } = &op {
            self.bytes_written += data.len() as u64;
        }
        self.files.run(op)
    }

    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        self.files.list()
    }
}

/// The state of a frontend thread, whose iterations alternate with those of the replica thread.
struct Frontend {
    dispatcher: Dispatcher,
    view: ReadView,
    /// The ID of the frontend thread in the replica thread's dispatcher.
    conn: ConnId,
    requests: RequestBatch,
    responses: ResponseBatch,
}

/// The member, with its disk and its clock.
pub(crate) struct Member {
    /// The frontend thread that serves all clients, if there is one.
    frontend: Option<Frontend>,
    replica: Replica,
    dispatcher: Dispatcher,
    disk: CountingDisk,
    now: Instant,
    /// The number of allocations so far, or `None` while the store is being prepared.
    allocations: Option<u64>,
}

impl Member {
    pub(crate) fn open(has_frontend: bool) -> Member {
        Member::open_with_quota(has_frontend, 2 << 30)
    }

    pub(crate) fn open_with_quota(has_frontend: bool, quota_bytes: u64) -> Member {
        let mut config = replica::Config::new(1, MemberId(1), 1);
        config.quota_bytes = Some(quota_bytes);
        // Small files and tables keep the start short, and the puts that are counted span several checkpoints.
        config.reserve_bytes = 0;
        config.checkpoint_log_bytes = 256 << 10;
        config.index_limits.page_count_max = 1 << 14;
        config.index_limits.frame_count_max = 1 << 14;
        config.wal.entry_bytes_max = 64 << 10;
        let segment_bytes = config.wal.min_segment_bytes();
        config.wal.segment_bytes_first = segment_bytes;
        config.wal.segment_bytes = segment_bytes;
        config.wal.preallocated_bytes_min = 0;
        let (mut disk, now) = (CountingDisk::default(), Instant::now());
        let mut replica = open::open(config, &mut disk, None, 1 << 40, now).expect(NO_FAILURE).replica;
        let client_memory = Arc::new(ClientMemory::new(512 << 20));
        let new_dispatcher = || {
            let dispatcher = Dispatcher::new(service::Config {
                grpc: grpc::Config {
                    http: h2::Config::default(),
                    message_len_max: 2 << 20,
                    route: service::route::lookup,
                },
                txn_ops_max: 128,
                range_chunk_bytes: 1 << 20,
                etcd_version: EtcdVersion::NEWEST,
                quota_bytes: quota_bytes as i64,
                clock: service::WallClock { at: now, unix_seconds: 0 },
                watch: WatchConfig::default(),
                input_units: service::Config::INPUT_UNITS,
                no_leader_timeout: Duration::from_secs(3),
                client_cert_auth: false,
                client_memory: Arc::clone(&client_memory),
                jwt: None,
            });
            dispatcher.connections().call_stats().usage.enable(request_key::find, 2);
            dispatcher
        };
        let mut dispatcher = new_dispatcher();
        let frontend = has_frontend.then(|| {
            let conn = dispatcher.connections_mut().accept_frontend();
            let view = replica.add_read_view().expect(NO_FAILURE).expect("no entry is being applied");
            let mut dispatcher = new_dispatcher();
            dispatcher.start_forwarding();
            Frontend {
                dispatcher,
                view,
                conn,
                requests: RequestBatch::default(),
                responses: ResponseBatch::default(),
            }
        });
        Member { frontend, replica, dispatcher, disk, now, allocations: None }
    }

    pub(crate) fn db_size(&self) -> u64 {
        self.replica.store().db_size()
    }

    /// Starts or stops counting.
    pub(crate) fn set_counting(&mut self, is_counting: bool) {
        self.allocations = is_counting.then_some(0);
    }

    /// Advances the clock by `time`, and runs the timers.
    pub(crate) fn advance_time(&mut self, time: Duration) {
        self.now += time;
        self.count(|Member { frontend, replica, dispatcher, now, .. }| {
            replica.handle_timeout(*now);
            dispatcher.handle_local_timeouts(*now);
            // The replica thread asks for this whenever a compaction awaits reclaim.
            dispatcher.oldest_pin(*now);
            if let Some(Frontend { dispatcher, view, .. }) = frontend {
                dispatcher.handle_local_timeouts(*now);
                dispatcher.next_tick(*now, &view.pin());
            }
        });
    }

    /// Accepts a connection on the thread that serves the clients.
    pub(crate) fn accept(&mut self) -> ConnId {
        let dispatcher =
            self.frontend.as_mut().map_or(&mut self.dispatcher, |frontend| &mut frontend.dispatcher);
        dispatcher.connections_mut().accept(self.now, ConnKind::Grpc, None)
    }

    /// Runs `work`, and counts its instructions and allocations unless the store is still being prepared.
    fn count<T>(&mut self, work: impl FnOnce(&mut Member) -> T) -> T {
        let Some(before) = self.allocations else { return work(self) };
        let (mut work, mut result) = (Some(work), None);
        let mut once = || result = work.take().map(|work| work(self));
        let allocations = allocation_counter::measure(|| run_counted(&mut once)).count_total;
        self.allocations = Some(before + allocations);
        result.expect("the work has run")
    }

    /// Delivers `input` on `conn`, runs the event loop until it is idle, and returns the connection's output.
    fn serve(&mut self, conn: ConnId, mut input: &[u8]) -> Vec<u8> {
        let mut output = Vec::with_capacity(OUTPUT_BYTES);
        self.count(|Member { frontend, dispatcher, replica, now, .. }| {
            let outcome = match frontend {
                None => dispatcher.handle_input(*now, conn, &mut input, replica),
                Some(Frontend { dispatcher, view, .. }) => {
                    dispatcher.handle_input(*now, conn, &mut input, &mut view.pin())
                }
            };
            outcome.expect(NO_FAILURE).expect("the input is valid");
        });
        assert!(input.is_empty(), "{} bytes of input exceed the client's share of an iteration", input.len());
        loop {
            let len = output.len();
            let wakeup = self.count(|member| member.iterate(&mut output));
            if let Wakeup::At(due) = wakeup {
                self.now = self.now.max(due);
            }
            let has_worked = self.perform_work();
            let is_pending = self.dispatcher.has_pending_work() || self.replica.has_more_work();
            if !has_worked && !is_pending && wakeup == Wakeup::Never && output.len() == len {
                return output;
            }
        }
    }

    /// Runs one iteration of each event loop.
    fn iterate(&mut self, output: &mut Vec<u8>) -> Wakeup {
        let Member { frontend, replica, dispatcher, .. } = self;
        let now = self.now;
        dispatcher.advance_replica(now, replica).expect(NO_FAILURE);
        dispatcher.serve_replica(now, replica).expect(NO_FAILURE);
        send_output(now, dispatcher, replica, output);
        let mut wakeup = dispatcher.finish_replica_iteration(replica);
        let Some(frontend) = frontend else { return wakeup };

        while dispatcher.connections_mut().poll_responses(frontend.conn, &mut frontend.responses) {
            frontend.dispatcher.handle_responses(now, &mut frontend.responses);
        }
        frontend.dispatcher.serve_view(now, &mut frontend.view).expect(NO_FAILURE);
        send_output(now, &mut frontend.dispatcher, &mut frontend.view.pin(), output);
        if !frontend.requests.is_empty() || frontend.dispatcher.poll_requests(&mut frontend.requests) {
            dispatcher
                .handle_requests(now, frontend.conn, &mut frontend.requests, replica)
                .expect(NO_FAILURE);
            wakeup = Wakeup::Now;
        }
        wakeup
            .min(frontend.dispatcher.finish_view_iteration(now, &mut frontend.view))
            .or_now(frontend.view.flush_requests())
    }

    /// Completes the replica's disk operations and background jobs. Returns whether there were any.
    fn perform_work(&mut self) -> bool {
        let mut has_worked = false;
        while let Some(work) = self.count(|member| member.replica.poll_work()) {
            match work {
                Work::Disk(token, op) => {
                    let outcome = self.disk.run(op);
                    self.count(|member| member.replica.on_disk(token, outcome)).expect(NO_FAILURE);
                }
                Work::Checkpoint(mut job) => {
                    let outcome = job.run(&mut self.disk, || ());
                    self.count(|member| member.replica.on_checkpoint(job, outcome)).expect(NO_FAILURE);
                }
                work => self.replica.perform_blocking(work, &mut self.disk).expect(NO_FAILURE),
            }
            has_worked = true;
        }
        has_worked
    }
}

/// Appends the small responses of `dispatcher` to `output`, and then the streamed ones.
fn send_output(now: Instant, dispatcher: &mut Dispatcher, store: &mut impl ReadStore, output: &mut Vec<u8>) {
    flush(now, dispatcher, store, output);
    dispatcher.run_streams(store).expect(NO_FAILURE);
    flush(now, dispatcher, store, output);
}

fn flush(now: Instant, dispatcher: &mut Dispatcher, store: &mut impl ReadStore, output: &mut Vec<u8>) {
    while let Some(conn) = dispatcher.connections_mut().poll_dirty() {
        while let bytes @ [_, ..] = dispatcher.output(conn, store).expect(NO_FAILURE) {
            output.extend_from_slice(bytes);
            let len = bytes.len();
            dispatcher.connections_mut().consume_output(now, conn, len);
        }
    }
}

/// The client side of a connection that sends one kind of request, with the load generator's headers.
pub(crate) struct Client {
    conn: ConnId,
    pub http2: test_client::Client,
    request: Request,
    sent: u64,
}

impl Client {
    pub(crate) fn connect(member: &mut Member, request: Request) -> io::Result<Client> {
        let conn = member.accept();
        let settings = [(setting::HEADER_TABLE_SIZE, 0), (setting::INITIAL_WINDOW_SIZE, 1 << 30)];
        let mut client = Client { conn, http2: test_client::Client::new(&settings), request, sent: 0 };
        client.http2.grant(0, 1 << 30);
        // The second round trip acknowledges the server's settings.
        client.round_trip(member)?;
        client.round_trip(member)?;
        Ok(client)
    }

    /// Sends the client's output, and handles all that the member sends back.
    pub(crate) fn round_trip(&mut self, member: &mut Member) -> io::Result<()> {
        let output = member.serve(self.conn, &std::mem::take(&mut self.http2.output));
        frame::split(&output).try_for_each(|frame| self.http2.handle_frame(&frame))
    }

    /// Sends `count` requests at once, and checks that all of them succeed.
    pub(crate) fn exchange(&mut self, member: &mut Member, count: u64) -> Result<(), Box<dyn Error>> {
        let request = self.request;
        self.exchange_messages(member, count, |number| request.message(number))
    }

    /// Works like [`Client::exchange`], with the requests that `message` encodes from their numbers.
    pub(crate) fn exchange_messages(
        &mut self,
        member: &mut Member,
        count: u64,
        message: impl Fn(u64) -> Vec<u8>,
    ) -> Result<(), Box<dyn Error>> {
        for number in self.sent..self.sent + count {
            let stream = match number {
                0 => self.http2.open(&first_header_block(self.request.path())),
                _ => self.http2.open(&INDEXED_HEADER_BLOCK),
            };
            self.http2.send_data(stream, &frame_message(&message(number), false), true);
        }
        self.sent += count;
        self.round_trip(member)?;
        for Stream { status, message, body, .. } in std::mem::take(&mut self.http2.streams).into_values() {
            if status != Some(0) || body.len() < self.request.response_len_min() {
                return Err(format!(
                    "a request got {} bytes and the status {status:?} {message}",
                    body.len()
                )
                .into());
            }
        }
        Ok(())
    }
}
