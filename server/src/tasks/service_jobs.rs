//! Runs the parts of client calls that the dispatcher cannot do itself.
//!
//! Hashing or verifying a password takes about 100 ms and must run on a blocking thread. A call of the Lock
//! or Election service is a sequence of KV and watch requests, which a task makes as local calls.

use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use net::grpc::{LocalCall, Status};
use service::rpc::concurrency::{self, Winners};
use service::{ConcurrencyCall, Dispatcher, LocalCaller, PasswordJob};

use crate::context::{LoopState, ThreadContext};
use crate::runtime::{BlockingPool, BlockingSlot, JobKind, random};

/// Spawns a task for each job that the replica thread's dispatcher emits.
pub(crate) struct ServiceJobs {
    context: Rc<ThreadContext<Replica>>,
    /// The bcrypt cost for new password hashes.
    bcrypt_cost: u32,
    winners: Winners,
}

impl ServiceJobs {
    pub(crate) fn new(context: Rc<ThreadContext<Replica>>, bcrypt_cost: u32) -> ServiceJobs {
        ServiceJobs { context, bcrypt_cost, winners: Winners::default() }
    }

    /// Starts all jobs that `dispatcher` has pending. The event loop calls this in every iteration.
    pub(crate) fn start_pending(self: &Rc<Self>, dispatcher: &mut Dispatcher) {
        // The jobs wait in the dispatcher, which decides their order. The end of a job starts an iteration.
        while dispatcher.has_password_jobs()
            && let Some(slot) = BlockingPool::try_reserve(JobKind::Password)
            && let Some(job) = dispatcher.poll_password()
        {
            self.context.runtime.spawn_local(Rc::clone(self).run_password_job(slot, job));
        }
        while let Some(call) = dispatcher.poll_concurrency_call() {
            self.context.runtime.spawn_local(Rc::clone(self).run_concurrency_call(call));
        }
    }

    async fn run_password_job(self: Rc<Self>, slot: BlockingSlot, job: PasswordJob) {
        let context = &*self.context;
        let (cost, random_bytes) = (self.bcrypt_cost, random());
        let done = slot.run(context.runtime, move || job.run(cost, random_bytes)).await;
        let outcome = {
            let LoopState { store, dispatcher } = &mut *context.state.borrow_mut();
            dispatcher.on_password(Instant::now(), done, store)
        };
        if let Err(fatal) = outcome {
            context.exit_fatal(&fatal);
        }
        context.wake();
    }

    /// Serves one call of the Lock or Election service.
    async fn run_concurrency_call(self: Rc<Self>, call: ConcurrencyCall) {
        let context = &*self.context;
        let send = |message: Vec<u8>| {
            context.state.borrow_mut().dispatcher.send_concurrency_response(&call, message);
            context.wake();
        };
        let host = CallHost { context, call: &call, winners: &self.winners };
        let outcome = concurrency::serve(call.method, &call.message, &host, &call.cancel, send).await;
        context.state.borrow_mut().dispatcher.end_concurrency_call(&call, outcome);
        context.wake();
    }
}

/// Makes the steps of one Lock or Election call.
struct CallHost<'a> {
    context: &'a ThreadContext<Replica>,
    call: &'a ConcurrencyCall,
    winners: &'a Winners,
}

impl concurrency::Host for CallHost<'_> {
    fn call_local(&self, path: &str) -> Result<LocalCall, Status> {
        self.context.call_local(path, self.call.step_caller())
    }

    fn call_as_member(&self, path: &str) -> Result<LocalCall, Status> {
        self.context.call_local(path, LocalCaller::Member)
    }

    fn fail(&self, status: Status) {
        self.context.state.borrow_mut().dispatcher.end_concurrency_call(self.call, Err(status));
        self.context.wake();
    }

    fn is_unreported(&self, revision: i64) -> bool {
        self.context.state.borrow().dispatcher.is_unreported(revision)
    }

    fn winners(&self) -> &Winners {
        self.winners
    }

    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }
}
