//! The wakers of a thread's tasks.
//!
//! Every task is polled with a [`TaskWaker`] instead of glommio's waker, for two reasons. The reactor must know
//! whether any task is ready before it sleeps. And a wake-up from another thread must end the sleep in the
//! reactor's ring, which glommio knows nothing about. glommio's wakers never leave their thread.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};

use rustix::event::{EventfdFlags, eventfd};
use slotmap::{DefaultKey, SlotMap};

use super::ring::{Readiness, Ring};
use super::{REACTOR, Reactor};

/// The unfinished tasks of one thread.
pub(super) struct Tasks {
    /// glommio's waker for each task.
    wakers: RefCell<SlotMap<DefaultKey, Waker>>,
    was_any_woken: Cell<bool>,
    is_stopped: Cell<bool>,
    inbox: Arc<Inbox>,
    ring: Rc<Ring>,
    /// The ring's watch of the inbox's eventfd.
    wakeup_watch: Rc<Readiness>,
}

/// The wake-ups that other threads have sent to one thread.
struct Inbox {
    state: Mutex<InboxState>,
    /// A write to this eventfd ends the thread's sleep. It is never read, because the ring reports each write.
    eventfd: OwnedFd,
}

#[derive(Default)]
struct InboxState {
    woken: Vec<DefaultKey>,
    /// Whether the thread may be asleep, so that the next wake-up must write to the eventfd.
    may_sleep: bool,
}

impl Inbox {
    fn lock(&self) -> MutexGuard<'_, InboxState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Tasks {
    /// Creates the table for a thread that sleeps in `ring`.
    pub(super) fn new(ring: &Rc<Ring>) -> io::Result<Tasks> {
        let eventfd = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        Ok(Tasks {
            wakers: RefCell::default(),
            was_any_woken: Cell::new(false),
            is_stopped: Cell::new(false),
            inbox: Arc::new(Inbox { state: Mutex::default(), eventfd }),
            ring: Rc::clone(ring),
            wakeup_watch: Rc::default(),
        })
    }

    /// Forgets the wake-ups so far. Their tasks run before the caller does, once the caller has yielded.
    pub(super) fn begin_round(&self) {
        self.was_any_woken.set(false);
    }

    /// Returns whether a task has been woken since [`Tasks::begin_round`].
    pub(super) fn was_any_woken(&self) -> bool {
        self.was_any_woken.get()
    }

    /// Announces that the thread is about to sleep. Returns `false` if it must not, because another thread has
    /// woken one of its tasks.
    pub(super) fn prepare_to_sleep(&self) -> bool {
        self.ring.watch(self.inbox.eventfd.as_fd(), &self.wakeup_watch);
        let mut inbox = self.inbox.lock();
        inbox.may_sleep = inbox.woken.is_empty();
        inbox.may_sleep
    }

    /// Schedules the tasks that other threads have woken.
    pub(super) fn receive_remote_wakeups(&self) {
        let mut inbox = self.inbox.lock();
        inbox.may_sleep = false;
        inbox.woken.drain(..).for_each(|task| self.wake(task));
    }

    /// Makes glommio drop all unfinished tasks, by dropping their only wakers.
    pub(super) fn stop(&self) {
        self.is_stopped.set(true);
        let wakers: Vec<_> = self.wakers.borrow_mut().drain().collect();
        drop(wakers);
    }

    /// Returns whether [`Tasks::stop`] has been called.
    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.get()
    }

    fn wake(&self, task: DefaultKey) {
        if let Some(waker) = self.wakers.borrow().get(task) {
            self.was_any_woken.set(true);
            waker.wake_by_ref();
        }
    }
}

/// Runs `future`, which must be the whole body of a glommio task, with a [`TaskWaker`].
pub(super) async fn track<F: Future>(mut future: Pin<Box<F>>) -> F::Output {
    let reactor = Reactor::current();
    let Tasks { wakers, inbox, is_stopped, .. } = &reactor.tasks;
    if is_stopped.get() {
        return std::future::pending().await;
    }
    let task = poll_fn(|context| Poll::Ready(wakers.borrow_mut().insert(context.waker().clone()))).await;
    let waker = Waker::from(Arc::new(TaskWaker { task, inbox: Arc::clone(inbox) }));
    let output = poll_fn(|_| future.as_mut().poll(&mut Context::from_waker(&waker))).await;
    wakers.borrow_mut().remove(task);
    output
}

/// Wakes one task, from any thread.
struct TaskWaker {
    task: DefaultKey,
    /// The inbox of the task's thread.
    inbox: Arc<Inbox>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let wake_locally = |reactor: &Reactor| {
            Arc::ptr_eq(&reactor.tasks.inbox, &self.inbox).then(|| reactor.tasks.wake(self.task))
        };
        if let Ok(Some(())) = REACTOR.try_with(|reactor| reactor.borrow().as_deref().and_then(wake_locally)) {
            return;
        }
        let mut inbox = self.inbox.lock();
        inbox.woken.push(self.task);
        let may_sleep = std::mem::take(&mut inbox.may_sleep);
        drop(inbox);
        if may_sleep {
            // This could fail only after 2^64 wake-ups.
            let _ = rustix::io::write(&self.inbox.eventfd, &1u64.to_ne_bytes());
        }
    }
}
