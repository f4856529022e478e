//! Addresses whose connection was just ended for abuse: their next ones are read slowly at first.
//!
//! Limits end a flood after a millisecond of work, but whoever connects again at once has the next one. Nobody is refused or kept
//! waiting for a short request, because honest clients may have the same address.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// A connection on probation is read by so many bytes,
pub(crate) const PIECE_LEN: usize = 1 << 10;

/// with this pause behind each full piece,
pub(crate) const PAUSE: Duration = Duration::from_millis(2);

/// until so long after the offence.
const TERM: Duration = Duration::from_secs(2);

/// Beyond so many the oldest is forgiven.
const ADDRESSES_MAX: usize = 256;

/// Who is on probation, and until when; oldest first.
#[derive(Debug, Default)]
pub(crate) struct Probation(VecDeque<(IpAddr, Instant)>);

impl Probation {
    /// A connection from `address` was ended for abuse.
    pub fn on_offence(&mut self, now: Instant, address: IpAddr) {
        self.0.retain(|(known, until)| *known != address && *until > now);
        if self.0.len() == ADDRESSES_MAX {
            self.0.pop_front();
        }
        self.0.push_back((address, now + TERM));
    }

    /// Until when a new connection from `address` is read slowly; that may be past.
    pub fn until(&self, address: IpAddr) -> Option<Instant> {
        self.0.iter().find(|(known, _)| *known == address).map(|(_, until)| *until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_counts_from_the_last_offence_and_a_crowd_takes_no_more_memory() {
        let (mut probation, now) = (Probation::default(), Instant::now());
        let address = |number: u32| IpAddr::from(number.to_be_bytes());
        probation.on_offence(now, address(0));
        probation.on_offence(now + PAUSE, address(0));
        assert_eq!([0, 1].map(|number| probation.until(address(number))), [Some(now + PAUSE + TERM), None]);
        (1..1000).for_each(|number| probation.on_offence(now, address(number)));
        assert_eq!((probation.0.len(), probation.until(address(0))), (ADDRESSES_MAX, None));
    }
}
