//! Runs one cell of the damage table, and decides its outcome.

use std::path::Path;
use std::process::ExitStatus;

use anyhow::Result;

use kontiki_tests::harness::server::ProcessOutput;
use kontiki_tests::harness::wait::wait_until;

use super::WAIT_TIMEOUT;
use super::data::{Data, Phase, ReadError};
use super::files::{self, Location};
use super::image::Image;
use super::members::Members;
use super::table::{Cell, Damage, Moment, Outcome, Part, Role};
use super::template::Template;

const DAMAGE_FOUND: &str = "found damaged data";
const REPAIR_STARTED: &str = "repair from peers started";
const REPAIR_COMPLETED: &str = "repair from peers completed";
const REBUILT: &str = "rebuilt the store without losing any data";
const BUS_ERROR: &str = "exiting after SIGBUS";
/// The ways in which a command begins in an error message.
const COMMANDS: [&str; 2] = ["`kontiki ", "`etcdctl "];
/// The flags that make the scrub run often.
const SCRUB_FLAGS: &[&str] = &["--kontiki-scrub-interval=500ms"];

/// The number of writes after the checkpoint, in three steps. Older copies of WAL segments are made after the
/// first step, which fits in the small segment that a start creates, and after the second, which does not.
const RECENT_WRITES: [usize; 3] = [1, 24, 10];

/// The result of an experiment that found no fault.
pub(super) enum Verdict {
    /// The member behaved as the table says. The text is its error message if it refused to run.
    Passed(Option<String>),
    /// The experiment did not reach the state that the cell describes, for the given reason. On a busy
    /// machine, an election or a checkpoint can happen at any time.
    Disturbed(&'static str),
}

/// A cluster in which one member is damaged.
pub(super) struct Experiment<'a> {
    cell: Cell,
    template: &'a Template,
    members: &'a mut Members,
    data: Data,
    /// The member that is damaged.
    damaged: usize,
    intact: Vec<usize>,
    /// The term in which the damaged member had the role of the cell.
    term: u64,
}

impl<'a> Experiment<'a> {
    /// Starts `members` on a copy of `template`, and chooses a member that has the role of `cell`.
    pub(super) fn start(cell: Cell, template: &'a Template, members: &'a mut Members) -> Result<Self> {
        for (member, image) in template.images.iter().enumerate() {
            image.restore(&members.member_dir(member), Path::new(""))?;
        }
        members.start_all(if cell.moment == Moment::Scrub { SCRUB_FLAGS } else { &[] })?;
        let mut intact: Vec<usize> = (0..members.count()).collect();
        let (leader, term) = members.wait_leader(&intact)?;
        let damaged = intact.remove((leader + usize::from(cell.role == Role::Follower)) % members.count());
        Ok(Experiment { cell, template, members, data: template.data.clone(), damaged, intact, term })
    }

    /// Damages the member, and checks what it and the other members do.
    pub(super) fn run(mut self) -> Result<Verdict> {
        let (cell, dir) = (self.cell, self.members.member_dir(self.damaged));
        let older = self.write_recent()?;
        if cell.part == Part::WalUnused {
            // The member prepares its next segment in the background. If the active one has enough room, that
            // happens only when a checkpoint frees an old segment. The outcome is the same after a
            // checkpoint.
            let is_prepared = |image: Image| files::locate(&image, cell.part).is_some();
            wait_until(WAIT_TIMEOUT, || Image::capture(&dir).is_ok_and(is_prepared));
        }
        // Computing a hash reads the history, so a member whose history is damaged while it runs must not do
        // that.
        let may_read = cell.moment == Moment::Stopped || matches!(cell.part, Part::Index | Part::IndexTree);
        let hash = may_read.then(|| self.data.hash(self.members.client(self.damaged))).transpose()?;
        if self.has_term_changed(self.damaged) {
            return Ok(Verdict::Disturbed("there was an election before the damage"));
        }
        if cell.moment == Moment::Stopped {
            self.members.process(self.damaged).kill()?;
        }
        let older = older.as_ref().unwrap_or(&self.template.older_images[self.damaged]);
        if cell.part == Part::WalSpare {
            files::add_spare(&dir, older)?;
        }
        let image = Image::capture(&dir)?;
        files::check_kinds(&image)?;
        let checkpoint = files::checkpoint_generation(&self.template.images[self.damaged]);
        if files::checkpoint_generation(&image) != checkpoint && cell.part != Part::WalUnused {
            return Ok(Verdict::Disturbed("a checkpoint included the recent writes"));
        }
        let Some(location) = files::locate(&image, cell.part) else {
            return Ok(Verdict::Disturbed("the directory had no such file"));
        };
        files::apply(&dir, &location, cell.damage, older)?;

        let mut verified = None;
        if cell.moment == Moment::Stopped {
            verified = Some(self.verify()?);
            self.write_to_intact()?;
            self.members.launch(self.damaged, &[])?;
        } else if cell.moment == Moment::Scrub {
            self.wait_for_scrub();
        }
        let hash = match self.intact.first() {
            Some(&member) => Some(self.data.hash(self.members.client(member))?),
            None => hash,
        };
        let mut outcome = self.observe(hash);
        if outcome == Outcome::Refuses && self.has_logged(BUS_ERROR) {
            // An access to a truncated mapping cannot return an error, so the member asks to be restarted.
            self.check_exit(&location)?;
            self.members.launch(self.damaged, &[])?;
            outcome = self.observe(hash);
        }
        if outcome == Outcome::Serves
            && cell.is_rollback()
            && cell.role == Role::Follower
            && self.has_term_changed(self.intact[0])
        {
            return Ok(Verdict::Disturbed("the leader that knew of the lost entries was replaced"));
        }
        let message = self.fatal_message();
        assert_eq!(outcome, cell.expected, "the outcome differs from the table; error: {message:?}");
        match outcome {
            Outcome::Refuses => self.check_refusal(&location, hash)?,
            Outcome::Serves | Outcome::Repairs => self.check_service()?,
            Outcome::Undetected => {}
        }
        if outcome == Outcome::Refuses && verified.is_none() {
            verified = Some(self.verify()?);
        }
        if matches!(outcome, Outcome::Refuses | Outcome::Repairs) && !cell.is_rollback() {
            let missed = verified.filter(|verified| verified.status.success());
            assert!(missed.is_none(), "`utl verify` found no damage: {missed:?}");
        }
        if outcome == Outcome::Repairs {
            self.members.stop(self.damaged)?;
            let after = self.verify()?;
            assert!(after.status.success(), "`utl verify` fails after the repair: {after:?}");
        }
        Ok(Verdict::Passed(message))
    }

