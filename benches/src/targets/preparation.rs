//! Runs `kontiki migrate prepare --follow` beside an etcd member, and reads its progress from its output.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use kontiki_tests::harness::cluster::Member;
use kontiki_tests::harness::memory::resident_bytes;
use kontiki_tests::harness::server::{Binary, Process};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};

use super::filled_etcd::{STEP_TIMEOUT, member_dir};
use crate::disk_space::allocated_bytes;

/// The text that precedes the index of the last applied entry in a line of progress.
const PROGRESS: &str = "prepared at entry ";
/// The beginning of the line that announces a build.
const BUILDING: &str = "Building the store";

/// The running command. Dropping it kills the process.
pub(crate) struct Preparation {
    process: Process,
    /// The directory of its files.
    dir: PathBuf,
}

impl Preparation {
    /// Starts the command with the flags of `member` and of `subject`.
    pub(crate) fn start(subject: &Binary, member: &Member) -> Result<Preparation> {
        let command = ["migrate", "prepare", "--follow"].map(String::from).to_vec();
        let process = subject.spawn([command, member.flags(), subject.flags.clone()].concat())?;
        Ok(Preparation { process, dir: member_dir(member).join("prepared") })
    }

    /// Returns the index in each line of progress so far, and fails if the command has exited.
    pub(crate) fn progress(&mut self) -> Result<Vec<u64>> {
        ensure!(self.process.is_running(), "the preparation has exited: {:?}", self.process.lines());
        let index = |line: &String| line.split_once(PROGRESS)?.1.split_once(':')?.0.parse().ok();
        Ok(self.process.lines().iter().filter_map(index).collect())
    }

    /// Waits until the store has been built and compared.
    pub(crate) fn wait_until_built(&mut self) -> Result<()> {
        wait_until(STEP_TIMEOUT, || !self.progress().is_ok_and(|indexes| indexes.is_empty()));
        ensure!(!self.progress()?.is_empty(), "the build has not ended: {:?}", self.process.lines());
        Ok(())
    }

    /// Returns the line that has announced each build, with its reason.
    pub(crate) fn builds(&self) -> Vec<String> {
        self.process.lines().into_iter().filter(|line| line.contains(BUILDING)).collect()
    }

    /// Returns the resident memory of the process, and the disk space of its files, in MiB.
    pub(crate) fn memory_and_files_mib(&self) -> Result<[u64; 2]> {
        Ok([resident_bytes(self.process.id())? >> 20, allocated_bytes(&self.dir) >> 20])
    }

    /// Waits for the exit that a switch causes, and fails unless its status is 0.
    pub(crate) fn wait_for_exit(&mut self) -> Result<()> {
        let status = self.process.wait(HANG_TIMEOUT)?;
        let has_succeeded = status.is_some_and(|status| status.success());
        ensure!(has_succeeded, "the preparation ended with {status:?}: {:?}", self.process.lines());
        Ok(())
    }

    /// Stops the command, which must not have failed, and deletes its files.
    pub(crate) fn remove(mut self) -> Result<()> {
        self.progress()?;
        self.process.kill()?;
        Ok(std::fs::remove_dir_all(&self.dir)?)
    }
}
