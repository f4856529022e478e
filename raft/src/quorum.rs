//! Majority calculations over the voters: the highest value that a quorum has reached, and the result of an
//! election.
//!
//! Membership changes affect one member at a time, so the majorities of consecutive configurations always
//! overlap and no joint quorum is needed (thesis §4.1). This module corresponds to `quorum/majority.go` in
//! etcd's Raft library.

use crate::seeded;
use crate::types::MemberId;

/// The result of counting the votes received so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoteResult {
    Won,
    Lost,
    Pending,
}

/// Returns the size of a majority among `voters` voters.
pub(crate) fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Returns the greatest value that a majority of `voters` has reached or exceeded. With no voters, it returns
/// the default value (zero).
pub(crate) fn majority_value<T: Ord + Copy + Default>(
    voters: &[MemberId],
    mut value_of: impl FnMut(MemberId) -> T,
) -> T {
    match voters {
        [] => T::default(),
        [only_voter] => value_of(*only_voter),
        _ => {
            let mut values: Vec<T> = voters.iter().map(|&id| value_of(id)).collect();
            values.sort_unstable();
            let mut quorum_size = majority(voters.len());
            seeded!(CountMinority, quorum_size -= 1);
            values[voters.len() - quorum_size]
        }
    }
}

/// Counts the votes. `vote_of` returns `None` for a voter that has not replied yet. With no voters, the
/// election is lost.
pub(crate) fn tally(voters: &[MemberId], mut vote_of: impl FnMut(MemberId) -> Option<bool>) -> VoteResult {
    let (mut granted, mut rejected) = (0, 0);
    for &id in voters {
        match vote_of(id) {
            Some(true) => granted += 1,
            Some(false) => rejected += 1,
            None => {}
        }
    }
    let needed = majority(voters.len());
    if granted >= needed {
        VoteResult::Won
    } else if voters.len() - rejected < needed {
        VoteResult::Lost
    } else {
        VoteResult::Pending
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn voters(count: usize) -> Vec<MemberId> {
        (1..=count as u64).map(MemberId).collect()
    }

    fn majority_reaches(values: &[u64], expected: u64) {
        assert_eq!(majority_value(&voters(values.len()), |id| values[id.0 as usize - 1]), expected);
    }

    cases! {
        majority_reaches {
            zero_without_voters: (&[], 0);
            the_value_of_a_single_voter: (&[12], 12);
            the_lower_of_two: (&[12, 5], 5);
            zero_if_one_of_two_has_zero: (&[12, 0], 0);
            the_middle_of_three: (&[12, 5, 6], 6);
            the_lower_of_two_if_the_third_has_zero: (&[100, 101, 0], 100);
            the_second_lowest_of_four: (&[1, 2, 3, 4], 2);
            the_value_shared_by_two_of_three: (&[7, 7, 1], 7);
            the_middle_of_five: (&[101, 104, 103, 103, 99], 103);
            the_third_lowest_of_six: (&[1, 2, 3, 4, 5, 6], 3);
            the_middle_of_seven: (&[1, 2, 3, 4, 5, 6, 7], 4);
        }
    }

    fn election_is(votes: &str, expected: VoteResult) {
        let vote = |id: MemberId| match votes.as_bytes()[id.0 as usize - 1] {
            b'y' => Some(true),
            b'n' => Some(false),
            _ => None,
        };
        assert_eq!(tally(&voters(votes.len()), vote), expected);
    }

    cases! {
        election_is {
            lost_without_voters: ("", VoteResult::Lost);
            won_with_one_of_one: ("y", VoteResult::Won);
            lost_with_one_rejection_of_one: ("n", VoteResult::Lost);
            pending_without_the_only_vote: ("_", VoteResult::Pending);
            lost_with_a_split_of_two: ("yn", VoteResult::Lost);
            pending_with_one_of_two: ("y_", VoteResult::Pending);
            won_with_two_of_three: ("yy_", VoteResult::Won);
            pending_with_a_tie_among_three: ("yn_", VoteResult::Pending);
            lost_with_two_rejections_of_three: ("nn_", VoteResult::Lost);
            pending_with_two_of_four_and_one_missing: ("yyn_", VoteResult::Pending);
            lost_with_a_split_of_four: ("ynny", VoteResult::Lost);
            won_with_three_of_four: ("yyyn", VoteResult::Won);
            won_with_three_of_five: ("yyy__", VoteResult::Won);
            lost_with_three_rejections_of_five: ("nynn_", VoteResult::Lost);
        }
    }

    proptest! {
        #[test]
        fn majority_value_agrees_with_counting(values in proptest::collection::vec(0u64..20, 1..8)) {
            let ids = voters(values.len());
            let got = majority_value(&ids, |id| values[id.0 as usize - 1]);
            let count = |at_least: u64| values.iter().filter(|&&v| v >= at_least).count();
            prop_assert!(count(got) >= majority(ids.len()));
            prop_assert!(count(got + 1) < majority(ids.len()));
        }

        /// Any majorities of two configurations that differ by one voter share a member. This is why
        /// single-member changes need no joint quorum.
        #[test]
        fn majorities_one_voter_apart_overlap(count in 1usize..9, order in any::<u64>()) {
            let larger = voters(count + 1);
            let smaller = &larger[..count];
            let pick = |from: &[MemberId], multiplier: u64| {
                let mut ids = from.to_vec();
                ids.sort_by_key(|id| (id.0.wrapping_mul(multiplier | 1)) % 97);
                ids.truncate(majority(from.len()));
                ids
            };
            let (one, other) = (pick(&larger, order), pick(smaller, order >> 32));
            prop_assert!(one.iter().any(|id| other.contains(id)), "{one:?} {other:?}");
        }
    }
}