    /// Makes the writes that are not in a checkpoint. Returns a copy of the directory from that time if the
    /// cell needs one, because the template has no older copy of a WAL segment that is created later.
    fn write_recent(&mut self) -> Result<Option<Image>> {
        let mut older = None;
        for (count, part) in
            RECENT_WRITES.into_iter().zip([Some(Part::WalNeeded), Some(Part::WalActive), None])
        {
            self.data.write_versions(self.members.client(self.damaged), Phase::Recent, count)?;
            if self.cell.damage == Damage::Older && part == Some(self.cell.part) {
                older = Some(Image::capture(&self.members.member_dir(self.damaged))?);
            }
        }
        Ok(older)
    }

    fn has_term_changed(&self, member: usize) -> bool {
        self.members.status(member).is_some_and(|status| status.raft_term != self.term)
    }

    /// Checks that each intact member accepts a write.
    fn write_to_intact(&mut self) -> Result<()> {
        if !self.intact.is_empty() && self.members.exit_status(self.damaged)?.is_some() {
            // A write that is forwarded to a dead leader would wait for its timeout.
            self.members.wait_leader(&self.intact)?;
        }
        let mut addresses = self.intact.iter().map(|&member| self.members.client(member));
        addresses.try_for_each(|address| self.data.write_versions(address, Phase::AfterDamage, 1))
    }

    /// Runs `kontiki utl verify` on the damaged member, which must be stopped. The command must not crash.
    fn verify(&self) -> Result<ProcessOutput> {
        let result = self.members.verify(self.damaged)?;
        assert!(!has_crashed(result.status, &result.output), "`utl verify` crashed: {result:?}");
        Ok(result)
    }

    fn has_logged(&mut self, text: &str) -> bool {
        self.members.process(self.damaged).lines().iter().any(|line| line.contains(text))
    }

    fn wait_for_scrub(&mut self) {
        let found = wait_until(WAIT_TIMEOUT, || {
            self.has_logged(DAMAGE_FOUND) || !self.members.process(self.damaged).is_running()
        });
        assert!(found.is_some(), "the scrub did not find the damage");
    }

    /// Reads from the damaged member until it has served everything or has exited.
    fn observe(&mut self, hash: Option<u32>) -> Outcome {
        let address = self.members.client(self.damaged);
        let mut result = Err(ReadError::Unavailable(String::new()));
        wait_until(WAIT_TIMEOUT, || {
            result = if !self.members.process(self.damaged).is_running() {
                Ok(Outcome::Refuses)
            } else if self.cell.expected == Outcome::Undetected {
                let is_stale = self.data.check_some_revision(address).map(|at| at < self.data.revision());
                is_stale.map(|is_stale| if is_stale { Outcome::Undetected } else { Outcome::Serves })
            } else {
                self.data.check_all(address, hash).map(|()| Outcome::Serves)
            };
            !matches!(result, Err(ReadError::Unavailable(_)))
        });
        match result {
            Ok(Outcome::Serves) if self.has_repaired() => Outcome::Repairs,
            Ok(outcome) => outcome,
            Err(ReadError::Wrong(text)) => panic!("wrong data: {text}"),
            Err(ReadError::Unavailable(text)) => panic!("the member neither serves nor exits: {text}"),
        }
    }

