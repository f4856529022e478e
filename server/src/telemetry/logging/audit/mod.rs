//! Queues and writes the lines of the audit log, so that no client can displace those of another.
//!
//! The event loops add lines to a [`LineQueue`], which decides whose lines are dropped if the output is slow. A
//! dedicated thread takes the whole queue at once, so it holds the lock only briefly, and the lines take at most twice
//! the queue's memory. [`FileShares`] then decides whether a line goes to the log or to its overflow file.
//!
//! Every lost line is counted in a metric, in a line of the audit log itself, and in an error in the server's log.

mod queue;
mod shares;

use std::panic::Location;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use service::audit::AuditRecord;

use super::event::{Event, Format, Level, Value};
use super::outputs::{OpenError, Output, Sink};
use super::rotation::{Rotation, with_suffix};
use super::{Logger, WRITE_BYTES_MAX, spawn_writer};
use queue::{Line, LineQueue, QUEUE_BYTES_MAX};
use shares::{FileShares, Place};

/// Minimum time between two errors about dropped lines. An idle writer also tries this often to write their number to
/// an output that has failed.
const LOSS_REPORT_INTERVAL: Duration = Duration::from_secs(5);

/// Formats one line of the audit log.
#[track_caller]
pub(crate) fn render_audit_line(level: Level, msg: &str, fields: &[(&str, &dyn Value)]) -> Vec<u8> {
    let event = Event { level, logger: Some("audit"), caller: Location::caller(), msg, fields };
    event.render(Format::Json, &jiff::Zoned::now())
}

/// A handle for writing to the audit log. It is cheap to clone and can be used from any thread.
#[derive(Clone, Debug)]
pub(crate) struct AuditOutput {
    shared: Arc<Shared>,
    /// Wakes the writer when the queue stops being empty, or asks it to confirm that it has written the queue.
    wakeups: Sender<Option<Sender<()>>>,
}

