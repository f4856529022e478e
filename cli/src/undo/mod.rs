//! `kontiki undo`, which writes earlier versions of some keys to a running cluster. `kontiki backup restore
//! --into-cluster` is the same command with other `args`.
//!
//! The command first reads all that it needs about the keys of a `selection` from its `source`, which is a backup, a
//! snapshot file or the `cluster_history`. The operator has named a point, or now chooses among the `deletions`. The
//! command then shows a `plan`, and has `write` send it in `batches`, for as long as the `quotas` of the members leave
//! `room`. Its `report` accounts for every key that has not come back.
//!
//! Each write is conditional on the revision that its key had when the plan was made. Nothing else depends on the state
//! of the cluster at that time, so a question may stay open across compactions and restarts. The command keeps no state
//! either: after an interruption, another run finds the differences that remain.

mod args;
mod batches;
mod cluster_history;
mod deletions;
mod error;
mod plan;
mod quotas;
mod report;
mod room;
mod selection;
mod source;
mod write;

use std::process::ExitCode;

use client::Client;

pub(crate) use self::args::{EXAMPLES, IntoClusterArgs, UndoArgs, run};
use self::cluster_history::Cluster;
use self::deletions::{Choice, Deletions};
pub(crate) use self::error::UndoError;
use self::plan::{Action, Options, Step, Wanted};
use self::quotas::Quotas;
use self::report::{Omissions, print};
use self::selection::Selection;
use self::source::{Reading, Source};
use self::write::Tally;
use crate::confirm::{ask, confirm};
use crate::connection::ConnectionArgs;
use crate::exit::{self, PARTIAL};
use crate::kubernetes::is_terminating_container;
use crate::kv::Pages;
use crate::output::{counted, note, printable, size};

/// One run of the command, as its flags describe it.
struct Request<'a> {
    source: Source<'a>,
    /// The deletions to undo, if a flag names them. It matters only if the source has no point.
    deleted_at: Option<Choice>,
    selection: &'a Selection,
    options: Options,
    connection: &'a ConnectionArgs,
}

