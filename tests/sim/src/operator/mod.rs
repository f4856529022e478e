//! The operator scenario: restores, imports, wiped members and lost files, together with crashes and
//! partitions.
//!
//! A run has one to three *episodes*, each of which begins and ends with a healthy cluster:
//!
//! 1. The operator makes one of the [`MISTAKES`].
//! 2. The members start in any order, while clients write and faults occur.
//! 3. The faults end. Data of which the operator has left a copy must still be served or be exportable.
//! 4. If the cluster cannot heal by itself, the operator takes the documented way out. All members must then
//!    serve.
//!
//! Some runs end with a member that is emptied and founds a second cluster. Most end with up to three
//! *disasters*, in which the whole cluster is lost, and `kontiki recover` must choose among what is left.
//!
//! Whenever a member serves, it must have the data of its founding, and the same hash as every other member
//! of that founding at the same applied index. `known_data` makes these checks, and `site` is the event loop.

mod archive;
mod disaster;
pub mod empty_majority;
pub mod filler;
pub(crate) mod host;
pub(crate) mod known_data;
mod links;
mod markers;
mod mistakes;
pub mod old_copies;
mod plan_checks;
mod recover;
mod site;
#[cfg(test)]
mod tests;
mod tools;

use std::time::Duration;

use engine::membership::FoundingId;
use storage::disk::FileName;

use crate::outcome::Outcome;
use crate::world::RunError;
use host::{Directory, Host, id_of};
use known_data::Contents;
pub use markers::MarkerCoverage;
use mistakes::{Copies, Expectation, Healthy};
pub use mistakes::{MISTAKES, Mistake};
pub use plan_checks::PlanCoverage;
pub use site::Site;

/// The maximum number of episodes in one run.
const EPISODES_MAX: u64 = 3;

/// The maximum number of disasters at the end of a run.
const DISASTERS_MAX: u64 = 3;

/// The maximum number of steps with faults after a mistake.
const FAULT_STEPS_MAX: u64 = 250;

/// The maximum number of puts that a healthy cluster acknowledges before the next mistake.
const PUTS_MAX: u64 = 24;

/// The simulated time within which a cluster that can heal must serve. It allows for the pauses after a full
/// disk.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(60);

/// How long the operator waits for a cluster that may be unable to heal.
const OPERATOR_WAIT: Duration = Duration::from_millis(2_500);

/// One episode of a run in which all checks passed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Episode {
    /// The index of its mistake in [`MISTAKES`].
    pub mistake: usize,
    /// Whether the cluster healed without the operator's help.
    pub has_healed: bool,
}

/// Runs the operator scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run(seed: u64) -> Result<Vec<Episode>, String> {
    run_in(&mut Site::new(seed))
}

/// Runs the operator scenario in `site`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the failure message if a check fails or the code panics.
pub fn run_in(site: &mut Site) -> Result<Vec<Episode>, String> {
    let mut episodes = Vec::new();
    Outcome::run_strict(|| site.run_episodes(&mut episodes).map_err(RunError::Violation)).into_result()?;
    Ok(episodes)
}

impl Site {
    fn run_episodes(&mut self, episodes: &mut Vec<Episode>) -> Result<(), String> {
        if self.rng.one_in(8) {
            self.members.truncate(1);
        }
        self.require_convergence(None)?;
        for _ in 0..1 + self.rng.below(EPISODES_MAX) {
            let healthy = self.serve()?;
            let mistake = std::iter::repeat_with(|| self.rng.below(MISTAKES.len() as u64) as usize)
                .find(|mistake| MISTAKES[*mistake].members_min <= self.members.len())
                .expect("the iterator is endless");
            self.trace.record(format_args!("--- {}\n", MISTAKES[mistake].name));
            let expectation = (MISTAKES[mistake].make)(self, healthy)?;
            let (steps, mut order) = (self.rng.below(FAULT_STEPS_MAX), self.shuffled_members());
            order.retain(|host| self.hosts[*host].process.is_none());
            self.run_with_faults(steps, order)?;
            episodes.push(Episode { mistake, has_healed: self.recover(&expectation)? });
            for Host { directory, .. } in &mut self.hosts {
                directory.aside = None;
                directory.is_aside_outdated = false;
            }
            if expectation.is_last {
                return Ok(());
            }
        }
        if self.members.len() > 1 && self.rng.one_in(4) {
            self.found_second_cluster()?;
        }
        for _ in 0..self.rng.below(DISASTERS_MAX + 1) {
            self.run_disaster()?;
        }
        Ok(())
    }

