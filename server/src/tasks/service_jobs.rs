//! Runs the parts of client calls that the dispatcher cannot do itself.
//!
//! Hashing or verifying a password takes about 100 ms and must run on a blocking thread. A call of the Lock
//! or Election service is a sequence of KV and watch requests, which a task makes as local calls.

use std::rc::Rc;
use std::time::{Duration, Instant};

use engine::replica::Replica;
use net::grpc::{LocalCall, Status};
use service::concurrency;
use service::dispatcher::{ConcurrencyCall, Dispatcher, LocalCaller, PasswordJob};

use crate::context::{LoopState, ThreadContext};
use crate::runtime::{BlockingPool, JobKind, random};

/// Spawns a task for each job that the replica thread's dispatcher emits.
pub(crate) struct ServiceJobs {
    context: Rc<ThreadContext<Replica>>,
    /// The bcrypt cost for new password hashes.
    bcrypt_cost: u32,
}

impl ServiceJobs {
    pub fn new(context: Rc<ThreadContext<Replica>>, bcrypt_cost: u32) -> ServiceJobs {
        ServiceJobs { context, bcrypt_cost }
    }

    /// Starts all jobs that `dispatcher` has pending. The event loop calls this in every iteration.
    pub fn start_pending(self: &Rc<Self>, dispatcher: &mut Dispatcher) {
        while let Some(job) = dispatcher.poll_password() {
            self.context.runtime.spawn_local(Rc::clone(self).run_password_job(job));
        }
        while let Some(call) = dispatcher.poll_concurrency_call() {
            self.context.runtime.spawn_local(Rc::clone(self).run_concurrency_call(call));
        }
    }

    async fn run_password_job(self: Rc<Self>, job: PasswordJob) {
        let context = &*self.context;
        let slot = BlockingPool::reserve(JobKind::Password).await;
        // The call may have been cancelled while the job was waiting for a slot.
        if !context.state.borrow_mut().dispatcher.is_password_job_needed(&job) {
            return;
        }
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
            context.state.borrow_mut().dispatcher.send_concurrency_response(&call, &message);
            context.wake();
        };
        let user = call.user.as_deref();
        let outcome = concurrency::serve(call.method, &call.message, &*self, user, &call.cancel, send).await;
        context.state.borrow_mut().dispatcher.end_concurrency_call(&call, outcome);
        context.wake();
    }
}

impl concurrency::Host for ServiceJobs {
    fn call_local(&self, path: &str, caller: LocalCaller) -> Result<LocalCall, Status> {
        self.context.call_local(path, caller)
    }

    async fn sleep(&self, duration: Duration) {
        self.context.runtime.sleep(duration).await;
    }
}
