//! Chooses the revision at which a restored cluster starts.
//!
//! A client that has seen a higher revision than the restored one would miss the events up to it. The new cluster therefore
//! starts far above every known revision, with all earlier ones compacted, so that each old watch fails and its client reads
//! the keys again.

/// The distance that a restore keeps from every known revision. It covers a week of 1,500 writes per second that the
/// sources have missed.
const REVISION_MARGIN: i64 = 1_000_000_000;

/// Returns the revision at which a restored cluster can start if clients are known to have seen the revision `highest`.
///
/// The result is rounded, so that members which are restored one after another agree on it while the old cluster
/// is still writing.
pub fn safe_revision(highest: i64) -> i64 {
    (highest / REVISION_MARGIN + 2).saturating_mul(REVISION_MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_revision_is_far_above_the_highest_one() {
        for highest in [0, 1, REVISION_MARGIN - 1, REVISION_MARGIN, 2 * REVISION_MARGIN + 15] {
            assert!(safe_revision(highest) > highest + REVISION_MARGIN, "{highest}");
        }
        assert_eq!(safe_revision(4711), safe_revision(9000));
    }
}