    /// Empties a member whose flags name only itself. It must stop when its old cluster reaches it, and stay
    /// stopped until the operator forces its new cluster or empties it again.
    fn found_second_cluster(&mut self) -> Result<(), String> {
        let healthy = self.serve()?;
        let host = self.pick_member();
        self.trace.record(format_args!("--- found a second cluster\n"));
        let directory = Directory { is_started_alone: true, ..Directory::default() };
        self.replace_directory(host, directory, "is wiped, and started alone");
        let steps = self.rng.below(FAULT_STEPS_MAX);
        self.run_with_faults(steps, vec![host])?;
        self.heal()?;
        let until = self.now + CONVERGENCE_TIME_MAX;
        while self.hosts[host].process.is_some() && self.now < until {
            self.step()?;
        }
        let has_marker = self.hosts[host].directory.disk.content(FileName::Refounded).is_some();
        self.start(host)?;
        if !has_marker || self.hosts[host].process.is_some() {
            return Err(format!("host {host} does not stay stopped: {}", self.describe()));
        }
        if self.rng.one_in(2) {
            self.force(host, &Contents::default())?;
            self.start(host)?;
            if self.hosts[host].process.is_none() {
                return Err(format!("host {host} does not start after it has forced a new cluster"));
            }
        }
        self.replace_directory(host, Directory::default(), "is emptied in order to rejoin");
        self.require_convergence(Some(healthy.founding)).map(drop)
    }

    /// Runs steps 3 and 4 of an episode. Returns whether the cluster healed by itself.
    fn recover(&mut self, expectation: &Expectation) -> Result<bool, String> {
        let healed = match expectation.heals_to {
            Some(founding) => Some(self.require_convergence(Some(founding))?),
            None => self.converge(OPERATOR_WAIT)?,
        };
        for copies in &expectation.copies {
            if healed.as_ref().is_none_or(|healed| !healed.founding.is_related_to(copies.founding)) {
                self.check_copies(copies)?;
            }
        }
        if healed.is_none() {
            self.trace.record(format_args!("--- the way out of {}\n", self.describe()));
            let founding = self.take_way_out(expectation)?;
            self.require_convergence(founding)?;
        }
        Ok(healed.is_some())
    }

    /// Checks that one of the hosts that had `copies` can still export them.
    fn check_copies(&mut self, copies: &Copies) -> Result<(), String> {
        let mut failures = Vec::new();
        for &host in &copies.hosts {
            // A member that has rebuilt or replaced the missing file has no use for the old one.
            let has_file_aside = self.hosts[host].directory.aside.is_some();
            for puts_back in [true, false].into_iter().filter(|puts_back| has_file_aside || !puts_back) {
                let backup = self.export(host, puts_back);
                let known = self.foundings.of(copies.founding);
                match backup.and_then(|backup| backup.check(known, copies.revision)) {
                    Ok(()) => return Ok(()),
                    Err(failure) => failures.push(format!("host {host}: {failure}")),
                }
            }
        }
        if failures.is_empty() {
            Ok(())
        } else {
            Err(format!("the last copy of {} was destroyed: {failures:?}", copies.founding))
        }
    }

    /// Does what the documentation advises for a cluster that does not serve. Returns the founding that it
    /// must then serve, or `None` if it starts without data.
    fn take_way_out(&mut self, expectation: &Expectation) -> Result<Option<FoundingId>, String> {
        let members = self.shuffled_members();
        if let Some(founding) = expectation.reverts_to {
            if self.hosts.iter().any(|host| host.directory.is_aside_outdated) {
                return self.recover_without_loss(founding).map(Some);
            }
            for host in members {
                if self.hosts[host].served_founding().is_none() {
                    self.stop(host);
                    self.log(host, format_args!("gets its file back"));
                    self.hosts[host].directory.put_back();
                }
            }
            return Ok(Some(founding));
        }
        let is_intact = |host: &&Host| !host.directory.may_be_damaged;
        let intact_foundings = || self.hosts.iter().filter(is_intact).filter(|host| has_leader(host));
        let majority = intact_foundings().filter_map(Host::served_founding).find(|founding| {
            self.is_majority(
                intact_foundings().filter(|host| host.served_founding() == Some(*founding)).count(),
            )
        });
        if let Some(founding) = majority {
            for host in members {
                if self.hosts[host].served_founding() != Some(founding) {
                    self.replace_directory(host, Directory::default(), "is emptied in order to rejoin");
                }
            }
            return Ok(Some(founding));
        }
        let survivor = members
            .iter()
            .copied()
            .find(|host| is_intact(&&self.hosts[*host]) && self.hosts[*host].served_founding().is_some());
        if let Some(host) = survivor.filter(|_| self.rng.one_in(2)) {
            let contents = self.inspect(host)?.expect("the member serves");
            members.iter().for_each(|host| self.stop(*host));
            self.members = vec![host];
            return self.force(host, &contents).map(Some);
        }
        let Some(copies) = expectation.copies.first() else { unreachable!("every mistake leaves copies") };
        if expectation.is_last {
            self.check_damaged_export(members[0], copies)?;
        }
        let evidence = self.gather(&members, copies.founding)?;
        let Some(confirmed) = self.plan(evidence, copies.founding)? else {
            self.start_afresh();
            return Ok(None);
        };
        self.restore_plan(&confirmed, confirmed.plan.members.len()).map(Some)
    }

