//! The log and the metrics of a running backup.

use std::cell::RefCell;
use std::collections::HashMap;
use std::convert::Infallible;
use std::fmt::Display;
use std::io;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use http_body_util::Full;
use hyper::header::CONTENT_TYPE;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Response, StatusCode};
use hyper_util::rt::TokioIo;
use prometheus::core::Collector;
use prometheus::{Gauge, IntCounter, IntGauge, Registry, TEXT_FORMAT, TextEncoder};
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::{sleep, timeout};

use crate::time::Time;

/// The time after which an activity that keeps failing is logged again.
const REPEAT_INTERVAL: Duration = Duration::from_secs(30);

/// The number of connections to the metrics port that are served at once. Others wait in the listen queue.
const METRICS_CONNECTIONS_MAX: usize = 16;

/// The time after which a connection to the metrics port is closed.
const METRICS_TIMEOUT: Duration = Duration::from_secs(10);

/// The severity of a log message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Level {
    /// Normal progress.
    Info,
    /// Something that an operator should know, and that needs no retry.
    Warn,
    /// A failure, after which the backup tries again.
    Error,
}

pub(super) struct Monitor<'a> {
    log: &'a dyn Fn(Level, &str),
    /// When each failing activity was last logged.
    failing: RefCell<HashMap<&'static str, Instant>>,
    registry: Registry,
    pub last_success: Gauge,
    pub last_snapshot: Gauge,
    pub revision: IntGauge,
    pub unverified: IntGauge,
    pub abandoned_chains: IntGauge,
    pub errors: IntCounter,
    pub uploaded_bytes: IntCounter,
}

impl<'a> Monitor<'a> {
    pub(super) fn new(log: &'a dyn Fn(Level, &str)) -> Monitor<'a> {
        fn add<M: Collector + Clone + 'static>(registry: &Registry, metric: prometheus::Result<M>) -> M {
            let metric = metric.expect("the name of the metric is valid");
            registry.register(Box::new(metric.clone())).expect("the name of the metric is unique");
            metric
        }
        let registry = Registry::new();
        let last_success = Gauge::new(
            "kontiki_backup_last_success_timestamp_seconds",
            "The time up to which the backup is known to hold all writes.",
        );
        let last_snapshot =
            Gauge::new("kontiki_backup_last_snapshot_timestamp_seconds", "The time of the newest snapshot.");
        let revision = IntGauge::new("kontiki_backup_revision", "The newest revision that can be restored.");
        let unverified = IntGauge::new(
            "kontiki_backup_unverified",
            "Whether the newest snapshot or the changes after it have yet to be read back.",
        );
        let abandoned_chains = IntGauge::new(
            "kontiki_backup_abandoned_chains",
            "The number of chains that hold the last backup of a store which has been restored, emptied or replaced.",
        );
        let errors =
            IntCounter::new("kontiki_backup_errors_total", "The number of failed attempts and of gaps.");
        let uploaded =
            IntCounter::new("kontiki_backup_uploaded_bytes_total", "The bytes written to the target.");
        Monitor {
            log,
            failing: RefCell::default(),
            last_success: add(&registry, last_success),
            last_snapshot: add(&registry, last_snapshot),
            revision: add(&registry, revision),
            unverified: add(&registry, unverified),
            abandoned_chains: add(&registry, abandoned_chains),
            errors: add(&registry, errors),
            uploaded_bytes: add(&registry, uploaded),
            registry,
        }
    }

    pub(super) fn log(&self, level: Level, message: impl Display) {
        (self.log)(level, &message.to_string());
    }

    /// Records the time of the newest snapshot, the time up to which the backup is complete, and its revision.
    pub(super) fn set_backup(&self, snapshot: Time, complete: Time, revision: i64) {
        self.last_snapshot.set(snapshot.seconds());
        self.last_success.set(complete.seconds());
        self.revision.set(revision);
    }

    /// Counts a failure of `activity`, such as `writing changes`, and logs it unless it was logged recently.
    pub(super) fn failed(&self, activity: &'static str, error: impl Display) {
        self.errors.inc();
        let mut failing = self.failing.borrow_mut();
        if failing.get(activity).is_none_or(|logged| logged.elapsed() >= REPEAT_INTERVAL) {
            failing.insert(activity, Instant::now());
            self.log(Level::Error, format_args!("{activity} failed and will be retried: {error}"));
        }
    }

    /// Returns whether the last attempt at `activity` has failed.
    pub(super) fn is_failing(&self, activity: &'static str) -> bool {
        self.failing.borrow().contains_key(activity)
    }

    /// Logs the recovery of `activity`, if it was failing.
    pub(super) fn succeeded(&self, activity: &'static str) {
        if self.failing.borrow_mut().remove(activity).is_some() {
            self.log(Level::Info, format_args!("{activity} works again"));
        }
    }

    /// Serves `/metrics`, and the result of `is_ready` as `/readyz`, until the future is dropped.
    pub(super) async fn serve(&self, listener: TcpListener, is_ready: &dyn Fn() -> bool) {
        let respond = |request: hyper::Request<_>| {
            let (status, text) = match request.uri().path() {
                "/metrics" => (StatusCode::OK, TextEncoder::new().encode_to_string(&self.registry.gather())),
                "/readyz" if is_ready() => (StatusCode::OK, Ok("ok\n".to_owned())),
                "/readyz" => {
                    let text = "The backup has no snapshot yet, or cannot write. Its log says why.\n";
                    (StatusCode::SERVICE_UNAVAILABLE, Ok(text.to_owned()))
                }
                _ => (StatusCode::NOT_FOUND, Ok("The metrics are at /metrics.\n".to_owned())),
            };
            let response = Response::builder().status(status).header(CONTENT_TYPE, TEXT_FORMAT);
            let response = response.body(Full::new(Bytes::from(text.unwrap_or_default())));
            std::future::ready(Ok::<_, Infallible>(response.expect("the header is valid")))
        };
        let connections = futures_util::stream::poll_fn(|context| listener.poll_accept(context).map(Some));
        let serve = connections.for_each_concurrent(METRICS_CONNECTIONS_MAX, |accepted| async move {
            let Ok((stream, _)) = accepted else { return sleep(Duration::from_secs(1)).await };
            let mut server = http1::Builder::new();
            let connection =
                server.keep_alive(false).serve_connection(TokioIo::new(stream), service_fn(respond));
            let _ = timeout(METRICS_TIMEOUT, connection).await;
        });
        serve.await;
    }
}

/// Listens on `address`. As in the server, `0.0.0.0` also accepts IPv6 if the host has it.
pub(super) async fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    if address.ip().is_unspecified()
        && let Ok(socket) = TcpSocket::new_v6()
    {
        SockRef::from(&socket).set_only_v6(false)?;
        socket.set_reuseaddr(true)?;
        if socket.bind((Ipv6Addr::UNSPECIFIED, address.port()).into()).is_ok() {
            return socket.listen(METRICS_CONNECTIONS_MAX as u32);
        }
    }
    TcpListener::bind(address).await
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn wildcard_address_accepts_every_family_that_the_host_has() {
        let listener = listen(([0; 4], 0).into()).await.unwrap();
        for host in ["127.0.0.1", "::1"] {
            let is_reached = TcpStream::connect((host, listener.local_addr().unwrap().port())).is_ok();
            assert_eq!(is_reached, TcpListener::bind((host, 0)).await.is_ok(), "{host}");
        }
    }
}
