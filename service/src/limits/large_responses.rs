//! Decides when the JSON gateway may build a large response, which it holds in full.
//!
//! A response is built at once if its [peak](peak_bytes) fits into the free memory. Otherwise it waits for the responses
//! of all clients and threads that will free theirs: any that is being built, and the downloads that are advancing, if
//! those hold enough to make room. It waits for downloads for at most [`DOWNLOAD_WAIT_MAX`], and for nothing else. It is
//! then built, and calls are ended as usual if that exceeds the limit.
//!
//! A later response that fits may overtake a waiting one, but only while that still waits for a response that is older
//! than itself. A steady stream of smaller responses would otherwise keep it waiting for ever.
//!
//! Only the server decides how long it takes to build a unary response, which can be many seconds if it is short of CPU
//! time. A streamed response also depends on its client, so others wait for it only briefly.
//!
//! The clients of a thread take turns, and so do the threads. They decide under one lock, so that two of them cannot
//! take the same free memory. Responses of ordinary size never take that lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use storage::sched::Wakeup;

use super::fair_queue::FairQueue;
use super::memory::{FreeMemory, SILENCE_TIME};
use crate::ids::{ClientId, ConnId};

/// Maximum time for which a response waits for downloads.
const DOWNLOAD_WAIT_MAX: Duration = Duration::from_secs(30);

/// The interval at which a thread checks its waiting responses, because other threads free memory without waking it.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// A response that can wait leaves the limit divided by this number for the other calls.
const RESERVE_DIVISOR: usize = 8;

/// The bytes that the field names and the decimal numbers of a key-value pair add to its JSON text.
const PAIR_TEXT_BYTES: usize = 92;

/// Returns the memory that a message of `len` bytes with `pair_count` key-value pairs needs while it is converted. The
/// message and its text are then both held, and base64 makes keys and values a third longer.
pub(crate) fn peak_bytes(len: usize, pair_count: usize) -> usize {
    len + len.div_ceil(3) * 4 + pair_count * PAIR_TEXT_BYTES
}

/// A response that is being built or sent.
#[derive(Clone, Copy, Debug)]
struct Response {
    /// The memory that is charged for it, in bytes.
    held_bytes: usize,
    /// The memory that it will need before it is sent, in bytes.
    peak_bytes: usize,
    is_sending: bool,
    /// The time at which it asked to be built.
    since: Instant,
    /// The time from which others no longer wait for it. There is none while a unary response is being built.
    silent_at: Option<Instant>,
}

impl Response {
    fn new(since: Instant) -> Response {
        Response { held_bytes: 0, peak_bytes: 0, is_sending: false, since, silent_at: None }
    }
}

/// A response that has not been allowed yet.
#[derive(Clone, Copy, Debug)]
struct Waiting {
    conn: ConnId,
    peak_bytes: usize,
    since: Instant,
}

/// The large responses of all threads.
#[derive(Debug, Default)]
pub(crate) struct SharedResponses {
    /// The responses by their thread and their local call.
    responses: BTreeMap<(usize, u64), Response>,
    /// The threads that have waiting responses in the order of their turns, each with its next one.
    turns: Vec<(usize, Waiting)>,
}

/// The memory that the next response of a thread can have now, and what it can wait for.
#[derive(Clone, Copy, Debug)]
struct Outlook {
    /// The largest peak that fits now, in bytes.
    room_bytes: usize,
    /// The largest peak for which it is of use to wait, in bytes.
    expected_bytes: usize,
    /// Whether any response is being built.
    is_building: bool,
    /// The earliest time at which one of the responses that it can wait for asked to be built.
    oldest_since: Option<Instant>,
}

impl Outlook {
    fn may_build(self, now: Instant, Waiting { peak_bytes, since, .. }: Waiting) -> bool {
        let awaits_downloads = peak_bytes <= self.expected_bytes && now < since + DOWNLOAD_WAIT_MAX;
        peak_bytes <= self.room_bytes || !(self.is_building || awaits_downloads)
    }

    /// Returns whether later responses may be built before `waiting`.
    fn may_overtake(self, now: Instant, waiting: Waiting) -> bool {
        let awaits_older = self.oldest_since.is_some_and(|oldest| oldest <= waiting.since);
        waiting.peak_bytes <= self.room_bytes || (awaits_older && now < waiting.since + DOWNLOAD_WAIT_MAX)
    }
}

