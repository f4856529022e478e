//! What the state core and an outpost write to. Locks are held for a few moves of memory, never while anything is done.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::sync::{Mutex, MutexGuard, PoisonError};

use super::{Floor, Standing};
use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::history::Records;
use crate::mvcc::history::delta::{Lent, News};
use crate::replica::CallId;

/// An outpost with something to say.
#[derive(Clone, Debug)]
pub enum Ask {
    /// Which index must a read see?
    Read(CallId),
    /// This is cold.
    Fetch(Cold, CallId),
}

/// The state core's answer.
#[derive(Debug)]
pub struct Told {
    pub call: CallId,
    /// The call may go on, or why not.
    pub outcome: Result<Lent, ApiError>,
}

/// What waits for an outpost.
#[derive(Debug, Default)]
pub struct Inbox {
    /// All records, if the outpost has none or too much has happened since it looked.
    pub records: Option<Box<Records>>,
    /// What happened after those.
    pub news: VecDeque<News>,
    pub told: Vec<Told>,
    pub standing: Standing,
}

/// Between the state core and one outpost.
#[derive(Debug, Default)]
pub struct Wire {
    inbox: Mutex<Inbox>,
    /// There is something in it.
    full: AtomicBool,
    asks: Mutex<Vec<Ask>>,
    /// There are some.
    asked: AtomicBool,
    pub floor: Floor,
    sure: AtomicBool,
    /// The outpost wants to hear of each publication at once.
    listens: AtomicBool,
}

impl Wire {
    /// State core: puts something into the inbox.
    pub fn tell(&self, put: impl FnOnce(&mut Inbox)) {
        put(&mut open(&self.inbox));
        self.full.store(true, Ordering::Release);
    }

    /// Outpost: takes what is there.
    pub fn take(&self) -> Option<Inbox> {
        if !self.full.load(Ordering::Acquire) {
            return None;
        }
        let mut inbox = open(&self.inbox);
        self.full.store(false, Ordering::Relaxed);
        let standing = inbox.standing;
        Some(std::mem::replace(&mut inbox, Inbox { standing, ..Inbox::default() }))
    }

    /// Outpost: asks.
    pub fn ask(&self, asks: &mut Vec<Ask>) {
        open(&self.asks).append(asks);
        self.asked.store(true, Ordering::Release);
    }

    /// State core: what was asked.
    pub fn take_asks(&self) -> Vec<Ask> {
        if !self.asked.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut asks = open(&self.asks);
        self.asked.store(false, Ordering::Relaxed);
        std::mem::take(&mut asks)
    }

    /// Whether the published version holds all that any client was told of, by whomever.
    pub fn sure(&self) -> bool {
        self.sure.load(Ordering::SeqCst)
    }

    /// State core: says so, or takes it back.
    pub fn set_sure(&self, sure: bool) {
        self.sure.store(sure, Ordering::SeqCst);
    }

    /// Whether the outpost is to be woken by each publication.
    ///
    /// State core: looks after it has told something. The outpost says that it listens, and then looks once more, with the
    /// fence of its pin between; so one of both sees the other's.
    pub fn listens(&self) -> bool {
        fence(Ordering::SeqCst);
        self.listens.load(Ordering::Relaxed)
    }

    /// Outpost: says so.
    pub fn set_listens(&self, listens: bool) {
        self.listens.store(listens, Ordering::Relaxed);
    }
}

/// Whoever panics inside ends the process.
fn open<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
