//! Extends one chain, with tasks that run concurrently and retry their own failures.
//!
//! One task records the revisions of the watch, one writes them as segments, one takes snapshots, and one applies
//! the retention policy. A slow snapshot therefore does not delay the segments.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use bytes::Bytes;
use client::Client;
use futures_util::future::join_all;
use net::status::BackupReport;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::member::Member;
use super::monitor::{Level, Monitor};
use super::session::{POLL_INTERVAL, Session, SessionError};
use super::{ReadTls, RunOptions};
use crate::catalog::SnapshotName;
use crate::error::Error;
use crate::recorder::{Break, Recorder};
use crate::retention;
use crate::segment::Segment;
use crate::spool::{Spool, snapshot_revision, unblock};
use crate::target::Target;
use crate::time::Time;

/// The time between two segments of a busy cluster. It leaves three of the promised five seconds for the upload.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two segments of an idle cluster. They show that the backup is current and has a writer.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// A chain whose last segment is older than this has no writer. It allows for one late heartbeat.
pub(super) const ABANDONED_AFTER: Duration = Duration::from_secs(25);

/// The size at which a segment is written without waiting.
const SEGMENT_BYTES: usize = 8 << 20;

/// The time between two checks for a change of users or roles.
const AUTH_INTERVAL: Duration = Duration::from_secs(10);

/// The longest time between two applications of the retention policy.
const RETENTION_INTERVAL: Duration = Duration::from_secs(300);

/// The time between two reports to the status pages of the members.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// The pause after the first of several failures.
const RETRY_INTERVAL_MIN: Duration = Duration::from_millis(250);

/// The longest pause after a failure of the watch or of a segment.
const RETRY_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// The longest pause after a failed snapshot. Each attempt is a lot of work for the cluster or the target.
const SNAPSHOT_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// After a signal, the watch has this long to deliver the writes that were acknowledged before it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);

const FOLLOWING: &str = "following the cluster";
const WRITING: &str = "writing changes";
const SNAPSHOTTING: &str = "taking a snapshot";
const UPLOADING: &str = "writing a snapshot";
const READING_TLS: &str = "reading the TLS files";
const EXPIRING: &str = "deleting old backups";

/// The state that lasts as long as the process.
pub(super) struct Context<'a> {
    /// The client with the last TLS settings that were valid.
    pub client: RefCell<Client>,
    pub read_tls: ReadTls<'a>,
    pub target: &'a Target,
    pub options: RunOptions,
    pub monitor: Monitor<'a>,
    /// Whether the process has been asked to stop.
    pub stopping: watch::Sender<bool>,
    /// The number of attempts to connect so far.
    pub attempts: Cell<usize>,
}

impl Context<'_> {
    /// Returns a client for new connections, with the certificates that are in the files now. The previous ones stay
    /// in use while the files are invalid, for example between the renewal of a certificate and that of its key.
    fn current_client(&self) -> Client {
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

    /// Connects to the next endpoint. Also returns the client for further connections to it.
    pub async fn connect(&self) -> Result<(Client, Member), client::Error> {
        let (client, attempt) = (self.current_client(), self.attempts.replace(self.attempts.get() + 1));
        let member = Member::connect(&client, &client.endpoints[attempt % client.endpoints.len()]).await?;
        Ok((client, member))
    }

    pub async fn stopped(&self) {
        let _ = self.stopping.subscribe().wait_for(|&is_stopping| is_stopping).await;
    }
}

/// A chain and a watch that continues it.
pub(super) struct Start {
    pub recorder: RefCell<Recorder>,
    pub session: Session,
    /// The newest snapshot from which the end of the chain can be restored.
    pub snapshot: Option<SnapshotName>,
}

/// The reason why this process no longer writes a chain. The numbers are those of chains.
pub(super) enum End {
    Stopped,
    /// The cluster does not continue the chain.
    Broken(u32, Break),
    /// Another process has written to the chain, or has begun a newer one.
    Displaced(u32),
}

/// The pause between attempts, which doubles up to a maximum.
struct Backoff {
    next: Duration,
    max: Duration,
}

