//! The operator's use of `kontiki recover`: summarize the hosts, answer the plan's questions, and restore it.
//!
//! The descriptions of the sources and the decision are those of the command, from the crate `recovery`. This module only
//! stands in for the files between them, and for the operator. `plan_checks` checks the result.

use engine::membership::FoundingId;
use recovery::plan::{
    Findings, Limits, MembersError, Plan, PlanError, PlanOptions, Proposal, RankError, Unreadable, foundings,
    propose,
};
use recovery::source::{Member, Source, SourceKind};

use super::archive::Offer;
use super::host::member_of;
use super::site::Site;
use super::tools::Backup;

/// The maximum number of times that the operator runs `plan`. Each run but the last asks one question.
const PLAN_RUNS_MAX: usize = 10;

/// The input of `kontiki recover plan`, with the truth about it.
#[derive(Default)]
pub(super) struct Evidence {
    pub findings: Findings,
    /// The data of each source of `findings`, in the same order.
    backups: Vec<Backup>,
    /// The names of the members that the operator has given up.
    pub gone: Vec<String>,
    /// The revision of the plan that the new one replaces, or 0.
    pub replaced_revision: i64,
}

impl Evidence {
    fn add(&mut self, Offer { source, backup }: Offer) {
        if source.kind == SourceKind::Backup {
            self.findings.backup_revision = self.findings.backup_revision.max(backup.contents.revision);
        }
        self.findings.sources.push(source);
        self.backups.push(backup);
    }

    /// Returns each source with its data.
    pub(super) fn sources(&self) -> impl Iterator<Item = (&Source, &Backup)> {
        self.findings.sources.iter().zip(&self.backups)
    }

    /// Returns the data of the source with the given `name`.
    pub(super) fn backup(&self, name: &str) -> &Backup {
        self.sources().find(|(source, _)| source.name == name).expect("the plan names only its sources").1
    }
}

/// A plan that the operator has confirmed, with its snapshot.
pub(super) struct ConfirmedPlan {
    pub plan: Plan,
    pub backup: Backup,
}

impl Site {
    /// Stops all hosts, and summarizes those in `summarized`. Any file that was set aside is put back first. The operator
    /// adds some copies from the archive, and needs the data of `wanted`.
    pub(super) fn gather(&mut self, summarized: &[usize], wanted: FoundingId) -> Result<Evidence, String> {
        (0..self.hosts.len()).for_each(|host| self.stop(host));
        let mut evidence = Evidence::default();
        for &host in summarized {
            let Member { name, peer_urls, .. } = settings_of(host);
            match self.summarize(host)? {
                Ok(backup) => {
                    let source = Source {
                        name: name.clone(),
                        kind: SourceKind::Member,
                        peer_urls,
                        contents: backup.member.clone(),
                    };
                    evidence.add(Offer { source, backup });
                }
                Err(reason) => evidence.findings.unreadable.push(Unreadable { name: name.clone(), reason }),
            }
            evidence.findings.set_aside.push((name, self.archive.earlier_data(host)));
            evidence.findings.summarized.push(settings_of(host));
        }
        self.offer_copies(wanted)?.into_iter().for_each(|offer| evidence.add(offer));
        Ok(evidence)
    }

