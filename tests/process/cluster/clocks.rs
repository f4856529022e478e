//! Gives members drifting or jumping clocks by preloading libfaketime.

use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::{Context, Result};

/// The paths at which Linux distributions install libfaketime.
const LIBRARIES: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// Builds launcher commands that start a member with a wrong clock.
#[derive(Debug)]
pub(super) struct Clocks {
    library: &'static str,
    /// The file from which libfaketime reads the offset of the wall clock.
    file: PathBuf,
}

impl Clocks {
    /// Locates libfaketime. The offset file is created in `dir`.
    pub(super) fn find(dir: &Path) -> Result<Clocks> {
        let library = LIBRARIES.into_iter().find(|library| Path::new(library).exists());
        let library = library
            .context("libfaketime is missing. Install it, on Debian with `apt install libfaketime`")?;
        Ok(Clocks { library, file: dir.join("date") })
    }

    /// Returns a launcher under which all clocks run at `rate` times the real speed.
    pub(super) fn drifting(&self, rate: f64) -> Vec<String> {
        self.launcher([format!("FAKETIME=+0 x{rate}")])
    }

    /// Returns a launcher under which the wall clock follows [`Clocks::jump`]. The monotonic clock is
    /// unaffected, as when NTP steps the time.
    pub(super) fn jumping(&self) -> Vec<String> {
        let file = format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display());
        self.launcher([file, "FAKETIME_NO_CACHE=1".to_owned(), "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned()])
    }

    /// Sets the wall clock to `hours` ahead of the real time, or behind it if `hours` is negative.
    pub(super) fn jump(&self, hours: i32) -> io::Result<()> {
        // Replace the file atomically, so that a member never reads a partial offset.
        let next = self.file.with_extension("next");
        fs::write(&next, format!("{hours:+}h\n"))?;
        fs::rename(next, &self.file)
    }

    fn launcher(&self, variables: impl IntoIterator<Item = String>) -> Vec<String> {
        ["env".to_owned(), format!("LD_PRELOAD={}", self.library)].into_iter().chain(variables).collect()
    }
}
