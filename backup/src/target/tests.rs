//! Tests of a target in S3, against stand-ins for the HTTP client that behave like different kinds of storage.

use std::sync::Mutex;

use client::block_on;
use http_body_util::StreamBody;
use hyper::body::Frame;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};

use super::*;
use crate::catalog::tests::chain;
use crate::stall::StallDetector;

fn target_in(connector: impl HttpConnector) -> Target {
    let environment = [
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:1"),
        ("AWS_ACCESS_KEY_ID", "test"),
        ("AWS_SECRET_ACCESS_KEY", "test"),
    ];
    let environment = environment.map(|(name, value)| (name.into(), value.into()));
    let builder = crate::s3::configure("bucket", "", environment).unwrap();
    let retry = RetryConfig { max_retries: 0, ..RetryConfig::default() };
    let bucket = Bucket::new(builder.with_retry(retry), connector).unwrap();
    Target::new("s3://bucket".into(), Arc::new(bucket.client.clone()), Path::default(), Kind::S3(bucket))
}

/// The response of a bucket to a request for a range.
#[derive(Clone, Copy, Debug)]
enum Ranges {
    Status(u16),
    Ignored,
}

/// A bucket with one object, which it sends byte by byte. The first `failures` responses end with an error after
/// ten more bytes of the object than the one before.
#[derive(Clone, Debug)]
struct UnreliableBucket {
    object: Vec<u8>,
    ranges: Ranges,
    failures: usize,
    /// The number of failures and of bytes so far.
    sent: Arc<Mutex<(usize, usize)>>,
}

impl HttpConnector for UnreliableBucket {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(StallDetector(HttpClient::new(self.clone()))))
    }
}

#[async_trait::async_trait]
impl HttpService for UnreliableBucket {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (mut response, mut start, len) = (hyper::Response::builder(), 0, self.object.len());
        if let (Some(range), Ranges::Status(status)) = (request.headers().get("Range"), self.ranges) {
            start = range.to_str().unwrap().trim_matches(|c: char| !c.is_numeric()).parse().unwrap();
            response =
                response.status(status).header("Content-Range", format!("bytes {start}-{}/{len}", len - 1));
        }
        let bucket = self.clone();
        let frames = stream::iter(start..len).map(move |at| {
            let (failures, bytes) = &mut *bucket.sent.lock().unwrap();
            if *failures < bucket.failures && at == 10 * (*failures + 1) {
                *failures += 1;
                return Err(HttpError::new(HttpErrorKind::Interrupted, io::Error::other("reset")));
            }
            *bytes += 1;
            Ok(Frame::data(Bytes::from(vec![bucket.object[at]])))
        });
        let body = HttpResponseBody::new(StreamBody::new(frames));
        Ok(response.header("Content-Length", len - start).body(body).unwrap())
    }
}

#[test]
fn snapshot_is_read_once_however_the_storage_answers_a_request_for_a_range() {
    let object: Vec<u8> = (0..100).collect();
    let name = chain(1, &[(5, 100)], &[]).snapshots[0];
    let name = SnapshotName { checksum: crc32fast::hash(&object), size_bytes: 100, ..name };
    for (ranges, failures, sent_bytes) in [
        (Ranges::Status(206), 9, 100),
        (Ranges::Status(200), 9, 100),
        (Ranges::Ignored, 0, 100),
        (Ranges::Ignored, 2, 130),
    ] {
        let bucket = UnreliableBucket { object: object.clone(), ranges, failures, sent: Arc::default() };
        let (target, mut output) = (target_in(bucket.clone()), Vec::new());
        block_on(target.read_stored(&name, &mut output, drop)).unwrap();
        assert_eq!((&output, *bucket.sent.lock().unwrap()), (&object, (failures, sent_bytes)), "{ranges:?}");
    }
}

/// Returns the response with which a bucket refuses a request, or `None` if it accepts it.
type Rule = dyn Fn(&HttpRequest) -> Option<HttpResponse> + Send + Sync;