/// The state that the handles share with the writer. The counters are numbers of lines since the log was opened.
#[derive(Debug)]
struct Shared {
    queue: Mutex<LineQueue>,
    /// The lines that are queued or have been dropped.
    unwritten: AtomicU64,
    dropped: AtomicU64,
    overflow: AtomicU64,
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, LineQueue> {
        self.queue.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl AuditOutput {
    /// Opens `output` and starts the writer thread, which reports losses to `log` and exits with the last handle.
    pub(super) fn open(output: &Output, log: Logger) -> Result<AuditOutput, OpenError> {
        let (handle, writer) = AuditOutput::with_writer(output, log, QUEUE_BYTES_MAX)?;
        spawn_writer("audit-log", move || writer.run()).map(|()| handle)
    }

    fn with_writer(
        output: &Output,
        log: Logger,
        bytes_max: usize,
    ) -> Result<(AuditOutput, Writer), OpenError> {
        let [unwritten, dropped, overflow] = [0; 3].map(AtomicU64::new);
        let shared =
            Arc::new(Shared { queue: Mutex::new(LineQueue::new(bytes_max)), unwritten, dropped, overflow });
        let (sender, wakeups) = channel();
        let writer = Writer {
            shared: Arc::clone(&shared),
            wakeups,
            file: BufferedSink { sink: Sink::open(output)?, lines: Vec::new() },
            overflow: Overflow::of(output),
            unreported: 0,
            losses: LossReporter { log, error: None, reported: 0, next_report_at: Instant::now() },
        };
        Ok((AuditOutput { shared, wakeups: sender }, writer))
    }

    /// Queues `text`, which is the line of `record`. It never waits for the output.
    pub(crate) fn push(&self, record: &AuditRecord, text: Vec<u8>) {
        let text = text.into_boxed_slice();
        self.shared.unwritten.fetch_add(1, Ordering::Relaxed);
        let mut queue = self.shared.queue();
        let was_empty = queue.is_empty();
        self.shared.dropped.fetch_add(queue.push(record, text), Ordering::Relaxed);
        drop(queue);
        if was_empty {
            _ = self.wakeups.send(None);
        }
    }

    /// Returns the number of lines that have been dropped since the log was opened.
    pub(crate) fn dropped_lines(&self) -> u64 {
        self.shared.dropped.load(Ordering::Relaxed)
    }

    /// Returns the number of lines that have gone to the overflow file since the log was opened.
    pub(crate) fn overflow_lines(&self) -> u64 {
        self.shared.overflow.load(Ordering::Relaxed)
    }

    /// Returns the number of lines that would be lost if the process exited now.
    pub(super) fn unwritten_lines(&self) -> u64 {
        self.shared.unwritten.load(Ordering::Relaxed)
    }

    /// Returns whether all earlier lines were written or dropped within `timeout`.
    pub(super) fn flush_within(&self, timeout: Duration) -> bool {
        let (done, wait) = channel();
        self.wakeups.send(Some(done)).is_ok() && wait.recv_timeout(timeout).is_ok()
    }
}

/// An output, and the lines of calls that will be combined into its next write.
struct BufferedSink {
    sink: Sink,
    lines: Vec<u8>,
}

impl BufferedSink {
    /// Writes the lines, and returns the number of those that are lost.
    fn flush(&mut self, shared: &Shared, losses: &mut LossReporter) -> u64 {
        let count = |lines: &[u8]| lines.iter().filter(|byte| **byte == b'\n').count() as u64;
        let (mut unwritten, mut lost) = (&self.lines[..], 0);
        if !unwritten.is_empty()
            && let Err(error) = self.sink.write(&mut unwritten)
        {
            losses.error = Some(error);
            lost = count(unwritten);
        }
        shared.unwritten.fetch_sub(count(&self.lines) - lost, Ordering::Relaxed);
        shared.dropped.fetch_add(lost, Ordering::Relaxed);
        self.lines.clear();
        lost
    }
}

/// The file for the lines beyond the clients' shares.
struct Overflow {
    shares: FileShares,
    path: PathBuf,
    rotation: Rotation,
    /// The file is created with its first line.
    file: Option<BufferedSink>,
}

impl Overflow {
    /// Returns `None` if the member does not delete the lines of `output` to make room for others.
    fn of(output: &Output) -> Option<Overflow> {
        let Output::RotatedFile(path, rotation) = output else { return None };
        let kept_bytes = rotation.file_bytes_max.saturating_mul(rotation.backups_max?);
        path.is_file().then(|| Overflow {
            shares: FileShares::new(Instant::now(), kept_bytes),
            path: with_suffix(path, "overflow"),
            rotation: *rotation,
            file: None,
        })
    }

    /// Returns the file, or `None` if it cannot be opened.
    fn open(&mut self) -> Option<&mut BufferedSink> {
        if self.file.is_none() {
            let sink = Sink::open(&Output::RotatedFile(self.path.clone(), self.rotation)).ok()?;
            self.file = Some(BufferedSink { sink, lines: Vec::new() });
        }
        self.file.as_mut()
    }
}

/// The state of the writer thread.
struct Writer {
    shared: Arc<Shared>,
    wakeups: Receiver<Option<Sender<()>>>,
    file: BufferedSink,
    overflow: Option<Overflow>,
    /// The number of dropped lines that the audit log has not been told of because a write has failed.
    unreported: u64,
    losses: LossReporter,
}

impl Writer {
    fn run(mut self) {
        loop {
            let flush = match self.wakeups.recv_timeout(LOSS_REPORT_INTERVAL) {
                Err(RecvTimeoutError::Disconnected) => return,
                wakeup => wakeup.ok().flatten(),
            };
            let queue = self.shared.queue().take();
            self.write(Instant::now(), queue);
            self.losses.report(self.shared.dropped.load(Ordering::Relaxed), flush.is_some());
            if let Some(done) = flush {
                _ = done.send(());
            }
        }
    }

    /// Writes the lines of `queue`, and then the numbers of those that were dropped.
    fn write(&mut self, now: Instant, mut queue: LineQueue) {
        let mut buffered_bytes = 0;
        for line in queue.drain() {
            self.add(now, &line, &queue);
            buffered_bytes += line.text.len();
            if buffered_bytes >= WRITE_BYTES_MAX {
                self.flush();
                buffered_bytes = 0;
            }
        }
        self.flush();
        for (client, count) in queue.losses() {
            if !self.write_notice("dropped", &[("dropped-lines", &count), ("client", &queue.label(client))]) {
                self.unreported += count;
            }
        }
        let count = self.unreported;
        if count > 0 && self.write_notice("dropped", &[("dropped-lines", &count)]) {
            self.unreported = 0;
        }
    }

    /// Adds `line` to the buffer of the file in which it belongs.
    fn add(&mut self, now: Instant, line: &Line, queue: &LineQueue) {
        let Some(overflow) = self.overflow.as_mut().filter(|_| !line.is_admin_change) else {
            return self.file.lines.extend_from_slice(&line.text);
        };
        let place = overflow.shares.charge(now, line.client, line.text.len() as u64);
        // A directory that takes no new file does not allow rotation either, so the line then displaces no other.
        let Some(file) = (place != Place::Log).then(|| overflow.open()).flatten() else {
            return self.file.lines.extend_from_slice(&line.text);
        };
        file.lines.extend_from_slice(&line.text);
        self.shared.overflow.fetch_add(1, Ordering::Relaxed);
        if place != Place::Overflow {
            let (path, client) = (overflow.path.clone(), queue.label(line.client));
            let fields: [(&str, &dyn Value); 2] = [("file", &path), ("client", &client)];
            self.flush();
            self.write_notice("overflow", if place == Place::FirstOverflow { &fields } else { &fields[..1] });
        }
    }

    fn flush(&mut self) {
        let overflow = self.overflow.as_mut().and_then(|overflow| overflow.file.as_mut());
        for file in overflow.into_iter().chain([&mut self.file]) {
            self.unreported += file.flush(&self.shared, &mut self.losses);
        }
    }

    /// Writes a line about the log itself, and returns whether that has succeeded.
    fn write_notice(&mut self, msg: &str, fields: &[(&str, &dyn Value)]) -> bool {
        self.file.sink.write(&mut &render_audit_line(Level::Warn, msg, fields)[..]).is_ok()
    }
}

/// Tells the server's log about the lines that the audit log has dropped.
struct LossReporter {
    log: Logger,
    /// The latest error of the output since the previous report.
    error: Option<std::io::Error>,
    reported: u64,
    next_report_at: Instant,
}

impl LossReporter {
    /// Logs an error if `total` has grown, and either a report is due or the process is about to exit.
    fn report(&mut self, total: u64, is_exiting: bool) {
        if total > self.reported && (is_exiting || Instant::now() >= self.next_report_at) {
            let error = self
                .error
                .take()
                .map_or_else(|| "the output is too slow".to_owned(), |error| error.to_string());
            self.log.error(
                "lines of the audit log were dropped; check its output, or audit fewer prefixes",
                &[("dropped-lines", &(total - self.reported)), ("error", &error)],
            );
            self.reported = total;
            self.next_report_at = Instant::now() + LOSS_REPORT_INTERVAL;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use service::audit::ClientText;

    use super::super::Options;
    use super::*;

    /// Queues a line of about 200 bytes for each `(user, is_admin_change)`, and only then runs the writer. Returns the
    /// numbers of dropped and of overflow lines.
    fn write_all(dir: &Path, bytes_max: usize, file_bytes_max: u64, calls: &[(&str, bool)]) -> (u64, u64) {
        let rotation = Rotation {
            file_bytes_max,
            age_days_max: None,
            backups_max: Some(1),
            uses_local_time: false,
            is_compressed: false,
        };
        let log = Logger::open(&Options { outputs: Vec::new(), ..Options::default() }).unwrap();
        let output = Output::RotatedFile(dir.join("audit.log"), rotation);
        let (handle, writer) = AuditOutput::with_writer(&output, log, bytes_max).unwrap();
        for &(user, is_admin_change) in calls {
            let record =
                AuditRecord { user: Some(ClientText::new(user)), is_admin_change, ..Default::default() };
            handle.push(&record, render_audit_line(Level::Info, user, &[("padding", &"x".repeat(80))]));
        }
        let shared = Arc::clone(&handle.shared);
        drop(handle);
        writer.run();
        let dropped = shared.dropped.load(Ordering::Relaxed);
        assert_eq!(shared.unwritten.load(Ordering::Relaxed), dropped);
        (dropped, shared.overflow.load(Ordering::Relaxed))
    }

    fn lines_with(path: &Path, msg: &str) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(path).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str::<serde_json::Value>(line).unwrap());
        lines.filter(|line| line["msg"] == msg).collect()
    }

    #[test]
    fn full_queue_reports_which_client_has_lost_how_many_lines() {
        let dir = tempfile::tempdir().unwrap();
        let calls = [vec![("ann", false); 500], vec![("root", false); 5]].concat();
        let (dropped, _) = write_all(dir.path(), 10_000, 1 << 20, &calls);
        let [ann, root, notices] =
            ["ann", "root", "dropped"].map(|msg| lines_with(&dir.path().join("audit.log"), msg));
        assert_eq!((ann.len() as u64 + dropped, root.len(), notices.len()), (500, 5, 1));
        assert_eq!((&notices[0]["client"], &notices[0]["dropped-lines"]), (&"ann".into(), &dropped.into()));
    }

    #[test]
    fn flood_rotates_only_its_overflow_file_and_admin_changes_stay_in_the_log() {
        let dir = tempfile::tempdir().unwrap();
        let calls = [vec![("bob", false)], vec![("root", false); 1000], vec![("root", true), ("bob", false)]]
            .concat();
        let (dropped, overflow) = write_all(dir.path(), 1 << 20, 20_000, &calls);
        let [bob, root, notices] =
            ["bob", "root", "overflow"].map(|msg| lines_with(&dir.path().join("audit.log"), msg));
        assert_eq!((dropped, bob.len(), root.len() as u64 + overflow, notices.len()), (0, 2, 1001, 1));
        assert_eq!(notices[0]["client"], "root");
        assert!(!lines_with(Path::new(notices[0]["file"].as_str().unwrap()), "root").is_empty());
        assert_eq!(dir.path().read_dir().unwrap().count(), 3);
    }
}
