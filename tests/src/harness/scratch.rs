//! Temporary directories and free ports for tests.

use std::fs;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

/// A temporary directory that is deleted on drop, unless [`Scratch::keep`] was called or the thread is
/// panicking. A failed assertion therefore leaves the files behind for investigation.
#[derive(Debug)]
pub struct Scratch {
    path: PathBuf,
    kept: bool,
}

impl Scratch {
    /// Creates a unique directory below [`scratch_root`] whose name starts with `name`.
    ///
    /// # Errors
    ///
    /// Fails if the directory cannot be created.
    pub fn new(name: &str) -> io::Result<Scratch> {
        static NUMBER: AtomicU32 = AtomicU32::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let path = scratch_root().join(format!("{name}-{}-{number}", process::id()));
        fs::create_dir_all(&path)?;
        Ok(Scratch { path, kept: false })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory after drop, so that a failure can be investigated, and returns its path.
    pub fn keep(&mut self) -> &Path {
        self.kept = true;
        &self.path
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("keeping {}", self.path.display());
        } else if !self.kept {
            // Errors are ignored. A leftover directory is harmless, and its name contains the process ID.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Returns the parent of all temporary directories: `KONTIKI_TEST_DIR` if set, and `target/tmp` otherwise.
///
/// `/tmp` is not used, because it is often a memory file system that does not support direct I/O.
pub fn scratch_root() -> PathBuf {
    match std::env::var_os("KONTIKI_TEST_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => workspace().join("target/tmp"),
    }
}

/// Returns the root directory of this repository.
pub fn workspace() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is inside the workspace").to_path_buf()
}

/// Returns `N` ports on 127.0.0.1 that are currently free.
///
/// Another process may take a port before the caller binds it, so the caller must be prepared to retry.
///
/// # Errors
///
/// Fails if fewer than `N` ports between 10000 and 19999 are free.
pub fn free_ports<const N: usize>() -> io::Result<[u16; N]> {
    // Ports are tried in sequence, so that this process does not get the same port twice. The starting point
    // is random, so that concurrent test processes rarely collide.
    static NEXT: LazyLock<AtomicU32> =
        LazyLock::new(|| AtomicU32::new(RandomState::new().hash_one(()) as u32));
    let own = own_ports();
    let next = |_| own.start + (NEXT.fetch_add(1, Ordering::Relaxed) % own.len() as u32) as u16;
    let free = own.clone().map(next).filter(|port| TcpListener::bind((Ipv4Addr::LOCALHOST, *port)).is_ok());
    let ports: Vec<u16> = free.take(N).collect();
    ports.try_into().map_err(|_| io::Error::other(format!("fewer than {N} of the ports {own:?} are free")))
}

/// Returns the part of [`PORTS`] that this process uses. Under nextest, tests that run at the same time get
/// different parts, so that none takes the port of a server that another one has stopped for a moment.
/// All other programs share the last part.
fn own_ports() -> Range<u16> {
    const NEXTEST_PARTS: u16 = 4;
    let slot = std::env::var("NEXTEST_TEST_GLOBAL_SLOT").ok().and_then(|slot| slot.parse::<u16>().ok());
    let count = PORTS.len() as u16 / (NEXTEST_PARTS + 1);
    let start = PORTS.start + slot.map_or(NEXTEST_PARTS, |slot| slot % NEXTEST_PARTS) * count;
    start..start + count
}

/// The ports used by tests. They are below the kernel's ephemeral range, because an outgoing connection could
/// otherwise take the port of a server that is being restarted.
const PORTS: Range<u16> = 10_000..20_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scratch_directory_is_deleted_on_drop() {
        let scratch = Scratch::new("scratch").unwrap();
        let path = scratch.path().to_path_buf();
        fs::write(path.join("file"), b"x").unwrap();
        drop(scratch);
        assert!(!path.exists());
    }

    #[test]
    fn free_ports_are_unique_across_calls() {
        let ports: std::collections::BTreeSet<u16> =
            (0..200).flat_map(|_| free_ports::<3>().unwrap()).collect();
        assert_eq!(ports.len(), 600);
    }
}
