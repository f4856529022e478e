//! The state that lasts as long as the backup process, and the choice of the member to follow.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use bytes::Bytes;
use client::{Client, Endpoint, TlsConfig};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use net::status::BackupReport;
use tokio::time::sleep;

use super::member::{Member, within};
use super::monitor::Monitor;
use super::session::POLL_INTERVAL;
use super::stop::{Coverage, FAILURE_TIMEOUT, StopRequest};
use super::{ReadTls, RunOptions};
use crate::catalog::SegmentName;
use crate::error::{Error, is_about_a_certificate};
use crate::read_back::ReadBack;
use crate::recorder::Observation;
use crate::target::Target;

/// The time after which the next endpoint is tried while the earlier ones have not responded (RFC 8305 §5).
const CONNECT_DELAY: Duration = Duration::from_millis(250);

const READING_TLS: &str = "reading the TLS files";

/// A member that has just served a linearizable read.
pub(super) struct Connected {
    /// The client for further connections to the member.
    pub client: Client,
    pub member: Member,
    pub cluster: Observation,
}

pub(super) struct Context<'a> {
    /// The client with the last TLS settings that were valid.
    client: RefCell<Client>,
    read_tls: ReadTls<'a>,
    /// The number of attempts to connect so far.
    attempts: Cell<usize>,
    pub target: &'a Target,
    pub options: RunOptions,
    pub monitor: Monitor<'a>,
    pub read_back: ReadBack<'a>,
    pub stop: StopRequest,
    /// The coverage at the last attempt to start, or at the end of the last chain.
    pub coverage: Cell<Coverage>,
    /// Whether this process has ever had a snapshot and written a segment.
    pub has_started: Cell<bool>,
    /// The last segment that the target had when the current attempts to start first found that it belongs to
    /// another store.
    pub foreign_end: Cell<Option<SegmentName>>,
}

impl<'a> Context<'a> {
    pub(super) fn new(
        client: Client,
        read_tls: ReadTls<'a>,
        target: &'a Target,
        options: RunOptions,
        monitor: Monitor<'a>,
    ) -> Context<'a> {
        Context {
            client: RefCell::new(client),
            read_tls,
            attempts: Cell::new(0),
            target,
            options,
            monitor,
            read_back: ReadBack::new(target),
            stop: StopRequest::default(),
            coverage: Cell::default(),
            has_started: Cell::new(false),
            foreign_end: Cell::new(None),
        }
    }

    /// Logs a failure of `activity` that will be retried, or returns it if it must end the process.
    ///
    /// A mistake in the settings ends the process only before it has started, while the operator is still watching.
    /// Later, the same error means that the cluster or the target has changed, and may change back.
    pub(super) fn tolerate(&self, activity: &'static str, error: Error) -> Result<(), Error> {
        if error.is_mistake() && !self.has_started.get() {
            return Err(error);
        }
        self.monitor.failed(activity, error);
        Ok(())
    }

    /// Fails if the backup of another store, which now ends with `end`, has grown since this process first saw it.
    ///
    /// Both stores were running then, so neither has replaced the other. The error must not end the process: a new one
    /// would not know this, and could take the target while the owner's backup restarts.
    pub(super) fn check_owner_is_gone(&self, end: Option<SegmentName>) -> Result<(), Error> {
        self.foreign_end.update(|first| first.or(end));
        match end {
            Some(end) if self.foreign_end.get() != Some(end) => Err(Error::OwnerIsRunning(end.chain)),
            _ => Ok(()),
        }
    }

    /// Returns a client for new connections, with the certificates that are in the files now. The previous ones stay
    /// in use while the files are invalid, for example between the renewal of a certificate and that of its key.
    pub(super) fn current_client(&self) -> Client {
        let mut client = self.client.borrow_mut();
        if client.endpoints.iter().any(|endpoint| endpoint.is_secure) {
            match (self.read_tls)() {
                Ok(tls) => {
                    client.tls = Some(tls);
                    self.monitor.succeeded(READING_TLS);
                }
                Err(error) => self.monitor.failed(READING_TLS, error),
            }
        }
        client.clone()
    }

    /// Sends `report` to the status page of each endpoint. Failures are ignored, because etcd has no such page.
    pub(super) async fn send_report(&self, report: &BackupReport, token: Option<&str>) {
        let json = Bytes::from(serde_json::to_vec(report).expect("a report can be serialized"));
        let client = self.current_client();
        let post = |endpoint| client.http(endpoint, "/status/backup", token, Some(json.clone()));
        join_all(client.endpoints.iter().map(post)).await;
    }

    /// Connects to the first member that serves a linearizable read, other than the one at `except`. If all fail,
    /// the error is a mistake in the settings if there is one.
    pub(super) async fn connect(&self, except: Option<&Endpoint>) -> Result<Connected, Error> {
        let client = self.current_client();
        let first = self.attempts.replace(self.attempts.get() + 1) % client.endpoints.len();
        let (later, earlier) = client.endpoints.split_at(first);
        let endpoints = earlier.iter().chain(later).filter(|endpoint| Some(*endpoint) != except);
        let attempt = async |position: u32, endpoint| {
            sleep(position * CONNECT_DELAY).await;
            self.connect_to(&client, endpoint).await
        };
        let mut attempts: FuturesUnordered<_> =
            (0..).zip(endpoints).map(|(at, to)| attempt(at, to)).collect();
        let mut failure = Error::Cluster(client::Error::NoEndpoints);
        while let Some(result) = attempts.next().await {
            match result {
                Ok(connected) => return Ok(connected),
                Err(error) if !failure.is_mistake() => failure = error,
                Err(_) => {}
            }
        }
        Err(failure)
    }

    async fn connect_to(&self, client: &Client, endpoint: &Endpoint) -> Result<Connected, Error> {
        let connect = async {
            let member = Member::connect(client, endpoint).await?;
            member.observe().await.map(|cluster| Connected { client: client.clone(), member, cluster })
        };
        let error: client::Error = match connect.await {
            Ok(connected) => return Ok(connected),
            Err(error) => error,
        };
        // A TLS port closes a plain connection without saying why.
        let was_closed = matches!(error.cause(), client::Error::Http(_) | client::Error::Rpc(_));
        if !endpoint.is_secure
            && !self.has_started.get()
            && was_closed
            && !error.server_message().is_some_and(|message| message.starts_with("etcdserver:"))
            && let Ok(tls) = (self.read_tls)()
            && speaks_tls(client, endpoint, tls).await
        {
            return Err(Error::NeedsTls(endpoint.address.clone()));
        }
        Err(error.into())
    }

    /// Waits until a process that has been asked to stop should no longer wait for `activity` to recover.
    pub(super) async fn has_given_up(&self, activity: &'static str) {
        self.stop.after(FAILURE_TIMEOUT).await;
        while !self.monitor.is_failing(activity) {
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// Returns whether `endpoint` responds to a TLS handshake with a certificate. No password is sent.
async fn speaks_tls(client: &Client, endpoint: &Endpoint, tls: TlsConfig) -> bool {
    let client = Client { tls: Some(tls), credentials: None, token: None, ..client.clone() };
    let secure = Endpoint { is_secure: true, ..endpoint.clone() };
    within(client.request_timeout, client.connect(&secure))
        .await
        .err()
        .is_none_or(|error| is_about_a_certificate(&error))
}
