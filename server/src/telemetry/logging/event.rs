//! Formats one log message as JSON or as console text.
//!
//! The keys, their order, the timestamp and the abbreviated caller match etcd's zap configuration
//! (`logutil/zap.go`). Formatting cannot fail. Strings are truncated at [`TEXT_BYTES_MAX`], and private keys
//! and the user name and password of every URL in them are removed.

use std::borrow::Cow;
use std::fmt::{self, Write as _};
use std::panic::Location;
use std::path::{Path, PathBuf};
use std::time::Duration;

use net::gocompat::duration::GoDuration;
use net::gocompat::url::Url;

use super::escape::{printable, push_json_escaped};

/// Maximum length of the message and of each string field. Longer strings are truncated and end in `...`.
const TEXT_BYTES_MAX: usize = 16 * 1024;

/// The severity of a log message, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Detail for developers.
    Debug,
    /// Normal operation.
    Info,
    /// An unexpected condition that the server has handled.
    Warn,
    /// A condition that needs an operator's attention.
    Error,
    /// zap's level for recoverable internal errors. It is accepted as a threshold, but nothing is logged at
    /// it.
    Dpanic,
    /// zap's level for panics. It is accepted as a threshold, but nothing is logged at it.
    Panic,
    /// An error that makes the process exit.
    Fatal,
}

impl Level {
    /// Parses a level name as zap does: case is ignored, and the empty string means `info`. Returns `None`
    /// for an unknown name.
    pub fn parse(text: &str) -> Option<Level> {
        Some(match text.to_ascii_lowercase().as_str() {
            "debug" => Level::Debug,
            "info" | "" => Level::Info,
            "warn" | "warning" => Level::Warn,
            "error" => Level::Error,
            "dpanic" => Level::Dpanic,
            "panic" => Level::Panic,
            "fatal" => Level::Fatal,
            _ => return None,
        })
    }

    /// Returns the lower-case name that is used for the `level` key.
    pub fn name(self) -> &'static str {
        match self {
            Level::Debug => "debug",
            Level::Info => "info",
            Level::Warn => "warn",
            Level::Error => "error",
            Level::Dpanic => "dpanic",
            Level::Panic => "panic",
            Level::Fatal => "fatal",
        }
    }
}

/// The output format, selected with `--log-format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// One JSON object per line.
    Json,
    /// Tab-separated columns, followed by the fields as a JSON object.
    Console,
    /// Short text for a person at a terminal. It is chosen automatically, and has no name in `--log-format`.
    Terminal,
}

/// A log message that has not been formatted yet.
pub struct Event<'a> {
    /// The severity.
    pub level: Level,
    /// The value of the `logger` key, if the logger is named.
    pub logger: Option<&'static str>,
    /// The source location of the logging call.
    pub caller: &'static Location<'static>,
    /// The message text.
    pub msg: &'a str,
    /// Key-value pairs, in output order.
    pub fields: &'a [(&'a str, &'a dyn Value)],
}

