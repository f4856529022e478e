//! Compares a plan of `kontiki recover` with what the sources really hold, and with what clients have seen.
//!
//! The checks do not rank the sources. They state the guarantees of `docs/reference/recovery.md`:
//!
//! 1. The chosen source has every acknowledged write that any single source has, unless the plan names that loss.
//! 2. Naming a loss does not excuse a poor choice, so a loss also needs a reason.
//! 3. If a majority of the members is intact, an intact chosen source has every acknowledged write, and the plan raises
//!    no false alarm about it. With two members missing, the plan may take the newest one for one that was cut off.
//! 4. The new revision is above every revision of which the plan was told.
//! 5. The new members are those that the operator has not given up.

use std::collections::BTreeMap;
use std::fmt::Display;

use recovery::plan::{Loss, Plan, Proposal, Rule, founding_name};
use recovery::source::Source;

use super::known_data::Version;
use super::recover::Evidence;
use super::site::Site;
use super::tools::Backup;

/// How often the plans of a run have done each thing, by a phrase such as `asks for the founding`.
#[derive(Clone, Debug, Default)]
pub struct PlanCoverage(pub BTreeMap<String, u64>);

impl PlanCoverage {
    pub(super) fn count(&mut self, what: impl Display) {
        *self.0.entry(what.to_string()).or_default() += 1;
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &PlanCoverage) {
        for (what, count) in &other.0 {
            *self.0.entry(what.clone()).or_default() += count;
        }
    }
}

impl Site {
    /// Makes the checks of this module. `is_named` says that the operator has chosen the source when the plan asked.
    pub(super) fn check_plan(
        &mut self,
        evidence: &Evidence,
        proposal: &Proposal<'_>,
        is_named: bool,
    ) -> Result<(), String> {
        let (plan, chosen) = (&proposal.plan, evidence.backup(&proposal.plan.source));
        for (source, backup) in evidence.sources() {
            if !is_same_founding(chosen, backup) {
                if !backup.contents.versions.is_empty() && !names_other_founding(proposal, source) {
                    return Err(format!(
                        "the plan loses the founding of {} without saying so: {plan:?}",
                        source.name
                    ));
                }
                continue;
            }
            let missing = self.missing_writes(chosen, backup);
            if missing.is_empty() {
                continue;
            }
            let failure = |why| format!("the plan loses {missing:?} of {} {why}: {plan:?}", source.name);
            if !names_loss(proposal, chosen, source, &missing) {
                return Err(failure("without saying so"));
            }
            if !is_named && !has_reason(proposal, chosen, source) {
                return Err(failure("for no reason"));
            }
            self.plans.count("names a loss of acknowledged writes");
        }
        if proposal.losses.iter().any(|loss| matches!(loss, Loss::MajorityBehind { .. })) {
            self.plans.count(format_args!("finds a majority behind a {:?}", proposal.choice.source.kind));
        }
        self.check_majority(evidence, proposal)?;
        check_revision(evidence, plan)?;
        check_members(evidence, plan)
    }

    /// Returns the current versions in `holder` that clients have seen, and that `chosen` lacks.
    fn missing_writes(&mut self, chosen: &Backup, holder: &Backup) -> Vec<(i64, Version)> {
        let Some(founding) = holder.founding() else { return Vec::new() };
        self.foundings.of(founding).missing_writes(&holder.contents, &chosen.contents, &chosen.history)
    }

    fn check_majority(&mut self, evidence: &Evidence, proposal: &Proposal<'_>) -> Result<(), String> {
        let chosen = evidence.backup(&proposal.plan.source);
        let Some(founding) = chosen.founding().filter(|founding| !founding.is_provisional()) else {
            return Ok(());
        };
        let is_intact_member = |(source, backup): &(&Source, &Backup)| {
            source.is_member() && source.contents.is_intact() && backup.founding() == Some(founding)
        };
        let intact = evidence.sources().filter(is_intact_member).count();
        let known = self.foundings.of(founding);
        let Some(voters) = known.voters.filter(|voters| 2 * intact > *voters) else { return Ok(()) };
        // The plan cannot know that two missing members are a minority, because the others may have been removed.
        // For the same reason, it must count the removed members that the source still lists.
        let is_evident = intact + 1 >= voters.max(proposal.choice.source.contents.members.len());
        let has_doubted = proposal.choice.rejected.iter().any(|(_, rule)| *rule == Rule::Unconfirmed);
        if has_doubted && !is_evident || !proposal.choice.source.contents.is_intact() {
            return Ok(());
        }
        self.plans.count("has an intact majority");
        // The operator may have preferred a member that was cut off to a damaged one. No majority confirms its log.
        let has_later_log = |(other, _): (&Source, &Backup)| {
            other.contents.last_entry > proposal.choice.source.contents.last_entry
        };
        let is_outdated = evidence.sources().filter(is_intact_member).any(has_later_log);
        let is_certain = is_evident && proposal.choice.source.is_member() && !is_outdated;
        if is_certain && proposal.losses.iter().any(|loss| matches!(loss, Loss::MayDiffer { .. })) {
            return Err(format!("the plan doubts a member that a majority confirms: {:?}", proposal.plan));
        }
        let checked = chosen.check(known, known.last_revision());
        checked.map_err(|loss| format!("the plan loses a write although a majority is intact: {loss}"))
    }
}

