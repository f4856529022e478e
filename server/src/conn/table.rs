//! The open HTTP/2 connections of one thread, and their timers.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Instant;

use service::ConnId;

use super::socket::Http2Socket;

/// A deadline, and a sequence number that makes the key unique.
type TimerKey = (Instant, u64);

/// Maps the dispatcher's connection IDs to sockets, and keeps at most one timer for each connection.
#[derive(Default)]
pub(super) struct ConnTable {
    entries: foldhash::HashMap<ConnId, Entry>,
    /// The timer of a closed connection stays here until it is due, and is then ignored.
    timers: BTreeMap<TimerKey, ConnId>,
    next_timer: u64,
}

struct Entry {
    socket: Rc<Http2Socket>,
    timer: Option<TimerKey>,
}

impl ConnTable {
    pub(super) fn insert(&mut self, socket: Rc<Http2Socket>) {
        self.entries.insert(socket.id, Entry { socket, timer: None });
    }

    pub(super) fn remove(&mut self, conn: ConnId) {
        self.entries.remove(&conn);
    }

    pub(super) fn get(&self, conn: ConnId) -> Option<&Rc<Http2Socket>> {
        self.entries.get(&conn).map(|entry| &entry.socket)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = ConnId> {
        self.entries.keys().copied()
    }

    /// Makes sure that the timer of `conn` fires no later than `due`. An earlier timer is left in place.
    pub(super) fn arm_timer(&mut self, conn: ConnId, due: Instant) {
        let Some(entry) = self.entries.get_mut(&conn) else { return };
        if entry.timer.is_some_and(|(armed, _)| armed <= due) {
            return;
        }
        let key = (due, self.next_timer);
        self.next_timer += 1;
        if let Some(old) = entry.timer.replace(key) {
            self.timers.remove(&old);
        }
        self.timers.insert(key, conn);
    }

    /// Returns the time at which the earliest timer is due.
    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    /// Removes the earliest timer that is due at `now`, and returns its connection.
    pub(super) fn pop_expired(&mut self, now: Instant) -> Option<Rc<Http2Socket>> {
        loop {
            let conn = self.timers.first_entry().filter(|timer| timer.key().0 <= now)?.remove();
            if let Some(entry) = self.entries.get_mut(&conn) {
                entry.timer = None;
                return Some(Rc::clone(&entry.socket));
            }
        }
    }
}
