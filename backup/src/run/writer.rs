//! Extends one chain, with tasks that run concurrently and retry their own failures.
//!
//! One task records the revisions of the watch, one writes them as segments, one takes snapshots, one reads back
//! what has not been verified, and one applies the retention policy. A slow snapshot therefore does not delay the
//! segments.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use net::status::BackupReport;
use storage::shell;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::context::{Connected, Context};
use super::member::Member;
use super::monitor::Level;
use super::session::{POLL_INTERVAL, Session, SessionError};
use super::stop::{Base, CATCH_UP_TIMEOUT, Coverage};
use crate::catalog::{AUTH_INTERVAL, AuthState, Chain, SegmentName, SnapshotName};
use crate::error::Error;
use crate::recorder::{Break, Observation, Recorder};
use crate::retention;
use crate::segment::{Segment, WRITER_TIMEOUT};
use crate::spool::{Spool, snapshot_revision, unblock};
use crate::target::{CONCURRENT_READS, SnapshotFile};
use crate::time::Time;
use crate::timeline;

/// The time between two segments of a busy cluster. It leaves three of the promised five seconds for the upload.
const SEGMENT_INTERVAL: Duration = Duration::from_secs(2);

/// The time between two segments of an idle cluster. They show that the backup is current and has a writer.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// The silence of a member after which the others are tried. It is asked for its revision once per second.
const SILENCE_MAX: Duration = Duration::from_millis(1500);

/// The size at which a segment is written without waiting.
const SEGMENT_BYTES: usize = 8 << 20;

/// The time between two checks that the target still has the objects which a restore needs first.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);

/// The time for which a process that stops waits for a listing. That of a very large target takes longer.
const LAST_LISTING_TIMEOUT: Duration = Duration::from_secs(2);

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

/// The longest pause after a failure to read the backup back.
const READ_RETRY_INTERVAL_MAX: Duration = Duration::from_secs(30);

const FOLLOWING: &str = "following the cluster";
pub(super) const WRITING: &str = "writing changes";
const SNAPSHOTTING: &str = "taking a snapshot";
const UPLOADING: &str = "writing a snapshot";
const READING: &str = "reading the backup back";
const EXPIRING: &str = "deleting old backups";

/// A chain and a watch that continues it.
pub(super) struct Start {
    pub recorder: RefCell<Recorder>,
    pub session: Session,
    /// The newest snapshot from which the end of the chain can be restored.
    pub snapshot: Option<SnapshotName>,
    /// The segments that such a restore needs.
    pub segments: Vec<SegmentName>,
    /// Whether a snapshot must be taken even if `snapshot` is recent.
    pub needs_snapshot: bool,
}

/// The reason why this process no longer writes a chain. The numbers are those of chains.
pub(super) enum End {
    Stopped,
    /// The cluster does not continue the chain.
    Broken(u32, Break),
    /// Another process has written to the chain, or has begun a newer one.
    Displaced(u32),
    /// A mistake in the settings keeps the backup from starting.
    Failed(Error),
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
    /// The last segment that this process has written, unless objects have disappeared since. The next one is then due.
    segment: Cell<Option<SegmentName>>,
    /// The size of the largest segment that this process has written since it last lost one.
    largest_bytes: Cell<usize>,
    /// The segments to read back: those of earlier processes that a restore needs, and each new largest one.
    unread: RefCell<VecDeque<SegmentName>>,
    /// Whether segments have been read back, and none has failed since.
    has_read_segments: Cell<bool>,
    /// No restore from a snapshot before this revision can reach the end, because a segment is lost.
    lost_revision: Cell<i64>,
    /// The newest snapshot that is not known to be damaged or gone.
    snapshot: Cell<Option<SnapshotName>>,
    needs_snapshot: Cell<bool>,
    /// The highest revision of the abandoned chains in the last listing, or 0.
    abandoned_revision: Cell<i64>,
    /// The state of the cluster after the signal to stop.
    goal: Cell<Option<Observation>>,
    /// Wakes the task that reads the backup back.
    check_unverified: Notify,
    /// Wakes the task that takes snapshots.
    check_snapshot: Notify,
    /// Wakes the task that lists the target and applies the retention policy.
    list_target: Notify,
    /// Set when no more revisions will be recorded.
    end: RefCell<Option<End>>,
}