impl SharedResponses {
    /// Returns the outlook of a response before which come those of the first `turn` threads in `turns`.
    fn outlook(&self, now: Instant, turn: usize, free: FreeMemory) -> Outlook {
        let advancing = || self.responses.values().filter(|it| it.silent_at.is_none_or(|at| now < at));
        let (mut free_bytes, mut advancing_bytes) = (free.bytes, 0);
        for response in advancing() {
            let reserved_bytes = response.peak_bytes.saturating_sub(response.held_bytes);
            free_bytes = free_bytes.saturating_sub(reserved_bytes);
            advancing_bytes += response.held_bytes + reserved_bytes;
        }
        let mut outlook = Outlook {
            room_bytes: free_bytes.saturating_sub(free.limit_bytes / RESERVE_DIVISOR),
            expected_bytes: match (turn, advancing_bytes) {
                (0, 0) => 0,
                (0, _) => free_bytes + advancing_bytes,
                _ => usize::MAX,
            },
            is_building: advancing().any(|response| !response.is_sending),
            oldest_since: advancing().map(|response| response.since).min(),
        };
        for &(_, earlier) in &self.turns[..turn] {
            // An earlier response that fits keeps its room, because its thread may not have noticed that yet.
            let left_bytes = outlook.room_bytes.checked_sub(earlier.peak_bytes).unwrap_or(outlook.room_bytes);
            outlook.room_bytes = if outlook.may_overtake(now, earlier) { left_bytes } else { 0 };
        }
        outlook
    }

    /// Reserves the memory for a response of `thread` that may be built.
    fn begin(&mut self, thread: usize, Waiting { conn, peak_bytes, since }: Waiting) {
        self.responses.insert((thread, conn.0.to_u64()), Response { peak_bytes, ..Response::new(since) });
    }

    /// Returns a response of `thread`, and adds it if it was too small to ask whether it may be built.
    fn response(&mut self, now: Instant, thread: usize, conn: ConnId) -> &mut Response {
        self.responses.entry((thread, conn.0.to_u64())).or_insert_with(|| Response::new(now))
    }

    /// Records the `next` response of `thread`. A thread that had no turn gets the last one.
    fn join(&mut self, thread: usize, next: Waiting) {
        match self.turns.iter_mut().find(|(other, _)| *other == thread) {
            Some(turn) => turn.1 = next,
            None => self.turns.push((thread, next)),
        }
    }

    fn leave(&mut self, thread: usize) {
        self.turns.retain(|(other, _)| *other != thread);
    }
}

/// The large responses of one thread. Each is identified by its local call.
///
/// The methods that decide take a function that returns the free memory, because it must be read under the lock.
#[derive(Debug)]
pub(crate) struct LargeResponses {
    shared: Arc<Mutex<SharedResponses>>,
    thread: usize,
    /// The delayed responses. Some of them may have ended.
    waiting: FairQueue<Waiting>,
}

fn lock(shared: &Mutex<SharedResponses>) -> MutexGuard<'_, SharedResponses> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

impl LargeResponses {
    pub(crate) fn new(shared: Arc<Mutex<SharedResponses>>, thread: usize) -> LargeResponses {
        LargeResponses { shared, thread, waiting: FairQueue::default() }
    }

    /// Records that the response of `conn` is being assembled or converted, and is charged with `held_bytes`.
    pub(crate) fn on_building(&mut self, now: Instant, conn: ConnId, held_bytes: usize, is_streamed: bool) {
        let mut shared = lock(&self.shared);
        let response = shared.response(now, self.thread, conn);
        let earlier = response.silent_at.filter(|_| !response.is_sending);
        let silent_at = is_streamed.then(|| earlier.unwrap_or(now + SILENCE_TIME));
        *response = Response { held_bytes, is_sending: false, silent_at, ..*response };
    }

    /// Records that the response of `conn` waits for its client, which last took a part at `active_at`. A message of a
    /// stream may not have been converted yet, and then keeps its reservation.
    pub(crate) fn on_sending(
        &mut self,
        active_at: Instant,
        conn: ConnId,
        held_bytes: usize,
        is_converted: bool,
    ) {
        let mut shared = lock(&self.shared);
        let response = shared.response(active_at, self.thread, conn);
        let peak_bytes = if is_converted { 0 } else { response.peak_bytes };
        let silent_at = Some(active_at + SILENCE_TIME);
        *response = Response { held_bytes, peak_bytes, is_sending: true, silent_at, ..*response };
    }