    /// Runs `plan` and follows its messages until it proposes a plan, which is then checked. Returns `None` if no source
    /// has any data.
    pub(super) fn plan(
        &mut self,
        mut evidence: Evidence,
        wanted: FoundingId,
    ) -> Result<Option<ConfirmedPlan>, String> {
        for Source { name, contents, .. } in &evidence.findings.sources {
            self.trace.record(format_args!("the plan is offered {name}: {contents:?}\n"));
        }
        let (mut founding, mut source) = (None, None);
        for _ in 0..PLAN_RUNS_MAX {
            let options = PlanOptions {
                limits: Limits {
                    founding: founding.as_deref(),
                    source: source.as_deref(),
                    ..Limits::default()
                },
                gone: &evidence.gone,
                replaced_revision: evidence.replaced_revision,
                nonce: self.nonce(),
            };
            let error = match propose(&evidence.findings, &options) {
                Ok(proposal) => return self.confirm(&evidence, proposal, source.is_some()).map(Some),
                Err(error) => error,
            };
            self.trace.record(format_args!("the plan stops: {error}\n"));
            match error {
                PlanError::Rank(RankError::SeveralFoundings(names)) => {
                    self.plans.count("asks for the founding");
                    let fallback = names[self.rng.below(names.len() as u64) as usize].clone();
                    founding = Some(name_of_founding(&evidence, wanted).unwrap_or(fallback));
                }
                PlanError::Rank(RankError::Undecided { damaged, intact }) => {
                    self.plans.count("asks for the source");
                    source = Some(if self.was_cut_off(evidence.backup(&intact)) { damaged } else { intact });
                }
                PlanError::Rank(RankError::Forked { later, .. }) => {
                    // No member is put back to an older copy of its disk in these runs.
                    self.plans.count("asks which history was committed");
                    source = Some(later);
                }
                PlanError::Members(MembersError::UnknownName(name, _)) => {
                    evidence.gone.retain(|gone| *gone != name);
                }
                PlanError::Members(MembersError::NoMembers) => {
                    let member = settings_of(self.members[0]);
                    evidence.gone.retain(|gone| *gone != member.name);
                    evidence.findings.summarized.push(member);
                }
                PlanError::Rank(RankError::NoData) => {
                    self.plans.count("has no data");
                    return match evidence.sources().find(|(_, backup)| !backup.contents.versions.is_empty()) {
                        Some((source, _)) => Err(format!("the plan overlooks the keys of {}", source.name)),
                        None => Ok(None),
                    };
                }
                error => return Err(format!("the operator cannot make a plan: {error}")),
            }
        }
        Err("the plan keeps asking questions that the operator has answered".into())
    }

    /// Returns whether the member that `backup` is an export of has logged writes that its cluster has replaced.
    fn was_cut_off(&mut self, backup: &Backup) -> bool {
        let known = backup.founding().map(|founding| self.foundings.of(founding));
        known.is_some_and(|known| known.first_contradiction(&backup.history).is_some())
    }

    fn confirm(
        &mut self,
        evidence: &Evidence,
        proposal: Proposal<'_>,
        is_named: bool,
    ) -> Result<ConfirmedPlan, String> {
        let rejected: Vec<_> =
            proposal.choice.rejected.iter().map(|(loser, rule)| (&loser.name, rule)).collect();
        self.trace.record(format_args!("the plan rejects {rejected:?}, and is {:?}\n", proposal.plan));
        self.plans.count(format_args!("chooses a source of the kind {:?}", proposal.choice.source.kind));
        for (_, rule) in rejected {
            self.plans.count(format_args!("rejects a source by the rule {rule:?}"));
        }
        self.check_plan(evidence, &proposal, is_named)?;
        let backup = evidence.backup(&proposal.plan.source).clone();
        Ok(ConfirmedPlan { plan: proposal.plan, backup })
    }

    /// Makes the members of the plan those of the cluster, and restores it on the first `count` of them, in any order.
    /// Returns the new founding.
    pub(super) fn restore_plan(
        &mut self,
        confirmed: &ConfirmedPlan,
        count: usize,
    ) -> Result<FoundingId, String> {
        let ConfirmedPlan { plan, backup } = confirmed;
        let is_member = |host: &usize| plan.members.iter().any(|member| member.name == member_of(*host).name);
        self.members = (0..self.hosts.len()).filter(is_member).collect();
        // The token is random, and so is the cluster ID.
        self.restored_cluster = self.nonce();
        let backup =
            backup.bumped(plan.bump().ok_or("the revision of the plan is not above its snapshot")?)?;
        if backup.contents.revision != plan.revision {
            return Err(format!("the restore starts at {}, unlike {plan:?}", backup.contents.revision));
        }
        for host in self.shuffled_members().into_iter().take(count) {
            if let Ok(old) = self.summarize(host)? {
                self.archive.set_aside(host, old);
            }
            self.restore(host, &backup)?;
        }
        self.found(&backup, self.restored_position())
    }
}

/// Returns the member that the settings on `host` describe.
fn settings_of(host: usize) -> Member {
    let member = member_of(host);
    Member { name: member.name, peer_urls: member.peer_urls, is_learner: false }
}

/// Returns the name under which the plan lists the founding `wanted`, or else the founding that comes closest to it.
fn name_of_founding(evidence: &Evidence, wanted: FoundingId) -> Option<String> {
    let foundings = foundings(&evidence.findings.sources);
    let is_wanted = |id: FoundingId| id.is_related_to(wanted);
    let found =
        foundings.iter().find(|found| found.cluster.and_then(|it| it.founding).is_some_and(is_wanted));
    found.map(|founding| founding.name())
}
