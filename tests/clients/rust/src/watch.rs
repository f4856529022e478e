//! A watch that resumes after the last received event when its stream disconnects, as an etcd client must.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::time;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::CALL_TIMEOUT;
use crate::pb::etcdserverpb::watch_client::WatchClient;
use crate::pb::etcdserverpb::watch_request::RequestUnion;
use crate::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use crate::pb::mvccpb::KeyValue;

/// The receiving end of a watch. A background task reads the stream and reconnects when necessary.
pub struct Watcher {
    events: mpsc::UnboundedReceiver<String>,
    disconnects: Arc<AtomicUsize>,
}

impl Watcher {
    /// Watches the keys that start with `prefix`, from `revision` on. Returns once the watch has been
    /// created.
    pub async fn open(client: WatchClient<Channel>, prefix: &'static str, revision: i64) -> Watcher {
        let (sender, events) = mpsc::unbounded_channel();
        let (created, is_created) = oneshot::channel();
        let disconnects = Arc::new(AtomicUsize::new(0));
        let task =
            WatchTask { client, prefix, next_revision: revision, created: Some(created), events: sender };
        tokio::spawn(task.run(disconnects.clone()));
        let created = time::timeout(CALL_TIMEOUT, is_created).await;
        assert!(matches!(created, Ok(Ok(()))), "the watch was not created: {created:?}");
        Watcher { events, disconnects }
    }

    /// Returns the next `count` events as text. Panics if one does not arrive in time.
    pub async fn take(&mut self, count: usize) -> Vec<String> {
        let mut taken = Vec::new();
        while taken.len() < count {
            match time::timeout(2 * CALL_TIMEOUT, self.events.recv()).await {
                Ok(Some(event)) => taken.push(event),
                _ => panic!("timed out waiting for {count} events; got {taken:?}"),
            }
        }
        taken
    }

    /// Returns whether all received events have been taken.
    pub fn is_drained(&self) -> bool {
        self.events.is_empty()
    }

    /// Returns the number of times that the stream has disconnected.
    pub fn disconnects(&self) -> usize {
        self.disconnects.load(Ordering::Relaxed)
    }
}

struct WatchTask {
    client: WatchClient<Channel>,
    prefix: &'static str,
    next_revision: i64,
    created: Option<oneshot::Sender<()>>,
    events: mpsc::UnboundedSender<String>,
}

impl WatchTask {
    /// Runs until the [`Watcher`] is dropped. Panics if the stream fails for a reason other than a
    /// disconnect.
    async fn run(mut self, disconnects: Arc<AtomicUsize>) {
        while !self.events.is_closed() {
            let Err(status) = self.read_stream().await else { continue };
            // tonic has no dedicated status code for a connection that is lost during a stream.
            let is_disconnect = matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Internal);
            assert!(is_disconnect, "the watch failed: {status}");
            disconnects.fetch_add(1, Ordering::Relaxed);
            time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn read_stream(&mut self) -> Result<(), Status> {
        let (requests, stream) = mpsc::unbounded_channel();
        let create = WatchCreateRequest {
            key: self.prefix.into(),
            range_end: prefix_end(self.prefix),
            start_revision: self.next_revision,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        requests.send(request).expect("the receiver is still in scope");
        let mut responses = self.client.watch(UnboundedReceiverStream::new(stream)).await?.into_inner();
        while let Some(response) = responses.message().await? {
            if let Some(created) = self.created.take_if(|_| response.created) {
                let _ = created.send(());
            }
            for event in response.events {
                let pair = event.kv.as_ref().expect("an event has a key");
                self.next_revision = pair.mod_revision + 1;
                if self.events.send(format!("{:?} {}", event.r#type(), text(pair))).is_err() {
                    return Ok(());
                }
            }
        }
        Err(Status::unavailable("the server ended the stream"))
    }
}

/// Returns the range end that selects all keys with `prefix`, which must not be empty or end with 0xff.
pub fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    *end.last_mut().expect("the prefix should not be empty") += 1;
    end
}

/// Formats a key-value pair as `KEY=VALUE at MOD_REVISION`.
pub fn text(pair: &KeyValue) -> String {
    let part = String::from_utf8_lossy;
    format!("{}={} at {}", part(&pair.key), part(&pair.value), pair.mod_revision)
}
