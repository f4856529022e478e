//! The output conventions that all commands share: formats, tables, sizes and progress.
//!
//! Results go to standard output. Progress and errors go to standard error.
//!
//! Text from a server or a file may hold characters that control a terminal. A command passes each such field
//! through [`printable`], which also keeps it on one line. The functions that print escape whatever is left.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use comfy_table::{CellAlignment, Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use server::telemetry::logging::{printable_document, redact_secrets};

pub(crate) use server::telemetry::logging::printable;

/// The time between two lines of progress when standard error is not a terminal.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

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

/// Formats a table without borders. The columns whose indexes are in `numeric` are aligned to the right.
pub(crate) fn table(
    header: &[&str],
    numeric: &[usize],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(header).add_rows(rows);
    for (index, column) in table.column_iter_mut().enumerate() {
        column.set_padding((0, 2));
        if numeric.contains(&index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.trim_fmt()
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
    fn numeric_columns_are_aligned_to_the_right() {
        let rows = [vec!["a/".into(), size(1536)], vec!["longer/".into(), size(7)]];
        assert_eq!(
            table(&["PREFIX", "SIZE"], &[1], rows),
            "PREFIX      SIZE\na/       1.5 KiB\nlonger/      7 B"
        );
    }
}