impl Event<'_> {
    /// Returns the formatted line, including the trailing newline.
    pub fn render(&self, format: Format, now: &jiff::Zoned) -> Vec<u8> {
        let mut out = String::with_capacity(256);
        match format {
            Format::Json => self.render_json(&mut out, now),
            Format::Console => self.render_console(&mut out, now),
            Format::Terminal => self.render_terminal(&mut out, now),
        }
        out.push('\n');
        out.into_bytes()
    }

    fn render_json(&self, out: &mut String, now: &jiff::Zoned) {
        out.push_str("{\"level\":\"");
        out.push_str(self.level.name());
        out.push_str("\",\"ts\":\"");
        push_time(out, now);
        out.push('"');
        if let Some(logger) = self.logger {
            out.push_str(",\"logger\":");
            logger.write_json(out);
        }
        out.push_str(",\"caller\":\"");
        push_caller(out, self.caller);
        out.push_str("\",\"msg\":");
        self.msg.write_json(out);
        for (key, value) in self.fields {
            out.push(',');
            key.write_json(out);
            out.push(':');
            value.write_json(out);
        }
        out.push('}');
    }

    /// Writes the time of day, the level and the message. The fields of an informational message follow on
    /// the same line, and those of a warning or an error each on an indented line.
    fn render_terminal(&self, out: &mut String, now: &jiff::Zoned) {
        let level = match self.level {
            Level::Warn => "warning",
            Level::Fatal => "error",
            level => level.name(),
        };
        let _ = write!(out, "{} {level}: ", now.strftime("%H:%M:%S"));
        out.push_str(&printable(truncate(&redact_secrets(self.msg)).as_bytes()));
        for (key, value) in self.fields {
            let mut json = String::new();
            value.write_json(&mut json);
            let _ = match self.level {
                Level::Info => write!(out, "  {key}="),
                _ => write!(out, "\n    {key}: "),
            };
            let text = serde_json::from_str::<String>(&json).unwrap_or(json);
            // Further lines are indented, so that they cannot appear to be messages of their own.
            for (at, line) in text.lines().enumerate() {
                out.push_str(if at == 0 { "" } else { "\n      " });
                out.push_str(&printable(line.as_bytes()));
            }
        }
    }

    fn render_console(&self, out: &mut String, now: &jiff::Zoned) {
        push_time(out, now);
        out.push('\t');
        out.push_str(self.level.name());
        out.push('\t');
        if let Some(logger) = self.logger {
            out.push_str(logger);
            out.push('\t');
        }
        push_caller(out, self.caller);
        out.push('\t');
        // Newlines are escaped so that a message cannot appear to be several log lines.
        out.push_str(&printable(truncate(&redact_secrets(self.msg)).as_bytes()));
        if self.fields.is_empty() {
            return;
        }
        out.push('\t');
        for (at, (key, value)) in self.fields.iter().enumerate() {
            out.push_str(if at == 0 { "{" } else { ", " });
            key.write_json(out);
            out.push_str(": ");
            value.write_json(out);
        }
        out.push('}');
    }
}

/// Appends a timestamp such as `2026-01-02T03:04:05.000006Z`. Outside UTC, `+hhmm` replaces the `Z`.
fn push_time(out: &mut String, now: &jiff::Zoned) {
    let _ = write!(out, "{}", now.strftime("%Y-%m-%dT%H:%M:%S%.6f"));
    match now.offset().seconds() {
        0 => out.push('Z'),
        _ => drop(write!(out, "{}", now.strftime("%z"))),
    }
}

/// Appends the folder, file and line, such as `threads/replica.rs:12`, in the way that zap writes the package
/// and file. A folder named `src` is skipped in favour of the crate's folder.
fn push_caller(out: &mut String, caller: &Location<'_>) {
    let mut parts = caller.file().rsplit('/').filter(|part| *part != "src");
    let file = parts.next().unwrap_or("");
    let folder = parts.next();
    let _ = match folder {
        Some(folder) => write!(out, "{folder}/{file}:{}", caller.line()),
        None => write!(out, "{file}:{}", caller.line()),
    };
}

/// Replaces the private keys and the credentials of URLs in the message `text`.
pub fn redact_secrets(text: &str) -> Cow<'_, str> {
    match super::private_keys::redact(text) {
        Cow::Borrowed(text) => redact_urls(text),
        Cow::Owned(text) => redact_urls(&text).into_owned().into(),
    }
}

/// Replaces the user name and password of each URL in `text`. Member URLs appear in many messages, so this is
/// done here and not by each caller.
pub fn redact_urls(text: &str) -> Cow<'_, str> {
    if !text.contains('@') {
        return text.into();
    }
    let mut parts = text.split("://");
    let mut out = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let authority = part.split(['/', '?', '#', ',', '"', ' ']).next().unwrap_or_default();
        out.push_str("://");
        match authority.rfind('@') {
            Some(at) => out.extend(["[redacted]", &part[at..]]),
            None => out.push_str(part),
        }
    }
    out.into()
}

fn truncate(text: &str) -> Cow<'_, str> {
    if text.len() <= TEXT_BYTES_MAX {
        return text.into();
    }
    format!("{}...", &text[..text.floor_char_boundary(TEXT_BYTES_MAX)]).into()
}

