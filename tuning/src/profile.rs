//! Derives the server's settings from the properties of the host.
//!
//! [`Host`] holds the results of the probes, and [`decide`] turns them into a [`Profile`] in which every
//! setting carries the reason for its value. `decide` does no I/O, so it can be tested for any kind of
//! machine. The measurements behind the rules are quoted at the constants.
//!
//! The number of threads counts the server's event loops. The first one is the replica thread, and any others
//! are frontend threads, which serve client connections.

use std::fmt;
use std::path::Path;
use std::time::Duration;

use crate::ProbeError;
use crate::probe::file_system::FileSystem;
use crate::probe::flush::{self, FlushTimes};
use crate::probe::{direct, limits, ring};
use crate::wal_sizes::{WalSizes, wal_sizes};

/// With io_uring, `O_DSYNC` is preferred even if one write is slower by up to this factor, because several
/// can be in flight at once.
const DSYNC_SLOWER_MAX: f64 = 1.5;

/// The minimum number of CPUs for using frontend threads. With fewer, one thread does all the work: waking
/// an idle thread takes 80 to 230 us, whereas a put takes only a few microseconds.
const FRONTEND_CPUS_MIN: usize = 4;

/// The maximum number of threads. The replica thread is saturated before any more frontend threads would be
/// useful.
const THREADS_MAX: usize = 8;

/// The time spent measuring the disk, which delays every startup. It yields about 25 samples of each kind on
/// an NVMe disk.
const FLUSH_BUDGET: Duration = Duration::from_millis(8);

/// The results of probing a host.
#[derive(Clone, Debug)]
pub struct Host {
    /// Whether this process can use io_uring, or the reason why it cannot.
    pub io_uring: Result<(), ProbeError>,
    /// The limit on locked memory in bytes, or `None` if there is no limit.
    pub memlock_bytes: Option<u64>,
    /// The limit on open files, or `None` if there is no limit.
    pub open_files: Option<u64>,
    /// The alignment in bytes that direct I/O needs in the WAL directory, or the reason why direct I/O is
    /// unavailable there.
    pub direct_unit: Result<usize, ProbeError>,
    /// The file system of the WAL directory.
    pub file_system: FileSystem,
    /// The number of CPUs that the process can use at once, given its CPU affinity and a container's CPU quota.
    pub parallelism: usize,
    /// The latency of durable writes, or `None` if it was not measured or the measurement failed.
    pub flush: Option<FlushTimes>,
}

impl Host {
    /// Runs all probes, using the existing WAL directory `log_dir` for those that concern the disk. It blocks
    /// for about 10 ms.
    ///
    /// io_uring is not tried if the `requested` backend is epoll, because a system call filter may kill the process for it.
    pub fn probe(log_dir: &Path, requested: Option<IoBackendKind>) -> Host {
        let direct_unit = direct::unit(log_dir);
        Host {
            io_uring: match requested {
                Some(IoBackendKind::Epoll) => Err(ProbeError("io_uring has not been tried".to_owned())),
                Some(IoBackendKind::IoUring) | None => ring::allowed(),
            },
            memlock_bytes: limits::memlock_bytes(),
            open_files: limits::open_files(),
            file_system: FileSystem::of(log_dir),
            parallelism: std::thread::available_parallelism().map_or(1, Into::into),
            flush: direct_unit.is_ok().then(|| flush::measure(log_dir, FLUSH_BUDGET).ok()).flatten(),
            direct_unit,
        }
    }

    /// Returns the problems with io_uring, direct I/O and resource limits. The list is empty if there are
    /// none.
    pub fn errors(&self) -> Vec<ProbeError> {
        let results = [
            self.io_uring.clone(),
            limits::check_memlock(self.memlock_bytes),
            limits::check_open_files(self.open_files),
            self.direct_unit.clone().map(drop),
        ];
        results.into_iter().filter_map(Result::err).collect()
    }
}

/// The value of a setting, and the reason why it was chosen.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting<T> {
    /// The chosen value.
    pub value: T,
    /// A short explanation that is suitable for a log message.
    pub reason: String,
}

impl<T> Setting<T> {
    /// Creates a setting from its value and the reason for it.
    pub fn new(value: T, reason: impl Into<String>) -> Setting<T> {
        Setting { value, reason: reason.into() }
    }
}

/// The method for making a WAL block durable. One method is used for the whole process run, because mixing
/// them was slower at every load that was measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WalSync {
    /// Writes use `O_DSYNC`, and several can be in flight.
    Dsync,
    /// Each write is followed by `fdatasync`.
    Fdatasync,
}

