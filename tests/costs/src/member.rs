//! A single member with small limits, an in-memory disk, a simulated clock and one client connection.
//!
//! The member's replica thread and optional frontend thread both run on the calling thread. All work that their
//! event loops do between the socket and the disk is [`counted`]. Password jobs are dropped, because they run on
//! other threads and have their own queue.

use std::cell::RefCell;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use engine::auth::{Principal, TokenLookup};
use engine::replica::view::{ReadStore, ReadView};
use engine::replica::{self, CallId, Replica, open};
use engine::request::Write;
use engine::types::MemberId;
use engine::watch::WatchConfig;
use net::{grpc, h2};
use service::forward::{RequestBatch, ResponseBatch};
use service::rpc::{concurrency, request_key};
use service::version::EtcdVersion;
use service::{ClientMemory, ConcurrencyCall, ConnId, ConnKind, Dispatcher, LocalCaller};
use storage::disk::mem::MemDisk;
use storage::sched::{Class, Scheduler, Task, Wakeup};

use crate::meter::counted;
use crate::store;

/// The limit on the length of a request message.
pub(crate) const MESSAGE_BYTES_MAX: usize = 4 << 10;

/// The limit on the operations of a transaction.
const TXN_OPS_MAX: usize = 32;

/// The room for the output of one connection, which is reserved so that collecting it allocates nothing.
const OUTPUT_BYTES: usize = 256 << 10;

const NO_FAILURE: &str = "a member on an in-memory disk does not fail";

/// A member with authentication disabled, and one with it enabled.
pub(crate) struct Members {
    has_frontend: bool,
    members: [Option<Member>; 2],
}

impl Members {
    pub(crate) fn new(has_frontend: bool) -> Members {
        Members { has_frontend, members: [None, None] }
    }

    /// Returns one of the members. It is a new one if earlier trials have changed the store too much.
    pub(crate) fn get(&mut self, has_auth: bool) -> &mut Member {
        let slot = &mut self.members[usize::from(has_auth)];
        slot.take_if(|member| !member.is_usable());
        slot.get_or_insert_with(|| Member::open(self.has_frontend, has_auth))
    }
}

/// The member, and the socket of its client.
pub(crate) struct Member {
    /// The replica thread's dispatcher, which the tasks of locks and elections share.
    dispatcher: Rc<RefCell<Dispatcher>>,
    replica: Replica,
    frontend: Option<Frontend>,
    tasks: Vec<Pin<Box<dyn Future<Output = ()>>>>,
    winners: Rc<concurrency::Winners>,
    disk: MemDisk,
    now: Instant,
    socket: Socket,
    /// The bytes that the latest connection has sent to its client.
    pub output: Vec<u8>,
    /// The tokens of [`store::USERS`], if authentication is enabled.
    pub tokens: Vec<String>,
    /// The auth revision of the new store, if authentication is enabled.
    auth_revision: Option<u64>,
    /// The units that the schedulers have charged for other work than applying.
    scheduled_units: u64,
}

struct Frontend {
    dispatcher: Dispatcher,
    view: ReadView,
    /// The ID of the frontend thread in the replica thread's dispatcher.
    conn: ConnId,
    requests: RequestBatch,
    responses: ResponseBatch,
}

#[derive(Default)]
struct Socket {
    conn: Option<ConnId>,
    /// The bytes that the client has sent, and how many of them the server has consumed.
    input: Vec<u8>,
    consumed: usize,
}

