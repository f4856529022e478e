//! Decides when the JSON gateway may build a large response, which it holds in full.
//!
//! A response is built at once if it fits into the free memory several times. Otherwise it waits for the responses
//! that will soon free theirs: any that is being built, and those of its own client while the client reads all of them.
//! It waits for nothing else, so a client that does not read cannot hold it up. The memory limit deals with that client.
//!
//! Only the server decides how long it takes to build a unary response, which can be many seconds if it is short of CPU
//! time. A streamed response also depends on its client, so others wait for it only briefly.

use std::collections::BTreeMap;
use std::time::Instant;

use net::grpc::local::LargeResponse;
use storage::sched::Wakeup;

use super::fair_queue::FairQueue;
use super::memory::{FreeMemory, SILENCE_TIME};
use crate::ids::{ClientId, ConnId};

/// The conversion to JSON takes about this many times the length of a message, in addition to the message.
const CONVERSION_FACTOR: usize = 3;

/// A response is built at once if it fits this many times, so that it leaves room for smaller ones.
const FIT_FACTOR: usize = 2 * CONVERSION_FACTOR;

/// A response that is being assembled or converted.
#[derive(Debug)]
struct Building {
    /// The length of the message in bytes.
    len: usize,
    /// The time from which other responses no longer wait for this one, if it is streamed.
    silent_at: Option<Instant>,
}

/// The large responses of one thread. Each is identified by its local call.
#[derive(Debug, Default)]
pub(crate) struct LargeResponses {
    /// The delayed responses with their lengths in bytes. Some of them may have ended.
    waiting: FairQueue<(ConnId, usize)>,
    building: BTreeMap<u64, Building>,
    /// The sum of [`Building::len`].
    building_bytes: usize,
    /// The responses that are being sent, each with the time at which its client last took a part.
    sending: BTreeMap<(ClientId, u64), Instant>,
}

impl LargeResponses {
    /// Records that the response of `conn` has reached `stage`, and that its caller was last active at `active_at`.
    pub(crate) fn record(
        &mut self,
        now: Instant,
        client: ClientId,
        conn: ConnId,
        stage: Option<LargeResponse>,
        active_at: Instant,
    ) {
        let key = conn.0.to_u64();
        let earlier = self.building.remove(&key).unwrap_or(Building { len: 0, silent_at: None });
        self.building_bytes -= earlier.len;
        self.sending.remove(&(client, key));
        match stage {
            Some(LargeResponse::Building { len, is_streamed }) => {
                // A message that the caller has taken may still wait for a thread to convert it.
                let len = len.max(earlier.len);
                let silent_at = is_streamed.then(|| earlier.silent_at.unwrap_or(now + SILENCE_TIME));
                self.building.insert(key, Building { len, silent_at });
                self.building_bytes += len;
            }
            Some(LargeResponse::Sending) => _ = self.sending.insert((client, key), active_at),
            Some(LargeResponse::Delayed(_)) | None => {}
        }
    }

