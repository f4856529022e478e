//! The next steps with which `kontiki status` ends if the cluster is unhealthy. `health` chooses among them.

use std::fmt;

/// The way to a restore. It continues a line of advice.
const RESTORE: &str = "run `kontiki recover --help`, which shows how to find the newest data,\n\
                       and follow \"Restore the cluster\" in the disaster recovery guide.";

/// A route of the disaster recovery guide, and the conditions under which it applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Advice {
    /// The cluster has a quorum and a bad member.
    Repair,
    /// The cluster has no quorum, but may regain it.
    StartOrRestore,
    /// The members that have lost data can never be repaired.
    Restore,
    /// The members do not form one cluster. The advice favours neither side, because the majority may be empty.
    Reunite,
    /// The cluster works, but at a lower revision than its clients have seen.
    RaiseRevision,
}

impl fmt::Display for Advice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Advice::Repair => f.write_str(
                "Start a member that is only stopped. If it is running, read its log, because it\n\
                 may be catching up. If its data is lost or damaged, follow \"Repair a member\" in\n\
                 the disaster recovery guide. If its host is gone for good, replace or remove it\n\
                 as in the membership guide.",
            ),
            Advice::StartOrRestore => write!(
                f,
                "First start the members that are only stopped. If a majority is running, check\n\
                 the network and the certificates between their peer URLs, and read their logs.\n\
                 If no majority can run with its data, the cluster cannot recover by itself, and\n\
                 waiting does not help. In that case,\n{RESTORE}"
            ),
            Advice::Restore => write!(
                f,
                "The cluster cannot recover by itself, and waiting does not help. Keep all files.\n\
                 Then {RESTORE}"
            ),
            Advice::Reunite => write!(
                f,
                "Check --endpoints. If these members should be one cluster, stop their clients,\n\
                 whose writes diverge, and keep all files. A majority does not show which side\n\
                 has your keys, because members that have started empty also elect a leader.\n\
                 Stop any member that is a copy, or is left from before a restore. If there is\n\
                 none, {RESTORE}"
            ),
            Advice::RaiseRevision => write!(
                f,
                "If the cluster was emptied or set back on purpose, restart all its clients, and\n\
                 remove a backup's old chain with `kontiki backup remove` when you can.\n\
                 If not, {RESTORE}"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Advice::{RaiseRevision, Repair, Restore, Reunite, StartOrRestore};

    #[test]
    fn advice_fits_80_columns_and_only_a_cluster_with_a_quorum_is_told_to_repair() {
        for advice in [Repair, StartOrRestore, Restore, Reunite, RaiseRevision] {
            let text = advice.to_string();
            assert!(text.lines().all(|line| line.len() <= 80), "{text}");
            assert_eq!(text.contains("Repair a member"), advice == Repair, "{text}");
            for route in ["`kontiki recover --help`", "\"Restore the cluster\""] {
                assert_eq!(text.contains(route), advice != Repair, "{text}");
            }
        }
    }
}
