//! The kinds of work, their classes, and the table of shares.

/// The time that one unit of work stands for, in nanoseconds.
pub const UNIT_NANOS: u32 = 100;

/// The number of bytes that can be encoded and sent, or read from the page cache, for one unit of work.
pub const BYTES_PER_UNIT: usize = 64;

/// The units of work that one scan or one sending call may use before the next one runs. They cover 1,024
/// keys or 64 KiB of output.
pub const QUANTUM: u32 = 1024;

/// A group of tasks that have one share of the event loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Class {
    /// Work that ordinary requests wait for. It is never paused.
    Foreground,
    /// Work for clients that takes many iterations.
    Bulk,
    /// Work that restores the redundancy of the cluster.
    Recovery,
    /// Work that no ordinary request waits for.
    Maintenance,
}

impl Class {
    /// Every class, in the order of its discriminant.
    pub const ALL: [Class; 4] = [Class::Foreground, Class::Bulk, Class::Recovery, Class::Maintenance];

    /// Returns the name that metrics use as the value of their `class` label.
    pub const fn name(self) -> &'static str {
        match self {
            Class::Foreground => "foreground",
            Class::Bulk => "bulk",
            Class::Recovery => "recovery",
            Class::Maintenance => "maintenance",
        }
    }
}

/// A kind of resumable work. The tasks of a class that have a backlog divide its share equally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Task {
    /// Applying committed entries.
    Apply,
    /// Matching new records against watchers.
    WatchMatch,
    /// Sending watch events, and the beginning of each streamed response.
    Send,
    /// Reading history from the page cache on the event loop.
    InlineRead,
    /// Reads that visit many keys.
    Scan,
    /// Sending the rest of large responses, and serving watch streams that are behind.
    Stream,
    /// Finding expired leases and proposing their revocations.
    LeaseExpiry,
    /// Computing a hash that an imported or repaired member waits for before it serves clients.
    Verification,
    /// Sending a Raft snapshot to a follower.
    RaftSnapshot,
    /// Freeing the space of compacted revisions.
    Reclaim,
    /// Computing the hashes of compactions.
    CompactionHash,
    /// Computing the hashes of the corruption check.
    CorruptionCheck,
    /// Verifying the data on the disk.
    Scrub,
    /// Returning unused memory to the operating system.
    Trim,
    /// Sending a snapshot to a client.
    ClientSnapshot,
}

impl Task {
    /// Every task, in the order of its discriminant.
    pub const ALL: [Task; 15] = [
        Task::Apply,
        Task::WatchMatch,
        Task::Send,
        Task::InlineRead,
        Task::Scan,
        Task::Stream,
        Task::LeaseExpiry,
        Task::Verification,
        Task::RaftSnapshot,
        Task::Reclaim,
        Task::CompactionHash,
        Task::CorruptionCheck,
        Task::Scrub,
        Task::Trim,
        Task::ClientSnapshot,
    ];

    /// Returns the class whose share the task uses.
    #[inline]
    pub const fn class(self) -> Class {
        match self {
            Task::Apply | Task::WatchMatch | Task::Send | Task::InlineRead => Class::Foreground,
            Task::Scan | Task::Stream | Task::LeaseExpiry | Task::Verification => Class::Bulk,
            Task::RaftSnapshot => Class::Recovery,
            Task::Reclaim
            | Task::CompactionHash
            | Task::CorruptionCheck
            | Task::Scrub
            | Task::Trim
            | Task::ClientSnapshot => Class::Maintenance,
        }
    }

    /// Returns whether the cost of the task's work is corrected by measured times. The other tasks are never paused,
    /// or cause work that is done later or on another thread.
    pub const fn is_calibrated(self) -> bool {
        !matches!(self.class(), Class::Foreground)
            && !matches!(self, Task::LeaseExpiry | Task::Scrub | Task::Trim)
    }

    /// Returns the estimated units of one step of the task's `Budget`. A step of reclaim or of a client
    /// snapshot takes about a microsecond.
    #[inline]
    pub const fn step_units(self) -> u32 {
        if matches!(self, Task::Reclaim | Task::ClientSnapshot) { 10 } else { 1 }
    }
}

/// The write load of a member, which selects the column of the [`Policy`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteLoad {
    /// No write has been pending recently.
    #[default]
    Idle,
    /// Writes arrive one or a few at a time. Their latency matters most, and there are gaps between them.
    Light,
    /// Many writes have been pending for some time. There are no gaps, so the classes divide the thread's time.
    Heavy,
}

/// The work that one class may do under one [`WriteLoad`]. A unit takes about 100 ns, so a rate of 1,000
/// units per millisecond is a tenth of the thread's time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Share {
    /// The smallest grant of an iteration, in units.
    pub min: u32,
    /// The largest grant of an iteration, in units.
    pub max: u32,
    /// The rate that the class is guaranteed while it has a backlog, as far as `max` allows.
    pub units_per_ms: u32,
    /// Whether the rate is also a limit. If so, the class skips iterations and lets the thread sleep.
    /// Otherwise it gets at least `min` in every iteration. Unless the load is light, it also gets one
    /// [`QUANTUM`] for each waiting call.
    pub is_limited: bool,
}

/// The shares of all classes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    /// The shares, indexed by [`Class`] and then by [`WriteLoad`].
    pub shares: [[Share; 3]; 4],
    /// Maximum units that [`Scheduler::assist`](super::Scheduler::assist) adds to one iteration.
    pub assist_max: u32,
}

const fn at_least(units_per_ms: u32, min: u32, max: u32) -> Share {
    Share { min, max, units_per_ms, is_limited: false }
}

const fn limited(units_per_ms: u32, min: u32, max: u32) -> Share {
    Share { min, max, units_per_ms, is_limited: true }
}

impl Policy {
    /// The server's policy. `docs/internals/runtime.md#scheduling` explains the figures.
    #[rustfmt::skip]
    pub const DEFAULT: Policy = Policy {
        shares: [
            // Idle                        Light                       Heavy
            [at_least(5000, 16384, 65536), at_least(0, 4096, 4096),    at_least(5000, 16384, 65536)], // Foreground
            [at_least(3000, 4096, 16384),  at_least(2500, 1024, 4096), at_least(5000, 4096, 65536)],  // Bulk
            [at_least(0, 8192, 8192),      limited(2500, 1024, 1024),  at_least(0, 8192, 8192)],      // Recovery
            [at_least(2500, 2048, 8192),   limited(2500, 1024, 1024),  limited(2500, 1024, 16384)],   // Maintenance
        ],
        assist_max: 32768,
    };

    /// Returns this policy with every grant divided by `divisor`, so that tests with little data run out of
    /// budget. The rates stay the same, and every task of a class can still get a unit.
    ///
    /// # Panics
    ///
    /// Panics if `divisor` is 0.
    #[must_use]
    pub fn with_smaller_grants(mut self, divisor: u32) -> Policy {
        for (class, shares) in Class::ALL.into_iter().zip(&mut self.shares) {
            let tasks = Task::ALL.iter().filter(|task| task.class() == class).count() as u32;
            for share in shares {
                share.min = (share.min / divisor).max(tasks);
                share.max = (share.max / divisor).max(tasks);
            }
        }
        self.assist_max /= divisor;
        self
    }

    /// Returns the most units that `class` may use in one iteration under `load`.
    pub fn units_max(&self, class: Class, load: WriteLoad) -> u32 {
        let assist = if class == Class::Maintenance { self.assist_max } else { 0 };
        self.shares[class as usize][load as usize].max + assist
    }
}