    /// Returns whether a new response of `len` bytes may be built. If not, [`LargeResponses::pop`] returns it later.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        client: ClientId,
        conn: ConnId,
        len: usize,
        free: FreeMemory,
    ) -> bool {
        let may_build =
            self.fits(len, free) || !self.waiting.contains(client) && !self.expects_memory(now, client);
        if !may_build {
            self.waiting.push(client, (conn, len));
        }
        may_build
    }

    /// Returns whether any response waits.
    #[inline]
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the next waiting response that may be built. The caller must record its new stage.
    pub(crate) fn pop(&mut self, now: Instant, free: FreeMemory) -> Option<ConnId> {
        for _ in 0..self.waiting.client_count() {
            let (client, &(conn, len)) = self.waiting.peek()?;
            if self.fits(len, free) || !self.expects_memory(now, client) {
                self.waiting.pop();
                return Some(conn);
            }
            self.waiting.end_turn(client);
        }
        None
    }

    /// Returns when a waiting response may be built because a client has stopped reading.
    #[inline]
    pub(crate) fn next_wakeup(&self, now: Instant) -> Wakeup {
        if !self.has_waiting() {
            return Wakeup::Never;
        }
        let building = self.building.values().filter_map(|building| building.silent_at);
        let sending = self.sending.values().map(|active_at| *active_at + SILENCE_TIME);
        building.chain(sending).filter(|at| *at > now).min().map_or(Wakeup::Never, Wakeup::At)
    }

    /// Returns whether there is room for a response of `len` bytes, if every thread builds as much as this one.
    fn fits(&self, len: usize, free: FreeMemory) -> bool {
        FIT_FACTOR * len + CONVERSION_FACTOR * self.building_bytes * free.threads <= free.bytes
    }

    /// Returns whether there is a response for which those of `client` should wait.
    fn expects_memory(&self, now: Instant, client: ClientId) -> bool {
        let own = self.sending.range((client, 0)..=(client, u64::MAX));
        self.building.values().any(|building| building.silent_at.is_none_or(|at| now < at))
            || own.map(|(_, active_at)| *active_at).min().is_some_and(|at| now < at + SILENCE_TIME)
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

    fn free(bytes: usize) -> FreeMemory {
        FreeMemory { bytes, threads: 1 }
    }

    fn unary(len: usize) -> Option<LargeResponse> {
        Some(LargeResponse::Building { len, is_streamed: false })
    }

    #[test]
    fn response_waits_for_any_that_is_built_and_for_those_that_its_client_reads() {
        let (mut responses, now) = (LargeResponses::default(), Instant::now());
        let [first, second, third, small] = [1, 2, 3, 4].map(conn);
        assert!(
            responses.start(now, READER, first, 100, free(0)),
            "one response is built without free memory"
        );
        responses.record(now, READER, first, unary(100), now);
        responses.record(now, READER, first, unary(0), now);
        assert!(!responses.start(now, READER, second, 100, free(899)));
        assert!(!responses.start(now, OTHER, third, 100, free(899)));
        assert!(responses.start(now, READER, small, 99, free(899)));
        assert_eq!(responses.pop(now, free(0)), None);

        responses.record(now, READER, first, Some(LargeResponse::Sending), now);
        assert_eq!([responses.pop(now, free(0)), responses.pop(now, free(0))], [Some(third), None]);
        assert!(
            responses.start(now, READER, small, 1, free(6)),
            "a small response overtakes a slow download"
        );
        assert_eq!(responses.next_wakeup(now), Wakeup::At(now + SILENCE_TIME));
        assert_eq!(responses.pop(now + SILENCE_TIME, free(0)), Some(second));
    }

    #[test]
    fn response_waits_for_a_unary_one_however_long_that_takes_to_build() {
        let (mut responses, start) = (LargeResponses::default(), Instant::now());
        responses.record(start, READER, conn(1), unary(100), start);
        assert!(!responses.start(start, OTHER, conn(2), 100, free(0)));
        let later = start + 10 * SILENCE_TIME;
        assert_eq!(responses.pop(later, free(0)), None);
        responses.record(later, READER, conn(1), Some(LargeResponse::Sending), later);
        assert_eq!(responses.pop(later, free(0)), Some(conn(2)));
    }

    #[test]
    fn streamed_response_that_is_never_finished_holds_up_others_only_briefly() {
        let (mut responses, start) = (LargeResponses::default(), Instant::now());
        let stage = Some(LargeResponse::Building { len: 100, is_streamed: true });
        for now in [start, start + SILENCE_TIME / 2] {
            responses.record(now, READER, conn(1), stage, now);
        }
        assert!(!responses.start(start, OTHER, conn(2), 100, free(0)));
        assert_eq!(responses.next_wakeup(start), Wakeup::At(start + SILENCE_TIME));
        assert_eq!(responses.pop(start + SILENCE_TIME, free(0)), Some(conn(2)));
    }
}