impl fmt::Display for WalSync {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            WalSync::Dsync => "dsync",
            WalSync::Fdatasync => "fdatasync",
        })
    }
}

/// The I/O backend that the server uses for files and sockets. Its `Display` output is the value for
/// `--kontiki-io-backend`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IoBackendKind {
    /// io_uring with direct I/O.
    IoUring,
    /// epoll with a separate WAL writer thread, for hosts without io_uring or direct I/O.
    Epoll,
}

impl fmt::Display for IoBackendKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            IoBackendKind::IoUring => "io_uring",
            IoBackendKind::Epoll => "epoll",
        })
    }
}

/// The settings that were chosen for a host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Profile {
    /// The I/O backend.
    pub io_backend: Setting<IoBackendKind>,
    /// The number of event-loop threads, including the replica thread.
    pub threads: Setting<usize>,
    /// The method for making WAL blocks durable.
    pub wal_sync: Setting<WalSync>,
    /// The write depth and block size of the WAL.
    pub wal_sizes: Setting<WalSizes>,
    /// Whether WAL writes bypass the page cache.
    pub direct_io: Setting<bool>,
}

/// Chooses the settings for `host`.
///
/// `requested` is the I/O backend that the operator selected. If it is `None`, io_uring is chosen where it
/// works, and the epoll backend otherwise.
///
/// # Errors
///
/// Returns a [`ProbeError`] if io_uring was requested but the host does not allow it, limits locked memory
/// too much, or does not support direct I/O in the WAL directory.
pub fn decide(host: &Host, requested: Option<IoBackendKind>) -> Result<Profile, ProbeError> {
    let backend = io_backend(host, requested)?;
    let threads = threads(host.parallelism);
    Ok(Profile {
        wal_sync: wal_sync(host, backend.value, None),
        wal_sizes: wal_sizes(host.flush),
        direct_io: match &host.direct_unit {
            Ok(unit) => Setting::new(true, format!("direct I/O works with an alignment of {unit} bytes")),
            Err(error) => Setting::new(false, error.0.clone()),
        },
        threads,
        io_backend: backend,
    })
}

fn io_backend(host: &Host, requested: Option<IoBackendKind>) -> Result<Setting<IoBackendKind>, ProbeError> {
    let results = [
        host.io_uring.clone(),
        limits::check_memlock(host.memlock_bytes),
        host.direct_unit.clone().map(drop),
    ];
    match (requested, results.into_iter().find_map(Result::err)) {
        (Some(IoBackendKind::Epoll), _) => {
            Ok(Setting::new(IoBackendKind::Epoll, "selected in the configuration"))
        }
        (Some(IoBackendKind::IoUring), Some(error)) => Err(error),
        (None, Some(error)) => Ok(Setting::new(IoBackendKind::Epoll, error.0)),
        (_, None) => Ok(Setting::new(IoBackendKind::IoUring, "io_uring and direct I/O are available")),
    }
}

fn threads(cpus: usize) -> Setting<usize> {
    match cpus {
        count if count < FRONTEND_CPUS_MIN => Setting::new(
            1,
            format!("{count} CPUs: passing a request between threads would cost more than serving it"),
        ),
        // Leave one CPU for interrupts, the kernel workers that write the WAL, and background threads.
        count => {
            Setting::new((count - 1).min(THREADS_MAX), format!("{count} CPUs, with one left for the system"))
        }
    }
}