impl Member {
    /// Starts a member and fills its store.
    fn open(has_frontend: bool, has_auth: bool) -> Member {
        let mut config = replica::Config::new(1, MemberId(1), 1);
        config.reserve_bytes = 0;
        config.index_limits.page_count_max = 1 << 12;
        config.index_limits.frame_count_max = 1 << 12;
        config.wal.entry_bytes_max = 64 << 10;
        let segment_bytes = config.wal.min_segment_bytes();
        config.wal.segment_bytes_first = segment_bytes;
        config.wal.segment_bytes = segment_bytes;
        config.wal.preallocated_bytes_min = 0;
        let (mut disk, now) = (MemDisk::new(), Instant::now());
        let mut replica = open::open(config, &mut disk, None, 1 << 40, now).expect(NO_FAILURE).replica;
        let memory = Arc::new(ClientMemory::new(64 << 20));
        let mut dispatcher = new_dispatcher(now, &memory);
        let frontend = has_frontend.then(|| {
            let mut frontend = Frontend {
                dispatcher: new_dispatcher(now, &memory),
                view: replica.add_read_view().expect(NO_FAILURE).expect("no entry is being applied"),
                conn: dispatcher.connections_mut().accept_frontend(),
                requests: RequestBatch::default(),
                responses: ResponseBatch::default(),
            };
            frontend.dispatcher.start_forwarding();
            frontend
        });
        let mut member = Member {
            dispatcher: Rc::new(RefCell::new(dispatcher)),
            replica,
            frontend,
            tasks: Vec::new(),
            winners: Rc::default(),
            disk,
            now,
            socket: Socket { input: Vec::with_capacity(4 * MESSAGE_BYTES_MAX), ..Socket::default() },
            output: Vec::with_capacity(OUTPUT_BYTES),
            tokens: Vec::new(),
            auth_revision: None,
            scheduled_units: 0,
        };
        member.fill(has_auth);
        member
    }

    fn fill(&mut self, has_auth: bool) {
        self.run_uncounted();
        store::write_keys(|write| self.propose(&write));
        if has_auth {
            store::write_users(|write| self.propose(&write));
            for user in store::USERS {
                self.propose(&store::login(user));
                self.run_uncounted();
                let token = format!("{user}.{}", self.replica.published().index);
                assert_eq!(
                    self.replica.lookup_token(self.now, &token),
                    Ok(TokenLookup::User(user.to_owned()))
                );
                self.tokens.push(token);
            }
            self.auth_revision = Some(self.replica.auth().revision);
        }
        self.run_uncounted();
        assert!(self.is_usable(), "the store could not be filled");
    }

    fn propose(&mut self, write: &Write<'_>) {
        let mut writes = self.replica.writes_mut();
        writes.propose_as(self.now, CallId::DETACHED, Principal::Member, write, 0).expect(NO_FAILURE);
    }

    fn run_uncounted(&mut self) {
        while self.run_threads() | self.perform_work() {}
    }

    /// Returns whether the member can be used for a further trial.
    fn is_usable(&self) -> bool {
        store::is_usable(&self.replica, self.auth_revision)
    }

    /// Returns the units of work that have been charged so far.
    pub(crate) fn charged_units(&self) -> u64 {
        self.scheduled_units + self.sum(Dispatcher::charged_units)
    }

    /// Returns the memory that is charged to the client, in bytes.
    pub(crate) fn charged_bytes(&self) -> u64 {
        self.sum(|dispatcher| dispatcher.usage().accounted_bytes as u64)
    }

    fn sum(&self, of: impl Fn(&Dispatcher) -> u64) -> u64 {
        of(&self.dispatcher.borrow()) + self.frontend.as_ref().map_or(0, |frontend| of(&frontend.dispatcher))
    }

    /// Accepts a connection whose client has sent `input`, and reads from it.
    pub(crate) fn connect(&mut self, input: &[u8]) {
        let Member { dispatcher, replica, frontend, now, socket, output, .. } = self;
        output.clear();
        input.clone_into(&mut socket.input);
        let accept =
            |dispatcher: &mut Dispatcher| dispatcher.connections_mut().accept(*now, ConnKind::Grpc, None);
        socket.consumed = 0;
        match frontend {
            Some(Frontend { dispatcher, view, .. }) => {
                socket.conn = Some(accept(dispatcher));
                counted(|| socket.read(*now, dispatcher, &mut view.pin()));
            }
            None => {
                let dispatcher = &mut dispatcher.borrow_mut();
                socket.conn = Some(accept(dispatcher));
                counted(|| socket.read(*now, dispatcher, replica));
            }
        }
    }

