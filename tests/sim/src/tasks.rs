//! A deterministic executor for the tasks of one thread, which serve Lock calls, Election calls and HTTP/1
//! connections.
//!
//! The tasks that have been woken run once in each iteration, in the order in which they were spawned.

use std::cell::{Cell, RefCell, RefMut};
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use net::grpc::{LocalCall, Status};
use service::rpc::concurrency;
use service::{ClientMemory, ConcurrencyCall, Dispatcher, LocalCaller};

/// The state that the tasks of a thread share.
#[derive(Debug)]
pub struct TaskHost {
    /// While the tasks run, this is the thread's dispatcher. At other times it is an unused one, so that the
    /// rest of the simulator can own the real one.
    dispatcher: RefCell<Dispatcher>,
    now: Cell<Instant>,
    /// The sleeping tasks, with the times at which they wake up.
    sleepers: RefCell<Vec<(Instant, Waker)>>,
    winners: concurrency::Winners,
}

impl TaskHost {
    /// Opens a local call of the method at `path`. Only a running task may call this.
    ///
    /// # Errors
    ///
    /// Returns `Unimplemented` if there is no such method.
    pub fn call_local(&self, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        self.dispatcher().connections_mut().call_local(self.now.get(), path, caller)
    }

    pub(crate) fn dispatcher(&self) -> RefMut<'_, Dispatcher> {
        self.dispatcher.borrow_mut()
    }
}

/// Records that a task has been woken.
struct ReadyFlag(AtomicBool);

impl Wake for ReadyFlag {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

struct Task {
    is_ready: Arc<ReadyFlag>,
    future: Pin<Box<dyn Future<Output = ()>>>,
}

/// The unfinished tasks of one thread.
pub struct Tasks {
    host: Rc<TaskHost>,
    tasks: Vec<Task>,
}

impl fmt::Debug for Tasks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tasks").field("count", &self.count()).finish_non_exhaustive()
    }
}

impl Tasks {
    /// Creates the executor of a thread whose dispatcher has `config`.
    pub fn new(config: &service::Config) -> Tasks {
        // The unused dispatcher must not count as a thread that shares the memory limit.
        let unused = service::Config { client_memory: Arc::new(ClientMemory::new(0)), ..config.clone() };
        let host = TaskHost {
            dispatcher: RefCell::new(Dispatcher::new(unused)),
            now: Cell::new(config.clock.at),
            sleepers: RefCell::default(),
            winners: concurrency::Winners::default(),
        };
        Tasks { host: Rc::new(host), tasks: Vec::new() }
    }

    /// Returns the handle through which a task reaches the dispatcher.
    pub fn host(&self) -> Rc<TaskHost> {
        Rc::clone(&self.host)
    }

    /// Returns the number of unfinished tasks.
    pub fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Returns whether a task has been woken.
    pub fn has_ready(&self) -> bool {
        self.tasks.iter().any(|task| task.is_ready.0.load(Relaxed))
    }

    /// Adds a task, which first runs in the next [`Tasks::run`].
    pub fn spawn(&mut self, future: impl Future<Output = ()> + 'static) {
        self.tasks.push(Task { is_ready: Arc::new(ReadyFlag(true.into())), future: Box::pin(future) });
    }

    /// Adds the task that serves a Lock or Election call.
    pub fn spawn_concurrency_call(&mut self, call: ConcurrencyCall) {
        let steps = Steps { host: self.host(), call };
        self.spawn(async move {
            let Steps { host, call } = &steps;
            let send = |message| host.dispatcher().send_concurrency_response(call, message);
            let outcome = concurrency::serve(call.method, &call.message, &steps, &call.cancel, send).await;
            host.dispatcher().end_concurrency_call(call, outcome);
        });
    }

    /// Runs each task that has been woken, or whose sleep has ended.
    pub fn run(&mut self, now: Instant, dispatcher: &mut Dispatcher) {
        let Tasks { host, tasks } = self;
        host.now.set(now);
        host.sleepers.borrow_mut().extract_if(.., |(due, _)| *due <= now).for_each(|(_, waker)| waker.wake());
        if tasks.is_empty() {
            return;
        }
        std::mem::swap(dispatcher, &mut host.dispatcher());
        tasks.retain_mut(|Task { is_ready, future }| {
            !is_ready.0.swap(false, Relaxed)
                || future.as_mut().poll(&mut Context::from_waker(&Arc::clone(is_ready).into())).is_pending()
        });
        std::mem::swap(dispatcher, &mut host.dispatcher());
    }
}

/// Makes the steps of one Lock or Election call.
struct Steps {
    host: Rc<TaskHost>,
    call: ConcurrencyCall,
}

impl concurrency::Host for Steps {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        self.host.call_local(path, self.call.step_caller())
    }

    fn call_as_member(&self, path: &str) -> Result<LocalCall, Status> {
        self.host.call_local(path, LocalCaller::Member)
    }

    fn fail(&self, status: Status) {
        self.host.dispatcher().end_concurrency_call(&self.call, Err(status));
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.host.dispatcher().is_unreported(revision)
    }

    fn winners(&self) -> &concurrency::Winners {
        &self.host.winners
    }

    /// The sleep ends in the first iteration after its time, which the thread's timer guarantees.
    fn sleep(&self, duration: Duration) -> impl Future<Output = ()> {
        let due = self.host.now.get() + duration;
        poll_fn(move |context| {
            if self.host.now.get() >= due {
                return Poll::Ready(());
            }
            self.host.sleepers.borrow_mut().push((due, context.waker().clone()));
            Poll::Pending
        })
    }
}
