//! The client for an S3 bucket, which adapts its requests to the storage.
//!
//! Some storage demands a checksum with each write, and other storage rejects it. The client therefore sends none until
//! a write has been refused for the lack of one. `s3` reads the settings, and `target` makes the requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper::StatusCode;
use hyper::header::LOCATION;
use object_store::ClientOptions;
use object_store::aws::{AmazonS3, AmazonS3Builder, Checksum};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
};

use crate::error::Error;
use crate::s3;
use crate::s3_failure::WrongRegion;

/// A bucket in S3-compatible storage. Clones share the connections, and what has been learned about the storage.
#[derive(Clone, Debug)]
pub(crate) struct Bucket {
    /// The client that sends no checksums. It serves for every request that has no contents.
    pub client: AmazonS3,
    with_checksums: AmazonS3,
    demands_checksums: Arc<AtomicBool>,
}

impl Bucket {
    /// Creates the client that `builder` describes, with connections from `connector`. It makes no request.
    pub(crate) fn new(
        builder: AmazonS3Builder,
        connector: impl HttpConnector,
    ) -> object_store::Result<Bucket> {
        // Not every storage can delete several objects with one request, and a backup deletes one at a time.
        let builder = builder.with_disable_bulk_delete(true).with_http_connector(RegionConnector(connector));
        let client = builder.clone().build()?;
        let builder = builder.with_credentials(client.credentials().clone());
        let with_checksums = builder.with_checksum_algorithm(Checksum::SHA256).build()?;
        Ok(Bucket { client, with_checksums, demands_checksums: Arc::default() })
    }

    /// Calls `write` with the client that suits the storage, and once more if that turns out to demand checksums. An
    /// upload in parts declares its checksums when it begins, so `write` must make all of its requests.
    pub(crate) async fn write<T>(
        &self,
        write: impl AsyncFn(&AmazonS3) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if self.demands_checksums.load(Ordering::Relaxed) {
            return write(&self.with_checksums).await;
        }
        match write(&self.client).await {
            Err(error) if error.demands_checksum() => {}
            result => return result,
        }
        let result = write(&self.with_checksums).await;
        // A storage that has not accepted them may have meant something else.
        self.demands_checksums.fetch_or(result.is_ok(), Ordering::Relaxed);
        result
    }
}

/// Adds a [`RegionDetector`] to the clients of another connector.
#[derive(Debug)]
struct RegionConnector<C>(C);

impl<C: HttpConnector> HttpConnector for RegionConnector<C> {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(RegionDetector(self.0.connect(options)?)))
    }
}

/// Turns a redirect without a location into a [`WrongRegion`]. `object_store` would drop the region that it names.
#[derive(Debug)]
struct RegionDetector(HttpClient);

#[async_trait::async_trait]
impl HttpService for RegionDetector {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let response = self.0.execute(request).await?;
        let (status, headers) = (response.status(), response.headers());
        // Some storage refuses a conditional write with the status 304.
        if !status.is_redirection() || status == StatusCode::NOT_MODIFIED || headers.contains_key(LOCATION) {
            return Ok(response);
        }
        let region = headers.get("x-amz-bucket-region").and_then(|region| region.to_str().ok());
        let region = region.filter(|region| s3::is_name(region)).map(str::to_owned);
        Err(HttpError::new(HttpErrorKind::Unknown, WrongRegion(region)))
    }
}
