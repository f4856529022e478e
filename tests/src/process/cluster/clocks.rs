//! Clocks that are wrong, each member's in its own way. libfaketime stands between a process and the kernel's.

use std::path::{Path, PathBuf};
use std::{fs, io};

/// Where distributions put it.
const LIBRARIES: [&str; 4] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

/// What makes clocks wrong.
#[derive(Debug)]
pub struct Clocks {
    library: &'static str,
    /// Says how far the date is off.
    file: PathBuf,
}

impl Clocks {
    /// With a file in `dir`; none if libfaketime is not installed.
    pub fn find(dir: &Path) -> Option<Clocks> {
        let library = LIBRARIES.into_iter().find(|library| Path::new(library).exists())?;
        Some(Clocks { library, file: dir.join("date") })
    }

    /// A launcher under which all clocks go `rate` times as fast.
    pub fn drifting(&self, rate: f64) -> Vec<String> {
        self.launcher([format!("FAKETIME=+0 x{rate}")])
    }

    /// A launcher under which the date follows [`Clocks::jump`]. Time since the boot does not, as when NTP steps a clock.
    pub fn jumping(&self) -> Vec<String> {
        let file = format!("FAKETIME_TIMESTAMP_FILE={}", self.file.display());
        self.launcher([file, "FAKETIME_NO_CACHE=1".to_owned(), "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned()])
    }

    /// From now on the date is so many hours ahead.
    pub fn jump(&self, hours: i32) -> io::Result<()> {
        // Nobody reads half of it.
        let next = self.file.with_extension("next");
        fs::write(&next, format!("{hours:+}h\n"))?;
        fs::rename(next, &self.file)
    }

    fn launcher(&self, variables: impl IntoIterator<Item = String>) -> Vec<String> {
        ["env".to_owned(), format!("LD_PRELOAD={}", self.library)].into_iter().chain(variables).collect()
    }
}
