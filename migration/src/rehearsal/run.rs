//! `kontiki migrate prepare`: keeps a prepared store equal to the database of a running etcd.
//!
//! The work consists of *rounds*. A round pins etcd's database, applies the entries of the WAL up to the index of that
//! database, and compares the two. The store is built whenever it cannot be continued.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, thread};

use datadir::{DataDirError, member_dir};
use engine::types::MemberId;
use storage::deletion::Evidence;
use storage::wal::EntryId;

use super::directory::{self, PreparedDir};
use super::error::{CatchUpError, PrepareError, Unfit};
use super::pacer::{CHECK_INTERVAL, Interruption, Pacer};
use super::record::Record;
use super::store::{self, PreparedStore};
use super::tail::WalTail;
use crate::error::ImportError;
use crate::etcd::confirm::confirm;
use crate::etcd::database::{DatabaseFile, EtcdState, StoredState};
use crate::etcd::entry::ApplyLimits;
use crate::etcd::member::EtcdMember;
use crate::handover::Paths;
use crate::quota::QuotaUsage;

/// The percentage of the time for which a first build works. It doubles with each build that is discarded, because a build
/// must fit between two compactions.
const BUILD_PERCENT: u64 = 25;
/// The percentage of the time for which the rounds may work. Applying an entry costs far less here than in etcd.
const ROUND_PERCENT: u64 = 50;

/// The number of builds without a successful round after which the command gives up.
const BUILDS_MAX: u32 = 5;

/// The pause after a round. The switch has to apply and compare what etcd writes meanwhile.
const ROUND_PAUSE: Duration = Duration::from_millis(500);
/// The pause after an attempt that has failed because etcd was changing its files, or may have been.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The number of rounds in a row that must find a difference before it counts.
const CONFIRMATIONS: u32 = 3;

/// How long etcd's database may be out of the store's reach. etcd writes its WAL and its database independently, so either
/// can be ahead for a moment, and after a restart.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long every attempt to read etcd's files may fail.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The time between two writes of the record. The switch compares again what the record lacks.
const RECORD_INTERVAL: Duration = Duration::from_secs(3);

/// A single run ends after the first round that is shorter than this, or after [`SINGLE_RUN_ROUNDS_MAX`] rounds.
const SHORT_ROUND: Duration = Duration::from_secs(1);
const SINGLE_RUN_ROUNDS_MAX: u32 = 10;

/// The settings of one run of `kontiki migrate prepare`.
pub struct Rehearsal<'a> {
    /// The value of `--data-dir`.
    pub data_dir: &'a Path,
    /// The value of `--wal-dir`.
    pub wal_dir: Option<&'a Path>,
    /// The settings with which etcd applies entries.
    pub limits: ApplyLimits,
    /// Whether to go on until the switch or a signal.
    pub follows: bool,
    /// Returns whether a signal has asked the process to stop.
    pub is_signalled: &'a dyn Fn() -> bool,
}