    /// Closes the connection, and runs until the member is idle.
    pub(crate) fn disconnect(&mut self) {
        let conn = self.socket.conn.take().expect("the client is connected");
        counted(|| match &mut self.frontend {
            Some(frontend) => frontend.dispatcher.close(conn),
            None => self.dispatcher.borrow_mut().close(conn),
        });
        while self.iterate() {}
    }

    /// Runs one iteration of each thread, and the disk. Returns `false` if the member is idle.
    pub(crate) fn iterate(&mut self) -> bool {
        counted(|| self.run_threads()) | self.perform_work()
    }

    fn run_threads(&mut self) -> bool {
        let Member {
            dispatcher: shared,
            replica,
            frontend,
            tasks,
            winners,
            now,
            socket,
            output,
            scheduled_units,
            ..
        } = self;
        let mut dispatcher = shared.borrow_mut();
        let mut wakeup = Wakeup::Never;
        if let Some(Frontend { dispatcher: sender, conn, requests, .. }) = frontend {
            while dispatcher.connections().wants_input(*conn)
                && (!requests.is_empty() || sender.poll_requests(requests))
            {
                dispatcher.handle_requests(*now, *conn, requests, replica).expect(NO_FAILURE);
            }
        }
        dispatcher.advance_replica(*now, replica).expect(NO_FAILURE);
        while replica.poll_message().is_some() {}
        dispatcher.serve_replica(*now, replica).expect(NO_FAILURE);
        while dispatcher.poll_password().is_some() {}
        while let Some(call) = dispatcher.poll_concurrency_call() {
            tasks.push(Box::pin(
                Steps { dispatcher: Rc::clone(shared), winners: Rc::clone(winners), call, now: *now }.serve(),
            ));
        }
        drop(dispatcher);
        tasks.retain_mut(|task| task.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending());
        let mut dispatcher = shared.borrow_mut();
        wakeup = wakeup.or_now(socket.exchange(*now, &mut dispatcher, replica, output));
        wakeup = wakeup.min(dispatcher.finish_replica_iteration(replica));
        *scheduled_units += take_scheduled_units(replica.scheduler());
        if let Some(Frontend { dispatcher: receiver, view, conn, requests, responses }) = frontend {
            while dispatcher.connections_mut().poll_responses(*conn, responses) {
                receiver.handle_responses(*now, responses);
                wakeup = Wakeup::Now;
            }
            receiver.serve_view(*now, view).expect(NO_FAILURE);
            wakeup = wakeup.or_now(socket.exchange(*now, receiver, &mut view.pin(), output));
            wakeup = wakeup.min(receiver.finish_view_iteration(*now, view)).or_now(view.flush_requests());
            wakeup = wakeup.or_now(receiver.has_requests() || !requests.is_empty());
            *scheduled_units += take_scheduled_units(view.scheduler());
        }
        if let Wakeup::At(due) = wakeup {
            *now = due.max(*now);
        }
        wakeup != Wakeup::Never
    }

    /// Completes the replica's disk operations and jobs. Returns whether there were any.
    fn perform_work(&mut self) -> bool {
        let (Member { replica, disk, .. }, mut has_worked) = (self, false);
        while let Some(work) = replica.poll_work() {
            replica.perform_blocking(work, disk).expect(NO_FAILURE);
            has_worked = true;
        }
        has_worked
    }
}

