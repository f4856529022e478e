//! Log destinations: standard error, standard output and files.
//!
//! Only the writer thread writes to them. If a write fails, the messages are lost and the process continues.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use super::rotation::{RotatingFile, Rotation};

/// One destination from `--log-outputs`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Output {
    /// Standard error. `systemd/journal` also maps to this, because the journal captures standard error.
    Stderr,
    /// Standard output.
    Stdout,
    /// A file, opened for appending and created if it does not exist.
    File(PathBuf),
    /// A file that is rotated by size (`--enable-log-rotation`).
    RotatedFile(PathBuf, Rotation),
}

/// An opened [`Output`].
pub(super) enum Sink {
    Stderr,
    Stdout,
    File(File),
    RotatedFile(RotatingFile),
}

impl Sink {
    pub(super) fn open(output: &Output) -> Result<Sink, OpenError> {
        Ok(match output {
            Output::Stderr => Sink::Stderr,
            Output::Stdout => Sink::Stdout,
            Output::File(path) => {
                let file = OpenOptions::new().append(true).create(true).open(path);
                Sink::File(file.map_err(|error| OpenError::File(path.clone(), error))?)
            }
            Output::RotatedFile(path, rotation) => Sink::RotatedFile(
                RotatingFile::open(path, *rotation).map_err(|error| OpenError::File(path.clone(), error))?,
            ),
        })
    }

    /// Writes complete lines and flushes them. After an error, `lines` holds those that may be missing.
    pub(super) fn write(&mut self, lines: &mut &[u8]) -> io::Result<()> {
        match self {
            Sink::Stderr => write_and_flush(&mut io::stderr(), lines),
            Sink::Stdout => write_and_flush(&mut io::stdout(), lines),
            Sink::File(file) => write_and_flush(file, lines),
            Sink::RotatedFile(file) => file.write(jiff::Timestamp::now(), lines),
        }
    }
}

/// The reason why a logger cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The log file at this path cannot be opened. The text is etcd's.
    #[error("{}", open_error(.0, .1))]
    File(PathBuf, io::Error),
    /// The writer thread cannot be started.
    #[error("cannot start the log thread: {0}")]
    Thread(io::Error),
}

/// Returns etcd's message for a log file that cannot be opened.
fn open_error(path: &Path, error: &io::Error) -> String {
    let name = path.display().to_string();
    format!("open sink {name:?}: open {name}: {}", net::gocompat::os_error::message(error))
}

fn write_and_flush(to: &mut impl Write, lines: &[u8]) -> io::Result<()> {
    to.write_all(lines)?;
    to.flush()
}
