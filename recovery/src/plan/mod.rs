//! Decides how a cluster that is down is restored: from which source, with which members, and at which revision.
//!
//! This is the one choice of `kontiki recover` that can lose data, so it does no I/O, and the simulator's operator makes it
//! with the same function as the command, which is [`propose`]. `docs/reference/recovery.md` states the rules for
//! operators.
//!
//! | Module | Decision |
//! |---|---|
//! | `founding` | Which sources can hold the same history, and can therefore be compared. |
//! | `history` | How far each of those is known to have the committed writes. |
//! | `rank` | Which of them is the newest. |
//! | `members` | Which members the new cluster has. |
//! | `revision` | At which revision it starts. |
//! | `losses` | What the operator must accept to lose. |
//!
//! # Guarantees
//!
//! - The chosen source has every acknowledged write that any single source has, unless a [`Loss`] names what is missing,
//!   or a [`RankError`] leaves the choice to the operator. The exception is a majority that was put back to older copies of
//!   its disks, and has since overtaken a source from before. Nothing then tells that source from an ordinary older one.
//! - The new revision is above every revision in the [`Findings`].

mod findings;
mod founding;
mod history;
mod losses;
mod members;
mod rank;
mod revision;
#[cfg(test)]
mod tests;

use serde::{Deserialize, Serialize};
use storage::seeded;

use crate::source::Member;
pub use findings::{EarlierData, Findings, Unreadable};
pub use founding::{Founding, founding_name, foundings};
pub use losses::Loss;
pub use members::{MembersError, Membership, member_names};
pub use rank::{Choice, Limits, RankError, Rule, newest};
pub use revision::safe_revision;

/// The options that the operator has given.
#[derive(Clone, Copy, Debug, Default)]
pub struct PlanOptions<'a> {
    /// The limits on the choice of the source.
    pub limits: Limits<'a>,
    /// The names of the members to leave out.
    pub gone: &'a [String],
    /// The revision of the plan that this one replaces, or 0. Clients may have seen it.
    pub replaced_revision: i64,
    /// A random number, from which the token of the new cluster is derived.
    pub nonce: u64,
}

/// Everything on which the hosts of a restore must agree. The file `plan.json` stores it, so the names of the fields are
/// part of that format.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// The name of the chosen source.
    pub source: String,
    /// The hash of the plan's snapshot, in hexadecimal.
    pub sha256: String,
    /// The revision of the snapshot's last row, from which a restore counts its bump.
    pub last_row_revision: i64,
    /// The highest revision of any source. A member above it has writes that the plan has not considered.
    pub known_revision: i64,
    /// The revision at which the new cluster starts.
    pub revision: i64,
    /// The `--initial-cluster-token` of the new cluster.
    pub token: String,
    /// The voters of the new cluster, sorted by name. There is at least one.
    pub members: Vec<Member>,
    /// The losses that the operator has confirmed. They are only a record.
    pub losses: Vec<String>,
}

impl Plan {
    /// Returns the `--bump-revision` with which the plan's snapshot starts at the plan's revision, or `None` if that is
    /// not above the snapshot's own. That happens only if the file of the plan has been edited.
    pub fn bump(&self) -> Option<i64> {
        self.revision.checked_sub(self.last_row_revision).filter(|bump| *bump > 0)
    }
}

/// A plan, with the reasons that the operator needs in order to confirm it.
#[derive(Debug)]
pub struct Proposal<'a> {
    /// The plan to restore once it is confirmed.
    pub plan: Plan,
    /// The chosen source, and the rule by which each other one has lost.
    pub choice: Choice<'a>,
    /// The members, and the ways in which they differ from the old ones.
    pub membership: Membership,
    /// Everything that the plan loses or may lose.
    pub losses: Vec<Loss<'a>>,
}

/// The reason why no plan can be proposed. Each message says what the operator can do.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// No source can be chosen.
    #[error(transparent)]
    Rank(#[from] RankError),
    /// The members would not form a cluster.
    #[error(transparent)]
    Members(#[from] MembersError),
}

/// Proposes the restore that keeps the most of `findings`, within the limits of `options`.
///
/// # Errors
///
/// Returns an error if there is nothing to restore, if `options` name something that does not exist, or if only the
/// operator can make the choice.
pub fn propose<'a>(findings: &'a Findings, options: &PlanOptions<'_>) -> Result<Proposal<'a>, PlanError> {
    let foundings = foundings(&findings.sources);
    let choice = rank::choose(&foundings, options.limits)?;
    let recorded = members::recorded(&choice.founding.sources);
    let membership = members::select(&findings.summarized, recorded, options.gone)?;
    let losses = losses::list(findings, &foundings, &choice, &membership);

    let chosen = &choice.source.contents;
    let known_revision = findings.highest_revision();
    let mut seen_revision = known_revision.max(findings.set_aside_revision()).max(options.replaced_revision);
    seeded!(BumpFromChosenSource, seen_revision = chosen.revision);
    let plan = Plan {
        source: choice.source.name.clone(),
        sha256: chosen.sha256.clone(),
        last_row_revision: chosen.last_row_revision,
        known_revision,
        revision: safe_revision(seen_revision),
        token: format!("restore-{:016x}", options.nonce),
        members: membership.members.clone(),
        losses: losses.iter().map(Loss::to_string).collect(),
    };
    Ok(Proposal { plan, choice, membership, losses })
}