/// A step of a rehearsal that the operator should see.
#[derive(Debug)]
pub enum RehearsalEvent<'a> {
    /// The store is about to be built, for this reason.
    Building(&'a Unfit),
    /// The build waits until etcd has finished a compaction.
    AwaitingCompaction,
    /// The build has read the first number of bytes, of about the second.
    Read(u64, u64),
    /// The checksums of this part of an earlier run's store, from 0 to 1000, have been verified.
    Verified(u16),
    /// The import will leave out or correct a part of etcd's data, as the text says.
    Warning(&'a str),
    /// A round has found the store equal to etcd's database.
    Compared(&'a RehearsalReport),
}

/// The evidence that a rehearsal has gathered.
#[derive(Clone, Debug)]
pub struct RehearsalReport {
    /// The ID of the etcd member.
    pub member_id: MemberId,
    /// The index of the last entry that has been applied and compared.
    pub index: u64,
    /// The revision after that entry.
    pub revision: i64,
    /// The number of entries that have been applied since the store was built.
    pub applied_entries: u64,
    /// The number of versions of keys that have been compared since then.
    pub compared_versions: u64,
    /// The number of entries in etcd's WAL that have not been applied yet.
    pub lag_entries: u64,
    /// The size of the store, and the quota.
    pub usage: QuotaUsage,
    /// The size of etcd's database in bytes, as etcd counts it against the quota.
    pub database_bytes: u64,
}

/// The way in which a successful rehearsal has ended.
#[derive(Debug)]
pub enum RehearsalEnd {
    /// The store is prepared, and stays for the switch.
    Prepared(RehearsalReport),
    /// The server, or [`remove_preparation`], has asked for the files.
    GivenUp,
    /// The member has been switched without the prepared store, whose files have been removed.
    Switched,
}

/// The reason why the rounds on one store have ended.
enum Stop {
    Unfit(Unfit),
    Interrupted(Interruption),
    Failed(PrepareError),
}

impl From<Unfit> for Stop {
    fn from(reason: Unfit) -> Stop {
        Stop::Unfit(reason)
    }
}

impl From<Interruption> for Stop {
    fn from(interruption: Interruption) -> Stop {
        Stop::Interrupted(interruption)
    }
}

impl From<ImportError> for Stop {
    fn from(error: ImportError) -> Stop {
        Stop::Failed(error.into())
    }
}

impl From<DataDirError> for Stop {
    fn from(error: DataDirError) -> Stop {
        Stop::Failed(error.into())
    }
}

/// Stops any running rehearsal on `data_dir`, and removes all its files. Returns whether there were any.
///
/// # Errors
///
/// Fails if `data_dir` is missing or cannot be read, if the rehearsal does not stop, or if a file cannot be removed.
pub fn remove_preparation(data_dir: &Path) -> Result<bool, PrepareError> {
    check_access(&member_dir(data_dir))?;
    if !data_dir.is_dir() {
        return Err(PrepareError::NoDataDir(data_dir.to_owned()));
    }
    let Some(dir) = PreparedDir::claim(&member_dir(data_dir)).map_err(explain_lock)? else {
        return Ok(false);
    };
    dir.remove(Evidence::Operator)?;
    Ok(true)
}

/// Returns the description of the difference that a rehearsal on `data_dir` has found, if it has found one.
pub fn recorded_difference(data_dir: &Path) -> Option<String> {
    directory::difference_in(&member_dir(data_dir))
}

/// Fails if this process may not look into `member`, which would then seem to be empty.
fn check_access(member: &Path) -> Result<(), PrepareError> {
    match fs::read_dir(member) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            Err(PrepareError::NoAccess(member.to_owned()))
        }
        _ => Ok(()),
    }
}

fn explain_lock(error: DataDirError) -> PrepareError {
    match error {
        DataDirError::Locked(path, _) => PrepareError::InUse(path),
        error => error.into(),
    }
}

impl Rehearsal<'_> {
    /// Prepares the store, and keeps it up to date if [`Rehearsal::follows`] is set. The call blocks.
    ///
    /// # Errors
    ///
    /// Returns a [`PrepareError`] if the member cannot be imported, if the store differs from etcd's database, or if the
    /// rehearsal has had to end before the store was prepared.
    pub fn run(&self, on_event: &mut dyn FnMut(RehearsalEvent<'_>)) -> Result<RehearsalEnd, PrepareError> {
        let paths = Paths::new(self.data_dir, self.wal_dir);
        check_access(&paths.member)?;
        if !paths.is_owned_by_etcd() || !paths.database().exists() {
            return Err(PrepareError::NoEtcdMember(self.data_dir.to_owned()));
        }
        paths.check_snap_is_movable()?;
        let dir = PreparedDir::create(&paths.member).map_err(explain_lock)?;
        if let Some(description) = dir.difference() {
            let data_dir = self.data_dir.to_owned();
            return Err(match Record::read(&dir, self.limits) {
                Err(Unfit::OtherSettings) => PrepareError::DifferentWithOtherFlags(data_dir, description),
                _ => PrepareError::Different(data_dir, description),
            });
        }
        let pacer = Pacer::new(&dir, &paths, self.is_signalled);
        let mut run = Run {
            settings: self,
            paths: &paths,
            dir: &dir,
            pacer: &pacer,
            on_event,
            builds: 0,
            report: None,
        };
        let (stop, report) = (run.run(), run.report);
        let interruption = match stop {
            Ok(report) => return Ok(RehearsalEnd::Prepared(report)),
            Err(Stop::Interrupted(interruption)) => interruption,
            Err(Stop::Unfit(reason)) => return Err(PrepareError::KeepsFailing(reason)),
            Err(Stop::Failed(error)) => return Err(error),
        };
        drop(pacer);
        match interruption {
            Interruption::Moved => Err(PrepareError::Moved(dir.path().to_owned())),
            Interruption::Switched => Ok(dir.discard().map(|()| RehearsalEnd::Switched)?),
            Interruption::NoSpace { needed_bytes, free_bytes } => {
                dir.discard()?;
                Err(PrepareError::NoSpace { path: paths.member, needed_bytes, free_bytes })
            }
            Interruption::Requested if self.follows => Ok(RehearsalEnd::GivenUp),
            Interruption::Requested | Interruption::Signal => {
                report.filter(|_| self.follows).map(RehearsalEnd::Prepared).ok_or(PrepareError::Interrupted)
            }
        }
    }
}

