//! Structured logging in etcd's format that never blocks the caller.
//!
//! Each message is one line: a JSON object, or tab-separated text in console format. The keys are etcd's:
//! `level`, `ts`, `caller` and `msg`, followed by the fields. The calling thread formats the line and puts it
//! in a bounded queue. A dedicated thread writes it out, so a stalled terminal or disk cannot stall an event
//! loop. If the queue is full, the line is dropped, and the number of dropped lines is logged with the next
//! write. The writer thread does not delay output to fill a buffer.
//!
//! ```text
//!  caller ── render ──► queue (QUEUE_LINES_MAX) ──► writer thread ──► stderr, stdout, files
//!                          │ full: dropped += 1
//! ```
//!
//! The audit log has its own queue and thread, which clients share fairly; see [`Logger::with_audit`].
//!
//! On a terminal, and without any log flag, only warnings, errors and the messages of [`Logger::announce`]
//! are written, as plain text.
//!
//! Unlike etcd's logger (zap), this one does not sample repeated messages, since the queue already bounds the
//! output, and it writes no stack traces. There is no global logger: each component receives a [`Logger`].

mod audit;
mod escape;
mod event;
mod outputs;
mod private_keys;
mod rotation;

use std::backtrace::{Backtrace, BacktraceStatus};
use std::panic::Location;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::{Duration, Instant};

pub(crate) use audit::{AuditOutput, render_audit_line};
pub use escape::{printable, printable_document};
pub use event::{Event, Format, Level, Value, redact_secrets, redact_urls};
use outputs::Sink;
pub use outputs::{OpenError, Output};
pub use private_keys::has_private_key;
pub use rotation::Rotation;

/// Capacity of the queue. At a typical 300 bytes per line, a full queue takes about 1 MiB.
const QUEUE_LINES_MAX: usize = 4096;

/// Maximum total size of the lines in the queue.
const QUEUE_BYTES_MAX: usize = 32 << 20;

/// The writer combines queued lines into one write until the batch reaches this size.
const WRITE_BYTES_MAX: usize = 64 * 1024;

/// Maximum time that [`Logger::flush`] waits for a blocked output.
const FLUSH_WAIT: Duration = Duration::from_secs(5);
/// Delay before a flush tries again to add its marker to a full queue.
const FLUSH_RETRY: Duration = Duration::from_millis(1);

/// The logging configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Options {
    /// Messages below this level are discarded.
    pub level: Level,
    /// The format of each line.
    pub format: Format,
    /// The destinations. If the list is empty, all messages are discarded.
    pub outputs: Vec<Output>,
}

impl Options {
    /// Returns the settings for a person at a terminal: warnings and errors as plain text on standard error.
    pub fn for_terminal() -> Options {
        Options { level: Level::Warn, format: Format::Terminal, outputs: vec![Output::Stderr] }
    }
}

impl Default for Options {
    /// Returns the settings that etcd uses before it has parsed its flags: JSON on standard error, at level
    /// `info`.
    fn default() -> Options {
        Options { level: Level::Info, format: Format::Json, outputs: vec![Output::Stderr] }
    }
}

/// A handle for writing log messages. It is cheap to clone and can be used from any thread.
#[derive(Clone, Debug)]
pub struct Logger {
    level: Level,
    format: Format,
    name: Option<&'static str>,
    queue: SyncSender<Message>,
    counts: Arc<QueueCounts>,
    audit: Option<AuditOutput>,
}

/// The figures that the handles of a log share with its writer.
#[derive(Debug, Default)]
struct QueueCounts {
    queued_bytes: AtomicUsize,
    /// The number of lines that have been dropped since the log was opened.
    dropped: AtomicU64,
}

#[derive(Debug)]
enum Message {
    Line(Vec<u8>),
    /// A marker that the writer acknowledges once it has written everything queued before it.
    Flush(SyncSender<()>),
}

impl Logger {
    /// Opens the outputs and starts the writer thread. The thread exits when the last handle is dropped.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if a log file cannot be opened or the thread cannot be started.
    pub fn open(options: &Options) -> Result<Logger, OpenError> {
        let (log, writer) = Logger::with_writer(options, QUEUE_LINES_MAX)?;
        spawn_writer("log", move || writer.run()).map(|()| log)
    }