/// Chooses the method that makes WAL writes durable. `requested` is the operator's choice, if there is one.
///
/// On a file system that is not known to make `O_DSYNC` writes durable, the result is `fdatasync`, whatever
/// was requested. Otherwise `O_DSYNC` is the default unless it was measured to be slower. With io_uring it
/// must be more than 1.5 times slower, because several writes can be in flight. The epoll backend performs
/// one write at a time, so it uses whichever method is faster.
pub fn wal_sync(host: &Host, backend: IoBackendKind, requested: Option<WalSync>) -> Setting<WalSync> {
    if !host.file_system.has_durable_dsync {
        return Setting::new(WalSync::Fdatasync, "O_DSYNC is known to be durable only on ext4 and XFS");
    }
    if let Some(mode) = requested {
        return Setting::new(mode, "selected in the configuration");
    }
    let Some(FlushTimes { dsync, fdatasync, samples }) = host.flush else {
        return Setting::new(WalSync::Dsync, "the disk was not measured");
    };
    let slower_max = if backend == IoBackendKind::IoUring { DSYNC_SLOWER_MAX } else { 1.0 };
    let is_slower = dsync.as_secs_f64() > slower_max * fdatasync.as_secs_f64();
    let mode = if is_slower { WalSync::Fdatasync } else { WalSync::Dsync };
    Setting::new(
        mode,
        format!("O_DSYNC {dsync:.0?}, write and fdatasync {fdatasync:.0?} (best of {samples})"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host() -> Host {
        Host {
            io_uring: Ok(()),
            memlock_bytes: Some(8 << 20),
            open_files: Some(1024),
            direct_unit: Ok(512),
            file_system: FileSystem { name: "ext4".to_owned(), has_durable_dsync: true },
            parallelism: 2,
            flush: None,
        }
    }

    #[test]
    fn two_cpu_host_uses_io_uring_and_one_thread() {
        let profile = decide(&host(), None).unwrap();
        assert_eq!(profile.io_backend.value, IoBackendKind::IoUring);
        assert_eq!(profile.threads.value, 1);
        assert_eq!(profile.wal_sync.value, WalSync::Dsync);
        assert_eq!(host().errors(), []);
    }

    #[test]
    fn thread_count_follows_the_cpu_count() {
        for (cpus, threads) in [(1, 1), (3, 1), (4, 3), (8, 7), (64, 8)] {
            assert_eq!(
                decide(&Host { parallelism: cpus, ..host() }, None).unwrap().threads.value,
                threads,
                "{cpus}"
            );
        }
    }

    #[test]
    fn dsync_is_chosen_unless_it_is_too_slow_for_the_backend() {
        for (backend, dsync, fdatasync, mode) in [
            (IoBackendKind::IoUring, 100, 100, WalSync::Dsync),
            (IoBackendKind::IoUring, 150, 100, WalSync::Dsync),
            (IoBackendKind::IoUring, 151, 100, WalSync::Fdatasync),
            (IoBackendKind::Epoll, 100, 100, WalSync::Dsync),
            (IoBackendKind::Epoll, 101, 100, WalSync::Fdatasync),
        ] {
            let [dsync, fdatasync] = [dsync, fdatasync].map(Duration::from_micros);
            let host = Host { flush: Some(FlushTimes { dsync, fdatasync, samples: 9 }), ..host() };
            let choice = wal_sync(&host, backend, None);
            assert_eq!(choice.value, mode);
            assert!(choice.reason.contains("best of 9"), "{}", choice.reason);
        }
    }

    /// Regression test: acknowledged puts were lost in a power cut on btrfs.
    #[test]
    fn nothing_selects_dsync_on_other_file_systems() {
        let file_system = FileSystem { name: "btrfs".to_owned(), has_durable_dsync: false };
        let dsync_is_faster = FlushTimes { dsync: Duration::ZERO, fdatasync: Duration::MAX, samples: 9 };
        for backend in [IoBackendKind::IoUring, IoBackendKind::Epoll] {
            for requested in [None, Some(WalSync::Dsync), Some(WalSync::Fdatasync)] {
                for flush in [None, Some(dsync_is_faster)] {
                    let other = Host { file_system: file_system.clone(), flush, ..host() };
                    assert_eq!(wal_sync(&other, backend, requested).value, WalSync::Fdatasync);
                }
                assert_eq!(wal_sync(&host(), backend, requested).value, requested.unwrap_or(WalSync::Dsync));
            }
        }
    }

    #[test]
    fn probe_errors_select_the_epoll_backend() {
        let blocked = || Err(ProbeError("blocked".to_owned()));
        for host in [
            Host { io_uring: blocked(), ..host() },
            Host { memlock_bytes: Some(64 << 10), ..host() },
            Host { direct_unit: Err(ProbeError("tmpfs".to_owned())), ..host() },
        ] {
            let profile = decide(&host, None).unwrap();
            assert_eq!(profile.io_backend.value, IoBackendKind::Epoll);
            assert_eq!(profile.io_backend.reason, host.errors()[0].0);
            assert_eq!(profile.direct_io.value, host.direct_unit.is_ok());
            assert_eq!(decide(&host, Some(IoBackendKind::IoUring)), Err(host.errors()[0].clone()));
        }
        assert_eq!(
            decide(&host(), Some(IoBackendKind::Epoll)).unwrap().io_backend.value,
            IoBackendKind::Epoll
        );
        // A low limit on open files is a problem for either backend.
        assert_eq!(Host { open_files: Some(100), ..host() }.errors().len(), 1);
    }
}