/// A rehearsal that holds the lock of its folder.
struct Run<'a> {
    settings: &'a Rehearsal<'a>,
    paths: &'a Paths,
    dir: &'a PreparedDir,
    pacer: &'a Pacer<'a>,
    on_event: &'a mut dyn FnMut(RehearsalEvent<'_>),
    /// The number of builds since the last successful round.
    builds: u32,
    /// The report of the last successful round on the current store.
    report: Option<RehearsalReport>,
}

impl Run<'_> {
    /// Continues the store, and builds it whenever that is impossible.
    fn run(&mut self) -> Result<RehearsalReport, Stop> {
        let mut result = self.make_rounds();
        loop {
            // An interruption makes disk operations fail, which then look like other faults.
            let reason =
                match result.map_err(|stop| self.pacer.check().map_or_else(Stop::Interrupted, |()| stop)) {
                    Err(Stop::Unfit(reason)) if self.builds < BUILDS_MAX => reason,
                    result => return result,
                };
            self.report = None;
            (self.on_event)(RehearsalEvent::Building(&reason));
            result = self.build().and_then(|()| self.make_rounds());
        }
    }

    fn build(&mut self) -> Result<(), Stop> {
        let percent = (BUILD_PERCENT << self.builds).min(100);
        self.builds += 1;
        // A wrong flag must not cost the store that is there.
        let source = self.read_source()?;
        let point = source.resume.expect("`read_source` has checked this");
        self.dir.clear()?;
        self.pacer.set_database_bytes(source.database.len);
        self.pacer.check_space(source.database.len)?;
        source.warnings.iter().for_each(|warning| (self.on_event)(RehearsalEvent::Warning(warning)));

        self.pacer.begin_job(percent);
        let (pacer, on_event, read_bytes) = (self.pacer, RefCell::new(&mut self.on_event), Cell::new(0));
        let on_read = |bytes| {
            read_bytes.set(read_bytes.get() + bytes as u64);
            // The first pass checks the database, and the second converts it.
            on_event.borrow_mut()(RehearsalEvent::Read(read_bytes.get(), 2 * source.database.len));
            pacer.on_io(bytes)
        };
        let built = store::build(self.dir, &source, &on_read, &|bytes| pacer.on_io(bytes));
        // Even a build that has succeeded may have read pages that a compaction has overwritten.
        if !source.database.is_unchanged() {
            return Err(Unfit::Compacted.into());
        }
        Ok(Record::new(source.identity, self.settings.limits, point, built?).write(self.dir)?)
    }

    /// Makes the checks of an import, and returns the member with its database pinned between two compactions.
    fn read_source(&mut self) -> Result<EtcdMember, Stop> {
        let began_at = Instant::now();
        loop {
            let source = confirm(&self.paths.member, || {
                let source = EtcdMember::read(self.paths, self.settings.limits, EtcdState::Running)?;
                let is_in_wal = source.resume.is_some() || !source.has_had_leader();
                if is_in_wal { Ok(source) } else { Err(ImportError::Changing(self.paths.etcd_wal.clone())) }
            })?;
            // The founding of such a member depends on its whole store, and changes with its first leader.
            if !source.has_had_leader() {
                if began_at.elapsed() >= UNREACHABLE_TIMEOUT {
                    return Err(Stop::Failed(PrepareError::NoLeaderYet));
                }
                // etcd serves before its database has the first entry of a leader.
                self.pause(RETRY_PAUSE, None)?;
                continue;
            }
            if !self.is_compacting(&source.database)? {
                return Ok(source);
            }
            (self.on_event)(RehearsalEvent::AwaitingCompaction);
            while let Ok(file) = DatabaseFile::open(self.paths.database(), EtcdState::Running)
                && self.is_compacting(&file)?
            {}
        }
    }

    /// Returns whether etcd is deleting the versions of a compaction. If `file` has an unfinished one, this waits for a
    /// commit, which a stopped etcd does not make.
    fn is_compacting(&self, file: &DatabaseFile) -> Result<bool, Stop> {
        if !matches!(file.finished_compaction(), Ok(None)) {
            return Ok(false);
        }
        self.pause(ROUND_PAUSE, None)?;
        Ok(!file.is_newest())
    }

    /// Opens the store, and makes rounds until it is prepared or, when following, until something ends them.
    fn make_rounds(&mut self) -> Result<RehearsalReport, Stop> {
        let pacer = self.pacer;
        let on_io = |bytes| pacer.on_io(bytes);
        pacer.begin_job(ROUND_PERCENT);
        let mut store = PreparedStore::open(self.dir, self.settings.limits, &on_io)?;
        // A round reads only the newest versions, and so does the switch of a large store.
        if self.builds == 0 {
            store.scrub(&mut |permille| (self.on_event)(RehearsalEvent::Verified(permille)))?;
        }
        let mut rounds = Rounds { store, paths: self.paths, pacer, tail: None };
        let (mut failures, mut written, mut written_at) = (Failures::default(), None, Instant::now());
        for number in 1.. {
            let began_at = Instant::now();
            pacer.begin_job(ROUND_PERCENT);
            let report = match rounds.make_one() {
                Ok(Some(database_bytes)) => {
                    // A single run has no pauses in which to do this.
                    if !self.settings.follows {
                        rounds.store.reclaim()?;
                    }
                    rounds.report(database_bytes, self.settings.limits)?
                }
                failure => {
                    pacer.check()?;
                    // The next round checks again that the WAL is still the same.
                    rounds.tail = None;
                    self.on_failure(&mut failures, failure.err(), &rounds.store)?;
                    self.pause(RETRY_PAUSE, Some(&mut rounds.store))?;
                    continue;
                }
            };
            failures = Failures::default();
            self.builds = 0;
            let is_last = !self.settings.follows
                && (began_at.elapsed() < SHORT_ROUND || number >= SINGLE_RUN_ROUNDS_MAX);
            let record = &rounds.store.record;
            if written.as_ref() != Some(record)
                && (is_last || written.is_none() || written_at.elapsed() >= RECORD_INTERVAL)
            {
                record.write(self.dir)?;
                written = Some(record.clone());
                written_at = Instant::now();
            }
            (self.on_event)(RehearsalEvent::Compared(&report));
            if is_last {
                rounds.store.stop()?;
                return Ok(report);
            }
            self.report = Some(report);
            self.pause(
                if self.settings.follows { ROUND_PAUSE } else { Duration::ZERO },
                Some(&mut rounds.store),
            )?;
        }
        unreachable!("the rounds are not counted to their end")
    }

    /// Decides whether to try again after a round that has failed, or that could not reach etcd's database.
    fn on_failure(
        &self,
        failures: &mut Failures,
        error: Option<CatchUpError>,
        store: &PreparedStore<'_>,
    ) -> Result<(), Stop> {
        let has_lasted = |since: &mut Option<Instant>, timeout| {
            since.get_or_insert_with(Instant::now).elapsed() >= timeout
        };
        match error {
            None if has_lasted(&mut failures.unreachable_since, UNREACHABLE_TIMEOUT) => {
                Err(Unfit::Discontinued.into())
            }
            None => Ok(()),
            Some(CatchUpError::Unfit(reason)) => Err(reason.into()),
            Some(CatchUpError::Etcd(error @ (ImportError::Version(..) | ImportError::Downgrade(_)))) => {
                Err(error.into())
            }
            Some(CatchUpError::Etcd(error))
                if has_lasted(&mut failures.unreadable_since, UNREADABLE_TIMEOUT) =>
            {
                Err(error.into())
            }
            Some(CatchUpError::Etcd(_)) => Ok(()),
            Some(CatchUpError::Different(description)) => {
                failures.differences += 1;
                if failures.differences < CONFIRMATIONS {
                    return Ok(());
                }
                store.check_unambiguous()?;
                self.dir.record_difference(&description)?;
                Err(Stop::Failed(PrepareError::Different(self.settings.data_dir.to_owned(), description)))
            }
        }
    }

    /// Waits for `duration`. Meanwhile it lets `store` reclaim and write checkpoints, and looks for an interruption.
    fn pause(&self, duration: Duration, mut store: Option<&mut PreparedStore<'_>>) -> Result<(), Stop> {
        let end = Instant::now() + duration;
        while Instant::now() < end {
            if store.as_mut().map(|store| store.maintain()).transpose()? == Some(true) {
                // A failure shows in the next check.
                let _ = self.pacer.on_io(0);
            } else {
                thread::sleep(CHECK_INTERVAL);
                self.pacer.check()?;
                self.pacer.begin_job(ROUND_PERCENT);
            }
        }
        Ok(self.pacer.check()?)
    }
}