/// A bucket that stores nothing, and accepts every write and deletion that its rule does not refuse.
#[derive(Clone)]
struct StrictBucket {
    rule: Arc<Rule>,
    /// The method and the URL of each request so far, and whether it was accepted.
    requests: Arc<Mutex<Vec<(String, bool)>>>,
}

impl StrictBucket {
    fn new(rule: impl Fn(&HttpRequest) -> Option<HttpResponse> + Send + Sync + 'static) -> StrictBucket {
        StrictBucket { rule: Arc::new(rule), requests: Arc::default() }
    }

    /// Returns the number of accepted requests with `method` whose URL contains `text`.
    fn accepted(&self, method: &str, text: &str) -> usize {
        let is_counted = |(line, is_accepted): &&(String, bool)| {
            *is_accepted && line.starts_with(method) && line.contains(text)
        };
        self.requests.lock().unwrap().iter().filter(is_counted).count()
    }

    fn refused(&self) -> usize {
        self.requests.lock().unwrap().iter().filter(|(_, is_accepted)| !is_accepted).count()
    }
}

impl std::fmt::Debug for StrictBucket {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.requests.lock().unwrap().fmt(f)
    }
}

impl HttpConnector for StrictBucket {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for StrictBucket {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let refusal = (self.rule)(&request);
        let line = format!("{} {}", request.method(), request.uri());
        self.requests.lock().unwrap().push((line, refusal.is_none()));
        let body = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".to_owned();
        Ok(refusal
            .unwrap_or_else(|| hyper::Response::builder().header("ETag", "1").body(body.into()).unwrap()))
    }
}

fn refusal(status: u16, code: &str, message: &str) -> HttpResponse {
    let body = format!("<Error><Code>{code}</Code><Message>{message}</Message></Error>");
    let body = if code.is_empty() { message.to_owned() } else { body };
    hyper::Response::builder().status(status).body(body.into()).unwrap()
}

/// Returns whether `request` has a checksum, or declares those of its parts.
fn has_checksum(request: &HttpRequest) -> bool {
    request.headers().keys().any(|name| name.as_str().starts_with("x-amz-checksum-"))
}

/// Writes two segments and two snapshots, and returns the path of one of them.
fn write_backup(target: &Target) -> Result<String, Error> {
    let chain = chain(1, &[(5, 100), (9, 200)], &[0, 5]);
    block_on(async {
        let spool = Spool::new()?;
        spool.append(Bytes::from_static(b"x")).await?;
        for (segment, &snapshot) in chain.segments.iter().zip(&chain.snapshots) {
            assert!(target.put_new(&segment.path(), Bytes::from_static(b"x")).await?);
            target.upload(&SnapshotName { size_bytes: 1, ..snapshot }, &spool).await?;
        }
        Ok(chain.snapshots[0].path())
    })
}

#[test]
fn snapshots_are_saved_without_the_permission_to_delete() {
    let bucket =
        StrictBucket::new(|request| (request.method() == "DELETE").then(|| refusal(403, "AccessDenied", "")));
    let target = target_in(bucket.clone());
    let paths = [write_backup(&target).unwrap()];
    let deleted = block_on(target.remove(&paths, Evidence::Operator, &|deletion| panic!("{deletion}")));
    assert_eq!(bucket.accepted("POST", "uploadId"), 2);
    assert!(deleted.is_err_and(|error| error.is_denied()));
}

#[test]
fn storage_without_checksums_and_bulk_deletion_is_asked_for_neither() {
    let bucket = StrictBucket::new(|request| {
        let is_bulk_deletion = request.uri().query() == Some("delete");
        (is_bulk_deletion || has_checksum(request)).then(|| refusal(501, "NotImplemented", ""))
    });
    let target = target_in(bucket.clone());
    let paths = [write_backup(&target).unwrap()];
    block_on(target.remove(&paths, Evidence::Operator, &|_| {})).unwrap();
    assert_eq!((bucket.refused(), bucket.accepted("DELETE", "/bucket/chain-")), (0, 1), "{bucket:?}");
}

