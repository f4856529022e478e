//! Selects the I/O backend, and the way in which the WAL is written with it.
//!
//! The server uses io_uring if the host allows it, and otherwise falls back to epoll with a warning that
//! gives the reason, the cost and the remedy. `--kontiki-io-backend` forces either backend.

use std::rc::Rc;

use datadir::DataDir;
use storage::disk::record::Recorder;
use storage::disk::thread::{self, WalThread};
use storage::wal;
use tuning::profile::{self, IoBackendKind, Profile, WalSync};
use tuning::wal_sizes::WalSizes;

use super::error::RunError;
use super::host_limits::ThreadBudget;
use super::{settings, uring_trial};
use crate::config::Config;
use crate::disk_io::{RingWal, WalIo};
use crate::runtime::Runtime;
use crate::telemetry::logging::Logger;

/// Maximum number of event-loop threads. Each one reads the index directly, and the index supports a fixed
/// number of readers.
const THREADS_MAX: usize = 32;

/// The cost of the epoll backend, for the fallback warning.
const FALLBACK_COST: &str =
    "only one WAL write can be in flight instead of several, which lowers write throughput";

/// The remedy, for the fallback warning.
const FALLBACK_REMEDY: &str = "remove the cause given in the reason field (see docs/guides/tuning.md; if io_uring is blocked, \
    use deploy/host/seccomp.json for containers or deploy/host/kontiki.service for systemd), or set \
    --kontiki-io-backend=epoll to silence this warning";

/// The I/O backend and the host-specific settings for this process.
pub(super) struct IoBackend {
    pub(super) runtime: Runtime,
    pub(super) profile: Profile,
}

impl IoBackend {
    /// Probes the host, selects the backend, and warns if io_uring or direct I/O is not available.
    pub(super) fn select(config: &Config, dir: &DataDir, log: &Logger) -> Result<IoBackend, RunError> {
        let mut host = profile::Host::probe(dir.wal_dir(), config.io_backend);
        let decide = |host: &profile::Host| {
            profile::decide(host, config.io_backend).map_err(|error| RunError::UringUnavailable(error.0))
        };
        let preferred = decide(&host)?;
        let threads = config.threads.map_or(preferred.threads.value, |count| count.min(THREADS_MAX));
        let threads = threads.min(settings::threads_max(config));
        let budget = ThreadBudget::measure(threads);
        if preferred.io_backend.value == IoBackendKind::IoUring {
            host.io_uring =
                budget.check_uring().and_then(|()| uring_trial::check(config.test.fail_io_uring, log));
        }
        let mut profile = decide(&host)?;
        profile.threads.value = budget.limit_event_loops(threads, host.open_files, log);
        profile.wal_sync = profile::wal_sync(&host, profile.io_backend.value, config.wal_sync);
        if config.wal_sync.is_some_and(|requested| requested != profile.wal_sync.value) {
            log.warn(
                "ignoring --kontiki-wal-sync=dsync, which could lose acknowledged writes on this file system",
                &[("file-system", &host.file_system.name), ("reason", &profile.wal_sync.reason)],
            );
        }
        let reason = &profile.io_backend.reason;
        if profile.io_backend.value == IoBackendKind::Epoll && config.io_backend.is_none() {
            log.warn(
                "io_uring is not available; falling back to the epoll backend",
                &[("reason", reason), ("lost", &FALLBACK_COST), ("remedy", &FALLBACK_REMEDY)],
            );
        }
        if !profile.direct_io.value {
            log.warn(
                "direct I/O is not available; the WAL is written through the page cache",
                &[("reason", &profile.direct_io.reason)],
            );
        }
        let runtime = match profile.io_backend.value {
            IoBackendKind::IoUring => Runtime::Uring,
            IoBackendKind::Epoll => Runtime::Epoll,
        };
        log.info(
            "selected I/O settings for this host",
            &[
                ("io-backend", &profile.io_backend.value.to_string()),
                ("threads", &(profile.threads.value as u64)),
                ("profile", &profile.wal_sizes.reason),
                ("file-system", &host.file_system.name),
                ("wal-sync", &profile.wal_sync.value.to_string()),
                ("wal-sync-reason", &profile.wal_sync.reason),
            ],
        );
        Ok(IoBackend { runtime, profile })
    }

    /// Returns the WAL's sizes and sync mode for this host. The caller still has to adjust the sizes to the
    /// maximum request size.
    pub(super) fn wal_config(&self, config: &Config) -> wal::Config {
        let WalSizes { depth, block_bytes } = self.profile.wal_sizes.value;
        let mode = self.wal_mode(config, depth);
        wal::Config { mode, block_bytes_max: block_bytes, ..wal::Config::default() }
    }

    /// Returns the mode that tells the WAL which completions make a block durable.
    fn wal_mode(&self, config: &Config, depth: usize) -> wal::Mode {
        match (self.runtime, self.profile.wal_sync.value) {
            _ if config.unsafe_no_fsync => wal::Mode::NoFsync { depth },
            // The WAL thread reports a write only when it is durable, whether it uses `O_DSYNC` or
            // `fdatasync`.
            (Runtime::Epoll, _) => wal::Mode::Dsync { depth },
            (Runtime::Uring, WalSync::Fdatasync) => wal::Mode::Fdatasync,
            (Runtime::Uring, WalSync::Dsync) => wal::Mode::Dsync { depth },
        }
    }

    /// Creates the WAL writer.
    pub(super) fn open_wal(
        &self,
        config: &Config,
        dir: &DataDir,
        recorder: Option<Recorder>,
    ) -> Result<WalIo, RunError> {
        let directory = dir.wal_dir().to_owned();
        let dsync = !config.unsafe_no_fsync && self.profile.wal_sync.value == WalSync::Dsync;
        Ok(match self.runtime {
            Runtime::Uring => WalIo::Uring(Rc::new(RingWal::new(directory, dsync, recorder))),
            Runtime::Epoll => {
                let mode = thread::Mode { dsync, direct: self.profile.direct_io.value };
                let started = WalThread::start(directory, mode, recorder);
                WalIo::Thread(started.map_err(RunError::WalThread)?)
            }
        })
    }
}
