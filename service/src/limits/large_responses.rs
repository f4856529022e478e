//! Decides when the JSON gateway may build a large response, which it holds in full.
//!
//! A response is built at once unless that would make memory [short](super::memory). It then waits for the responses
//! that will soon free theirs: any that is being built, and those of its own client while the client reads all of them.
//! It waits for nothing else, so a client that does not read cannot hold it up. The memory limit deals with that client.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use net::grpc::local::LargeResponse;
use storage::sched::Wakeup;

use super::fair_queue::FairQueue;
use super::memory::SILENCE_TIME;
use crate::ids::{ClientId, ConnId};

/// The large responses of one thread. Each is identified by its local call.
#[derive(Debug, Default)]
pub(crate) struct LargeResponses {
    /// The delayed responses with their lengths in bytes. Some of them may have ended.
    waiting: FairQueue<(ConnId, usize)>,
    building: BTreeSet<u64>,
    /// The responses that are being sent, each with the time at which its client last took a part.
    sending: BTreeMap<(ClientId, u64), Instant>,
}

impl LargeResponses {
    /// Records that the response of `conn` has reached `stage`, and that its caller was last active at `active_at`.
    pub(crate) fn record(
        &mut self,
        client: ClientId,
        conn: ConnId,
        stage: Option<LargeResponse>,
        active_at: Instant,
    ) {
        let key = conn.0.to_u64();
        self.building.remove(&key);
        self.sending.remove(&(client, key));
        match stage {
            Some(LargeResponse::Building) => _ = self.building.insert(key),
            Some(LargeResponse::Sending) => _ = self.sending.insert((client, key), active_at),
            Some(LargeResponse::Delayed(_)) | None => {}
        }
    }

    /// Returns whether a new response of `len` bytes may be built, if memory is short after `spare_bytes` more. If not,
    /// [`LargeResponses::pop`] returns it later.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        client: ClientId,
        conn: ConnId,
        len: usize,
        spare_bytes: usize,
    ) -> bool {
        let may_build =
            len <= spare_bytes || !self.waiting.contains(client) && !self.expects_memory(now, client);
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
    pub(crate) fn pop(&mut self, now: Instant, spare_bytes: usize) -> Option<ConnId> {
        for _ in 0..self.waiting.client_count() {
            let (client, &(conn, len)) = self.waiting.peek()?;
            if len <= spare_bytes || !self.expects_memory(now, client) {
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
        let silent_at = self.sending.values().map(|active_at| *active_at + SILENCE_TIME);
        silent_at.filter(|at| *at > now).min().map_or(Wakeup::Never, Wakeup::At)
    }

    /// Returns whether there is a response for which those of `client` should wait.
    fn expects_memory(&self, now: Instant, client: ClientId) -> bool {
        let own = self.sending.range((client, 0)..=(client, u64::MAX));
        !self.building.is_empty()
            || own.map(|(_, active_at)| *active_at).min().is_some_and(|at| now < at + SILENCE_TIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Key;

    #[test]
    fn response_waits_for_any_that_is_built_and_for_those_that_its_client_reads() {
        let (mut responses, now) = (LargeResponses::default(), Instant::now());
        let [reader, other] = [1, 2].map(ClientId::Name);
        let [first, second, third, small] = [1, 2, 3, 4].map(|slot| ConnId(Key::from_u64(slot << 32 | 1)));
        assert!(responses.start(now, reader, first, 100, 0), "one response is built without spare memory");
        responses.record(reader, first, Some(LargeResponse::Building), now);
        assert!(!responses.start(now, reader, second, 100, 99));
        assert!(!responses.start(now, other, third, 100, 99));
        assert!(responses.start(now, other, small, 99, 99));
        assert_eq!(responses.pop(now, 0), None);

        responses.record(reader, first, Some(LargeResponse::Sending), now);
        assert_eq!([responses.pop(now, 0), responses.pop(now, 0)], [Some(third), None]);
        assert_eq!(responses.next_wakeup(now), Wakeup::At(now + SILENCE_TIME));
        assert_eq!(responses.pop(now + SILENCE_TIME, 0), Some(second));
    }
}
