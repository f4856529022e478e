//! Divides the sources into foundings.
//!
//! Terms and revisions of different foundings say nothing about each other, so only the sources of one founding can be
//! ranked, and only the operator knows which founding the clients need.

use std::cmp::Reverse;
use std::ptr;

use engine::membership::FoundingId;
use engine::snapshot::bbolt::SourceCluster;
use storage::seeded;

use crate::source::Source;

/// The sources that can hold the same history.
#[derive(Clone, Debug)]
pub struct Founding<'a> {
    /// The cluster, or `None` if no source records one.
    pub cluster: Option<SourceCluster>,
    /// The sources, including those that do not record enough to be excluded. There is at least one.
    pub sources: Vec<&'a Source>,
}

impl<'a> Founding<'a> {
    /// Returns the value of `--founding` that selects this founding.
    pub fn name(&self) -> String {
        founding_name(self.cluster)
    }

    /// Returns the sources without those that may belong to any cluster, unless the founding has only those.
    pub fn own_sources(&self) -> Vec<&'a Source> {
        let is_own = |source: &&Source| source.contents.cluster_id.is_some() == self.cluster.is_some();
        self.sources.iter().copied().filter(is_own).collect()
    }

    pub(super) fn contains(&self, source: &Source) -> bool {
        self.sources.iter().any(|own| ptr::eq(*own, source))
    }
}

/// Returns the identifier of the founding of `cluster`, or the cluster ID if that is all that is known.
pub fn founding_name(cluster: Option<SourceCluster>) -> String {
    match cluster {
        None => "unknown".into(),
        Some(SourceCluster { id, founding: None }) => format!("cluster-{id:x}"),
        // Only the upper half of a provisional identifier has been chosen.
        Some(SourceCluster { founding: Some(id), .. }) if id.is_provisional() => {
            format!("{:x}", FoundingId::encode(Some(id)) >> 32)
        }
        Some(SourceCluster { founding: Some(id), .. }) => id.to_string(),
    }
}

/// Divides `sources` into foundings. A source that does not record its founding is in each one that it may belong to.
pub fn foundings(sources: &[Source]) -> Vec<Founding<'_>> {
    // An emptied member that has never had a leader has no history.
    let has_history = |source: &&Source| source.contents.founding_id.is_some() || !source.contents.is_empty();
    let sources: Vec<&Source> = sources.iter().filter(has_history).collect();

    // The sources that say the most about their founding define the foundings, and the others join them.
    let mut clusters: Vec<_> = sources.iter().map(|source| source.contents.cluster()).collect();
    clusters
        .sort_by_key(|cluster| Reverse(cluster.map(|known| known.founding.map(|id| !id.is_provisional()))));
    let mut foundings: Vec<Founding<'_>> = Vec::new();
    for cluster in clusters {
        if !foundings.iter().any(|founding| may_be_equal(founding.cluster, cluster)) {
            let own = sources.iter().filter(|source| may_be_equal(source.contents.cluster(), cluster));
            foundings.push(Founding { cluster, sources: own.copied().collect() });
        }
    }
    foundings
}

/// Returns whether nothing that is known about two foundings tells them apart.
fn may_be_equal(first: Option<SourceCluster>, second: Option<SourceCluster>) -> bool {
    seeded!(RankAcrossFoundings, return true);
    let (Some(first), Some(second)) = (first, second) else { return true };
    first.id == second.id && first.founding.zip(second.founding).is_none_or(|(a, b)| a.is_related_to(b))
}