/// A type that can be the value of a log field.
pub trait Value {
    /// Appends the value to `out` as JSON.
    fn write_json(&self, out: &mut String);
}

impl Value for str {
    fn write_json(&self, out: &mut String) {
        out.push('"');
        for c in truncate(&redact_secrets(self)).chars() {
            match c {
                '"' => out.push_str("\\\""),
                '\\' => out.push_str("\\\\"),
                '\n' => out.push_str("\\n"),
                '\r' => out.push_str("\\r"),
                '\t' => out.push_str("\\t"),
                c => push_json_escaped(out, c),
            }
        }
        out.push('"');
    }
}

impl Value for bool {
    fn write_json(&self, out: &mut String) {
        out.push_str(if *self { "true" } else { "false" });
    }
}

impl Value for f64 {
    /// JSON cannot represent infinity or NaN, so they are written as strings, as zap does.
    fn write_json(&self, out: &mut String) {
        let _ = if self.is_finite() { write!(out, "{self}") } else { write!(out, "\"{self}\"") };
    }
}

macro_rules! plain_number {
    ($($number:ty)*) => {$(
        impl Value for $number {
            fn write_json(&self, out: &mut String) {
                let _ = write!(out, "{self}");
            }
        }
    )*};
}
plain_number!(i32 i64 isize u8 u16 u32 u64 usize);

macro_rules! as_text {
    ($($kind:ty: $text:expr;)*) => {$(
        impl Value for $kind {
            fn write_json(&self, out: &mut String) {
                let text: fn(&$kind) -> String = $text;
                text(self).as_str().write_json(out);
            }
        }
    )*};
}
as_text! {
    Path: |path| path.display().to_string();
    PathBuf: |path| path.display().to_string();
    Duration: |span| GoDuration::from(*span).to_string();
    GoDuration: GoDuration::to_string;
    Url: Url::to_string;
    std::io::Error: std::io::Error::to_string;
    fmt::Arguments<'_>: |text| text.to_string();
}

impl Value for String {
    fn write_json(&self, out: &mut String) {
        self.as_str().write_json(out);
    }
}

impl<V: Value + ?Sized> Value for &V {
    fn write_json(&self, out: &mut String) {
        (**self).write_json(out);
    }
}

impl<V: Value> Value for [V] {
    fn write_json(&self, out: &mut String) {
        for (at, value) in self.iter().enumerate() {
            out.push(if at == 0 { '[' } else { ',' });
            value.write_json(out);
        }
        out.push_str(if self.is_empty() { "[]" } else { "]" });
    }
}

