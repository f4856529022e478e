//! A writer that shows whether the disk stalls by itself.
//!
//! It overwrites 4 KiB of a file on the servers' disk and syncs it, about a hundred times per second. If an update waits
//! while this writer does not, the cause is in the server. If both wait, the cause may be the disk, or the server's use of it.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::remote_clients::with_realtime_priority;
use kontiki_tests::harness::scratch::Scratch;

/// The pause between two syncs.
const PAUSE: Duration = Duration::from_millis(10);
const BLOCK: [u8; 4096] = [1; 4096];
const FILE_BLOCKS: usize = 1024;

/// A file that is ready to be overwritten.
pub(super) struct PlainWriter {
    file: File,
    _scratch: Scratch,
}

/// The start and the end of each write together with its sync, in order.
#[derive(Default)]
pub(super) struct Syncs(Vec<Range<Instant>>);

impl PlainWriter {
    pub(super) fn create() -> io::Result<PlainWriter> {
        let scratch = Scratch::new("plain-writer")?;
        let file = File::create(scratch.path().join("file"))?;
        // As in a WAL, the blocks exist before they are written, so a sync changes no metadata. They are written one by
        // one, because the kernel would cache a larger write in larger units, and write those back as a whole.
        (0..FILE_BLOCKS).try_for_each(|block| file.write_all_at(&BLOCK, (block * BLOCK.len()) as u64))?;
        // This also waits for all earlier writes to the disk, and until the files of the previous cluster have been freed.
        rustix::fs::syncfs(&file)?;
        Ok(PlainWriter { file, _scratch: scratch })
    }

    /// Writes and syncs until `is_done` returns true.
    pub(super) fn run_until(&self, is_done: impl Fn() -> bool + Sync) -> io::Result<Syncs> {
        let sync = |block: usize| {
            thread::sleep(PAUSE);
            let started = Instant::now();
            self.file.write_all_at(&BLOCK, (block * BLOCK.len()) as u64)?;
            self.file.sync_data().map(|()| started..Instant::now())
        };
        let blocks = (0..FILE_BLOCKS).cycle().take_while(|_| !is_done());
        with_realtime_priority(|| blocks.map(sync).collect::<io::Result<_>>().map(Syncs))
    }
}

impl Syncs {
    pub(super) fn durations(&self) -> impl Iterator<Item = Duration> {
        self.0.iter().map(|sync| sync.end - sync.start)
    }

    /// Returns the number of syncs, and the bytes that they have written.
    pub(super) fn cost(&self) -> (u64, u64) {
        (self.0.len() as u64, (self.0.len() * BLOCK.len()) as u64)
    }

    /// Returns the duration of the longest sync that overlaps `period`, or zero if none does.
    pub(super) fn longest_during(&self, period: &Range<Instant>) -> Duration {
        let overlapping = self.0.iter().filter(|sync| sync.start < period.end && period.start < sync.end);
        overlapping.map(|sync| sync.end - sync.start).max().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_syncs_that_overlap_a_stall_are_reported_beside_it() {
        let origin = Instant::now();
        let period = |from, to| origin + Duration::from_millis(from)..origin + Duration::from_millis(to);
        let syncs = Syncs(vec![period(0, 300), period(310, 311), period(390, 440), period(600, 1000)]);
        assert_eq!(syncs.longest_during(&period(305, 400)), Duration::from_millis(50));
        assert_eq!(syncs.longest_during(&period(450, 590)), Duration::ZERO);
    }
}
