//! The output conventions that all commands share: formats, tables, sizes and progress.
//!
//! Results go to standard output. Progress and errors go to standard error.
//!
//! Text from a server or a file may hold characters that control a terminal. A command passes each such field
//! through [`printable`], which also keeps it on one line. The functions that print escape whatever is left.

use std::io::{self, IsTerminal, Write};
use std::iter;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use server::telemetry::logging::{printable_document, redact_secrets};
use unicode_width::UnicodeWidthStr;

pub(crate) use server::telemetry::logging::printable;

/// The time between two lines of progress when standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The number of spaces between two columns of a table.
const COLUMN_GAP: usize = 2;

#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct OutputArgs {
    /// Output format
    #[arg(short = 'w', long = "write-out", env = "ETCDCTL_WRITE_OUT", hide_env_values = true)]
    #[arg(value_name = "FORMAT", default_value = "table", help_heading = None)]
    pub(crate) format: Format,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    #[value(alias = "simple")]
    Table,
    Json,
}

/// Writes `text` and a newline to standard output. Unlike `println!`, it returns an error if the reader has gone.
pub(crate) fn print_line(text: impl std::fmt::Display) -> io::Result<()> {
    writeln!(io::stdout().lock(), "{}", printable_document(&text.to_string()))
}

/// Prints a line to standard error, without private keys or the credentials of URLs. Unlike `eprintln!`, it does not
/// panic if the reader has gone, which would stop a command in the middle of its work.
pub(crate) fn note(line: impl std::fmt::Display) {
    let _ = writeln!(io::stderr(), "{}", printable_document(&redact_secrets(&line.to_string())));
}

/// Prints the report of a command whose exit status does not depend on it alone. Returns what [`is_delivered`] does.
pub(crate) fn print_report(text: impl std::fmt::Display) -> bool {
    let text = printable_document(&text.to_string());
    is_delivered(write!(io::stdout().lock(), "{text}"))
}

/// Flushes standard output after a write that had the result `written`. Returns false, and says why, if the text has
/// been lost for another reason than that its reader has gone.
pub(crate) fn is_delivered(written: io::Result<()>) -> bool {
    let result = written.and_then(|()| io::stdout().flush());
    let error = result.err().filter(|error| error.kind() != io::ErrorKind::BrokenPipe);
    error.inspect(|error| note(format_args!("error: cannot write the output: {error}"))).is_none()
}

/// Formats a table without borders. The columns whose indexes are in `numeric` are aligned to the right. Each cell must
/// be one line.
pub(crate) fn table(
    header: &[&str],
    numeric: &[usize],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let header = header.iter().map(|&title| title.to_owned()).collect();
    let rows: Vec<Vec<String>> = iter::once(header).chain(rows).collect();
    let mut widths = vec![0; rows.iter().map(Vec::len).max().unwrap_or(0)];
    for (column, cell) in rows.iter().flat_map(|row| row.iter().enumerate()) {
        widths[column] = widths[column].max(cell.width());
    }
    let mut text = String::new();
    for row in &rows {
        let start = text.len();
        for (column, cell) in row.iter().enumerate() {
            let padding = widths[column] - cell.width();
            let before = if numeric.contains(&column) { padding } else { 0 };
            text.extend(iter::repeat_n(' ', before));
            text.push_str(cell);
            text.extend(iter::repeat_n(' ', padding - before + COLUMN_GAP));
        }
        text.truncate(start + text[start..].trim_end().len());
        text.push('\n');
    }
    text.pop();
    text
}

/// Formats a number of bytes with a binary unit, such as `1.5 MiB`.
pub(crate) fn size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Formats a count with a noun whose plural ends in `s`, such as `1 key` or `2 keys`.
pub(crate) fn counted(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Shows the progress of a long operation: as a bar on a terminal, and otherwise as an occasional line.
pub(crate) struct Progress {
    label: String,
    bar: ProgressBar,
    reported_at: Instant,
}

impl Progress {
    /// Starts a display with a label such as `Downloading the snapshot`.
    pub(crate) fn new(label: impl Into<String>) -> Progress {
        let label = label.into();
        let style = ProgressStyle::with_template("{msg} {wide_bar} {percent}%, {eta} left");
        let bar = ProgressBar::no_length().with_message(label.clone());
        Progress {
            label,
            bar: bar.with_style(style.expect("the template is valid")),
            reported_at: Instant::now(),
        }
    }

    /// Replaces the label.
    pub(crate) fn set_label(&mut self, label: String) {
        self.bar.set_message(label.clone());
        self.label = label;
    }

    /// Hides the bar while `print` writes to the terminal.
    pub(crate) fn suspend(&self, print: impl FnOnce()) {
        self.bar.suspend(print);
    }

    /// Reports that `done` of `total` units of work are complete.
    pub(crate) fn update(&mut self, done: u64, total: u64) {
        self.bar.set_length(total);
        self.bar.set_position(done);
        if self.reported_at.elapsed() >= PROGRESS_LINE_INTERVAL && !io::stderr().is_terminal() {
            note(format_args!("{}: {:.0}%", self.label, 100.0 * done as f64 / total.max(1) as f64));
            self.reported_at = Instant::now();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_by_the_width_on_a_terminal_and_lines_have_no_trailing_spaces() {
        let rows = [vec!["日本語".into(), "1".into()], vec!["e\u{301}".into(), "2".into()], vec!["x".into()]];
        assert_eq!(table(&["KEY", "VALUE"], &[], rows), "KEY     VALUE\n日本語  1\ne\u{301}       2\nx");
    }

    #[test]
    fn numeric_columns_are_aligned_to_the_right() {
        let rows = [vec!["a/".into(), size(1536)], vec!["longer/".into(), size(7)]];
        assert_eq!(
            table(&["PREFIX", "SIZE"], &[1], rows),
            "PREFIX      SIZE\na/       1.5 KiB\nlonger/      7 B"
        );
    }
}