    /// Waits until no repair is in progress, and returns whether there was one. The log and the metrics must
    /// agree on that.
    fn has_repaired(&mut self) -> bool {
        let mut repairs = None;
        wait_until(WAIT_TIMEOUT, || {
            let sums = self.metric_sums(["kontiki_repair_in_progress", "kontiki_repairs_total"]);
            repairs = sums.and_then(|[in_progress, total]| (in_progress == 0.0).then_some(total));
            repairs.is_some()
        });
        let repairs = repairs.expect("a repair should complete");
        if self.intact.is_empty() {
            assert_eq!(repairs > 0.0, self.has_logged(REBUILT), "the metrics and the log disagree");
            return repairs > 0.0;
        }
        let process = self.members.process(self.damaged);
        let is_logged = repairs > 0.0 && process.wait_for_line(REPAIR_COMPLETED, WAIT_TIMEOUT);
        let is_consistent = is_logged == (repairs > 0.0) && is_logged == self.has_logged(REPAIR_STARTED);
        assert!(is_consistent, "the metrics count {repairs} repairs, but the log disagrees");
        is_logged
    }

    /// Returns the sum over all labels of each of the damaged member's metrics in `names`.
    fn metric_sums<const N: usize>(&self, names: [&str; N]) -> Option<[f64; N]> {
        let text = self.members.metrics(self.damaged).ok()?;
        let samples = |name| text.lines().filter(move |line| line.starts_with(name));
        let value = |line: &str| line.rsplit(' ').next()?.parse::<f64>().ok();
        let is_exported = names.iter().all(|&name| samples(name).next().is_some());
        is_exported.then(|| names.map(|name| samples(name).filter_map(value).sum()))
    }

    /// Returns the error with which the damaged member has exited.
    fn fatal_message(&mut self) -> Option<String> {
        self.members.process(self.damaged).lines().iter().find_map(|line| {
            if line.contains(BUS_ERROR) {
                return Some(line.clone());
            }
            let fields: serde_json::Value = serde_json::from_str(line).ok()?;
            let text = |name: &str| fields[name].as_str().unwrap_or_default().to_owned();
            assert_ne!(fields["level"], "fatal", "start scripts delete the data after this line: {line}");
            (text("msg").starts_with("exiting") || text("msg") == "failed to start").then(|| text("error"))
        })
    }

    /// Checks the exit of the member, that a second start ends in the same way, and that the others serve.
    fn check_refusal(&mut self, location: &Location, hash: Option<u32>) -> Result<()> {
        self.check_exit(location)?;
        self.members.launch(self.damaged, &[])?;
        let outcome = self.observe(hash);
        assert_eq!(outcome, Outcome::Refuses, "a second start has another outcome");
        assert!(!self.has_logged(DAMAGE_FOUND), "the member ran until it found the damage again");
        self.check_exit(location)?;
        self.write_to_intact()
    }

    fn check_exit(&mut self, location: &Location) -> Result<()> {
        let status = self.members.exit_status(self.damaged)?.expect("the member has exited");
        let log = self.members.process(self.damaged).lines();
        assert!(
            !status.success() && !has_crashed(status, &log),
            "the member ended with {status}: {:?}",
            log.last()
        );
        let message = self.fatal_message().unwrap_or_default();
        let name = location.path.display().to_string();
        assert!(message.contains(&name), "the error does not name {name}: {message}");
        assert!(
            COMMANDS.iter().any(|command| message.contains(command)),
            "the error names no command: {message}"
        );
        Ok(())
    }

    /// Checks that every member accepts a write and then serves all data.
    fn check_service(&mut self) -> Result<()> {
        let address = self.members.client(self.damaged);
        self.write_to_intact()?;
        self.data.write_versions(address, Phase::AfterDamage, 1)?;
        let hash = self.data.hash(address)?;
        for &member in &self.intact {
            let other = self.data.hash(self.members.client(member))?;
            assert_eq!(other, hash, "m{member} and the damaged member have different hashes");
        }
        let outcome = self.observe(Some(hash));
        assert_eq!(outcome, self.cell.expected, "further writes changed the outcome");
        Ok(())
    }
}

/// Returns whether a process was ended by a signal or has panicked.
fn has_crashed(status: ExitStatus, output: &[String]) -> bool {
    status.code().is_none() || output.iter().any(|line| line.contains("panicked"))
}