    fn with_writer(options: &Options, lines_max: usize) -> Result<(Logger, Writer), OpenError> {
        let sinks = options.outputs.iter().map(Sink::open).collect::<Result<Vec<_>, _>>()?;
        let ((queue, lines), counts) = (sync_channel(lines_max), Arc::default());
        let Options { level, format, .. } = *options;
        let writer = Writer { format, lines, sinks, counts: Arc::clone(&counts), reported: 0 };
        Ok((Logger { level, format, name: None, queue, counts, audit: None }, writer))
    }

    /// Opens an audit log at `output`, and attaches it to this log, so that every flush before an exit covers both.
    ///
    /// The audit log also counts the lines of failed writes as dropped, and reports its losses to this log.
    ///
    /// # Errors
    ///
    /// Returns [`OpenError`] if the file cannot be opened or the thread cannot be started.
    pub fn with_audit(self, output: &Output) -> Result<Logger, OpenError> {
        Ok(Logger { audit: Some(AuditOutput::open(output, self.clone())?), ..self })
    }

    /// Returns the log that [`Logger::with_audit`] has attached.
    pub(crate) fn audit(&self) -> Option<&AuditOutput> {
        self.audit.as_ref()
    }

    /// Returns a handle that adds etcd's `logger` key with the value `name`, for example `raft`.
    pub fn named(&self, name: &'static str) -> Logger {
        Logger { name: Some(name), ..self.clone() }
    }

    /// Returns whether messages of `level` are written.
    pub fn enabled(&self, level: Level) -> bool {
        level >= self.level
    }

    /// Logs at debug level. `fields` are `("key", &value)` pairs in output order.
    #[track_caller]
    pub fn debug(&self, msg: &str, fields: &[(&str, &dyn Value)]) {
        self.log(Level::Debug, msg, fields);
    }

    /// Logs at info level.
    #[track_caller]
    pub fn info(&self, msg: &str, fields: &[(&str, &dyn Value)]) {
        self.log(Level::Info, msg, fields);
    }

    /// Logs at info level, and shows the message on a terminal too.
    ///
    /// Use it for the messages of etcd that other programs wait for. Such a program may give the server a
    /// terminal, and would otherwise wait for ever.
    #[track_caller]
    pub fn announce(&self, msg: &str, fields: &[(&str, &dyn Value)]) {
        if self.enabled(Level::Info) || self.is_for_terminal() {
            self.push(Event {
                level: Level::Info,
                logger: self.name,
                caller: Location::caller(),
                msg,
                fields,
            });
        }
    }

    /// Logs at warn level.
    #[track_caller]
    pub fn warn(&self, msg: &str, fields: &[(&str, &dyn Value)]) {
        self.log(Level::Warn, msg, fields);
    }

    /// Logs at error level, for conditions that need an operator's attention.
    #[track_caller]
    pub fn error(&self, msg: &str, fields: &[(&str, &dyn Value)]) {
        self.log(Level::Error, msg, fields);
    }

    /// Logs an error whatever the log level is, flushes the log and exits the process with status 1.
    ///
    /// The level is not fatal, because start scripts such as Bitnami's delete the data after a fatal message.
    #[track_caller]
    pub fn exit(&self, msg: &str, fields: &[(&str, &dyn Value)]) -> ! {
        self.push(Event { level: Level::Error, logger: self.name, caller: Location::caller(), msg, fields });
        self.flush();
        std::process::exit(1)
    }

    /// Makes a panic on any thread log an error and abort the process. If the log does not accept the
    /// message in time, the panic is printed to standard error instead.
    pub fn report_panics(&self) {
        let (log, print) = (self.clone(), std::panic::take_hook());
        std::panic::set_hook(Box::new(move |panic| {
            let error = panic.payload_as_str().unwrap_or_default();
            let location = panic.location().map(ToString::to_string).unwrap_or_default();
            let thread = std::thread::current().name().unwrap_or_default().to_owned();
            let mut fields: Vec<(&str, &dyn Value)> =
                vec![("error", &error), ("location", &location), ("thread", &thread)];
            let backtrace = Backtrace::capture();
            let stacktrace = backtrace.to_string();
            if backtrace.status() == BacktraceStatus::Captured {
                fields.push(("stacktrace", &stacktrace));
            }
            // The first flush makes room in the queue.
            let is_logged = log.flush_within(FLUSH_WAIT) && {
                let msg = "the server panicked; start it again, and report this as a bug";
                log.push(Event {
                    level: Level::Error,
                    logger: log.name,
                    caller: Location::caller(),
                    msg,
                    fields: &fields,
                });
                log.flush_within(FLUSH_WAIT)
            };
            if !is_logged {
                print(panic);
            }
            std::process::abort();
        }));
    }