    /// Records that `conn` no longer holds a large response.
    pub(crate) fn remove(&mut self, conn: ConnId) {
        lock(&self.shared).responses.remove(&(self.thread, conn.0.to_u64()));
    }

    /// Returns whether a new response may be built, and reserves its peak if so. Otherwise [`LargeResponses::pop`]
    /// returns it later.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        client: ClientId,
        conn: ConnId,
        peak_bytes: usize,
        free: impl Fn() -> FreeMemory,
    ) -> bool {
        let (mut shared, waiting) = (lock(&self.shared), Waiting { conn, peak_bytes, since: now });
        let may_build = shared.outlook(now, shared.turns.len(), free()).may_build(now, waiting);
        if may_build {
            shared.begin(self.thread, waiting);
        } else {
            if self.waiting.is_empty() {
                shared.join(self.thread, waiting);
            }
            self.waiting.push(client, waiting);
        }
        may_build
    }

    /// Returns whether any response waits.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the next waiting response that may be built, and reserves its peak. It skips those whose connection is
    /// no longer open.
    pub(crate) fn pop(
        &mut self,
        now: Instant,
        is_open: impl Fn(ConnId) -> bool,
        free: impl Fn() -> FreeMemory,
    ) -> Option<ConnId> {
        let (mut shared, mut allowed) = (lock(&self.shared), None);
        let turn = shared.turns.iter().take_while(|(thread, _)| *thread != self.thread).count();
        let outlook = shared.outlook(now, turn, free());
        // A whole round leaves the clients in their order.
        for _ in 0..self.waiting.client_count() {
            while self.waiting.peek().is_some_and(|(_, waiting)| !is_open(waiting.conn)) {
                self.waiting.take();
            }
            let Some((client, &waiting)) = self.waiting.peek() else { break };
            if outlook.may_build(now, waiting) {
                self.waiting.pop();
                shared.begin(self.thread, waiting);
                shared.leave(self.thread);
                allowed = Some(waiting.conn);
                break;
            }
            if !outlook.may_overtake(now, waiting) {
                break;
            }
            self.waiting.end_turn(client);
        }
        match self.waiting.peek() {
            Some((_, &next)) => shared.join(self.thread, next),
            None => shared.leave(self.thread),
        }
        allowed
    }

    /// Returns when the waiting responses must be checked again.
    #[inline]
    pub(crate) fn next_wakeup(&self, now: Instant) -> Wakeup {
        if self.has_waiting() { Wakeup::At(now + CHECK_INTERVAL) } else { Wakeup::Never }
    }
}

