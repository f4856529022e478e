//! Ends a request to S3 when it makes no progress, and not after a fixed time.
//!
//! `object_store` allows 30 seconds for a whole request, which a slow link cannot meet. Instead, there are three
//! limits here. The kernel closes a connection whose data is not acknowledged for 30 seconds, because `reqwest`
//! sets `TCP_USER_TIMEOUT`. Each piece of a response must arrive within [`STALL_TIMEOUT`]. The progress of a
//! request's body is hidden by the buffers of sockets and proxies, so the response may begin as late as the body
//! would arrive over the slowest supported link.
//!
//! This layer also corrects the status of a partial response. Some servers send 200 instead of 206, which
//! `object_store` rejects.

use std::io;
use std::time::Duration;

use futures_util::stream;
use http_body_util::{BodyExt, StreamBody};
use hyper::StatusCode;
use hyper::header::{CONTENT_RANGE, RANGE};
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};
use tokio::time::timeout;

/// The longest silence of a server that has received a whole request.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The rate of the slowest supported link, which is 64 kbit/s.
const BYTES_PER_SECOND_MIN: u64 = 8000;

/// Creates the HTTP clients of `object_store`.
#[derive(Debug)]
pub(crate) struct StallConnector;

impl HttpConnector for StallConnector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let client = ReqwestConnector::default().connect(&options.clone().with_timeout_disabled())?;
        Ok(HttpClient::new(StallDetector(client)))
    }
}

#[derive(Debug)]
pub(crate) struct StallDetector(pub HttpClient);

#[async_trait::async_trait]
impl HttpService for StallDetector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let sending = Duration::from_secs(request.body().content_length() as u64 / BYTES_PER_SECOND_MIN);
        let has_range = request.headers().contains_key(RANGE);
        let mut response =
            timeout(STALL_TIMEOUT + sending, self.0.execute(request)).await.map_err(|_| stalled())??;
        if has_range && response.status() == StatusCode::OK && response.headers().contains_key(CONTENT_RANGE)
        {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response.map(|body| {
            let frames = stream::try_unfold(body, |mut body| async move {
                let frame = timeout(STALL_TIMEOUT, body.frame()).await.map_err(|_| stalled())?;
                Ok(frame.transpose()?.map(|frame| (frame, body)))
            });
            HttpResponseBody::new(StreamBody::new(frames))
        }))
    }
}

fn stalled() -> HttpError {
    HttpError::new(HttpErrorKind::Timeout, io::Error::other("the storage has stopped responding"))
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures_util::StreamExt;
    use hyper::body::Frame;
    use tokio::time::sleep;

    use super::*;

    /// Responds after the first of its delays, and sends one byte after each of the others.
    #[derive(Debug)]
    struct SlowServer(Vec<u64>);

    #[async_trait::async_trait]
    impl HttpService for SlowServer {
        async fn call(&self, _: HttpRequest) -> Result<HttpResponse, HttpError> {
            sleep(Duration::from_secs(self.0[0])).await;
            let frames = stream::iter(self.0[1..].to_vec()).then(|seconds| async move {
                sleep(Duration::from_secs(seconds)).await;
                Ok(Frame::data(Bytes::from_static(b"x")))
            });
            Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(frames))))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn slow_transfer_succeeds_and_stalled_one_fails() {
        for (sent_bytes, delays, expected) in [
            (0, vec![29; 100], Some(99)),
            (8 << 20, vec![1000], Some(0)),
            (0, vec![31], None),
            (8 << 20, vec![1100], None),
            (0, vec![1, 1, 31], None),
        ] {
            let client = StallDetector(HttpClient::new(SlowServer(delays)));
            let request = HttpRequest::new(vec![0; sent_bytes].into());
            let body = async { client.call(request).await?.into_body().bytes().await };
            assert_eq!(body.await.ok().map(|body| body.len()), expected, "{client:?}");
        }
    }
}
