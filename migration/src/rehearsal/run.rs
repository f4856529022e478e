//! `kontiki migrate prepare`: keeps a prepared store equal to the database of a running etcd.
//!
//! This module reads the clock, sleeps, builds the store and has the rounds made. `rules` decides which of these is next.

use std::cell::{Cell, RefCell};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use datadir::{DataDirError, member_dir};
use engine::types::Member;
use storage::deletion::Evidence;

use super::directory::{self, PreparedDir};
use super::error::{PrepareError, Unfit};
use super::in_use::{AskMember, DirectoryUse, MemberReport, UseMonitor};
use super::pacer::{CHECK_INTERVAL, Interruption, Pacer};
use super::record::Record;
use super::rounds::{RehearsalReport, Rounds};
use super::rules::{Next, ROUND_PAUSE, ROUND_PERCENT, RoundOutcome, Rules, Save};
use super::space::Shortage;
use super::store::{self, PreparedStore};
use crate::error::ImportError;
use crate::etcd::confirm::confirm;
use crate::etcd::database::{DatabaseFile, EtcdState};
use crate::etcd::entry::ApplyLimits;
use crate::etcd::member::EtcdMember;
use crate::handover::Paths;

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
    /// Asks the running member how far its log has come, to show that it uses this directory.
    pub ask_member: AskMember,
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
            return Err(match Record::read(dir.path(), self.limits) {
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
            rules: Rules::new(self.follows),
            use_monitor: UseMonitor::default(),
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
            Interruption::NoSpace(Shortage { needed_bytes, free_bytes }) => {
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
    rules: Rules,
    use_monitor: UseMonitor,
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
                    Err(Stop::Unfit(reason)) => reason,
                    result => return result,
                };
            let Some(percent) = self.rules.handle_unfit() else { return Err(reason.into()) };
            self.report = None;
            (self.on_event)(RehearsalEvent::Building(&reason));
            result = self.build(percent).and_then(|()| self.make_rounds());
        }
    }

    /// Builds the store, and works for `percent` of the time.
    fn build(&mut self, percent: u64) -> Result<(), Stop> {
        // A wrong flag must not cost the store that is there.
        let source = self.read_source(percent)?;
        let point = source.resume.expect("`read_source` has checked this");
        self.dir.clear()?;
        self.pacer.set_database(&source.database);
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
        let (revision, store_bytes) = built?;
        Ok(Record::new(source.identity, self.settings.limits, point, revision, store_bytes)
            .write(self.dir)?)
    }

    /// Makes the checks of an import, and returns the member with its database pinned between two compactions.
    fn read_source(&mut self, percent: u64) -> Result<EtcdMember, Stop> {
        loop {
            let source = confirm(&self.paths.member, || {
                self.pacer.begin_job(percent);
                let on_io = |bytes| self.pacer.on_io(bytes);
                let source =
                    EtcdMember::read_paced(self.paths, self.settings.limits, EtcdState::Running, &on_io)?;
                let is_in_wal = source.resume.is_some() || !source.has_had_leader();
                if is_in_wal { Ok(source) } else { Err(ImportError::Changing(self.paths.etcd_wal.clone())) }
            })?;
            // The founding of such a member depends on its whole store, and changes with its first leader.
            if !source.has_had_leader() {
                let pause = self.rules.handle_no_leader(Instant::now()).map_err(Stop::Failed)?;
                self.pause(pause, None)?;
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
        if self.rules.must_verify() {
            store.scrub(&mut |permille| (self.on_event)(RehearsalEvent::Verified(permille)))?;
        }
        let (mut rounds, mut written) = (Rounds::new(store, self.paths, pacer), None);
        loop {
            let began_at = Instant::now();
            pacer.begin_job(ROUND_PERCENT);
            let (outcome, report) = match rounds.make_one() {
                Ok(true) => self.examine(&mut rounds, written.as_ref())?,
                failure => {
                    pacer.check()?;
                    (failure.err().map_or(RoundOutcome::Unreachable, RoundOutcome::Failed), None)
                }
            };
            let pause = match self.rules.handle_round(Instant::now(), began_at.elapsed(), outcome) {
                Next::Accept { save, pause } => {
                    if save == Save::CheckpointAndRecord {
                        rounds.checkpoint()?;
                    }
                    if save != Save::Nothing {
                        rounds.store.record.write(self.dir)?;
                        written = Some(rounds.store.record.clone());
                    }
                    let report = report.expect("only a round with a report is accepted");
                    (self.on_event)(RehearsalEvent::Compared(&report));
                    let Some(pause) = pause else {
                        rounds.store.stop()?;
                        // From now on, nothing would give the space back.
                        pacer.check_space(0)?;
                        return Ok(report);
                    };
                    self.report = Some(report);
                    pause
                }
                Next::Retry(pause) => pause,
                Next::Rebuild(reason) => return Err(reason.into()),
                Next::Fail(error) => return Err(error.into()),
                Next::Disqualify(description) => {
                    rounds.store.check_unambiguous()?;
                    self.dir.record_difference(&description)?;
                    return Err(Stop::Failed(PrepareError::Different(
                        self.settings.data_dir.to_owned(),
                        description,
                    )));
                }
            };
            self.pause(pause, Some(&mut rounds.store))?;
        }
    }

    /// Completes a round that has found no difference. `written` is the record that the rounds have written last.
    fn examine(
        &mut self,
        rounds: &mut Rounds<'_>,
        written: Option<&Record>,
    ) -> Result<(RoundOutcome, Option<RehearsalReport>), Stop> {
        // A single run has no pauses in which to do this.
        if !self.settings.follows {
            rounds.store.reclaim()?;
        }
        let member = self.use_monitor.poll_question(Instant::now()).then(|| rounds.member()).flatten();
        let answer = member.map(|member| self.ask(member)).transpose()?.flatten();
        let report = rounds.report(self.settings.limits)?;
        let indexes = report.index..=report.index + report.lag_entries;
        match self.use_monitor.handle_directory(Instant::now(), indexes, answer) {
            DirectoryUse::InUse | DirectoryUse::Unknown => {
                Ok((RoundOutcome::Equal(rounds.record_state(written)), Some(report)))
            }
            DirectoryUse::Doubtful => Ok((RoundOutcome::Doubtful, None)),
            DirectoryUse::Abandoned(evidence) => {
                Err(Stop::Failed(PrepareError::Abandoned(self.settings.data_dir.to_owned(), evidence)))
            }
        }
    }

    /// Asks `member` on another thread, because the switch must not wait until a stopped etcd's port times out.
    fn ask(&self, member: Member) -> Result<Option<MemberReport>, Interruption> {
        let (ask, (sender, receiver)) = (self.settings.ask_member.clone(), mpsc::channel());
        // If the thread cannot be started, the sender is dropped, and the member has given no report.
        let _ = thread::Builder::new().spawn(move || sender.send(ask(&member)));
        loop {
            match receiver.recv_timeout(CHECK_INTERVAL) {
                Err(RecvTimeoutError::Timeout) => self.pacer.check()?,
                answer => return Ok(answer.ok().flatten()),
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