    /// Logs at `level`. The file and line of the call become the `caller` key.
    #[track_caller]
    pub fn log(&self, level: Level, msg: &str, fields: &[(&str, &dyn Value)]) {
        if self.enabled(level) {
            self.push(Event { level, logger: self.name, caller: Location::caller(), msg, fields });
        }
    }

    /// Returns whether the log is read by a person at a terminal. See [`Options::for_terminal`].
    pub fn is_for_terminal(&self) -> bool {
        self.format == Format::Terminal
    }

    /// Writes `text` and a newline if the log is for a terminal, and nothing otherwise.
    pub fn print_on_terminal(&self, text: &str) {
        if self.is_for_terminal() {
            self.push_line(format!("{}\n", redact_secrets(text)).into());
        }
    }

    fn push(&self, event: Event<'_>) {
        self.push_line(event.render(self.format, &jiff::Zoned::now()));
    }

    fn push_line(&self, line: Vec<u8>) {
        let len = line.len();
        let has_room = self.counts.queued_bytes.fetch_add(len, Ordering::Relaxed) + len <= QUEUE_BYTES_MAX;
        if !has_room || self.queue.try_send(Message::Line(line)).is_err() {
            self.counts.queued_bytes.fetch_sub(len, Ordering::Relaxed);
            self.counts.dropped.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Blocks until all earlier messages have been written, or for at most five seconds for each log.
    ///
    /// Call this only before the process exits. It must not be called from a running event loop.
    pub fn flush(&self) {
        self.flush_within(FLUSH_WAIT);
    }

    /// Returns whether all earlier messages were written within `timeout`.
    fn flush_within(&self, timeout: Duration) -> bool {
        if let Some(audit) = self.audit()
            && !audit.flush_within(timeout)
        {
            let msg = "the output of the audit log is blocked, so the lines in its queue are lost too";
            self.error(msg, &[("dropped-lines-total", &audit.unwritten_lines())]);
        }
        // Both steps have a deadline, so that a blocked output cannot prevent the process from exiting.
        let deadline = Instant::now() + timeout;
        let (done, wait) = sync_channel(1);
        let mut message = Message::Flush(done);
        while let Err(TrySendError::Full(rejected)) = self.queue.try_send(message) {
            if Instant::now() > deadline {
                return false;
            }
            message = rejected;
            std::thread::sleep(FLUSH_RETRY);
        }
        wait.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok()
    }
}

/// The receiving end of the queue, owned by the writer thread.
struct Writer {
    format: Format,
    lines: Receiver<Message>,
    sinks: Vec<Sink>,
    counts: Arc<QueueCounts>,
    /// The number of dropped lines that the outputs have been told of.
    reported: u64,
}

impl Writer {
    fn run(mut self) {
        let mut batch = Vec::with_capacity(WRITE_BYTES_MAX);
        while let Ok(first) = self.lines.recv() {
            let (mut next, mut flushes) = (Some(first), Vec::new());
            while let Some(message) = next {
                match message {
                    Message::Line(line) => batch.extend_from_slice(&line),
                    Message::Flush(done) => flushes.push(done),
                }
                let has_capacity = batch.len() < WRITE_BYTES_MAX;
                next = if has_capacity { self.lines.try_recv().ok() } else { None };
            }
            self.counts.queued_bytes.fetch_sub(batch.len(), Ordering::Relaxed);
            self.write(&batch);
            batch.clear();
            for done in flushes {
                let _ = done.send(());
            }
        }
    }

    /// Writes `batch`, and then the number of dropped lines that the outputs have not been told of.
    fn write(&mut self, batch: &[u8]) {
        self.write_to_sinks(batch);
        let dropped = self.counts.dropped.load(Ordering::Relaxed) - self.reported;
        if dropped > 0 {
            let msg = "log lines were dropped because the log output is too slow";
            let fields: &[(&str, &dyn Value)] = &[("dropped-lines", &dropped)];
            let event = Event { level: Level::Warn, logger: None, caller: Location::caller(), msg, fields };
            self.write_to_sinks(&event.render(self.format, &jiff::Zoned::now()));
            self.reported += dropped;
        }
    }

    /// Ignores errors, because the log has no other place to report them.
    fn write_to_sinks(&mut self, lines: &[u8]) {
        for sink in &mut self.sinks {
            _ = sink.write(&mut &*lines);
        }
    }
}

fn spawn_writer(name: &str, run: impl FnOnce() + Send + 'static) -> Result<(), OpenError> {
    std::thread::Builder::new().name(name.to_owned()).spawn(run).map(drop).map_err(OpenError::Thread)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A timeout that never expires in a test that works.
    const NO_TIMEOUT: Duration = Duration::from_secs(600);

    fn lines_of(path: &std::path::Path) -> Vec<serde_json::Value> {
        let text = std::fs::read_to_string(path).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    fn file_logger(level: Level) -> (Logger, tempfile::NamedTempFile) {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = vec![Output::File(file.path().to_owned())];
        (Logger::open(&Options { level, format: Format::Json, outputs }).unwrap(), file)
    }

    #[test]
    fn json_line_has_etcds_keys() {
        let (log, file) = file_logger(Level::Info);
        log.named("raft").info("closing etcd server", &[("name", &"a"), ("count", &3u64), ("on", &true)]);
        log.flush_within(NO_TIMEOUT);
        let line = &lines_of(file.path())[0];
        assert_eq!(line["level"], "info");
        assert_eq!(line["logger"], "raft");
        assert_eq!(line["msg"], "closing etcd server");
        assert_eq!((&line["name"], &line["count"], &line["on"]), (&"a".into(), &3.into(), &true.into()));
        let caller = line["caller"].as_str().unwrap();
        assert!(caller.starts_with("logging/mod.rs:"), "{caller}");
    }

    #[test]
    fn lines_below_the_level_are_not_written() {
        let (log, file) = file_logger(Level::Warn);
        log.debug("a", &[]);
        log.info("b", &[]);
        log.warn("c", &[]);
        log.error("d", &[]);
        log.flush_within(NO_TIMEOUT);
        let messages: Vec<_> = lines_of(file.path()).iter().map(|line| line["msg"].clone()).collect();
        assert_eq!(messages, ["c", "d"]);
    }

    #[test]
    fn full_queue_drops_lines_and_logs_their_count() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let outputs = vec![Output::File(file.path().to_owned())];
        let (log, writer) = Logger::with_writer(&Options { outputs, ..Options::default() }, 2).unwrap();
        for _ in 0..5 {
            log.info("line", &[]);
        }
        drop(log);
        writer.run();
        let lines = lines_of(file.path());
        assert_eq!(lines.len(), 3);
        assert_eq!(lines[2]["dropped-lines"], 3);
    }

    #[test]
    fn queue_of_long_lines_is_bounded_by_their_size() {
        let (log, _writer) = Logger::with_writer(&Options::default(), 10).unwrap();
        for len in [QUEUE_BYTES_MAX - 1, 2, 1, 1] {
            log.push_line(vec![0; len]);
        }
        assert_eq!(
            (log.counts.dropped.load(Ordering::Relaxed), log.counts.queued_bytes.load(Ordering::Relaxed)),
            (2, QUEUE_BYTES_MAX)
        );
    }

    #[test]
    fn lines_from_concurrent_threads_are_not_interleaved() {
        let (log, file) = file_logger(Level::Info);
        std::thread::scope(|scope| {
            for _ in 0..4 {
                let log = log.clone();
                scope.spawn(move || (0..200).for_each(|n| log.info("line", &[("n", &n)])));
            }
        });
        log.flush_within(NO_TIMEOUT);
        assert_eq!(lines_of(file.path()).len(), 800);
    }

    #[test]
    fn open_error_contains_the_path_of_the_log_file() {
        let outputs = vec![Output::File("/nonexistent/x.log".into())];
        let error = Logger::open(&Options { outputs, ..Options::default() }).unwrap_err().to_string();
        assert!(error.contains("/nonexistent/x.log"), "{error}");
    }
}
