//! Reads the history of some keys from one member, with a watch that starts in the past.
//!
//! [`Replay::new`] opens the watch as `etcdctl watch --rev` does. A response then has whole revisions and no limit on its
//! size. Only one response is in memory at a time.

use std::time::Duration;

use client::{Client, Endpoint, Watcher};
use net::pb::etcdserverpb::WatchCreateRequest;
use net::pb::mvccpb::{Event, KeyValue};
use tokio::time::timeout;

use super::range::KeyRange;

/// The silence after which a watch is asked for its progress. A server ignores that until the watch has caught up.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// The shortest time for which a server may search its history without a response.
const SEARCH_TIMEOUT_MIN: Duration = Duration::from_secs(60);

/// A watch that starts in the past. It must not be used after an error.
pub(crate) struct Replay {
    watcher: Watcher,
    search_timeout: Duration,
    is_created: bool,
    /// Whether the watch asks for its progress. Without that, it learns nothing after its last event.
    pub(crate) requests_progress: bool,
}

impl Replay {
    /// Prepares to read the changes to `range` from `start_revision` on, from the member at `endpoint`.
    pub(crate) fn new(client: &Client, endpoint: &Endpoint, range: KeyRange, start_revision: i64) -> Replay {
        Replay::with_options(
            client,
            endpoint,
            range,
            WatchCreateRequest { start_revision, ..Default::default() },
        )
    }

    /// Works like [`Replay::new`], but each event has its previous value. The server divides large responses, even within a
    /// revision, so that none is much larger than its largest request.
    pub(crate) fn with_previous_values(
        client: &Client,
        endpoint: &Endpoint,
        range: KeyRange,
        start_revision: i64,
    ) -> Replay {
        let options =
            WatchCreateRequest { start_revision, prev_kv: true, fragment: true, ..Default::default() };
        Replay::with_options(client, endpoint, range, options)
    }

    fn with_options(
        client: &Client,
        endpoint: &Endpoint,
        range: KeyRange,
        options: WatchCreateRequest,
    ) -> Replay {
        let request = WatchCreateRequest { key: range.key, range_end: range.end, ..options };
        let search_timeout = client.request_timeout.max(SEARCH_TIMEOUT_MIN);
        let client =
            Client { endpoints: vec![endpoint.clone()], response_bytes_max: usize::MAX, ..client.clone() };
        Replay {
            watcher: Watcher::new(client, request),
            search_timeout,
            is_created: false,
            requests_progress: true,
        }
    }

    /// Returns the lowest revision whose changes have not been returned yet.
    pub(crate) fn next_revision(&self) -> i64 {
        self.watcher.next_revision()
    }

    /// Waits for the next response, and returns its versions, of which there may be none. The `version` of a deletion is 0.
    pub(crate) async fn next(&mut self) -> Result<Vec<KeyValue>, client::Error> {
        Ok(self.next_events().await?.into_iter().filter_map(|event| event.kv).collect())
    }

    /// Works like [`Replay::next`], but returns the whole events.
    pub(crate) async fn next_events(&mut self) -> Result<Vec<Event>, client::Error> {
        let activity = self.watcher.activity().clone();
        let response = async {
            // Before the watch has been created, a timeout would abandon the attempt to connect.
            while self.is_created && self.requests_progress {
                match timeout(PROGRESS_INTERVAL, self.watcher.next()).await {
                    Ok(result) => return result,
                    Err(_) => self.watcher.request_progress(),
                }
            }
            self.watcher.next().await
        };
        let response = activity.unless_silent(self.search_timeout, response).await?;
        self.is_created = true;
        Ok(response.events)
    }
}
