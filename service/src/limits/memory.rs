//! One limit on the memory that all threads hold for their clients.
//!
//! Each connection is charged for its streams, its incomplete and waiting requests, its watchers, the memory
//! in which its responses are computed, and its unsent responses. The tests in `client_memory` compare these
//! charges with the real heap.
//!
//! When the total exceeds the limit, the silent uploads of all threads are ended first. Then the client that holds the
//! most, on all of its connections and on all threads together, must give some up. This module finds that client.
//!
//! Before that, memory is *short*. A client with many unanswered writes is then not read until some have been
//! answered, which needs no further input and so cannot deadlock. [Large JSON responses](super::large_responses) wait too.
//!
//! The threads share a [`ClientMemory`], but a request must not pay for writing to it. Each thread therefore
//! keeps exact figures in its own [`MemoryAccount`], and reports a figure only when it has moved by a step.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use super::large_responses::SharedResponses;
use crate::ids::ClientId;

/// A client is *silent* if it has left an upload unfinished, or a JSON response unread, for this long.
pub(crate) const SILENCE_TIME: Duration = Duration::from_secs(2);

/// Memory is short while less than the limit divided by this number is left. A connection that is not read cannot renew
/// leases or answer PINGs, so this begins only when its calls would soon be ended.
const SHORT_DIVISOR: usize = 4;

/// While memory is short, the unanswered writes of a client may take the limit divided by this number.
const UNANSWERED_DIVISOR: usize = 16;

/// One search for victims selects at least the limit divided by this number, because it visits every connection.
const VICTIMS_DIVISOR: usize = 256;

/// Maximum amount by which a figure that a thread has reported may differ from the real one.
const STEP_BYTES_MAX: usize = 256 << 10;

/// Returns whether an HTTP request for `target` is a scrape of the metrics. A lack of memory must not end it, because the
/// operator needs the metrics most at that time.
pub(crate) fn is_scrape(target: &str) -> bool {
    target.split('?').next() == Some("/metrics")
}

/// The limit on the memory held for clients, and the amount in use. All threads of a server share one.
#[derive(Debug)]
pub struct ClientMemory {
    limit_bytes: usize,
    used_bytes: AtomicUsize,
    /// The part of `used_bytes` that silent uploads hold.
    silent_bytes: AtomicUsize,
    /// The number of threads that have opened an account.
    threads: AtomicUsize,
    /// The bytes that each thread has reported for each client. Small amounts are missing.
    by_client: Mutex<BTreeMap<(ClientId, usize), usize>>,
    pub(crate) large_responses: Arc<Mutex<SharedResponses>>,
}

impl ClientMemory {
    /// Creates a limit of `limit_bytes`, of which nothing is in use.
    pub fn new(limit_bytes: usize) -> ClientMemory {
        let [used_bytes, silent_bytes, threads] = [0; 3].map(AtomicUsize::new);
        let (by_client, large_responses) = Default::default();
        ClientMemory { limit_bytes, used_bytes, silent_bytes, threads, by_client, large_responses }
    }

    /// Returns the limit in bytes.
    pub fn limit_bytes(&self) -> usize {
        self.limit_bytes
    }

    /// Returns the bytes held for the clients of all threads. The part of each thread may be wrong by up to
    /// 256 KiB.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Relaxed)
    }

    /// Returns whether the clients of all threads hold more than the limit.
    pub fn is_exceeded(&self) -> bool {
        self.used_bytes() > self.limit_bytes
    }

    fn by_client(&self) -> MutexGuard<'_, BTreeMap<(ClientId, usize), usize>> {
        self.by_client.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The memory that one thread holds for one client.
#[derive(Debug, Default)]
pub(crate) struct ClientBytes {
    held: usize,
    reported: usize,
}

impl ClientBytes {
    /// Returns the exact number of bytes.
    pub(crate) fn held(&self) -> usize {
        self.held
    }
}

/// The memory that can be taken without ending anything but silent uploads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FreeMemory {
    pub bytes: usize,
    pub limit_bytes: usize,
}

/// A connection that holds memory. The greatest one loses calls first.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Holder<T> {
    pub is_silent: bool,
    pub bytes: usize,
    pub id: T,
}

/// The memory held for the clients of one thread.
#[derive(Debug)]
pub(crate) struct MemoryAccount {
    shared: Arc<ClientMemory>,
    /// The number of this thread in [`ClientMemory::by_client`].
    thread: usize,
    bytes: usize,
    reported_bytes: usize,
    /// This thread's part of [`ClientMemory::silent_bytes`].
    silent_bytes: usize,
    /// The change of a figure at which it is reported.
    step_bytes: usize,
}

impl MemoryAccount {
    pub(crate) fn new(shared: Arc<ClientMemory>) -> MemoryAccount {
        MemoryAccount {
            step_bytes: (shared.limit_bytes / 256).clamp(1, STEP_BYTES_MAX),
            thread: shared.threads.fetch_add(1, Relaxed),
            shared,
            bytes: 0,
            reported_bytes: 0,
            silent_bytes: 0,
        }
    }