fn is_same_founding(first: &Backup, second: &Backup) -> bool {
    first.founding().zip(second.founding()).is_some_and(|(first, second)| first.is_related_to(second))
}

fn names_other_founding(proposal: &Proposal<'_>, holder: &Source) -> bool {
    // The plan cannot know the founding of a snapshot of etcd. The operator is told to name only those of the right one.
    if holder.contents.founding_id.is_none() {
        return true;
    }
    let own = founding_name(holder.contents.cluster());
    proposal.losses.iter().any(|loss| match loss {
        // The name of a provisional founding is the beginning of those that follow from it.
        Loss::OtherFounding { name, .. } => name.starts_with(&own),
        Loss::AssumedFounding { .. } => {
            proposal.choice.founding.sources.iter().any(|own| own.name == holder.name)
        }
        _ => false,
    })
}

/// Returns whether the losses of `proposal` tell the operator that the writes `missing` of `holder` may be lost. A loss
/// that is about another source does not count.
fn names_loss(proposal: &Proposal<'_>, chosen: &Backup, holder: &Source, missing: &[(i64, Version)]) -> bool {
    proposal.losses.iter().any(|loss| match loss {
        Loss::InChosenSource(_) => chosen
            .doubtful_keys
            .as_ref()
            .is_none_or(|keys| missing.iter().all(|(_, put)| keys.contains(&put.key))),
        Loss::LaterWrites(other) | Loss::OtherWrites(other) | Loss::MayDiffer { other, .. } => {
            other.name == holder.name
        }
        _ => false,
    })
}

/// Returns whether the plan has a reason to prefer `chosen`, which lacks acknowledged writes of `holder`.
///
/// A damaged source may be the newest all the same. Otherwise the sources must have left the answer open, either because
/// one of the two does not show its log, or because `holder` could not confirm its last writes.
fn has_reason(proposal: &Proposal<'_>, chosen: &Backup, holder: &Source) -> bool {
    let winner = proposal.choice.source;
    let shows_log = |source: &Source| {
        source.contents.is_intact()
            && source.contents.last_entry.is_some()
            && source.contents.founding_id.is_some()
    };
    let is_doubted =
        |(source, rule): &(&Source, Rule)| source.name == holder.name && *rule == Rule::Unconfirmed;
    let has_higher_revision = chosen.contents.revision >= holder.contents.revision;
    !winner.contents.is_intact()
        || has_higher_revision && !(shows_log(winner) && shows_log(holder))
        || proposal.choice.rejected.iter().any(is_doubted)
}

fn check_revision(evidence: &Evidence, plan: &Plan) -> Result<(), String> {
    let of_sources = evidence.sources().map(|(_, backup)| backup.contents.revision);
    let set_aside =
        evidence.findings.set_aside.iter().flat_map(|(_, earlier)| earlier).map(|data| data.revision);
    let highest = of_sources.chain(set_aside).fold(evidence.replaced_revision, i64::max);
    if plan.revision > highest {
        Ok(())
    } else {
        Err(format!("the plan goes back before revision {highest}, which clients may have seen: {plan:?}"))
    }
}

fn check_members(evidence: &Evidence, plan: &Plan) -> Result<(), String> {
    let is_planned = |name: &String| plan.members.iter().any(|member| member.name == *name);
    let mut summarized = evidence.findings.summarized.iter().map(|member| &member.name);
    if summarized.all(|name| is_planned(name) || evidence.gone.contains(name))
        && !evidence.gone.iter().any(is_planned)
    {
        Ok(())
    } else {
        Err(format!("the plan has the wrong members, given that {:?} are gone: {plan:?}", evidence.gone))
    }
}
