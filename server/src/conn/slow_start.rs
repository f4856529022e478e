//! Throttles new connections from an address whose previous connection was closed for a protocol error.
//!
//! The HTTP/2 abuse limits stop a flood after about a millisecond of work, but the client can reconnect and
//! start again. Its next connections are therefore read slowly for a short time. They are not rejected, and
//! small requests are not delayed, because well-behaved clients may share the address.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Maximum bytes per read on a throttled connection.
pub(super) const READ_BYTES_MAX: usize = 1 << 10;

/// Delay after each read that returned the maximum.
pub(super) const READ_DELAY: Duration = Duration::from_millis(2);

/// How long new connections from an address are throttled after a protocol error.
const THROTTLE_DURATION: Duration = Duration::from_secs(2);

/// Maximum number of throttled addresses. When the list is full, the oldest entry is removed.
const ADDRESSES_MAX: usize = 256;

/// The throttled addresses, oldest first, each with the time at which its throttling ends.
#[derive(Debug, Default)]
pub(super) struct SlowStartList(VecDeque<(IpAddr, Instant)>);

impl SlowStartList {
    /// Records that a connection from `address` was closed for a protocol error.
    pub(super) fn on_protocol_error(&mut self, now: Instant, address: IpAddr) {
        self.0.retain(|(known, until)| *known != address && *until > now);
        if self.0.len() == ADDRESSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((address, now + THROTTLE_DURATION));
    }

    /// Returns the time until which connections from `address` are throttled. It may be in the past.
    pub(super) fn until(&self, address: IpAddr) -> Option<Instant> {
        self.0.iter().find(|(known, _)| *known == address).map(|(_, until)| *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttling_restarts_at_each_error_and_the_list_is_bounded() {
        let (mut list, now) = (SlowStartList::default(), Instant::now());
        let address = |number: u32| IpAddr::from(number.to_be_bytes());
        list.on_protocol_error(now, address(0));
        list.on_protocol_error(now + READ_DELAY, address(0));
        assert_eq!(
            [0, 1].map(|number| list.until(address(number))),
            [Some(now + READ_DELAY + THROTTLE_DURATION), None]
        );
        (1..1000).for_each(|number| list.on_protocol_error(now, address(number)));
        assert_eq!((list.0.len(), list.until(address(0))), (ADDRESSES_MAX, None));
    }
}
