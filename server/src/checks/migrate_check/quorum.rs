//! Works out whether etcd or Kontiki has a majority of the voters once this member has been switched.
//!
//! The procedure expects two groups of members. An unfinished rollback leaves a third: members that have run Kontiki
//! since before it, and that reject a member which is imported again.
//! `docs/internals/migration.md#returning-to-kontiki` gives the reason.

use engine::membership::FoundingId;
use engine::types::Member;
use migration::import::DatabaseSummary;

use super::report::CheckResult;
use super::report::CheckStatus::{Failed, Passed, Unchecked, Warning};

/// The group with which a member votes once this member has been switched.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Etcd,
    /// The member runs Kontiki and accepts this member, or it is this member.
    Kontiki,
    /// The member runs Kontiki with a log that this member no longer shares.
    Unrelated,
    /// The member has not been reached, or runs Kontiki but has no data yet.
    Unknown,
}

impl Side {
    /// Returns the side of a Kontiki member that has sent the founding `header`, by the rule of the peer handshake.
    /// Returns `None` if either member's founding is unknown.
    pub(super) fn of_kontiki(header: Option<&str>, local: Option<&DatabaseSummary>) -> Option<Side> {
        let mut numbers = header?.split(' ').flat_map(|hex| u64::from_str_radix(hex, 16));
        let is_related = FoundingId::decode(numbers.next()?)?.is_related_to(local?.founding);
        let has_passed_settling = (1..=local?.commit_index).contains(&numbers.next()?);
        Some(if is_related && !has_passed_settling { Side::Kontiki } else { Side::Unrelated })
    }
}

/// Checks the quorum after the switch of this member, given the side of every member.
pub(super) fn check(sides: &[(&Member, Side)]) -> CheckResult {
    let voters = || sides.iter().filter(|(member, _)| !member.is_learner).map(|(_, side)| *side);
    let count = |side| voters().filter(|found| *found == side).count();
    let (total, etcd, kontiki) = (voters().count(), count(Side::Etcd), count(Side::Kontiki));
    let unrelated = sides.iter().filter(|(_, side)| *side == Side::Unrelated);
    let names = unrelated.map(|(member, _)| format!("{:?}", member.name)).collect::<Vec<_>>().join(", ");
    let apart = format!("Kontiki on {names} would reject this member, as after an unfinished rollback");
    let split = format!("after this switch, etcd has {etcd} and Kontiki {kontiki} of {total} voters");
    let rejoin = "move the data and the WAL aside, and start Kontiki with --initial-cluster-state=existing";
    let (status, detail) = if names.is_empty() && etcd.max(kontiki) > total / 2 {
        (Passed, split)
    } else if kontiki > total / 2 {
        (Warning, format!("{apart}. Once the others serve with Kontiki, stop it there, {rejoin}"))
    } else if count(Side::Unrelated) > total / 2 {
        (Failed, format!("{apart}. If your current data is served there, stop etcd here, {rejoin}"))
    } else if !names.is_empty() {
        // The other member may run a release that has the command only under `utl`.
        (Failed, format!("{apart}. Finish it there with `kontiki migrate rollback`, or the cluster may stop"))
    } else if etcd + kontiki == total {
        (Warning, format!("{split}, so neither serves; switch all the rest together with this member"))
    } else {
        (Unchecked, format!("{split}; if the other voters are down or empty, the switch stops the cluster"))
    };
    CheckResult { subject: "Quorum", status, detail }
}

#[cfg(test)]
mod tests {
    use super::Side::*;
    use super::*;

    #[test]
    fn kontiki_member_counts_only_if_it_shares_the_log() {
        let local = DatabaseSummary {
            size_bytes: 0,
            store_bytes: 0,
            founding: FoundingId::provisional(7),
            commit_index: 0x10,
            has_alarm: false,
            warnings: Vec::new(),
        };
        for (header, expected) in [
            (Some("700000000 0"), Some(Kontiki)),
            (Some("700000005 11"), Some(Kontiki)),
            (Some("700000005 10"), Some(Unrelated)),
            (Some("800000000 0"), Some(Unrelated)),
            (Some("123456789 0"), Some(Unrelated)),
            (Some("x"), None),
            (None, None),
        ] {
            assert_eq!(Side::of_kontiki(header, Some(&local)), expected, "{header:?}");
        }
    }

    #[test]
    fn switch_is_approved_only_if_the_procedure_expects_its_outcome() {
        let voter = Member { name: "v".into(), ..Member::default() };
        let learner = Member { name: "l".into(), is_learner: true, ..Member::default() };
        let cases: [(&[Side], &[Side], _, _); 14] = [
            (&[Kontiki], &[Etcd, Unknown], Passed, "etcd has 0 and Kontiki 1 of 1"),
            (&[Kontiki, Etcd, Etcd], &[], Passed, "etcd has 2 and Kontiki 1 of 3"),
            (&[Kontiki, Kontiki, Etcd], &[], Passed, ""),
            (&[Kontiki, Kontiki, Unknown], &[], Passed, ""),
            (&[Kontiki, Etcd], &[Kontiki], Warning, "together"),
            (&[Kontiki, Kontiki, Etcd, Etcd], &[], Warning, "together"),
            (&[Kontiki, Etcd, Unknown], &[], Unchecked, "stops the cluster"),
            (&[Kontiki, Etcd, Unrelated], &[], Failed, "migrate rollback"),
            (&[Kontiki, Unrelated], &[], Failed, "migrate rollback"),
            (&[Kontiki, Unknown, Unrelated], &[], Failed, "migrate rollback"),
            (&[Kontiki, Etcd, Etcd, Etcd, Unrelated], &[], Failed, "migrate rollback"),
            (&[Kontiki, Etcd, Etcd], &[Unrelated], Failed, r#"Kontiki on "l" "#),
            (&[Kontiki, Unrelated, Unrelated], &[], Failed, "stop etcd here"),
            (&[Kontiki, Kontiki, Unrelated], &[], Warning, "Once the others serve"),
        ];
        for (voters, learners, status, text) in cases {
            let sides = voters.iter().map(|side| (&voter, *side));
            let result =
                check(&sides.chain(learners.iter().map(|side| (&learner, *side))).collect::<Vec<_>>());
            assert!(
                result.status == status && result.detail.contains(text),
                "{voters:?} {learners:?}: {result:?}"
            );
        }
    }
}
