//! Estimates the old versions of etcd's keys, by comparing each with its version at the last compaction.
//!
//! For each response to a watch that starts in the past, etcd reads the whole rest of its history into memory, and holds
//! up its writes meanwhile. A second pass over the keys costs it far less.

use net::pb::mvccpb::KeyValue;

use super::keys::Keys;
use super::tally::Tally;
use super::usage::{Amount, Usage};
use crate::cluster::CommandError;
use crate::output::Progress;

/// Adds each key to `tally` that is among the `earlier` or the `current` ones.
pub(super) async fn add_keys(
    earlier: &mut Keys,
    current: &mut Keys,
    tally: &mut Tally<'_>,
    progress: &mut Progress,
) -> Result<(), CommandError> {
    let (mut next_earlier, mut next_current) = (earlier.next().await?, current.next().await?);
    while let Some(key) = next_earlier.iter().chain(&next_current).map(|kv| &kv.key).min().cloned() {
        let before = next_earlier.take_if(|kv| kv.key == key);
        let after = next_current.take_if(|kv| kv.key == key);
        tally.add(&key, estimate(before.as_ref(), after.as_ref()));
        if before.is_some() {
            next_earlier = earlier.next().await?;
        }
        if after.is_some() {
            next_current = current.next().await?;
            current.show(progress);
        }
    }
    Ok(())
}

/// Returns the usage of a key that had the version `before` at the last compaction, and has the version `after` now. The
/// versions in between are assumed to be as large as the current one.
fn estimate(before: Option<&KeyValue>, after: Option<&KeyValue>) -> Usage {
    let mut old = Amount::default();
    let mut last_counted = 0;
    match (before, after) {
        (Some(before), Some(after)) if before.create_revision == after.create_revision => {
            last_counted = before.version;
            if after.version > before.version {
                old.add(Amount::of(before));
            }
        }
        (Some(deleted), _) => {
            old.add(Amount::of(deleted));
            old.add(Amount { bytes: deleted.key.len() as u64, versions: 1 });
        }
        (None, _) => {}
    }
    let current = after.map(Amount::of).unwrap_or_default();
    let rise = after.map_or(0, |after| after.version.saturating_sub(last_counted));
    let versions = (rise.max(1) - 1) as u64;
    old.add(Amount { bytes: versions.saturating_mul(current.bytes), versions });
    Usage { current, old }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_versions_since_the_compaction_are_counted() {
        // Each version has its create revision, its number, and the size of its key and value.
        for (before, after, bytes, versions) in [
            (None, Some((20, 1, 100)), 0, 0),
            (None, Some((20, 4, 100)), 300, 3),
            (Some((5, 900, 10)), Some((5, 900, 10)), 0, 0),
            (Some((5, 900, 10)), Some((5, 901, 100)), 10, 1),
            (Some((5, 900, 10)), Some((5, 903, 100)), 210, 3),
            (Some((5, 900, 10)), None, 11, 2),
            (Some((5, 900, 10)), Some((20, 3, 100)), 211, 4),
            // A compaction has moved the earlier read past the current one.
            (Some((5, 903, 10)), Some((5, 900, 10)), 0, 0),
        ] {
            let kv = |(create_revision, version, len): (i64, i64, usize)| KeyValue {
                key: "k".into(),
                value: vec![0; len - 1].into(),
                create_revision,
                version,
                ..Default::default()
            };
            let usage = estimate(before.map(kv).as_ref(), after.map(kv).as_ref());
            assert_eq!(usage.old, Amount { bytes, versions }, "{before:?} {after:?}");
            assert_eq!(usage.current.bytes, after.map_or(0, |(.., len)| len as u64));
        }
    }
}