    /// Returns the exact number of bytes that are charged to the clients of this thread.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the clients of all threads hold more than the limit.
    #[inline]
    pub(crate) fn is_exceeded(&self) -> bool {
        self.used_bytes() > self.shared.limit_bytes
    }

    /// Returns the number of this thread.
    pub(crate) fn thread(&self) -> usize {
        self.thread
    }

    /// Returns the number of threads that share the limit.
    fn threads(&self) -> usize {
        self.shared.threads.load(Relaxed)
    }

    /// Returns the bytes in use on all threads, as far as this thread knows.
    #[inline]
    fn used_bytes(&self) -> usize {
        self.shared.used_bytes() - self.reported_bytes + self.bytes
    }

    /// Returns the bytes that would be in use on all threads without the silent uploads.
    fn active_bytes(&self) -> usize {
        // A thread frees an upload before it withdraws it from this figure, so the result errs on the low side.
        let silent_bytes = self.shared.silent_bytes.load(Relaxed);
        self.used_bytes().saturating_sub(silent_bytes)
    }

    /// Returns the memory that can still be taken.
    pub(crate) fn free(&self) -> FreeMemory {
        let limit_bytes = self.shared.limit_bytes;
        FreeMemory { bytes: limit_bytes.saturating_sub(self.active_bytes()), limit_bytes }
    }

    /// Returns whether some writes of a client must be answered before it sends more, if they hold `unanswered_bytes`
    /// on this thread.
    #[inline]
    pub(crate) fn must_answer_first(&self, unanswered_bytes: usize) -> bool {
        unanswered_bytes * self.threads() > self.shared.limit_bytes / UNANSWERED_DIVISOR
            && self.used_bytes() >= self.shared.limit_bytes - self.shared.limit_bytes / SHORT_DIVISOR
    }

    /// Records that a connection of the client `id` now holds `new` bytes instead of `old`.
    #[inline]
    pub(crate) fn record(&mut self, id: ClientId, client: &mut ClientBytes, old: usize, new: usize) {
        debug_assert!(
            old <= client.held && client.held <= self.bytes,
            "{old} of {client:?} released in {self:?}"
        );
        self.bytes = self.bytes - old + new;
        client.held = client.held - old + new;
        if self.bytes.abs_diff(self.reported_bytes) >= self.step_bytes {
            self.report_total();
        }
        if client.held.abs_diff(client.reported) >= self.step_bytes || client.held == 0 && client.reported > 0
        {
            self.report_client(id, client);
        }
    }

    /// Tells the other threads that the silent uploads of this one hold `bytes` bytes.
    pub(crate) fn report_silent(&mut self, bytes: usize) {
        if bytes != self.silent_bytes {
            self.shared.silent_bytes.fetch_add(bytes.wrapping_sub(self.silent_bytes), Relaxed);
            self.silent_bytes = bytes;
        }
    }

    fn report_total(&mut self) {
        // The addition wraps around, so it also subtracts.
        self.shared.used_bytes.fetch_add(self.bytes.wrapping_sub(self.reported_bytes), Relaxed);
        self.reported_bytes = self.bytes;
    }

    #[cold]
    fn report_client(&self, id: ClientId, client: &mut ClientBytes) {
        let mut by_client = self.shared.by_client();
        let before = match client.held {
            0 => by_client.remove(&(id, self.thread)),
            held => by_client.insert((id, self.thread), held),
        };
        assert_eq!(before.unwrap_or(0), client.reported, "the report for {id:?} has changed");
        client.reported = client.held;
    }

    /// Returns the client whose memory this thread must free while the limit is exceeded, or `None` if that
    /// is up to other threads. `clients` are the clients of this thread, which has no silent uploads left.
    #[cold]
    pub(crate) fn choose_client<'a>(
        &mut self,
        clients: impl Iterator<Item = (ClientId, &'a ClientBytes)>,
    ) -> Option<ClientId> {
        self.report_total();
        if self.active_bytes() <= self.shared.limit_bytes && self.bytes <= self.shared.limit_bytes {
            return None;
        }
        let mut elsewhere = BTreeMap::<ClientId, usize>::new();
        for (&(id, _), bytes) in
            self.shared.by_client().iter().filter(|((_, thread), _)| *thread != self.thread)
        {
            *elsewhere.entry(id).or_default() += bytes;
        }
        // A client of which this thread holds only a sliver is left to the threads that hold the rest.
        let totals =
            clients.map(|(id, client)| (client.held + elsewhere.get(&id).unwrap_or(&0), client.held, id));
        let candidates = totals.filter(|(total, held, _)| *held > 0 && held * 2 * self.threads() >= *total);
        let (total, _, id) = candidates.max()?;
        // The other threads' figures are up to a step too high. The second condition keeps a bound while the
        // thread with the largest client is stalled.
        let is_largest = elsewhere.values().all(|&other| other <= total + self.step_bytes);
        (is_largest || self.bytes > self.shared.limit_bytes).then_some(id)
    }