/// The failures since the last successful round.
#[derive(Default)]
struct Failures {
    differences: u32,
    unreachable_since: Option<Instant>,
    unreadable_since: Option<Instant>,
}

/// A prepared store, and its place in the WAL of a running etcd.
struct Rounds<'a> {
    store: PreparedStore<'a>,
    paths: &'a Paths,
    pacer: &'a Pacer<'a>,
    /// The reader of the WAL, if the last round has succeeded.
    tail: Option<WalTail>,
}

impl Rounds<'_> {
    /// Makes one round, and returns the size of etcd's database. Returns `None` if the WAL does not lead to its index.
    fn make_one(&mut self) -> Result<Option<u64>, CatchUpError> {
        let file = DatabaseFile::open(self.paths.database(), EtcdState::Running)?;
        let stored = file.read_state()?;
        if stored.is_downgrading {
            return Err(ImportError::Downgrade(file.path).into());
        }
        self.pacer.set_database_bytes(file.len);
        let mut tail = match self.tail.take() {
            Some(tail) if stored.applied == self.store.record.compared() => {
                self.tail = Some(tail);
                return Ok(Some(stored.size_bytes));
            }
            Some(tail) => tail,
            None => {
                let record = &self.store.record;
                let tail = WalTail::open(&self.paths.etcd_wal, record.identity(), record.start);
                tail.map_err(ImportError::from)?.ok_or(Unfit::Discontinued)?
            }
        };
        if !self.apply_through(&mut tail, &stored)? {
            return Ok(None);
        }
        let versions = match self.store.compare(&file, &stored, self.store.record.revision()) {
            // Pages that a compaction has overwritten can look different, but not equal.
            Err(CatchUpError::Different(_)) if !file.is_unchanged() => {
                return Err(ImportError::Changing(file.path).into());
            }
            result => result?,
        };
        let follower = &self.store.follower;
        let point =
            tail.log.resume_point(follower.checkpointed(), stored.applied).ok_or(Unfit::Discontinued)?;
        tail.log.forget_before(point.start);
        self.store.record.advance(point, follower.replica().store().published_revision());
        self.store.record.compared_versions += versions;
        self.tail = Some(tail);
        Ok(Some(stored.size_bytes))
    }

    /// Reads the WAL and applies its entries, up to the last one that the database with the state `stored` has. Returns
    /// whether the store is at that entry then.
    fn apply_through(&mut self, tail: &mut WalTail, stored: &StoredState) -> Result<bool, CatchUpError> {
        let (target, mut is_identified) = (stored.applied, false);
        loop {
            is_identified |= self.store.record.is_of(&tail.log);
            // The commit index in the WAL is one write behind. An entry that the database has is committed too.
            let has_target = tail.log.position_of(target).is_some();
            let committed =
                if has_target { target.index } else { target.index.min(tail.log.hard_state.commit) };
            let entries = self.store.next_entries(&tail.log, committed)?;
            self.store.apply(&entries, stored)?;
            tail.log.forget_data_through(self.store.follower.applied().index);
            if is_identified && has_target && self.store.follower.applied() == target {
                return Ok(true);
            }
            let bytes = tail.read().map_err(ImportError::from)?;
            if bytes == 0 || self.pacer.on_io(bytes).is_err() {
                let is_replaced = has_target && self.store.follower.applied().index < target.index;
                return if is_identified && !is_replaced {
                    Ok(false)
                } else {
                    Err(Unfit::Discontinued.into())
                };
            }
        }
    }

    /// Describes the store after a successful round.
    fn report(&mut self, database_bytes: u64, limits: ApplyLimits) -> Result<RehearsalReport, DataDirError> {
        let tail = self.tail.as_mut().expect("the round has succeeded");
        while tail.read()? > 0 {}
        let record = &self.store.record;
        let EntryId { index, .. } = record.compared();
        Ok(RehearsalReport {
            member_id: record.identity().member,
            index,
            revision: record.revision().0,
            applied_entries: index.saturating_sub(record.built_index),
            compared_versions: record.compared_versions,
            lag_entries: tail.log.entries.last().map_or(0, |last| last.id.index.saturating_sub(index)),
            usage: QuotaUsage { store_bytes: self.store.size_bytes(), quota_bytes: limits.quota_bytes },
            database_bytes,
        })
    }
}
