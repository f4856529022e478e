//! Opens a watch stream to each server, sends the same requests on both, and compares the responses.

use std::io;
use std::time::Duration;

use crate::harness::proto::etcdserverpb as pb;
use crate::harness::watch::Watch;
use crate::harness::wire::StreamEnd;
use pb::watch_request::RequestUnion;

use super::call::{Call, Outcome, Reply};
use super::pair::Pair;
use super::terse::terse;

/// Timeout for an expected response. It only detects hangs.
const RECV_TIMEOUT: Duration = Duration::from_secs(30);
/// Time to wait for a response that must not arrive. etcd serves unsynced watchers every 100 ms. A slow
/// machine can make this check miss a wrong response, but cannot make it fail.
const SILENCE: Duration = Duration::from_millis(400);

/// One watch stream to the reference and one to the subject.
pub(super) struct WatchPair<'a> {
    pair: &'a mut Pair,
    streams: Vec<Watch>,
}

impl<'a> WatchPair<'a> {
    /// Opens both streams. A failure is recorded as a finding.
    pub(super) fn open(pair: &'a mut Pair) -> WatchPair<'a> {
        let requests = pair.requests(&Watch::request());
        let opened: io::Result<Vec<Watch>> =
            requests.iter().map(|(address, request)| Watch::open_with(*address, request)).collect();
        let streams = opened.unwrap_or_else(|error| {
            pair.expect(false, &format!("a watch stream can be opened to each server ({error})"));
            Vec::new()
        });
        WatchPair { pair, streams }
    }

    /// Returns the pair, for making other calls while the streams are open.
    pub(super) fn pair(&mut self) -> &mut Pair {
        self.pair
    }

    /// Sends a request on both streams.
    pub(super) fn send(&mut self, request: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(request) };
        self.each(|stream| stream.send(&request));
    }

    /// Sends arbitrary bytes as one message on both streams.
    pub(super) fn send_bytes(&mut self, bytes: &[u8]) {
        self.each(|stream| stream.send_bytes(bytes));
    }

    /// Closes the sending side of both streams.
    pub(super) fn half_close(&mut self) {
        self.each(Watch::half_close);
    }

    fn each(&mut self, work: impl Fn(&mut Watch) -> io::Result<()>) {
        for stream in &mut self.streams {
            if let Err(error) = work(stream) {
                self.pair.expect(false, &format!("both watch streams accept requests ({error})"));
            }
        }
    }

    /// Sends a create request, compares the next responses, and returns the reference's.
    pub(super) fn create(&mut self, create: pb::WatchCreateRequest) -> pb::WatchResponse {
        self.send(RequestUnion::CreateRequest(create));
        self.recv(1).pop().unwrap_or_default()
    }

    /// Sends a cancel request without waiting for a response.
    pub(super) fn cancel(&mut self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }

    /// Sends a progress request without waiting for a response.
    pub(super) fn progress(&mut self) {
        self.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    }

    /// Receives `count` responses from each server, compares them, and returns the reference's.
    ///
    /// The responses are sorted by watch ID first, because their order is defined only within one watcher.
    /// `count` must be at least 1.
    pub(super) fn recv(&mut self, count: usize) -> Vec<pb::WatchResponse> {
        let call = Call::Watch(pb::WatchRequest::default());
        let mut received = Vec::new();
        for (side, stream) in self.streams.iter_mut().enumerate() {
            let mut outcomes = Vec::new();
            while outcomes.len() < count {
                let outcome = match stream.recv_bytes(RECV_TIMEOUT) {
                    Ok(Some(bytes)) => self.pair.outcome(side, &call, &bytes),
                    Ok(None) => Outcome::Broken("no response: the stream ended or timed out".into()),
                    Err(error) => Outcome::Broken(error.to_string()),
                };
                let broken = matches!(outcome, Outcome::Broken(_));
                outcomes.push(outcome);
                if broken {
                    break;
                }
            }
            outcomes.sort_by_key(|outcome| response(outcome).map(|response| response.watch_id));
            received.push(outcomes);
        }
        if let [expected, found] = &received[..] {
            self.pair.compare_values(&format!("{count} responses"), expected, found);
            self.pair.expect(
                expected.len() == count && response(&expected[count - 1]).is_some(),
                "all expected watch responses arrive",
            );
        }
        received.first().into_iter().flatten().filter_map(|outcome| response(outcome).cloned()).collect()
    }

    /// Checks that neither server sends a response within [`SILENCE`].
    pub(super) fn expect_silence(&mut self) {
        for (side, stream) in self.streams.iter_mut().enumerate() {
            if let Ok(Some(bytes)) = stream.recv_bytes(SILENCE) {
                let outcome = self.pair.outcome(side, &Call::Watch(pb::WatchRequest::default()), &bytes);
                self.pair.compare_values(
                    "silence",
                    &"nothing".to_owned(),
                    &format!("side {side}: {}", terse(&outcome)),
                );
            }
        }
    }

    /// Waits for both streams to end, and compares their statuses and frame sequences.
    pub(super) fn expect_end(self) {
        let filter = self.pair.decoder_text_filter();
        let ends = self.streams.into_iter().map(|stream| match stream.end() {
            Ok(raw) if raw.end == StreamEnd::Stream => {
                let mut status = raw.status();
                status.iter_mut().for_each(|status| filter(&mut status.message));
                format!("{status:?} after {}", raw.shape)
            }
            Ok(raw) => format!("{:?}", raw.end),
            Err(error) => error.to_string(),
        });
        if let [expected, found] = &ends.collect::<Vec<_>>()[..] {
            self.pair.compare_values("end of the watch stream", expected, found);
        }
    }
}

fn response(outcome: &Outcome) -> Option<&pb::WatchResponse> {
    match outcome {
        Outcome::Reply { reply, .. } => match &**reply {
            Reply::Watch(response) => Some(response),
            _ => None,
        },
        _ => None,
    }
}
