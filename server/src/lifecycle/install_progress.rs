//! Logs the progress of the installation of a Raft snapshot, at startup and in a running member.
//!
//! The engine installs a snapshot while it opens the replica, and reads no clock. Its progress shows in its disk
//! operations: it reads the received file from start to end, and then writes the new index.

use std::time::{Duration, Instant};

use storage::disk::{Disk, DiskError, FileName, Op, Outcome};

/// Time between two reports of the progress.
pub(super) const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// How far an installation has come, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct InstalledBytes {
    /// The part of the received file that has been read, and its length.
    pub read: u64,
    pub total: u64,
    /// The size of the writes so far, most of which are for the new index.
    pub written: u64,
}

/// A disk that calls `report` once in each interval for as long as it holds a received snapshot.
pub(super) struct InstallProgressDisk<'a, F> {
    disk: &'a mut dyn Disk,
    interval: Duration,
    report: F,
    /// The progress, if there is a received snapshot.
    bytes: Option<InstalledBytes>,
    reported_at: Instant,
}

impl<'a, F: FnMut(InstalledBytes)> InstallProgressDisk<'a, F> {
    pub(super) fn new(disk: &'a mut dyn Disk, interval: Duration, report: F) -> Self {
        InstallProgressDisk { disk, interval, report, bytes: None, reported_at: Instant::now() }
    }
}

impl<F: FnMut(InstalledBytes)> Disk for InstallProgressDisk<'_, F> {
    fn list(&mut self) -> Result<Vec<(FileName, u64)>, DiskError> {
        let files = self.disk.list()?;
        let received = files.iter().find(|(file, _)| *file == FileName::Incoming);
        self.bytes = received.map(|&(_, total)| InstalledBytes { total, ..self.bytes.unwrap_or_default() });
        Ok(files)
    }

    fn run(&mut self, op: Op) -> Outcome {
        if let Some(bytes) = &mut self.bytes {
            match &op {
                Op::Read { file: FileName::Incoming, offset, len, .. } => bytes.read = offset + *len as u64,
                Op::Write { data, .. } => bytes.written += data.len() as u64,
                _ => {}
            }
            if self.reported_at.elapsed() >= self.interval {
                self.reported_at = Instant::now();
                (self.report)(*bytes);
            }
        }
        self.disk.run(op)
    }
}

#[cfg(test)]
mod tests {
    use storage::disk::mem::MemDisk;
    use storage::disk::{self, Durability};

    use super::*;

    #[test]
    fn progress_is_reported_only_while_there_is_a_received_snapshot() {
        let file = FileName::Incoming;
        let write = Op::Write { file, offset: 0, data: vec![1; 4096].into(), durability: Durability::Cached };
        let mut memory = MemDisk::new();
        let mut reports = Vec::new();
        let mut disk = InstallProgressDisk::new(&mut memory, Duration::ZERO, |bytes| reports.push(bytes));
        disk.list().unwrap();
        disk.run(Op::Create { file, len: 0 }).unwrap();
        disk.run(write.clone()).unwrap();

        disk.list().unwrap();
        disk::read(&mut disk, file, 100, 50).unwrap();
        disk.run(write).unwrap();
        assert_eq!(reports, [0, 4096].map(|written| InstalledBytes { read: 150, total: 4096, written }));
    }
}