impl Backoff {
    fn up_to(max: Duration) -> Backoff {
        Backoff { next: RETRY_INTERVAL_MIN, max }
    }

    async fn pause(&mut self) {
        sleep(self.next).await;
        self.next = self.max.min(2 * self.next);
    }

    fn reset(&mut self) {
        self.next = RETRY_INTERVAL_MIN;
    }
}

struct Writer<'a> {
    context: &'a Context<'a>,
    chain: u32,
    recorder: RefCell<Recorder>,
    /// The member of the current session.
    member: watch::Sender<Option<Member>>,
    /// The last revision in the target, or 0 until this process has written a segment.
    written: watch::Sender<i64>,
    snapshot: Cell<Option<SnapshotName>>,
    /// Wakes the task that lists the target and applies the retention policy.
    list_target: Notify,
    /// Set when no more revisions will be recorded.
    end: RefCell<Option<End>>,
}

/// Extends the chain of `start` for as long as possible.
pub(super) async fn write(context: &Context<'_>, Start { recorder, session, snapshot }: Start) -> End {
    let chain = recorder.borrow().chain();
    let writer = Writer {
        context,
        chain,
        recorder,
        member: watch::Sender::new(None),
        written: watch::Sender::new(0),
        snapshot: Cell::new(snapshot),
        list_target: Notify::new(),
        end: RefCell::new(None),
    };
    let record = async {
        let end = tokio::select! {
            cause = writer.record(session) => End::Broken(chain, cause),
            () = writer.catch_up_when_stopped() => End::Stopped,
        };
        writer.member.send_replace(None);
        writer.end.replace(Some(end));
        std::future::pending().await
    };
    tokio::select! {
        end = writer.write_segments() => end,
        end = writer.apply_retention() => end,
        end = record => end,
        never = writer.take_snapshots() => match never {},
        never = writer.report_to_members() => match never {},
    }
}

