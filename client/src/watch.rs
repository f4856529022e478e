//! A watch that continues on another member when its connection fails.

use futures_util::stream;
use net::pb::etcdserverpb::watch_request::RequestUnion;
use net::pb::etcdserverpb::{WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse};
use tokio::sync::mpsc;
use tonic::Streaming;

use crate::activity::Activity;
use crate::endpoint::Endpoint;
use crate::error::Error;
use crate::grpc::{Client, Connection};

/// One watch on a cluster. It delivers each event once and in order, across failures of members.
pub struct Watcher {
    client: Client,
    /// The request that resumes the watch. Its `start_revision` advances as responses are delivered.
    request: WatchCreateRequest,
    /// The number of failures so far, which selects the endpoint.
    failures: usize,
    call: Option<Call>,
    activity: Activity,
}

/// An open `Watch` call.
struct Call {
    requests: mpsc::UnboundedSender<WatchRequest>,
    responses: Streaming<WatchResponse>,
}

impl Watcher {
    /// Prepares a watch. Nothing is sent until [`Watcher::next`] is called.
    ///
    /// Without `request.fragment`, a response holds whole revisions, and [`Client::response_bytes_max`] must allow for
    /// that. With it, a watch that resumes after an error repeats the revision that it had delivered in part.
    pub fn new(client: Client, request: WatchCreateRequest) -> Watcher {
        Watcher { client, request, failures: 0, call: None, activity: Activity::new() }
    }

    /// Returns the record of when the watch last received something, on any of its connections.
    pub fn activity(&self) -> &Activity {
        &self.activity
    }

    /// Returns the endpoint that the watch uses now or will try next, or `None` if there are no endpoints.
    pub fn endpoint(&self) -> Option<&Endpoint> {
        self.client.endpoints.get(self.failures.checked_rem(self.client.endpoints.len())?)
    }

    /// Returns the lowest revision that has not been delivered yet. It is 0 until a watch that starts at the
    /// current revision has been created.
    pub fn next_revision(&self) -> i64 {
        self.request.start_revision
    }

    /// Asks for a response without events that carries the revision up to which the watch is complete. The
    /// server ignores the request while the watch is catching up, and it is dropped if there is no connection.
    pub fn request_progress(&self) {
        if let Some(call) = &self.call {
            let request_union = Some(RequestUnion::ProgressRequest(WatchProgressRequest {}));
            let _ = call.requests.send(WatchRequest { request_union });
        }
    }

    /// Waits for the next response, and connects first if necessary. The first response after each connection
    /// has `created` set. No event is lost if the future is dropped.
    ///
    /// # Errors
    ///
    /// [`Error::Compacted`] is final. After any other error, the next call tries the next endpoint and resumes
    /// where the watch stopped. The caller decides how often to try, and how long to wait in between.
    pub async fn next(&mut self) -> Result<WatchResponse, Error> {
        let endpoint = self.endpoint().ok_or(Error::NoEndpoints)?.clone();
        self.receive(&endpoint).await.map_err(|error| {
            self.call = None;
            self.failures += 1;
            if matches!(error, Error::Compacted(_)) { error } else { error.at(&endpoint) }
        })
    }

    async fn receive(&mut self, endpoint: &Endpoint) -> Result<WatchResponse, Error> {
        let call = match &mut self.call {
            Some(call) => call,
            None => {
                let connection = self.client.connect_with(endpoint, self.activity.clone()).await?;
                self.call.insert(open(connection, self.request.clone()).await?)
            }
        };
        let response = call.responses.message().await?.ok_or(Error::StreamClosed)?;
        if response.compact_revision != 0 {
            return Err(Error::Compacted(response.compact_revision));
        }
        if response.canceled {
            return Err(Error::WatchCancelled(response.cancel_reason));
        }
        self.request.start_revision = resume_revision(self.request.start_revision, &response);
        Ok(response)
    }
}

async fn open(mut connection: Connection, request: WatchCreateRequest) -> Result<Call, Error> {
    let (requests, mut receiver) = mpsc::unbounded_channel();
    let _ = requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(request)) });
    let outgoing = stream::poll_fn(move |context| receiver.poll_recv(context));
    let responses = connection.stream("/etcdserverpb.Watch/Watch", outgoing).await?;
    Ok(Call { requests, responses })
}

/// Returns the revision at which a watch resumes after `response`, if it would have resumed at `current` before.
///
/// The header has the current revision of the store. That is the position of the watch only in a progress
/// notification, and in the confirmation of a watch that starts at the current revision.
fn resume_revision(current: i64, response: &WatchResponse) -> i64 {
    let delivered = match response.events.last() {
        // The next fragment may continue the last revision of this one.
        Some(event) => event.kv.as_ref().map(|kv| kv.mod_revision.saturating_sub(response.fragment.into())),
        None if response.created && current != 0 => None,
        None => response.header.as_ref().map(|header| header.revision),
    };
    delivered.map_or(current, |revision| current.max(revision.saturating_add(1)))
}

#[cfg(test)]
mod tests {
    use net::pb::etcdserverpb::ResponseHeader;
    use net::pb::mvccpb::{Event, KeyValue};

    use super::*;

    #[test]
    fn a_watch_resumes_after_the_last_revision_that_it_has_delivered() {
        let header = Some(ResponseHeader { revision: 90, ..Default::default() });
        let progress = WatchResponse { header, ..Default::default() };
        let created = WatchResponse { created: true, ..progress.clone() };
        let event =
            Event { kv: Some(KeyValue { mod_revision: 20, ..Default::default() }), ..Default::default() };
        let catching_up = WatchResponse { events: vec![event], ..progress.clone() };
        assert_eq!(resume_revision(0, &created), 91);
        assert_eq!(resume_revision(10, &created), 10);
        assert_eq!(resume_revision(10, &catching_up), 21);
        assert_eq!(resume_revision(10, &WatchResponse { fragment: true, ..catching_up }), 20);
        assert_eq!(resume_revision(10, &progress), 91);
        assert_eq!(resume_revision(100, &progress), 100, "a member that lags must not move the watch back");
    }
}