#[test]
fn checksums_are_sent_once_any_kind_of_write_has_been_refused_without_one() {
    let demands = [
        ("InvalidRequest", "Content-MD5 OR x-amz-checksum- HTTP header is required"),
        ("MissingContentMD5", "A header is missing"),
    ];
    for (code, message) in demands {
        for first_locked in ["/changes-", UPLOADS, "partNumber"] {
            let is_locked = Mutex::new(false);
            let bucket = StrictBucket::new(move |request| {
                let mut is_locked = is_locked.lock().unwrap();
                *is_locked |= request.uri().to_string().contains(first_locked);
                let is_refused = *is_locked && request.method() == "PUT" && !has_checksum(request);
                is_refused.then(|| refusal(400, code, message))
            });
            write_backup(&target_in(bucket.clone())).unwrap();
            assert_eq!(bucket.refused(), 1, "{bucket:?}");
            // An upload that has begun without checksums is aborted, and begins again.
            let aborted = usize::from(first_locked != "/changes-");
            let counts = [("POST", "?uploads"), ("DELETE", "uploadId"), ("POST", "uploadId")];
            let counts = counts.map(|(method, text)| bucket.accepted(method, text));
            assert_eq!(counts, [2 + aborted, aborted, 2], "{bucket:?}");
        }
    }
}

#[test]
fn refusal_is_a_mistake_unless_the_storage_is_busy_broken_or_full() {
    for (status, code, message, is_mistake) in [
        (301, "PermanentRedirect", "", true),
        (400, "AuthorizationHeaderMalformed", "", true),
        (400, "InvalidRequest", "Content-MD5 is required, and no other checksum will do", true),
        (400, "NotImplemented", "", true),
        (400, "CodeOfAnotherStorage", "", true),
        (400, "", "This port expects TLS", true),
        (401, "", "", true),
        (403, "SignatureDoesNotMatch", "", true),
        (403, "RequestTimeTooSkewed", "", true),
        (404, "NoSuchBucket", "", true),
        (404, "", "<html></html>", true),
        (405, "MethodNotAllowed", "", true),
        (501, "", "", true),
        (200, "", "A web page", true),
        (400, "RequestTimeout", "", false),
        (400, "BadDigest", "The checksum does not match", false),
        (403, "QuotaExceeded", "", false),
        (408, "", "", false),
        (429, "", "", false),
        (500, "InternalError", "", false),
        (502, "", "<html></html>", false),
        (503, "SlowDown", "", false),
        (507, "XMinioStorageFull", "", false),
    ] {
        let target = target_in(StrictBucket::new(move |_| Some(refusal(status, code, message))));
        for error in [block_on(target.chains()).unwrap_err(), write_backup(&target).unwrap_err()] {
            assert_eq!(error.is_mistake(), is_mistake, "{status} {code}: {error}");
        }
    }
}

#[test]
fn write_that_meets_a_concurrent_one_is_retried() {
    let target = target_in(StrictBucket::new(|request| {
        let is_write = request.method() == "PUT";
        Some(if is_write { refusal(409, "ConditionalRequestConflict", "") } else { refusal(404, "", "") })
    }));
    assert!(!write_backup(&target).unwrap_err().is_mistake());
}

#[test]
fn redirect_names_the_region_of_the_bucket_only_if_that_is_a_name() {
    for (region, advice) in [("eu-west-1", "eu-west-1"), ("$(date)", "the region of the bucket")] {
        let target = target_in(StrictBucket::new(move |_| {
            let mut response = refusal(301, "PermanentRedirect", "");
            response.headers_mut().insert("x-amz-bucket-region", region.parse().unwrap());
            Some(response)
        }));
        let message = block_on(target.chains()).unwrap_err().to_string();
        let expected = format!("s3://bucket/: the bucket is in another region. Set AWS_REGION to {advice},");
        assert!(message.contains(&expected), "{message}");
    }
}