/// Extends the chain of `start` for as long as possible.
pub(super) async fn write(context: &Context<'_>, start: Start) -> End {
    let Start { recorder, session, snapshot, segments, needs_snapshot } = start;
    let chain = recorder.borrow().chain();
    let writer = Writer {
        context,
        chain,
        recorder,
        member: watch::Sender::new(None),
        written: watch::Sender::new(0),
        segment: Cell::new(None),
        largest_bytes: Cell::new(0),
        unread: RefCell::new(segments.into()),
        has_read_segments: Cell::new(false),
        lost_revision: Cell::new(0),
        snapshot: Cell::new(snapshot),
        needs_snapshot: Cell::new(needs_snapshot),
        abandoned_revision: Cell::new(0),
        goal: Cell::new(None),
        check_unverified: Notify::new(),
        check_snapshot: Notify::new(),
        list_target: Notify::new(),
        end: RefCell::new(None),
    };
    let record = async {
        let end = tokio::select! {
            cause = writer.record(session) => End::Broken(chain, cause),
            () = writer.catch_up_when_stopped() => End::Stopped,
            () = context.has_given_up(FOLLOWING) => End::Stopped,
            () = context.stop.after(CATCH_UP_TIMEOUT) => End::Stopped,
        };
        writer.member.send_replace(None);
        writer.end.replace(Some(end));
        std::future::pending().await
    };
    let end = tokio::select! {
        result = writer.write_segments() => result.unwrap_or_else(End::Failed),
        end = writer.apply_retention() => end,
        end = record => end,
        Err(error) = writer.take_snapshots() => End::Failed(error),
        never = writer.read_back_unverified() => match never {},
        never = writer.report_to_members() => match never {},
        () = context.stop.deadline() => End::Stopped,
    };
    if matches!(end, End::Stopped) && writer.has_read_segments.replace(false) {
        tokio::select! {
            biased;
            () = context.stop.deadline() => {}
            result = writer.read_back_the_end() => match result {
                Ok(()) => writer.has_read_segments.set(true),
                Err(error) => context.monitor.log(Level::Error, error),
            },
        }
    }
    context.coverage.set(writer.coverage());
    end
}