impl Writer<'_> {
    /// Records revisions from one member after another, until the cluster no longer continues the chain.
    async fn record(&self, first: Session) -> Break {
        let Context { monitor, .. } = self.context;
        let (mut next, mut backoff) = (Ok(first), Backoff::up_to(RETRY_INTERVAL_MAX));
        loop {
            let error = match next {
                Ok(session) => {
                    monitor.succeeded(FOLLOWING);
                    backoff.reset();
                    self.member.send_replace(Some(session.member.clone()));
                    let error = session.follow(&self.recorder).await;
                    self.member.send_replace(None);
                    error
                }
                Err(error) => error,
            };
            match error {
                SessionError::Failed(error) => monitor.failed(FOLLOWING, Error::Cluster(error)),
                SessionError::Broken(cause) => return cause,
            }
            backoff.pause().await;
            next = async {
                let (client, member) = self.context.connect().await?;
                let cluster = member.observe().await?;
                Session::open(&client, member, cluster, &self.recorder).await
            }
            .await;
        }
    }

    /// Waits for a signal, and then until the writes that were acknowledged before it have been recorded.
    async fn catch_up_when_stopped(&self) {
        self.context.stopped().await;
        let Some(member) = self.member.borrow().clone() else { return };
        let catch_up = async {
            if let Ok(cluster) = member.observe().await {
                self.recorder.borrow_mut().observe(cluster);
                self.recorded(cluster.revision).await;
            }
        };
        let _ = timeout(CATCH_UP_TIMEOUT, catch_up).await;
    }

    async fn recorded(&self, revision: i64) {
        while self.recorder.borrow().revision() < revision {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes segments until the recording has ended and all of it is in the target.
    async fn write_segments(&self) -> End {
        let mut last_write = Time::now();
        loop {
            let started = Instant::now();
            let mut segment = self.recorder.borrow_mut().seal(Time::now(), SEGMENT_BYTES);
            let end = if self.recorder.borrow().queued_bytes() == 0 { self.end.take() } else { None };
            segment.is_last_of_run = end.is_some();
            let (revision, complete) = (segment.end.revision, Time(segment.end.complete_ms));
            if !self.write_segment(segment).await {
                return End::Displaced(self.chain);
            }
            if std::mem::replace(&mut last_write, Time::now()).distance(Time::now()) >= ABANDONED_AFTER {
                // Another process may have taken over meanwhile.
                self.list_target.notify_one();
            }
            self.written.send_replace(revision);
            self.update_metrics(complete);
            if let Some(end) = end {
                let message = format_args!("chain {} is written up to revision {revision}", self.chain);
                self.context.monitor.log(Level::Info, message);
                return end;
            }
            while self.end.borrow().is_none() {
                let (queued, now_complete) = {
                    let recorder = self.recorder.borrow();
                    (recorder.queued_bytes(), recorder.complete())
                };
                // A process that has lost the cluster writes no heartbeats, so that another one can take over.
                let is_due = match queued {
                    0 => started.elapsed() >= HEARTBEAT_INTERVAL && now_complete != complete,
                    _ => started.elapsed() >= SEGMENT_INTERVAL || queued >= SEGMENT_BYTES,
                };
                if queued == 0 {
                    self.update_metrics(now_complete);
                }
                if is_due {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Writes `segment`, however many attempts that takes. Returns false if another process has taken its name.
    async fn write_segment(&self, segment: Segment) -> bool {
        let Context { target, monitor, .. } = self.context;
        let path = segment.name().path();
        let bytes = unblock(move || segment.encode()).await;
        let mut backoff = Backoff::up_to(RETRY_INTERVAL_MAX);
        loop {
            match target.put_new(&path, bytes.clone()).await {
                Ok(true) => break,
                Ok(false) => return false,
                Err(error) => monitor.failed(WRITING, error),
            }
            backoff.pause().await;
        }
        monitor.succeeded(WRITING);
        monitor.uploaded_bytes.inc_by(bytes.len() as u64);
        if *self.written.borrow() == 0 {
            // This process is now the writer of the target, and has not begun to upload a snapshot.
            if let Err(error) = target.remove_leftovers().await {
                monitor.log(Level::Warn, error);
            }
            if matches!(target.try_create(&path, bytes).await, Ok(true)) {
                let message = "the target ignores conditional writes, so a second backup process would damage \
                               this chain. Make sure that only one is running";
                monitor.log(Level::Warn, message);
            }
        }
        true
    }

    /// Updates the metrics. Without a snapshot, the segments do not count as a backup.
    fn update_metrics(&self, complete: Time) {
        let (Some(snapshot), monitor) = (self.snapshot.get(), &self.context.monitor) else { return };
        monitor.last_snapshot.set(snapshot.time.seconds());
        monitor.last_success.set(complete.seconds());
        monitor.revision.set(*self.written.borrow());
    }

    /// Sends the metrics to the status page of each endpoint. Failures are ignored, because etcd has no such page.
    async fn report_to_members(&self) -> Infallible {
        let Context { target, monitor, .. } = self.context;
        while monitor.last_success.get() == 0.0 {
            sleep(POLL_INTERVAL).await;
        }
        loop {
            let report = BackupReport {
                revision: monitor.revision.get(),
                complete_until_unix_ms: (monitor.last_success.get() * 1000.0) as u64,
                snapshot_unix_ms: (monitor.last_snapshot.get() * 1000.0) as u64,
                target: target.url().to_owned(),
            };
            let json = Bytes::from(serde_json::to_vec(&report).expect("a report can be serialized"));
            let token = self.member.borrow().as_ref().and_then(Member::token);
            let client = self.context.current_client();
            let post =
                |endpoint| client.http(endpoint, "/status/backup", token.as_deref(), Some(json.clone()));
            join_all(client.endpoints.iter().map(post)).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn take_snapshots(&self) -> Infallible {
        let Context { monitor, options, .. } = self.context;
        let mut sessions = self.member.subscribe();
        let mut backoff = Backoff::up_to(SNAPSHOT_RETRY_INTERVAL_MAX);
        // A process that loses the chain to another one must not load the cluster with a snapshot.
        self.written(1).await;
        loop {
            let member = sessions.wait_for(Option::is_some).await.ok().and_then(|member| member.clone());
            let member = member.expect("the writer holds the sender");
            // The next session may find another history, so a snapshot must be finished within one session.
            let result = tokio::select! {
                biased;
                _ = sessions.changed() => {
                    backoff.pause().await;
                    continue;
                }
                result = self.download_if_due(member) => result,
            };
            match result {
                Ok(snapshot) => {
                    monitor.succeeded(SNAPSHOTTING);
                    backoff.reset();
                    if let Some((name, spool)) = snapshot {
                        self.upload(name, spool).await;
                    }
                    sleep(AUTH_INTERVAL.min(options.snapshot_interval)).await;
                }
                Err(error) => {
                    monitor.failed(SNAPSHOTTING, error);
                    backoff.pause().await;
                }
            }
        }
    }

    async fn written(&self, revision: i64) {
        let _ = self.written.subscribe().wait_for(|&written| written >= revision).await;
    }

    /// Downloads and checks a snapshot if the last one is too old, or has other users or roles.
    async fn download_if_due(&self, member: Member) -> Result<Option<(SnapshotName, Spool)>, Error> {
        let auth = member.auth_state().await?;
        let is_current = |last: SnapshotName| {
            last.auth == auth && Time::now().distance(last.time) < self.context.options.snapshot_interval
        };
        if self.snapshot.get().is_some_and(is_current) {
            return Ok(None);
        }
        let (spool, time) = member.snapshot().await?;
        let copy = spool.clone();
        let revision = unblock(move || copy.open(snapshot_revision)).await.map_err(Error::InvalidSnapshot)?;
        self.recorded(revision).await;
        Ok(Some((SnapshotName { chain: self.chain, revision, time, auth, size_bytes: spool.len()? }, spool)))
    }

    /// Writes a snapshot, however many attempts that takes.
    async fn upload(&self, name: SnapshotName, spool: Spool) {
        let Context { target, monitor, .. } = self.context;
        // A snapshot that is ahead of the segments might not belong to the history with which they continue.
        self.written(name.revision).await;
        let mut backoff = Backoff::up_to(SNAPSHOT_RETRY_INTERVAL_MAX);
        while let Err(error) = target.upload(&name, &spool).await {
            monitor.failed(UPLOADING, error);
            backoff.pause().await;
        }
        monitor.succeeded(UPLOADING);
        monitor.uploaded_bytes.inc_by(name.size_bytes);
        let url = target.url_of(&name.path());
        monitor.log(Level::Info, format_args!("saved a snapshot of revision {} as {url}", name.revision));
        self.snapshot.set(Some(name));
        self.list_target.notify_one();
    }

    /// Deletes expired objects, also while the target is too full for new ones. Returns if another process
    /// has written later segments.
    async fn apply_retention(&self) -> End {
        let Context { target, monitor, options, .. } = self.context;
        loop {
            let known = self.snapshot.get();
            let result = match target.chains().await {
                Ok(chains) => {
                    let next = (self.chain, self.recorder.borrow().next_sequence());
                    let newest = chains.last().and_then(|chain| chain.segments.last());
                    if let Some(other) = newest.filter(|name| (name.chain, name.sequence) >= next) {
                        return End::Displaced(other.chain);
                    }
                    let own = chains.last().filter(|newest| newest.number == self.chain);
                    let is_lost = known.is_some() && own.and_then(|chain| chain.current_snapshot()).is_none();
                    if is_lost && self.snapshot.get() == known {
                        monitor.errors.inc();
                        monitor.log(
                            Level::Warn,
                            "objects have disappeared from the target; taking a new snapshot",
                        );
                        self.snapshot.set(None);
                    }
                    let now = Time::now();
                    target.delete(&retention::expired(&chains, now.minus(options.retain), now)).await
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => monitor.succeeded(EXPIRING),
                Err(error) => monitor.failed(EXPIRING, error),
            }
            let _ = timeout(RETENTION_INTERVAL, self.list_target.notified()).await;
        }
    }
}
