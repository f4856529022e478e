//! Verifies the hash of a snapshot file on another thread while the file is being restored.
//!
//! Hashing can take as long as all the rest of a restore. The restore treats the file as untrusted input in any case,
//! and no server starts on its directory until the last step, so only that step has to wait for the hash. The
//! earlier ones stop as soon as it has turned out to be wrong.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{Receiver, sync_channel};
use std::thread::{self, JoinHandle};

use recovery::snapshot_file::read::{self, Error};
use storage::disk::DiskError;

/// The verification of the SHA-256 digest at the end of a snapshot file.
pub(super) struct HashCheck {
    /// The thread, and the offsets that it reaches, until it has been joined.
    running: Option<(JoinHandle<Verdict>, Receiver<u64>)>,
    verdict: Verdict,
}

type Verdict = Result<(), Error>;

impl HashCheck {
    /// The check for `--skip-hash-check`, which accepts any file.
    pub(super) const SKIPPED: HashCheck = HashCheck { running: None, verdict: Ok(()) };

    /// Starts to verify `file`, which has `len` bytes. Fails at once if it has no hash.
    pub(super) fn start(file: &File, len: u64) -> Result<HashCheck, Error> {
        read::hashed_len(len)?;
        let cannot_start = |error| Error::Disk(DiskError::new("start to hash the snapshot", &error));
        let file = file.try_clone().map_err(cannot_start)?;
        let (progress, offsets) = sync_channel(1);
        let read_at = move |buffer: &mut [u8], offset: u64| {
            // The channel is full until the restore waits for the hash.
            let _ = progress.try_send(offset);
            file.read_exact_at(buffer, offset)
        };
        let thread =
            thread::Builder::new().name("hash".into()).spawn(move || read::check_hash(&read_at, len));
        Ok(HashCheck { running: Some((thread.map_err(cannot_start)?, offsets)), verdict: Ok(()) })
    }

    /// Returns whether the hash is already known to be wrong. It does not wait.
    pub(super) fn has_failed(&mut self) -> bool {
        let is_known = self.running.as_ref().is_none_or(|(thread, _)| thread.is_finished());
        is_known && self.wait(|_| {}).is_err()
    }

    /// Waits for the result, and passes the number of bytes hashed so far to `on_progress` in the meantime. Later calls
    /// return the same result.
    pub(super) fn wait(&mut self, on_progress: impl FnMut(u64)) -> Verdict {
        if let Some((thread, offsets)) = self.running.take() {
            // The first offset has been in the channel since the start.
            offsets.into_iter().skip(1).for_each(on_progress);
            self.verdict = thread.join().expect("hashing does not panic");
        }
        self.verdict.clone()
    }
}