    /// Returns the connections of that client which must give up memory next: the silent ones, and then the largest.
    pub(crate) fn choose_victims<T: Ord>(&self, holders: impl Iterator<Item = Holder<T>>) -> Vec<T> {
        let mut holders: BinaryHeap<Holder<T>> = holders.collect();
        let (mut victims, mut bytes) = (Vec::new(), 0);
        while bytes <= self.shared.limit_bytes / VICTIMS_DIVISOR
            && let Some(holder) = holders.pop()
        {
            bytes += holder.bytes;
            victims.push(holder.id);
        }
        victims
    }
}

impl Drop for MemoryAccount {
    fn drop(&mut self) {
        self.report_silent(0);
        self.shared.used_bytes.fetch_sub(self.reported_bytes, Relaxed);
        self.shared.by_client().retain(|(_, thread), _| *thread != self.thread);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A thread whose clients are numbered.
    struct Thread(MemoryAccount, BTreeMap<u64, ClientBytes>);

    impl Thread {
        fn new(shared: &Arc<ClientMemory>) -> Thread {
            Thread(MemoryAccount::new(Arc::clone(shared)), BTreeMap::new())
        }

        fn hold(&mut self, client: u64, bytes: usize) {
            let held = self.1.entry(client).or_default();
            self.0.record(ClientId::Name(client), held, held.held(), bytes);
        }

        fn choose(&mut self) -> Option<ClientId> {
            self.0.choose_client(self.1.iter().map(|(client, bytes)| (ClientId::Name(*client), bytes)))
        }
    }

    #[test]
    fn largest_client_is_found_across_threads() {
        let shared = Arc::new(ClientMemory::new(1000));
        let [mut first, mut second, mut third] = [(); 3].map(|()| Thread::new(&shared));
        // Client 1 is the largest on its own thread, but client 2 holds more in total.
        first.hold(1, 400);
        first.hold(2, 250);
        second.hold(2, 250);
        third.hold(2, 10);
        third.hold(3, 100);
        let offender = Some(ClientId::Name(2));
        assert_eq!([first.choose(), second.choose(), third.choose()], [offender, offender, None]);
        drop(second);
        assert_eq!((shared.used_bytes(), first.choose()), (760, None));
        third.hold(3, 350);
        assert_eq!(first.choose(), Some(ClientId::Name(1)));
    }

    #[test]
    fn no_client_is_chosen_while_the_silent_uploads_of_another_thread_cover_the_excess() {
        let shared = Arc::new(ClientMemory::new(1000));
        let [mut silent, mut busy] = [(); 2].map(|()| Thread::new(&shared));
        silent.hold(0, 200);
        silent.0.report_silent(100);
        busy.hold(1, 900);
        assert_eq!(busy.choose(), None);
        busy.hold(1, 910);
        assert_eq!(busy.choose(), Some(ClientId::Name(1)));
    }

    #[test]
    fn thread_that_exceeds_the_limit_alone_does_not_wait_for_another() {
        let shared = Arc::new(ClientMemory::new(1000));
        let [mut stalled, mut busy] = [(); 2].map(|()| Thread::new(&shared));
        stalled.hold(0, 400);
        (1..=10).for_each(|client| busy.hold(client, 100));
        assert_eq!(busy.choose(), None);
        busy.hold(1, 110);
        assert_eq!(busy.choose(), Some(ClientId::Name(1)));
    }

    #[test]
    fn silent_connections_are_the_first_victims_and_the_largest_follow() {
        let account = MemoryAccount::new(Arc::new(ClientMemory::new(100 * VICTIMS_DIVISOR)));
        let holders = [(false, 60), (true, 10), (false, 50), (false, 70)];
        let holders = holders.map(|(is_silent, bytes)| Holder { is_silent, bytes, id: bytes });
        assert_eq!(account.choose_victims(holders.into_iter()), [10, 70, 60]);
    }

    #[test]
    fn writes_hold_up_input_only_if_they_are_many_and_memory_is_short() {
        let mut thread = Thread::new(&Arc::new(ClientMemory::new(1600)));
        thread.hold(1, 1199);
        assert!(!thread.0.must_answer_first(1199));
        thread.hold(2, 1);
        assert!(thread.0.must_answer_first(101) && !thread.0.must_answer_first(100));
    }

    #[test]
    fn small_changes_are_not_reported() {
        let shared = Arc::new(ClientMemory::new(512 << 20));
        let mut thread = Thread::new(&shared);
        thread.hold(1, STEP_BYTES_MAX - 1);
        assert_eq!((shared.used_bytes(), shared.by_client().len()), (0, 0));
        thread.hold(1, STEP_BYTES_MAX);
        assert_eq!((shared.used_bytes(), shared.by_client().len()), (STEP_BYTES_MAX, 1));
        thread.hold(1, 0);
        assert_eq!((shared.used_bytes(), shared.by_client().len()), (0, 0));
    }
}
