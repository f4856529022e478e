//! Limits how much of the audit log's files one client can fill, so that it cannot rotate the lines of others away.
//!
//! The lines beyond a share go to an overflow file that is rotated separately. They are not dropped, because a client
//! could then use up its share and act without a trace, and because one busy client is the normal case.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use service::ClientId;

/// The time after which the shares are renewed.
const PERIOD: Duration = Duration::from_secs(24 * 60 * 60);

/// The number of shares that fill the files which rotation keeps.
const SHARES: u64 = 8;

/// The number of shares that all clients without a name have together, because addresses cost nothing.
const UNNAMED_SHARES: u64 = 3;

/// The number of clients in one period at which the shares of those without a name count as used.
const CLIENTS_MAX: usize = 64 << 10;

/// The file in which a line belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    /// The line is within its share.
    Log,
    /// The line is the first beyond the share of its client.
    FirstOverflow,
    /// The line is the first beyond the shares of all clients without a name.
    FirstUnnamedOverflow,
    /// The line is beyond a share that was used up earlier in the period.
    Overflow,
}

/// The bytes that the clients have written in the current period.
#[derive(Debug)]
pub(super) struct FileShares {
    share_bytes: u64,
    began_at: Instant,
    used_bytes: BTreeMap<ClientId, u64>,
    unnamed_bytes: u64,
}

impl FileShares {
    /// Starts a period. `kept_bytes` is the size of the newest lines that rotation never deletes.
    pub(super) fn new(now: Instant, kept_bytes: u64) -> FileShares {
        FileShares {
            share_bytes: kept_bytes / SHARES,
            began_at: now,
            used_bytes: BTreeMap::new(),
            unnamed_bytes: 0,
        }
    }

    /// Charges a line of `bytes` to `client`, and returns where it belongs.
    pub(super) fn charge(&mut self, now: Instant, client: ClientId, bytes: u64) -> Place {
        if now.saturating_duration_since(self.began_at) >= PERIOD {
            self.began_at = now;
            self.used_bytes = BTreeMap::new();
            self.unnamed_bytes = 0;
        }
        let (is_named, unnamed_bytes_max) =
            (matches!(client, ClientId::Name(_)), UNNAMED_SHARES * self.share_bytes);
        if !is_named && self.unnamed_bytes > unnamed_bytes_max {
            return Place::Overflow;
        }
        let used = self.used_bytes.entry(client).or_default();
        if *used > self.share_bytes {
            return Place::Overflow;
        }
        *used += bytes;
        let place = if *used > self.share_bytes { Place::FirstOverflow } else { Place::Log };
        if !is_named {
            self.unnamed_bytes += bytes;
            if self.unnamed_bytes > unnamed_bytes_max || self.used_bytes.len() > CLIENTS_MAX {
                self.unnamed_bytes = u64::MAX;
                return Place::FirstUnnamedOverflow;
            }
        }
        place
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn client_has_one_share_in_each_period_whatever_the_others_write() {
        let (start, ann) = (Instant::now(), ClientId::named("ann"));
        let mut shares = FileShares::new(start, 200 * SHARES);
        for now in [start, start + PERIOD] {
            for client in [ann, ClientId::Unknown, ClientId::named("bob")] {
                let places = [(); 4].map(|()| shares.charge(now, client, 100));
                assert_eq!(places, [Place::Log, Place::Log, Place::FirstOverflow, Place::Overflow]);
            }
            assert_eq!(shares.charge(now + PERIOD / 2, ann, 1), Place::Overflow);
        }
    }

    #[test]
    fn addresses_together_have_a_bounded_part_of_the_log_and_of_the_table() {
        let now = Instant::now();
        for (kept_bytes, expected) in [(1000 * SHARES, 30), (u64::MAX, CLIENTS_MAX)] {
            let mut shares = FileShares::new(now, kept_bytes);
            let places: Vec<_> = (0..CLIENTS_MAX as u32 + 9)
                .map(|number| shares.charge(now, ClientId::Address(Ipv4Addr::from(number).into()), 100))
                .collect();
            assert!(places[..expected].iter().all(|place| *place == Place::Log));
            assert_eq!(places[expected], Place::FirstUnnamedOverflow);
            assert!(places[expected + 1..].iter().all(|place| *place == Place::Overflow));
            assert_eq!(shares.charge(now, ClientId::named("root"), 100), Place::Log);
        }
    }
}