impl Writer<'_> {
    /// Records revisions from one member after another, until the cluster no longer continues the chain.
    async fn record(&self, first: Session) -> Break {
        let Context { monitor, .. } = self.context;
        let (mut session, mut backoff) = (first, Backoff::up_to(RETRY_INTERVAL_MAX));
        loop {
            let member = session.member.clone();
            self.member.send_replace(Some(member.clone()));
            let mut next = tokio::select! {
                error = session.follow(&self.recorder) => match error {
                    SessionError::Failed(error) => Err(Error::Cluster(error)),
                    SessionError::Broken(cause) => return cause,
                },
                other = self.replace_if_silent(&member) => Ok(other),
            };
            self.member.send_replace(None);
            session = loop {
                let error = match next {
                    Ok(Connected { client, member, cluster }) => {
                        match Session::open(&client, member, cluster, &self.recorder).await {
                            Ok(session) => break session,
                            Err(SessionError::Failed(error)) => Error::Cluster(error),
                            Err(SessionError::Broken(cause)) => return cause,
                        }
                    }
                    Err(error) => error,
                };
                monitor.failed(FOLLOWING, error);
                backoff.pause().await;
                next = self.context.connect(None).await;
            };
            monitor.succeeded(FOLLOWING);
            backoff.reset();
        }
    }

    /// Returns another member once that responds while `member` does not. Waiting for the timeout of a member that
    /// hangs would put the backup further behind than it promises.
    async fn replace_if_silent(&self, member: &Member) -> Connected {
        loop {
            sleep(SILENCE_MAX.saturating_sub(member.silence()).max(RETRY_INTERVAL_MIN)).await;
            if member.silence() >= SILENCE_MAX
                && let Ok(other) = self.context.connect(Some(&member.endpoint)).await
                && member.silence() >= SILENCE_MAX
            {
                let (silent, next) = (&member.endpoint, &other.member.endpoint);
                self.context
                    .monitor
                    .log(Level::Warn, format_args!("{silent} does not respond; following {next}"));
                return other;
            }
        }
    }

    /// Waits for a signal, and then until the changes that were acknowledged before it have been recorded. Also waits
    /// for a verified snapshot with the current users and roles, unless the attempts to get one are failing.
    async fn catch_up_when_stopped(&self) {
        let Context { monitor, stop, .. } = self.context;
        stop.after(Duration::ZERO).await;
        let cluster = self.observe().await;
        self.goal.set(Some(cluster));
        self.recorded(cluster.revision).await;
        let awaits_snapshot = || {
            self.lacks_snapshot_with(cluster.unwatched.auth)
                && !monitor.is_failing(SNAPSHOTTING)
                && !monitor.is_failing(UPLOADING)
        };
        if awaits_snapshot() {
            monitor.log(
                Level::Info,
                "a snapshot is saved before the backup stops. Another signal stops at once",
            );
            self.check_snapshot.notify_one();
        }
        let awaits_read =
            || self.snapshot.get().is_some() && !self.is_verified() && !monitor.is_failing(READING);
        while awaits_snapshot() || awaits_read() {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Reads and records the current state of the cluster, through as many sessions as that takes.
    async fn observe(&self) -> Observation {
        let mut sessions = self.member.subscribe();
        loop {
            let member = sessions.borrow_and_update().clone();
            let observe = async { member?.observe_with_auth_within(Duration::ZERO).await.ok() };
            let cluster =
                tokio::select! { biased; _ = sessions.changed() => None, cluster = observe => cluster };
            if let Some(cluster) =
                cluster.filter(|&cluster| self.recorder.borrow_mut().observe(cluster).is_ok())
            {
                return cluster;
            }
            sleep(RETRY_INTERVAL_MIN).await;
        }
    }

    fn lacks_snapshot_with(&self, auth: AuthState) -> bool {
        self.snapshot.get().is_none_or(|last| last.auth < auth)
    }

    /// Returns whether the newest snapshot and the segments have been read back.
    fn is_verified(&self) -> bool {
        self.has_read_segments.get()
            && self.snapshot.get().is_some_and(|name| self.context.read_back.is_intact(&name))
    }

    fn coverage(&self) -> Coverage {
        let (goal, written) = (self.goal.get(), *self.written.borrow());
        let base = match self.snapshot.get() {
            None => Base::Missing,
            Some(_) if !self.is_verified() => Base::Unverified,
            Some(_) if goal.is_some_and(|goal| self.lacks_snapshot_with(goal.unwatched.auth)) => {
                Base::LacksUsers
            }
            Some(_) => Base::Complete,
        };
        Coverage {
            saved: if written > 0 { Some(written) } else { self.context.coverage.get().saved },
            seen: goal.map_or(self.recorder.borrow().cluster_revision(), |goal| goal.revision),
            is_final: goal.is_some(),
            base,
        }
    }

    async fn recorded(&self, revision: i64) {
        while self.recorder.borrow().revision() < revision {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes segments until the recording has ended and all of it is in the target.
    async fn write_segments(&self) -> Result<End, Error> {
        let mut last_write = Time::now();
        loop {
            let started = Instant::now();
            let mut segment = self.recorder.borrow_mut().seal(Time::now(), SEGMENT_BYTES);
            let end = if self.recorder.borrow().queued_bytes() == 0 { self.end.take() } else { None };
            segment.is_last_of_run = end.is_some();
            let (revision, complete) = (segment.end.revision, Time(segment.end.complete_ms));
            let name = segment.name();
            if let Some(end) = self.write_segment(segment).await? {
                return Ok(end);
            }
            let previous_write = last_write;
            last_write = Time::now();
            if previous_write.distance(Time::now()) >= WRITER_TIMEOUT {
                // Another process may have taken over meanwhile.
                self.list_target.notify_one();
            }
            self.segment.set(Some(name));
            self.written.send_replace(revision);
            self.update_metrics(complete);
            if let Some(end) = end {
                let message = format_args!("chain {} is written up to revision {revision}", self.chain);
                self.context.monitor.log(Level::Info, message);
                return Ok(end);
            }
            while self.end.borrow().is_none() {
                let (queued, has_unwatched_change, now_complete) = {
                    let recorder = self.recorder.borrow();
                    (recorder.queued_bytes(), recorder.has_unwatched_change(), recorder.complete())
                };
                // A process that has lost the cluster writes no heartbeats, so that another one can take over.
                let is_due = match queued {
                    0 if !has_unwatched_change => {
                        started.elapsed() >= HEARTBEAT_INTERVAL && now_complete != complete
                    }
                    _ => started.elapsed() >= SEGMENT_INTERVAL || queued >= SEGMENT_BYTES,
                };
                if queued == 0 {
                    self.update_metrics(now_complete);
                }
                if is_due || self.segment.get().is_none() {
                    break;
                }
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Writes `segment`, however many attempts that takes. Returns an end if another process has taken its name,
    /// or may have.
    async fn write_segment(&self, segment: Segment) -> Result<Option<End>, Error> {
        let Context { target, monitor, .. } = self.context;
        let (name, path) = (segment.name(), segment.name().path());
        let bytes = target.encode_segment(segment).await;
        let mut backoff = Backoff::up_to(RETRY_INTERVAL_MAX);
        loop {
            match target.put_new(&path, bytes.clone()).await {
                Ok(true) => break,
                Ok(false) => return Ok(Some(End::Displaced(self.chain))),
                Err(error @ Error::Target { action: "read", .. }) if error.is_denied() => {
                    return Ok(Some(End::Broken(self.chain, Break::Conflict)));
                }
                Err(error) => self.context.tolerate(WRITING, error)?,
            }
            backoff.pause().await;
        }
        monitor.succeeded(WRITING);
        monitor.uploaded_bytes.inc_by(bytes.len() as u64);
        if bytes.len() > self.largest_bytes.get() {
            self.largest_bytes.set(bytes.len());
            self.unread.borrow_mut().push_back(name);
            self.check_unverified.notify_one();
        }
        if *self.written.borrow() == 0 {
            // This process is now the writer of the target, and has not begun to upload a snapshot.
            match target.remove_leftovers().await {
                Ok(paths) => paths.iter().for_each(|path| {
                    monitor.log(Level::Info, format_args!("deleted the unfinished {}", target.url_of(path)))
                }),
                Err(error) => monitor.log(Level::Warn, error),
            }
            if matches!(target.try_create(&path, bytes).await, Ok(true)) {
                let message = "the target ignores conditional writes, so a second backup process would damage \
                               this chain. Make sure that only one is running";
                monitor.log(Level::Warn, message);
            }
        }
        Ok(None)
    }

    /// Updates the metrics. The segments count as a backup only with a snapshot, and only after the read back.
    fn update_metrics(&self, complete: Time) {
        let Context { monitor, has_started, .. } = self.context;
        let Some(snapshot) = self.snapshot.get() else { return };
        has_started.set(true);
        monitor.unverified.set(i64::from(!self.is_verified()));
        if self.is_verified() {
            monitor.set_backup(snapshot.time, complete, *self.written.borrow());
        }
    }

    /// Reads back the unread segments, and a snapshot that this process has found or could not read at once.
    async fn read_back_unverified(&self) -> Infallible {
        let Context { monitor, read_back, .. } = self.context;
        let mut backoff = Backoff::up_to(READ_RETRY_INTERVAL_MAX);
        // This pause is never reset, so that a target which keeps losing segments does not cause constant snapshots.
        let mut loss_backoff = Backoff::up_to(READ_RETRY_INTERVAL_MAX);
        let failed = |error| monitor.failed(READING, format_args!("{error}. The backup is unverified"));
        self.written(1).await;
        loop {
            let mut has_lost_segment = false;
            while let Err(error) = self.read_back_segments().await {
                self.has_read_segments.set(false);
                let is_lost = error.is_lost();
                failed(error);
                if is_lost {
                    loss_backoff.pause().await;
                    has_lost_segment = true;
                    self.lost_revision.set(*self.written.borrow());
                    self.largest_bytes.set(0);
                    self.unread.replace(self.segment.get().into_iter().collect());
                } else {
                    backoff.pause().await;
                }
            }
            self.has_read_segments.set(true);
            if has_lost_segment {
                self.replace_snapshot();
            }
            while let Some(name) = self.snapshot.get()
                && let Err(error) = read_back.check(&name).await
            {
                if error.is_lost() && self.snapshot.get() == Some(name) {
                    monitor.errors.inc();
                    monitor.log(Level::Warn, format_args!("{error}; taking a new snapshot"));
                    self.replace_snapshot();
                } else {
                    failed(error);
                    backoff.pause().await;
                }
            }
            monitor.succeeded(READING);
            backoff.reset();
            self.check_unverified.notified().await;
        }
    }

    /// Reads the unread segments, up to the first failure.
    async fn read_back_segments(&self) -> Result<(), Error> {
        loop {
            let names: Vec<_> = self.unread.borrow().iter().take(CONCURRENT_READS).copied().collect();
            if names.is_empty() {
                return Ok(());
            }
            try_join_all(names.iter().map(|&name| self.context.target.header(name))).await?;
            self.unread.borrow_mut().drain(..names.len());
        }
    }

    /// Reads the last segment, and checks that the snapshot and the segments after it still exist.
    async fn read_back_the_end(&self) -> Result<(), Error> {
        let target = self.context.target;
        self.unread.borrow_mut().extend(self.segment.get());
        self.read_back_segments().await?;
        let Some(path) = self.snapshot.get().as_ref().map(SnapshotName::path) else { return Ok(()) };
        let is_whole = |chain: &Chain| chain.number == self.chain && chain.current_snapshot().is_some();
        let is_lost = match timeout(LAST_LISTING_TIMEOUT, target.listed_chains()).await {
            Ok(Ok(chains)) => !chains.iter().any(is_whole),
            _ => false,
        };
        if is_lost || target.is_missing(&path).await {
            return Err(target.damaged(&path, "it or a later segment has disappeared"));
        }
        Ok(())
    }

    /// Stops counting on the current snapshot, and asks for a new one.
    fn replace_snapshot(&self) {
        self.context.monitor.set_backup(Time(0), Time(0), 0);
        self.snapshot.set(None);
        self.check_snapshot.notify_one();
    }

    /// Sends the metrics to the status page of each endpoint.
    async fn report_to_members(&self) -> Infallible {
        let Context { target, monitor, .. } = self.context;
        // The metrics may describe an earlier chain of another founding until this one can be restored.
        while !self.is_verified() || monitor.last_success.get() == 0.0 {
            sleep(POLL_INTERVAL).await;
        }
        loop {
            let report = BackupReport {
                revision: monitor.revision.get(),
                complete_until_unix_ms: (monitor.last_success.get() * 1000.0) as u64,
                snapshot_unix_ms: (monitor.last_snapshot.get() * 1000.0) as u64,
                target: target.url().to_owned(),
                founding_id: format!("{:x}", self.recorder.borrow().founding_id()),
                abandoned_revision: self.abandoned_revision.get(),
            };
            let token = self.member.borrow().as_ref().and_then(Member::token);
            self.context.send_report(&report, token.as_deref()).await;
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn take_snapshots(&self) -> Result<Infallible, Error> {
        let Context { target, monitor, options, .. } = self.context;
        let mut sessions = self.member.subscribe();
        let mut backoff = Backoff::up_to(SNAPSHOT_RETRY_INTERVAL_MAX);
        let mut loss_backoff = Backoff::up_to(SNAPSHOT_RETRY_INTERVAL_MAX);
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
            let result = match result {
                Ok(Some(file)) => target.encode_snapshot(self.chain, file).await.map(Some),
                Ok(None) => Ok(None),
                Err(error) => Err(error),
            };
            match result {
                Ok(snapshot) => {
                    monitor.succeeded(SNAPSHOTTING);
                    backoff.reset();
                    if let Some((name, spool)) = snapshot {
                        self.upload(name, spool).await?;
                    }
                    let interval = AUTH_INTERVAL.min(options.snapshot_interval);
                    let _ = timeout(interval, self.check_snapshot.notified()).await;
                    // A target that loses each new snapshot must not make the cluster send them without a pause.
                    match self.snapshot.get() {
                        Some(_) => loss_backoff.reset(),
                        None => loss_backoff.pause().await,
                    }
                }
                Err(error) => {
                    self.context.tolerate(SNAPSHOTTING, error)?;
                    backoff.pause().await;
                }
            }
        }
    }

    /// Waits until the target has a segment of this process that reaches `revision`.
    async fn written(&self, revision: i64) {
        let is_written = |&written: &i64| written >= revision && self.segment.get().is_some();
        let _ = self.written.subscribe().wait_for(is_written).await;
    }

    /// Downloads and checks a snapshot if the last one is too old, or has other users or roles.
    async fn download_if_due(&self, member: Member) -> Result<Option<SnapshotFile>, Error> {
        let auth = member.auth_state().await?;
        let is_current = |last: SnapshotName| {
            last.auth == auth && Time::now().distance(last.time) < self.context.options.snapshot_interval
        };
        if self.snapshot.get().is_some_and(is_current) && !self.needs_snapshot.get() {
            return Ok(None);
        }
        let (spool, time) = member.snapshot().await?;
        let copy = spool.clone();
        let revision = unblock(move || copy.open(snapshot_revision)).await.map_err(Error::InvalidSnapshot)?;
        self.recorded(revision).await;
        Ok(Some(SnapshotFile { spool, revision, time, auth }))
    }

    /// Writes a snapshot, however many attempts that takes. It is written again if it comes back damaged or not at all.
    async fn upload(&self, name: SnapshotName, spool: Spool) -> Result<(), Error> {
        let Context { target, monitor, read_back, .. } = self.context;
        // A snapshot that is ahead of the segments might not belong to the history with which they continue.
        self.written(name.revision).await;
        let mut backoff = Backoff::up_to(SNAPSHOT_RETRY_INTERVAL_MAX);
        let read = loop {
            let error = match target.upload(&name, &spool).await {
                Ok(()) => match read_back.check(&name).await {
                    Err(error) if error.is_lost() => error,
                    read => break read,
                },
                Err(error) => error,
            };
            self.context.tolerate(UPLOADING, error)?;
            backoff.pause().await;
        };
        monitor.succeeded(UPLOADING);
        monitor.uploaded_bytes.inc_by(name.size_bytes);
        let saved =
            format!("saved a snapshot of revision {} as {}", name.revision, target.url_of(&name.path()));
        match read {
            Ok(()) => monitor.log(Level::Info, saved),
            Err(error) => monitor.log(Level::Warn, format_args!("{saved}, but it is unverified: {error}")),
        }
        self.check_unverified.notify_one();
        self.snapshot.set(Some(name).filter(|name| name.revision >= self.lost_revision.get()));
        self.needs_snapshot.set(false);
        self.list_target.notify_one();
        Ok(())
    }

    /// Deletes expired objects, also while the target is too full for new ones. Returns if another process
    /// has written later segments.
    async fn apply_retention(&self) -> End {
        let Context { target, monitor, .. } = self.context;
        // The objects of the last listing are probed also while further listings fail.
        let (mut has_warned, mut probed) = (false, Vec::new());
        loop {
            let known = self.snapshot.get();
            let result = match target.chains_despite(Error::is_denied).await {
                Ok(chains) => {
                    let next = (self.chain, self.recorder.borrow().next_sequence());
                    let newest = chains.last().and_then(|chain| chain.segments.last());
                    if let Some(other) = newest.filter(|name| (name.chain, name.sequence) >= next) {
                        return End::Displaced(other.chain);
                    }
                    probed = self.check_listing(&chains, known);
                    self.delete_expired(&chains).await
                }
                Err(error) => Err(error),
            };
            match result {
                Ok(()) => monitor.succeeded(EXPIRING),
                Err(error @ Error::Target { action: "delete", .. }) if error.is_denied() => {
                    if !has_warned {
                        has_warned = true;
                        let advice = "Old backups stay until something else deletes them";
                        monitor
                            .log(Level::Warn, format_args!("the target does not allow deletions. {advice}"));
                    }
                }
                Err(error) => monitor.failed(EXPIRING, error),
            }
            tokio::select! {
                () = sleep(RETENTION_INTERVAL) => {}
                () = self.list_target.notified() => {}
                () = self.disappeared(&probed) => {}
            }
        }
    }

    async fn delete_expired(&self, chains: &[Chain]) -> Result<(), Error> {
        let (Context { monitor, options, read_back, .. }, now) = (self.context, Time::now());
        let log = |deletion: &str| monitor.log(Level::Info, deletion);
        let window_start = retention::window_start(chains, now, options.retain, options.snapshot_interval);
        read_back.delete_expired(chains, window_start, now, &log).await
    }

    /// Reports what a listing shows about the backups. `known` is the snapshot that existed before the listing
    /// began. Returns the paths whose disappearance would change the report.
    fn check_listing(&self, chains: &[Chain], known: Option<SnapshotName>) -> Vec<String> {
        let Context { target, monitor, .. } = self.context;
        let own = chains.last().filter(|newest| newest.number == self.chain);
        let current = own.and_then(|chain| Some((chain, chain.current_snapshot()?)));
        if known.is_some() && current.is_none() && self.snapshot.get() == known {
            monitor.errors.inc();
            monitor.log(Level::Warn, "objects have disappeared from the target; taking a new snapshot");
            // The segments may be gone too, and a snapshot cannot be restored without one that continues it.
            self.segment.set(None);
            self.replace_snapshot();
        }
        if let Some(known) = known {
            self.context.read_back.forget_deleted(chains, known);
        }
        let abandoned: Vec<&Chain> = timeline::abandoned(chains).collect();
        for chain in abandoned.iter().filter(|_| abandoned.len() as i64 > monitor.abandoned_chains.get()) {
            let (number, url) = (chain.number, shell::word(target.url()));
            let message = format_args!(
                "chain {number} is the last backup of a store that has been restored, emptied or replaced. If that \
                 was an accident, restore it with --chain {number}. It is kept until you run `kontiki backup remove \
                 --from {url} --chain {number}`"
            );
            monitor.log(Level::Warn, message);
        }
        monitor.abandoned_chains.set(abandoned.len() as i64);
        self.abandoned_revision
            .set(abandoned.iter().map(|chain| chain.highest_revision()).max().unwrap_or(0));
        let mut paths: Vec<String> =
            abandoned.iter().filter_map(|chain| chain.snapshots.last()).map(SnapshotName::path).collect();
        if let Some((chain, snapshot)) = current {
            paths.extend([snapshot.path(), chain.segments_after(snapshot.revision)[0].path()]);
        }
        paths
    }

    /// Returns when one of the objects at `paths` no longer exists. That is much cheaper to find out than a listing.
    async fn disappeared(&self, paths: &[String]) {
        loop {
            sleep(PROBE_INTERVAL).await;
            if join_all(paths.iter().map(|path| self.context.target.is_missing(path))).await.contains(&true) {
                return;
            }
        }
    }
}
