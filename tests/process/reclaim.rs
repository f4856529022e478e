//! Checks that disk space is reclaimed in the background. The scenario and its assertions are in [`reclaim`].

use anyhow::Result;
use kontiki_tests::scenarios::reclaim;

use crate::subject;

/// The database shrinks to 130% of the size of a new one with the same keys, and `Defragment` returns.
#[test]
#[ignore = "writes a large store"]
fn database_shrinks_after_deletes_and_a_compaction() -> Result<()> {
    reclaim::run(&subject::default()?, subject::size(200_000, 2_000_000)).map(drop)
}