impl Request<'_> {
    fn run(&self) -> Result<ExitCode, UndoError> {
        let client = Pages::limit_responses(self.connection.client()?);
        let reading = self.source.read(&client, self.selection, self.options)?;
        match self.undo(&client, &reading) {
            Ok(()) => Ok(exit::complete_if(!reading.may_lack_writes)),
            Err(error) if error.is_partial() => {
                note(format_args!("error: {error}"));
                Ok(ExitCode::from(PARTIAL))
            }
            Err(error) => Err(error),
        }
    }

    fn undo(&self, client: &Client, reading: &Reading) -> Result<(), UndoError> {
        let wanted = match reading.point {
            Some(point) => Wanted::at_point(&reading.saved, point, self.options),
            None => match self.choose_deletions(reading)? {
                Some(wanted) => wanted,
                None => return Ok(()),
            },
        };
        let steps = plan::plan(&wanted, &reading.saved.last_versions, &reading.live);
        self.check_selection(reading, &steps)?;
        report::show(&steps, self.options.dry_run)?;
        let omissions = Omissions::new(&steps, &wanted, reading);
        let steps = plan::writes(steps);
        self.check_writes(reading, &steps)?;
        if steps.is_empty() {
            omissions.check()?;
            return print("There is nothing to change. To get earlier values back, choose an earlier point.");
        }
        omissions.warn_of_gap();
        self.write(client, reading, &steps, omissions)
    }

    /// Lists the deletions, and returns the keys of the chosen ones. Returns `None` if a dry run leaves the choice open.
    fn choose_deletions(&self, reading: &Reading) -> Result<Option<Wanted>, UndoError> {
        let deletions = Deletions::new(reading);
        print(deletions.describe(self.options.dry_run))?;
        // A snapshot is nearly always older than the mistake, so a script must name a deletion that is within it.
        let implied = match self.source {
            Source::Snapshot { .. } if self.options.yes => deletions.later_choice(),
            _ => deletions.only_choice(),
        };
        if let Some(choice) = self.deleted_at.or(implied).or(deletions.choice_without_rows()) {
            return Ok(Some(deletions.wanted(choice)?));
        }
        if self.options.dry_run {
            return print("To see the keys, choose a revision or a range with --deleted-at.").map(|()| None);
        }
        if self.options.yes {
            return Err(UndoError::NoChoice);
        }
        // The history may have been compacted since it was read, so a typing error must not end the command.
        loop {
            let answer = ask("Undo which deletions? Enter a revision, FIRST-LAST or all:");
            let answer = answer.filter(|answer| !answer.is_empty()).ok_or(UndoError::NoChoice)?;
            match answer.parse().and_then(|choice| deletions.wanted(choice)) {
                Ok(wanted) => return Ok(Some(wanted)),
                Err(error) => note(format_args!("error: {error}")),
            }
        }
    }

    /// Fails if a flag selects no key that the source knows, which is usually a typing error.
    fn check_selection(&self, reading: &Reading, steps: &[Step]) -> Result<(), UndoError> {
        let planned = steps.iter().filter(|step| step.action != Action::KeepNew).map(|step| &step.key[..]);
        let (flags, place) = match reading.point {
            Some(point) => (self.selection.unmatched(planned), format!("at revision {point}")),
            None => {
                let known = reading.saved.last_versions.keys().map(|key| &key[..]);
                (self.selection.unmatched(known.chain(planned)), "in the history".to_owned())
            }
        };
        if flags.is_empty() { Ok(()) } else { Err(UndoError::Unmatched { flags, place }) }
    }

    /// Fails if `steps` could do harm that the operator cannot see in the plan.
    fn check_writes(&self, reading: &Reading, steps: &[Step]) -> Result<(), UndoError> {
        if reading.may_lack_writes && steps.iter().any(|step| step.action.overwrites()) {
            return Err(UndoError::UncertainTime);
        }
        for step in steps {
            if let Some(key) = &step.saved
                && is_terminating_container(&reading.saved.value(key)?)
            {
                return Err(UndoError::Terminating(printable(&step.key)));
            }
        }
        if steps.iter().any(|step| self.selection.is_of_kubernetes(&step.key)) {
            note(
                "warning: Stop kube-controller-manager until the keys are written. Its garbage collector remembers \
                 deleted owners, and may delete their restored dependents again.",
            );
        }
        Ok(())
    }

    /// Checks the quotas, asks for confirmation, and writes `steps`.
    fn write(
        &self,
        client: &Client,
        reading: &Reading,
        steps: &[Step],
        omissions: Omissions,
    ) -> Result<(), UndoError> {
        let mut quotas = if self.options.ignore_quota {
            Quotas::ignored(steps)
        } else {
            client::block_on(async {
                Ok::<_, UndoError>(Quotas::check(client, reading.cluster_id, steps).await?)
            })?
        };
        report::warn_of_overwrites(steps);
        let total = steps.len() as u64;
        let keys = counted(total, "key");
        if self.options.dry_run {
            // A real run learns of the alarm from its first transaction.
            if quotas.room.has_alarm() && steps.iter().any(|step| step.action != Action::Delete) {
                return Err(UndoError::Alarm);
            }
            let growth = size(quotas.room.rest_bytes());
            print(format_args!("Without --dry-run, this would change {keys} and add about {growth}."))?;
            return omissions.check();
        }
        if !self.options.yes {
            confirm(&format!("Change {keys} in cluster {:x}?", reading.cluster_id))?;
        }
        client::block_on(async {
            let Cluster { connection, .. } =
                Cluster::reconnect(client, self.selection, reading.cluster_id).await?;
            quotas.connect(client, &connection).await;
            let mut tally = Tally::default();
            let end = write::write(connection, steps, &reading.saved, &mut quotas, &mut tally).await;
            report::conclude(&tally, end, total, omissions)
        })
    }
}