impl<V: Value> Value for Vec<V> {
    fn write_json(&self, out: &mut String) {
        self.as_slice().write_json(out);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn render(format: Format, zone: &str, msg: &str, fields: &[(&str, &dyn Value)]) -> String {
        let now: jiff::Zoned = format!("2026-11-24T22:07:58.019050{zone}").parse().unwrap();
        let event = Event { level: Level::Warn, logger: None, caller: Location::caller(), msg, fields };
        let line = String::from_utf8(event.render(format, &now)).unwrap();
        // Replace the line number, which changes whenever this file is edited.
        let Some(colon) = line.find("event.rs:").map(|at| at + "event.rs:".len()) else { return line };
        let digits = line[colon..].find(|c: char| !c.is_ascii_digit()).unwrap();
        format!("{}N{}", &line[..colon], &line[colon + digits..])
    }

    #[test]
    fn json_format_escapes_strings_and_keeps_field_order() {
        let head =
            r#"{"level":"warn","ts":"2026-11-24T22:07:58.019050Z","caller":"logging/event.rs:N","msg":"#;
        let check = |msg: &str, fields: &[(&str, &dyn Value)], rest: &str| {
            assert_eq!(render(Format::Json, "Z[UTC]", msg, fields), format!("{head}{rest}\n"));
        };
        check("hello", &[], r#""hello"}"#);
        check("a\"b\\c\n\u{1}", &[], r#""a\"b\\c\n\u0001"}"#);
        check(
            "m",
            &[("list", &vec!["a".to_owned()]), ("none", &Vec::<String>::new())],
            r#""m","list":["a"],"none":[]}"#,
        );
        check("m", &[("took", &Duration::from_millis(1500)), ("n", &-3i64)], r#""m","took":"1.5s","n":-3}"#);
        check(
            "m",
            &[("path", &Path::new("/x")), ("f", &0.5f64), ("i", &f64::INFINITY)],
            r#""m","path":"/x","f":0.5,"i":"inf"}"#,
        );
        check("m", &[("error", &format_args!("no {}", 1))], r#""m","error":"no 1"}"#);
    }

    #[test]
    fn private_keys_are_never_written() {
        let text = "cannot read -----BEGIN PRIVATE KEY-----\nQQQQ\n-----END PRIVATE KEY-----: no such file";
        for format in [Format::Json, Format::Console, Format::Terminal] {
            let line = render(format, "Z[UTC]", text, &[("error", &text)]);
            assert_eq!(line.matches("cannot read [redacted key]: no such file").count(), 2, "{line}");
        }
    }

    #[test]
    fn credentials_in_urls_are_never_written() {
        let cluster = "a=http://u:hunter2@a:1,b@c=http://b:1/@,d=https://u:x@hunter2@d:1";
        let expected = "a=http://[redacted]@a:1,b@c=http://b:1/@,d=https://[redacted]@d:1";
        for format in [Format::Json, Format::Console, Format::Terminal] {
            let line = render(format, "Z[UTC]", cluster, &[("initial-cluster", &cluster)]);
            assert_eq!(line.matches(expected).count(), 2, "{line}");
        }
    }

    #[test]
    fn no_format_writes_controls_or_invisible_characters() {
        let text = "a\r\x1b\u{9b}\u{202e}\u{e0041}b";
        for format in [Format::Json, Format::Console, Format::Terminal] {
            let line = render(format, "Z[UTC]", text, &[("user", &text), ("list", &vec![text.to_owned()])]);
            assert!(line.bytes().all(|byte| matches!(byte, b' '..=b'~' | b'\n' | b'\t')), "{line:?}");
        }
    }

    #[test]
    fn time_zone_is_written_as_an_offset_without_a_colon() {
        let line = render(Format::Json, "+02:00[Europe/Helsinki]", "m", &[]);
        assert!(line.contains("22:07:58.019050+0200\""), "{line}");
    }

    #[test]
    fn console_format_uses_tabs_and_escapes_newlines() {
        assert_eq!(
            render(Format::Console, "Z[UTC]", "hello\nworld", &[("a", &"b"), ("n", &1u64)]),
            "2026-11-24T22:07:58.019050Z\twarn\tlogging/event.rs:N\thello\\nworld\t{\"a\": \"b\", \"n\": 1}\n"
        );
    }

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        let text = "\u{e9}".repeat(TEXT_BYTES_MAX);
        let line = render(Format::Json, "Z[UTC]", &text, &[]);
        assert!(line.len() < TEXT_BYTES_MAX + 200, "{}", line.len());
        assert!(line.ends_with("...\"}\n"));
    }

    #[test]
    fn level_names_are_parsed_like_zap() {
        for (text, level) in [
            ("debug", Some(Level::Debug)),
            ("INFO", Some(Level::Info)),
            ("", Some(Level::Info)),
            ("Warn", Some(Level::Warn)),
            ("dpanic", Some(Level::Dpanic)),
            ("warning", Some(Level::Warn)),
            ("nope", None),
        ] {
            assert_eq!(Level::parse(text), level);
        }
    }

    #[test]
    fn terminal_format_is_plain_text_without_control_characters() {
        let text =
            render(Format::Terminal, "Z[UTC]", "a\x1bb", &[("error", &"\"c\"\u{9b}\nd"), ("n", &1u64)]);
        assert!(text.ends_with(": a\\u{1b}b\n    error: \"c\"\\u{9b}\n      d\n    n: 1\n"), "{text}");
    }
}