    /// Checks that the damaged member on `host` can be exported, and that the export lists what it lacks of `copies`.
    fn check_damaged_export(&mut self, host: usize, copies: &Copies) -> Result<(), String> {
        match self.summarize(host)? {
            // The damage is in the entry of the first write, which the command reports as the loss of everything.
            Err(reason) if reason.ends_with("no key can be read") => Ok(()),
            Err(reason) => Err(format!("host {host} cannot be exported: {reason}")),
            Ok(backup) => {
                let Some(keys) = &backup.doubtful_keys else { return Ok(()) };
                let checked =
                    backup.check(&self.foundings.of(copies.founding).without(keys), copies.revision);
                checked.map_err(|message| format!("an export has not listed a loss: {message}"))
            }
        }
    }

    /// Puts the files that were set aside back, and recovers the cluster. That must keep every acknowledged write of
    /// `founding`. Returns the new founding.
    fn recover_without_loss(&mut self, founding: FoundingId) -> Result<FoundingId, String> {
        let evidence = self.gather(&self.members.clone(), founding)?;
        let confirmed = self.plan(evidence, founding)?.ok_or("no member can be exported")?;
        let known = self.foundings.of(founding);
        let checked = confirmed.backup.check(known, known.last_revision());
        checked.map_err(|loss| format!("the newest member lacks a write: {loss}"))?;
        self.restore_plan(&confirmed, confirmed.plan.members.len())
    }

    /// Lets clients write until some puts have been acknowledged.
    fn write_some(&mut self) -> Result<(), String> {
        let goal = self.acknowledged_count + 1 + self.rng.below(PUTS_MAX);
        let until = self.now + CONVERGENCE_TIME_MAX;
        while self.acknowledged_count < goal {
            let host = self.pick_member();
            if has_leader(&self.hosts[host]) && self.rng.one_in(2) && !self.disarm(host) {
                self.write(host);
            }
            self.step()?;
            if self.now > until {
                return Err(format!("the cluster did not converge on any write: {}", self.describe()));
            }
        }
        Ok(())
    }

    /// Lets clients write to a healthy cluster, and waits until every member has applied the writes.
    fn serve(&mut self) -> Result<Healthy, String> {
        self.write_some()?;
        self.require_convergence(None)
    }

    /// Works like [`Site::converge`] for a cluster that must converge, on `founding` if one is given.
    fn require_convergence(&mut self, founding: Option<FoundingId>) -> Result<Healthy, String> {
        let healthy = self.converge(CONVERGENCE_TIME_MAX)?;
        healthy
            .filter(|healthy| founding.is_none_or(|founding| founding.is_related_to(healthy.founding)))
            .ok_or_else(|| format!("the cluster did not converge on {founding:?}: {}", self.describe()))
    }

    /// Ends all faults, and waits up to `time` until all members serve the same log. Then checks their
    /// stores.
    fn converge(&mut self, time: Duration) -> Result<Option<Healthy>, String> {
        self.heal()?;
        let until = self.now + time;
        'wait: while self.now < until {
            self.step()?;
            let Some(founding) = self.common_founding() else { continue };
            let mut contents = None;
            for host in self.members.clone() {
                contents = self.inspect(host)?;
                if contents.is_none() {
                    continue 'wait;
                }
            }
            let (contents, seen) =
                (contents.expect("there is a member"), self.foundings.of(founding).last_revision());
            if contents.revision < seen {
                return Err(format!(
                    "an acknowledged write was lost: revision {seen} is not in {contents:?}"
                ));
            }
            self.foundings.of(founding).voters = Some(self.members.len());
            return Ok(Some(Healthy { founding, contents }));
        }
        Ok(None)
    }

    /// Returns the founding of the cluster if all members serve, have registered their URLs, and have stored
    /// and applied the leader's whole log.
    fn common_founding(&self) -> Option<FoundingId> {
        let hosts = || self.members.iter().map(|host| &self.hosts[*host]);
        let leader = hosts().find(|host| host.replica().is_some_and(|replica| replica.raft().is_leader()))?;
        let (founding, raft) = (leader.served_founding()?, leader.replica()?.raft());
        let agrees = |host: &Host| {
            let is_current = host.replica().is_some_and(|replica| {
                (replica.published().index, replica.published().term) == (raft.last_index().0, raft.term().0)
                    && replica.peers().is_registered()
                    && (replica.raft().is_leader()
                        || raft.matched(replica.member()) == Some(raft.last_index()))
                    && replica.members().members().map(|m| m.id.0).eq(self.members.iter().map(|m| id_of(*m)))
            });
            is_current && host.served_founding() == Some(founding)
        };
        let is_quiet = !self.links.iter().flatten().any(links::Link::has_messages);
        (is_quiet && hosts().all(agrees)).then_some(founding)
    }
}

fn has_leader(host: &Host) -> bool {
    host.replica().is_some_and(|replica| replica.raft().leader().is_some())
}
