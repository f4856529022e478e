//! Counts the old versions under a prefix exactly, with a watch that starts after the last compaction.
//!
//! The previous value of each event is an old version, and so is each deletion. That includes the versions that were
//! current at the compaction, so the keys need not be read at that revision.

use client::{Client, Endpoint};

use super::unordered::UnorderedSums;
use super::usage::Amount;
use crate::cluster::RequestError;
use crate::kv::{KeyRange, Replay};
use crate::output::Progress;

/// Adds the versions that are old at revision `last` to `sums`, and returns the oldest revision that they cover.
pub(super) async fn count(
    client: &Client,
    endpoint: &Endpoint,
    prefix: &[u8],
    last: i64,
    sums: &mut UnorderedSums<'_>,
) -> Result<i64, RequestError> {
    let replay_after = |since: i64| {
        Replay::with_previous_values(client, endpoint, KeyRange::prefix(prefix), since.saturating_add(1))
    };
    let mut progress = Progress::new("Reading the history");
    // No write has revision 1.
    let mut since = 1;
    let mut replay = replay_after(since);
    while replay.next_revision() <= last {
        match replay.next_events().await {
            Ok(events) => {
                for event in events {
                    let Some(kv) = event.kv.filter(|kv| kv.mod_revision <= last) else { continue };
                    let deletion = (kv.version == 0).then_some(&kv);
                    event.prev_kv.iter().chain(deletion).for_each(|old| sums.add(&kv.key, Amount::of(old)));
                }
                progress.update((replay.next_revision().min(last) - since) as u64, (last - since) as u64);
            }
            // The compaction has passed all events so far, so it frees whatever has been counted.
            Err(client::Error::Compacted(revision)) => {
                sums.clear();
                since = revision.max(since + 1);
                replay = replay_after(since);
            }
            Err(error) => return Err(RequestError::new(endpoint, error)),
        }
    }
    Ok(since.min(last))
}