fn new_dispatcher(now: Instant, memory: &Arc<ClientMemory>) -> Dispatcher {
    let http = h2::Config::default();
    let dispatcher = Dispatcher::new(service::Config {
        grpc: grpc::Config { http, message_len_max: MESSAGE_BYTES_MAX, route: service::route::lookup },
        txn_ops_max: TXN_OPS_MAX,
        range_chunk_bytes: MESSAGE_BYTES_MAX as u64,
        etcd_version: EtcdVersion::NEWEST,
        quota_bytes: 2 << 30,
        clock: service::WallClock { at: now, unix_seconds: 0 },
        watch: WatchConfig::default(),
        input_units: service::Config::INPUT_UNITS,
        no_leader_timeout: Duration::from_secs(3),
        client_cert_auth: false,
        client_memory: Arc::clone(memory),
        jwt: None,
    });
    dispatcher.connections().call_stats().usage.enable(request_key::find, 2);
    dispatcher
}

/// Returns the units that `scheduler` has charged in this iteration. Those for applying are left out, because the
/// dispatcher must charge them to a client.
fn take_scheduled_units(scheduler: &mut Scheduler) -> u64 {
    let total: u64 = Class::ALL.into_iter().map(|class| scheduler.take_work(class)).sum();
    total - u64::from(scheduler.used_by(Task::Apply))
}

impl Socket {
    fn read(&mut self, now: Instant, dispatcher: &mut Dispatcher, store: &mut impl ReadStore) {
        let (Some(conn), mut input) = (self.conn, &self.input[self.consumed..]) else { return };
        dispatcher
            .handle_input(now, conn, &mut input, store)
            .expect(NO_FAILURE)
            .expect("the frames are valid");
        self.consumed = self.input.len() - input.len();
    }

    /// Continues reading if the connection has got a turn, and appends its output. Returns whether it has done either.
    fn exchange(
        &mut self,
        now: Instant,
        dispatcher: &mut Dispatcher,
        store: &mut impl ReadStore,
        output: &mut Vec<u8>,
    ) -> bool {
        let mut has_progressed = false;
        while dispatcher.connections_mut().admission_mut().poll_resumed().is_some() {
            self.read(now, dispatcher, store);
            has_progressed = true;
        }
        dispatcher.run_streams(store).expect(NO_FAILURE);
        while let Some(conn) = dispatcher.connections_mut().poll_dirty() {
            while let bytes @ [_, ..] = dispatcher.output(conn, store).expect(NO_FAILURE) {
                output.extend_from_slice(bytes);
                let len = bytes.len();
                dispatcher.connections_mut().consume_output(now, conn, len);
                has_progressed = true;
            }
        }
        has_progressed
    }
}

/// The task of one Lock or Election call.
struct Steps {
    dispatcher: Rc<RefCell<Dispatcher>>,
    winners: Rc<concurrency::Winners>,
    call: ConcurrencyCall,
    now: Instant,
}

impl Steps {
    async fn serve(self) {
        let Steps { dispatcher, call, .. } = &self;
        let send = |message| dispatcher.borrow_mut().send_concurrency_response(call, message);
        let outcome = concurrency::serve(call.method, &call.message, &self, &call.cancel, send).await;
        dispatcher.borrow_mut().end_concurrency_call(call, outcome);
    }
}

impl concurrency::Host for Steps {
    fn call_local(&self, path: &str) -> Result<grpc::LocalCall, grpc::Status> {
        self.dispatcher.borrow_mut().connections_mut().call_local(self.now, path, self.call.step_caller())
    }

    fn call_as_member(&self, path: &str) -> Result<grpc::LocalCall, grpc::Status> {
        self.dispatcher.borrow_mut().connections_mut().call_local(self.now, path, LocalCaller::Member)
    }

    fn fail(&self, status: grpc::Status) {
        self.dispatcher.borrow_mut().end_concurrency_call(&self.call, Err(status));
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.dispatcher.borrow().is_unreported(revision)
    }

    fn winners(&self) -> &concurrency::Winners {
        &self.winners
    }

    async fn sleep(&self, _: Duration) {
        unreachable!("the member is never overloaded")
    }
}