impl Drop for LargeResponses {
    fn drop(&mut self) {
        let mut shared = lock(&self.shared);
        shared.responses.retain(|(thread, _), _| *thread != self.thread);
        shared.leave(self.thread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Key;

    const READER: ClientId = ClientId::Name(1);
    const OTHER: ClientId = ClientId::Name(2);

    fn conn(slot: u64) -> ConnId {
        ConnId(Key::from_u64(slot << 32 | 1))
    }

    /// Returns free memory of which 100 bytes are left for other calls.
    fn free(bytes: usize) -> impl Fn() -> FreeMemory {
        move || FreeMemory { bytes, limit_bytes: 100 * RESERVE_DIVISOR }
    }

    fn threads() -> [LargeResponses; 2] {
        let shared = Arc::default();
        [0, 1].map(|thread| LargeResponses::new(Arc::clone(&shared), thread))
    }

    fn pop(responses: &mut LargeResponses, now: Instant, free_bytes: usize) -> Option<ConnId> {
        responses.pop(now, |_| true, free(free_bytes))
    }

    #[test]
    fn response_is_built_if_it_fits_beside_the_peaks_of_all_threads() {
        let ([mut first, mut second], now) = (threads(), Instant::now());
        assert!(first.start(now, READER, conn(1), 300, free(700)));
        first.on_building(now, conn(1), 100, false);
        assert!(!second.start(now, OTHER, conn(2), 301, free(600)));
        assert!(second.start(now, READER, conn(3), 300, free(600)));
    }

    #[test]
    fn response_waits_for_a_download_of_any_client_while_that_advances_but_not_for_ever() {
        let ([mut first, mut second], start) = (threads(), Instant::now());
        first.on_sending(start, conn(1), 300, true);
        assert!(!second.start(start, OTHER, conn(2), 300, free(200)));
        assert!(second.start(start, OTHER, conn(3), 100, free(200)), "a small response overtakes");
        second.remove(conn(3));
        let end = start + DOWNLOAD_WAIT_MAX;
        first.on_sending(end - CHECK_INTERVAL, conn(1), 300, true);
        assert_eq!(pop(&mut second, end - CHECK_INTERVAL, 200), None);
        assert_eq!(second.next_wakeup(end - CHECK_INTERVAL), Wakeup::At(end));
        assert_eq!(pop(&mut second, end, 200), Some(conn(2)));
        second.remove(conn(2));

        assert!(!second.start(end, OTHER, conn(4), 300, free(200)));
        assert_eq!(pop(&mut second, end + SILENCE_TIME, 200), Some(conn(4)), "the download has stopped");
    }

    #[test]
    fn smaller_responses_stop_overtaking_when_the_older_ones_have_ended() {
        for small_thread in 0..2 {
            let (mut threads, start) = (threads(), Instant::now());
            let later = start + CHECK_INTERVAL;
            assert!(threads[small_thread].start(start, READER, conn(1), 100, free(700)));
            assert!(!threads[0].start(start, OTHER, conn(2), 650, free(700)));
            assert!(threads[small_thread].start(later, READER, conn(3), 100, free(700)));
            threads[small_thread].remove(conn(1));
            assert!(!threads[small_thread].start(later, READER, conn(4), 100, free(700)));
            assert_eq!([0, small_thread].map(|thread| pop(&mut threads[thread], later, 700)), [None, None]);
            threads[small_thread].remove(conn(3));
            assert_eq!(pop(&mut threads[0], later, 700), Some(conn(2)));
            threads[0].remove(conn(2));
            assert_eq!(pop(&mut threads[small_thread], later, 700), Some(conn(4)));
        }
    }

    #[test]
    fn response_does_not_wait_for_downloads_that_cannot_make_room() {
        let ([mut responses, _], now) = (threads(), Instant::now());
        responses.on_sending(now, conn(1), 99, true);
        assert!(responses.start(now, OTHER, conn(2), 300, free(200)));
    }

    #[test]
    fn threads_take_turns_and_a_new_response_leaves_the_room_of_a_waiting_one() {
        let ([mut first, mut second], now) = (threads(), Instant::now());
        first.on_sending(now, conn(1), 300, true);
        assert!(!first.start(now, READER, conn(2), 300, free(100)));
        assert!(!first.start(now, READER, conn(3), 300, free(100)));
        assert!(!second.start(now, OTHER, conn(4), 300, free(100)));
        first.remove(conn(1));
        assert!(!second.start(now, OTHER, conn(5), 300, free(400)));
        assert_eq!([pop(&mut second, now, 400), pop(&mut first, now, 400)], [None, Some(conn(2))]);
        first.remove(conn(2));
        assert_eq!([pop(&mut first, now, 400), pop(&mut second, now, 400)], [None, Some(conn(4))]);
    }

    #[test]
    fn response_waits_for_a_unary_one_however_long_that_takes_to_build() {
        let ([mut responses, _], start) = (threads(), Instant::now());
        assert!(responses.start(start, READER, conn(1), 100, free(0)), "one is built without free memory");
        responses.on_building(start, conn(1), 50, false);
        assert!(!responses.start(start, OTHER, conn(2), 100, free(0)));
        let later = start + 2 * DOWNLOAD_WAIT_MAX;
        assert_eq!(pop(&mut responses, later, 0), None);
        responses.on_sending(later, conn(1), 50, true);
        assert_eq!(pop(&mut responses, later, 0), Some(conn(2)));
    }

    #[test]
    fn streamed_response_that_is_never_finished_holds_up_others_only_briefly() {
        let ([mut responses, _], start) = (threads(), Instant::now());
        for now in [start, start + SILENCE_TIME / 2] {
            responses.on_building(now, conn(1), 100, true);
        }
        assert!(!responses.start(start, OTHER, conn(2), 100, free(0)));
        assert_eq!(pop(&mut responses, start + SILENCE_TIME, 0), Some(conn(2)));
    }
}
