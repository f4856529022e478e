//! `kontiki undo`, which writes earlier versions of some keys to a running cluster.
//!
//! The command first reads all that it needs about the keys of a `selection` from its `source`, which is a backup, a
//! snapshot file or the `cluster_history`. The operator has named a point, or now chooses among the `deletions`. For a
//! deleted `namespace` of Kubernetes, the command finds the point itself. It then makes a `plan`, takes out the
//! `objects` that Kubernetes would delete again, and has `write` send the rest in `batches`, for as long as the `quotas`
//! of the members leave `room`. Its `report` accounts for every key that has not come back and for the `volumes` that stay
//! detached, and its `advice` says how to get them. It also names the `services` whose addresses may be taken, and a
//! `controller_manager` that is still running.
//!
//! Each write is conditional on the revision that its key had when the plan was made. Nothing else depends on the state
//! of the cluster at that time, so a question may stay open across compactions and restarts. The command keeps no state
//! either: after an interruption, another run finds the differences that remain.

mod advice;
mod args;
mod batches;
mod cluster_history;
mod controller_manager;
mod deletions;
mod error;
mod namespace;
mod objects;
mod plan;
mod quotas;
mod reading;
mod report;
mod room;
mod selection;
mod services;
mod source;
mod volumes;
mod write;

use std::process::ExitCode;

use ::backup::RestorePoint;
use client::Client;

use self::advice::{Advice, Omissions};
pub(crate) use self::args::{EXAMPLES, UndoArgs, run};
use self::cluster_history::Cluster;
use self::deletions::{Choice, Deletions};
pub(crate) use self::error::UndoError;
use self::namespace::{NamespaceDeletion, NamespaceError};
use self::plan::{Action, ExistingKeys, Options, Step, Wanted};
use self::quotas::Quotas;
use self::reading::Reading;
use self::report::print;
use self::selection::Selection;
use self::source::Source;
use self::write::Tally;
use crate::confirm::{ask, confirm};
use crate::connection::ConnectionArgs;
use crate::exit::{self, PARTIAL};
use crate::kv::Pages;
use crate::output::{counted, note, size};

/// One run of the command, as its flags describe it.
struct Request<'a> {
    source: Source<'a>,
    point: Option<RestorePoint>,
    /// The deletions to undo, if a flag names them. It matters only if there is no point.
    deleted_at: Option<Choice>,
    selection: &'a Selection,
    options: Options,
    connection: &'a ConnectionArgs,
}

/// The writes that the operator has confirmed.
struct Confirmed {
    steps: Vec<Step>,
    quotas: Quotas,
    omissions: Omissions,
}

