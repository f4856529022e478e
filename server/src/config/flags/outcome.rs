//! Output that is produced before the logger is open: text for the terminal, deferred log messages, and
//! startup errors.

use std::io::{self, Write};
use std::process::ExitCode;

use crate::telemetry::logging::{Level, Logger, Value, redact_secrets};

/// Text to print, after which the process exits without starting a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EarlyExit {
    /// The text for standard output.
    pub stdout: String,
    /// The text for standard error.
    pub stderr: String,
    /// The exit status.
    pub code: u8,
}

impl EarlyExit {
    /// Prints both texts and returns the exit status for `main` to return. Write errors, such as a closed
    /// pipe, are ignored. An error may quote a flag's value, so secrets are removed from it.
    pub fn print(&self) -> ExitCode {
        let _ = io::stdout().write_all(self.stdout.as_bytes());
        let _ = io::stderr().write_all(redact_secrets(&self.stderr).as_bytes());
        ExitCode::from(self.code)
    }
}

/// A log message that is kept until the logger is open.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredLog {
    /// The log level.
    pub level: Level,
    /// The message text.
    pub msg: String,
    /// The structured fields, as `(key, value)` pairs.
    pub fields: Vec<(&'static str, LogField)>,
    /// Whether the message is left out on a terminal. See [`DeferredLog::routine`].
    is_routine: bool,
}

/// The value of a field of a [`DeferredLog`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogField {
    /// A string.
    Text(String),
    /// A list of strings.
    List(Vec<String>),
}

impl From<&str> for LogField {
    fn from(text: &str) -> LogField {
        LogField::Text(text.to_owned())
    }
}

impl From<String> for LogField {
    fn from(text: String) -> LogField {
        LogField::Text(text)
    }
}

impl From<Vec<String>> for LogField {
    fn from(texts: Vec<String>) -> LogField {
        LogField::List(texts)
    }
}

impl Value for LogField {
    fn write_json(&self, out: &mut String) {
        match self {
            LogField::Text(text) => text.write_json(out),
            LogField::List(texts) => texts.write_json(out),
        }
    }
}

impl DeferredLog {
    /// Creates a message without fields.
    pub fn new(level: Level, msg: impl Into<String>) -> DeferredLog {
        DeferredLog { level, msg: msg.into(), fields: Vec::new(), is_routine: false }
    }

    /// Marks one of etcd's warnings that remarks on a harmless default or repeats another message. It is logged as
    /// usual, but is not shown to a person at a terminal.
    pub fn routine(self) -> DeferredLog {
        DeferredLog { is_routine: true, ..self }
    }

    /// Appends a field to the message.
    pub fn with(mut self, key: &'static str, value: impl Into<LogField>) -> DeferredLog {
        self.fields.push((key, value.into()));
        self
    }

    /// Writes the message to `log`.
    #[track_caller]
    pub fn log(&self, log: &Logger) {
        if self.is_routine && log.is_for_terminal() {
            return;
        }
        let fields: Vec<(&str, &dyn Value)> =
            self.fields.iter().map(|(k, v)| (*k, v as &dyn Value)).collect();
        log.log(self.level, &self.msg, &fields);
    }
}

/// An error that stops startup, in the form of the log messages that report it.
///
/// The process logs all the messages and exits with status 1.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartupError {
    /// The messages that were collected before the error.
    pub deferred_logs: Vec<DeferredLog>,
    /// The message that reports the error. It is logged last.
    pub error_log: DeferredLog,
}

impl StartupError {
    /// Creates the error for an invalid flag value or combination of values. It is logged as
    /// `failed to verify flags`, as in etcd.
    pub fn verify(deferred_logs: Vec<DeferredLog>, error: impl Into<LogField>) -> StartupError {
        StartupError {
            deferred_logs,
            error_log: DeferredLog::new(Level::Warn, "failed to verify flags").with("error", error),
        }
    }

    /// Creates the error for a valid configuration with which etcd cannot start either. As in etcd, it is
    /// logged as `discovery failed`, whatever the cause.
    pub fn start(deferred_logs: Vec<DeferredLog>, error: impl Into<LogField>) -> StartupError {
        StartupError {
            deferred_logs,
            error_log: DeferredLog::new(Level::Fatal, "discovery failed").with("error", error),
        }
    }

    /// Creates a startup error whose text is not etcd's. It is logged as `failed to start`.
    pub fn own(error: impl Into<LogField>) -> StartupError {
        let error_log = DeferredLog::new(Level::Fatal, "failed to start").with("error", error);
        StartupError { deferred_logs: Vec::new(), error_log }
    }

    /// Lowers the level of the last message from fatal to error.
    ///
    /// Start scripts, such as that of Bitnami's image, delete the data directory after a fatal message. Use
    /// this for a refusal of a member that may have data.
    pub fn without_fatal_level(mut self) -> StartupError {
        self.error_log.level = self.error_log.level.min(Level::Error);
        self
    }

    /// Returns the `error` field of the last message, or an empty string if there is none.
    pub fn error(&self) -> &str {
        match self.error_log.fields.iter().find(|(key, _)| *key == "error") {
            Some((_, LogField::Text(text))) => text.as_str(),
            _ => "",
        }
    }

    /// Returns the cause for a person: the `error` field, or else the last message with its other fields.
    pub fn cause(&self) -> String {
        if !self.error().is_empty() {
            return self.error().to_owned();
        }
        let values = self.error_log.fields.iter().map(|(_, value)| match value {
            LogField::Text(text) => text.clone(),
            LogField::List(texts) => texts.join(", "),
        });
        [self.error_log.msg.clone()].into_iter().chain(values).collect::<Vec<_>>().join(": ")
    }

    /// Logs all the messages. The caller then flushes the log and exits with status 1.
    pub fn log(&self, log: &Logger) {
        self.deferred_logs.iter().for_each(|entry| entry.log(log));
        if !log.is_for_terminal() {
            return self.error_log.log(log);
        }
        // A person needs the cause first. etcd's message, such as `discovery failed` for a port in use,
        // follows for programs that wait for it.
        let DeferredLog { msg, fields, .. } = &self.error_log;
        let summary = match self.error() {
            "" => DeferredLog {
                fields: fields.clone(),
                ..DeferredLog::new(Level::Error, format!("cannot start: {msg}"))
            },
            error => {
                DeferredLog::new(Level::Error, format!("cannot start: {error}")).with("msg", msg.as_str())
            }
        };
        summary.log(log);
    }
}