impl Request<'_> {
    fn run(&self) -> Result<ExitCode, UndoError> {
        let client = Pages::limit_responses(self.connection.client()?);
        let reading = self.source.read(&client, self.point, self.selection, self.options)?;
        let (status, remedy) = (exit::complete_if(!reading.may_lack_writes), advice::make_room(&reading));
        let error = match self.undo(&client, reading) {
            Ok(()) => return Ok(status),
            Err(error) if error.lacks_space() => UndoError::NoSpace { cause: error.into(), remedy },
            Err(error) => error,
        };
        if !error.is_partial() {
            return Err(error);
        }
        note(format_args!("error: {error}"));
        Ok(ExitCode::from(PARTIAL))
    }

    fn advice(&self) -> Advice<'_> {
        Advice::new(self.selection, self.source.flags(), self.options)
    }

    fn undo(&self, client: &Client, reading: Reading) -> Result<(), UndoError> {
        let wanted = if let Some(point) = reading.point {
            let mut wanted = Wanted::at_point(&reading.saved, point, self.options);
            if namespace::is_deleted_after(&reading, self.selection, point) {
                wanted.lacks_writes_after = None;
            }
            wanted
        } else if let Some(deletion) = self.choose_namespace_deletion(client, &reading)? {
            return self.undo_namespace(client, reading, &deletion);
        } else {
            let Some(wanted) = self.choose_deletions(&reading)? else { return Ok(()) };
            wanted
        };
        match self.confirm_plan(client, &reading, &wanted, Omissions::default())? {
            Some(confirmed) => self.write(client, &reading, confirmed),
            None => Ok(()),
        }
    }

    /// Lists the deletions, and returns the keys of the chosen ones. Returns `None` if a dry run leaves the choice open.
    fn choose_deletions(&self, reading: &Reading) -> Result<Option<Wanted>, UndoError> {
        let deletions = Deletions::new(reading);
        print(deletions.describe(self.options.dry_run))?;
        // The command that has brought a namespace back must not undo a routine deletion if it is repeated.
        let is_repeated = !self.selection.namespaces().is_empty() && deletions.may_be_undone();
        if let Some(choice) = self.deleted_at.or(deletions.only_choice().filter(|_| !is_repeated)) {
            return Ok(Some(deletions.wanted(choice)?));
        }
        if self.options.dry_run {
            return print("To see the keys, choose a revision or a range with --deleted-at.").map(|()| None);
        }
        let question = "Undo which deletions? Enter a revision, FIRST-LAST or all:";
        let wanted = self.ask(question, |answer| deletions.wanted(answer.parse()?));
        wanted.map(Some).ok_or(UndoError::NoChoice)
    }

    /// Asks until `parse` accepts the answer. Returns `None` if there is no answer, or if the flags forbid a question.
    /// The history may have been compacted since it was read, so a typing error must not end the command.
    fn ask<T, E: std::fmt::Display>(
        &self,
        question: &str,
        parse: impl Fn(&str) -> Result<T, E>,
    ) -> Option<T> {
        if self.options.yes || self.options.dry_run {
            return None;
        }
        loop {
            match parse(&ask(question).filter(|answer| !answer.is_empty())?) {
                Ok(choice) => return Some(choice),
                Err(error) => note(format_args!("error: {error}")),
            }
        }
    }

    /// Returns the deletion to undo, if the operator has selected a namespace that is gone or terminating.
    fn choose_namespace_deletion(
        &self,
        client: &Client,
        reading: &Reading,
    ) -> Result<Option<NamespaceDeletion>, UndoError> {
        if self.deleted_at.is_some() || self.selection.namespaces().is_empty() {
            return Ok(None);
        }
        for name in self.selection.namespaces() {
            let live = self.live_namespace(client, reading, name)?;
            let chosen = namespace::deletions(reading, self.selection, name, live.as_deref()).and_then(
                |all| match all.len() {
                    0 => Ok(None),
                    _ if !self.selection.is_one_namespace() => Err(NamespaceError::NotAlone(name.clone())),
                    1 => Ok(all.into_iter().next()),
                    _ => self.ask_for_point(name, &all).map(Some),
                },
            );
            match chosen {
                Ok(None) => {}
                Ok(deletion) => return Ok(deletion),
                Err(error) => {
                    if error.offers_deletions() {
                        print(Deletions::new(reading).describe(self.options.dry_run))?;
                    }
                    return Err(error.into());
                }
            }
        }
        Ok(None)
    }

    fn ask_for_point(
        &self,
        name: &str,
        all: &[NamespaceDeletion],
    ) -> Result<NamespaceDeletion, NamespaceError> {
        note(namespace::describe(name, all));
        let find = |answer: &str| {
            let point = answer.parse().ok();
            let deletion = all.iter().find(|deletion| point.is_some() && deletion.point == point);
            deletion.cloned().ok_or("expected a revision from the column POINT")
        };
        self.ask("Go back to which point?", find).ok_or_else(|| NamespaceError::Several(name.to_owned()))
    }

    fn live_namespace(
        &self,
        client: &Client,
        reading: &Reading,
        name: &str,
    ) -> Result<Option<bytes::Bytes>, UndoError> {
        client::block_on(async {
            let mut cluster = Cluster::reconnect(client, self.selection, reading.cluster_id).await?;
            Ok(cluster.get(self.selection.namespace_key(name), 0).await?.map(|kv| kv.value))
        })
    }

    /// Sets a namespace back to the point before its `deletion`. `first` is the reading in which that was found.
    fn undo_namespace(
        &self,
        client: &Client,
        first: Reading,
        deletion: &NamespaceDeletion,
    ) -> Result<(), UndoError> {
        let point = deletion.check(self.live_namespace(client, &first, &deletion.name)?.as_deref())?;
        print(deletion.describe_point(point))?;
        let omissions = deletion.omissions(point, &first, &self.advice())?;
        let mut reading = if deletion.is_after_source {
            first
        } else {
            let source = self.source.with_chain(first.chain);
            drop(first);
            source.read(client, Some(RestorePoint::Revision(point)), self.selection, self.options)?
        };
        let wanted = deletion.wanted(point, &reading, self.options);
        loop {
            let Some(mut confirmed) = self.confirm_plan(client, &reading, &wanted, omissions.clone())? else {
                return Ok(());
            };
            // The controller manager goes on deleting until the operator has stopped it, which the question asks for.
            if self.options.yes || !self.plan_has_changed(client, &mut reading, &wanted)? {
                // An interrupted run can be repeated only while the Namespace is still gone or terminating.
                let key = self.selection.namespace_key(&deletion.name);
                confirmed.steps.sort_by_key(|step| step.key == key);
                return self.write(client, &reading, confirmed);
            }
            deletion.check(self.live_namespace(client, &reading, &deletion.name)?.as_deref())?;
            print("\nThe namespace has changed while the question was open. This is the new plan.")?;
        }
    }

    /// Reads the keys of the cluster again, and returns whether `wanted` now needs other writes.
    fn plan_has_changed(
        &self,
        client: &Client,
        reading: &mut Reading,
        wanted: &Wanted,
    ) -> Result<bool, UndoError> {
        let writes = |reading: &Reading| -> Vec<_> {
            let steps = plan::writes(self.plan(reading, wanted));
            steps.into_iter().map(|step| (step.action, step.key)).collect()
        };
        let before = writes(reading);
        let namespace_revision = |reading: &Reading| {
            let key = self.selection.namespace_key(&self.selection.namespaces()[0]);
            reading.live.get(&key).map(|live| live.mod_revision)
        };
        let revision = namespace_revision(reading);
        reading.live = client::block_on(async {
            Cluster::reconnect(client, self.selection, reading.cluster_id).await?.live_keys(0).await
        })?;
        Ok(writes(reading) != before || namespace_revision(reading) != revision)
    }

    fn plan(&self, reading: &Reading, wanted: &Wanted) -> Vec<Step> {
        plan::plan(wanted, &reading.saved.last_versions, &reading.live, self.selection.kubernetes_root())
    }

    /// Shows the plan for `wanted`, checks it, and asks for confirmation. Returns `None` if nothing is to be written.
    fn confirm_plan(
        &self,
        client: &Client,
        reading: &Reading,
        wanted: &Wanted,
        mut omissions: Omissions,
    ) -> Result<Option<Confirmed>, UndoError> {
        let mut steps = self.plan(reading, wanted);
        self.check_selection(reading, &steps)?;
        let advice = self.advice();
        let objects = client::block_on(async {
            let cluster = Cluster::reconnect(client, self.selection, reading.cluster_id).await?;
            objects::check(cluster, reading, &advice, &mut steps).await
        })?;
        report::show(&steps, self.options.dry_run)?;
        omissions.extend(objects.omissions);
        omissions.extend(advice.omissions(&steps, wanted, reading));
        let steps = plan::writes(steps);
        if reading.may_lack_writes
            && wanted.existing != ExistingKeys::Keep
            && steps.iter().any(|step| step.action.overwrites())
        {
            return Err(UndoError::UncertainTime);
        }
        if steps.is_empty() {
            report::check(omissions)?;
            print(
                "There is nothing to change, because the keys exist. To set their values back, choose a point.",
            )?;
            return Ok(None);
        }
        let quotas = if self.options.ignore_quota {
            Quotas::ignored(&steps)
        } else {
            client::block_on(async {
                Ok::<_, UndoError>(Quotas::check(client, reading.cluster_id, &steps).await?)
            })?
        };
        for warning in advice::warnings(&steps, wanted, reading).iter().chain(&objects.warnings) {
            note(format_args!("warning: {warning}"));
        }
        let keys = counted(steps.len() as u64, "key");
        if self.options.dry_run {
            // A real run learns of the alarm from its first transaction.
            if quotas.room.has_alarm() && steps.iter().any(|step| step.action != Action::Delete) {
                return Err(UndoError::Alarm);
            }
            let growth = size(quotas.room.rest_bytes());
            print(format_args!("Without --dry-run, this would change {keys} and add about {growth}."))?;
            return report::check(omissions).map(|()| None);
        }
        if !self.options.yes {
            confirm(&format!("Change {keys} in cluster {:x}?", reading.cluster_id))?;
        }
        Ok(Some(Confirmed { steps, quotas, omissions }))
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

    fn write(&self, client: &Client, reading: &Reading, confirmed: Confirmed) -> Result<(), UndoError> {
        let Confirmed { steps, mut quotas, mut omissions } = confirmed;
        client::block_on(async {
            let mut cluster = Cluster::reconnect(client, self.selection, reading.cluster_id).await?;
            let connection = cluster.connection.clone();
            quotas.connect(client, &connection).await;
            let mut tally = Tally::default();
            let end = write::write(connection, &steps, &reading.saved, &mut quotas, &mut tally).await;
            if end.is_ok() && tally.written > 0 {
                omissions.extend(controller_manager::check(&mut cluster, &self.advice(), &steps).await);
            }
            report::conclude(&tally, end, steps.len() as u64, omissions)
        })
    }
}
