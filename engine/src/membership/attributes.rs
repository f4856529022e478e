//! The replicated attributes of the cluster as a whole: its version and its founding.
//!
//! Cluster and member IDs are hashes of the flags, so two unrelated Raft logs can have the same IDs. A
//! *founding* is the event that starts a log: a bootstrap, a restore, an import or `--force-new-cluster`. Its
//! identifier tells such logs apart.
//!
//! ```text
//!  offset  size
//!       0     4  cluster version
//!       4     1  origin: 0 no founding is recorded, 1 bootstrap, 2 restore or import, 3 --force-new-cluster
//!       5     8  founding identifier, or 0
//!      13     8  for origin 2, the index of the entry that settled the identifier; for origin 3, the identifier
//!                of the founding that was replaced; otherwise 0
//!      21     8  the time of the bootstrap, in seconds since the Unix epoch, or 0
//!      29     8  the ID of the claimant, or 0
//! ```
//! Integers are little endian. Every release must be able to decode this, because it is how a release learns
//! that it is too old. Later versions may append fields, and the decoder ignores them.
//!
//! The last two fields are left out if both are zero. A member that does not know them drops them, so they must never
//! affect how an entry is applied.

use std::fmt;
use std::num::NonZeroU64;

use bytes::{Buf, BufMut};
use raft::MemberId;
use storage::disk::FileName;

use super::version::ClusterVersion;

const NO_FOUNDING: u8 = 0;
const BOOTSTRAP: u8 = 1;
const RESTORE: u8 = 2;
const FORCED: u8 = 3;

/// Identifies one founding of a cluster.
///
/// Members that are restored or imported separately can agree only on a hash of their source, which is the
/// same each time that source is used. They start with a *provisional* identifier, which has the hash in its
/// upper 32 bits and zero in its lower ones. Their first leader *settles* it by filling in a random number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundingId(NonZeroU64);

impl FoundingId {
    /// Makes an identifier from a random number or a hash. Zero, which means "unknown", is replaced.
    pub fn new(number: u64) -> FoundingId {
        FoundingId(NonZeroU64::new(number).unwrap_or(NonZeroU64::MAX))
    }

    /// Makes a provisional identifier from the `hash` of a snapshot or of etcd's cluster ID.
    pub fn provisional(hash: u32) -> FoundingId {
        FoundingId::new(u64::from(hash.max(1)) << 32)
    }

    /// Returns whether the identifier has yet to be settled.
    pub fn is_provisional(self) -> bool {
        self == self.to_provisional()
    }

    /// Returns the provisional identifier from which this one can have been settled.
    pub fn to_provisional(self) -> FoundingId {
        FoundingId::provisional((self.0.get() >> 32) as u32)
    }

    /// Returns this identifier with its lower half taken from `random`. The result is not provisional.
    pub fn settle(self, random: FoundingId) -> FoundingId {
        FoundingId(self.to_provisional().0 | u64::from((random.0.get() as u32).max(1)))
    }

    /// Returns whether two members with these identifiers can have a common log. That is so if the
    /// identifiers are equal, or if one is the provisional form of the other.
    pub fn is_related_to(self, other: FoundingId) -> bool {
        self == other || self == other.to_provisional() || self.to_provisional() == other
    }

    /// Returns the number that represents `id` on disk and between members, which is zero for `None`.
    pub fn encode(id: Option<FoundingId>) -> u64 {
        id.map_or(0, |id| id.0.get())
    }

    /// Reverses [`FoundingId::encode`].
    pub fn decode(number: u64) -> Option<FoundingId> {
        NonZeroU64::new(number).map(FoundingId)
    }
}

impl fmt::Display for FoundingId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:x}", self.0)
    }
}

/// How a cluster was founded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// Members started with empty data directories. This is the only origin that can be an accident.
    Bootstrap,
    /// Members were restored from a snapshot or imported from etcd, so their log does not start from an empty
    /// store.
    Restore {
        /// The index of the entry that settled the [identifier](FoundingId), or 0 if that is not known or has
        /// not happened.
        settled_index: u64,
    },
    /// A member was started with `--force-new-cluster`.
    Forced {
        /// The founding that the member belonged to before, if it knew it.
        replaced: Option<FoundingId>,
    },
}

/// One founding of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Founding {
    /// The identifier that members compare in the peer handshake.
    pub id: FoundingId,
    /// How the cluster was founded.
    pub origin: Origin,
}

impl Founding {
    /// Returns whether the log starts from a restored or imported store.
    pub fn is_restored(self) -> bool {
        matches!(self.origin, Origin::Restore { .. })
    }

    /// Returns the name of the file that records this founding in the data directory.
    pub fn file_name(self) -> FileName {
        FileName::Founding { id: FoundingId::encode(Some(self.id)), is_restored: self.is_restored() }
    }
}

/// The attributes of the cluster as of an applied log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterAttributes {
    /// The cluster version. It never decreases.
    pub version: ClusterVersion,
    /// The founding, or `None` until the entry in which the first leader records it has been applied.
    pub founding: Option<Founding>,
    /// The time of a founding by [`Origin::Bootstrap`], in seconds since the Unix epoch, by the clock of the first leader.
    pub bootstrapped_at: Option<u64>,
    /// The initial member that has disputed the founding with the data of an earlier one. It counts only for as long as
    /// it is a member and has not registered.
    pub claimant: Option<MemberId>,
}

impl ClusterAttributes {
    /// Returns the identifier of the founding, if it is known.
    pub fn founding_id(&self) -> Option<FoundingId> {
        self.founding.map(|founding| founding.id)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let ClusterAttributes { version, founding, bootstrapped_at, claimant } = self;
        let (origin, detail) = match founding.map(|Founding { id: _, origin }| origin) {
            None => (NO_FOUNDING, 0),
            Some(Origin::Bootstrap) => (BOOTSTRAP, 0),
            Some(Origin::Restore { settled_index }) => (RESTORE, settled_index),
            Some(Origin::Forced { replaced }) => (FORCED, FoundingId::encode(replaced)),
        };
        out.put_u32_le(version.0);
        out.put_u8(origin);
        out.put_u64_le(FoundingId::encode(self.founding_id()));
        out.put_u64_le(detail);
        if bootstrapped_at.is_some() || claimant.is_some() {
            out.put_u64_le(bootstrapped_at.unwrap_or(0));
            out.put_u64_le(claimant.map_or(0, |claimant| claimant.0));
        }
    }

    /// Decodes the output of [`ClusterAttributes::encode`]. Returns `None` if it is malformed.
    pub(super) fn parse(mut bytes: &[u8]) -> Option<ClusterAttributes> {
        let (version, origin) = (ClusterVersion(bytes.try_get_u32_le().ok()?), bytes.try_get_u8().ok()?);
        let id = FoundingId::decode(bytes.try_get_u64_le().ok()?);
        let founding = match (origin, id, bytes.try_get_u64_le().ok()?) {
            (NO_FOUNDING, None, 0) => None,
            (BOOTSTRAP, Some(id), 0) => Some(Founding { id, origin: Origin::Bootstrap }),
            (RESTORE, Some(id), settled_index) => {
                Some(Founding { id, origin: Origin::Restore { settled_index } })
            }
            (FORCED, Some(id), replaced) => {
                Some(Founding { id, origin: Origin::Forced { replaced: FoundingId::decode(replaced) } })
            }
            _ => return None,
        };
        let mut optional = || bytes.try_get_u64_le().ok().filter(|number| *number != 0);
        let bootstrapped_at = optional();
        let claimant = optional().map(MemberId);
        (version >= ClusterVersion::INITIAL).then_some(ClusterAttributes {
            version,
            founding,
            bootstrapped_at,
            claimant,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settled_identifiers_are_related_to_their_source_but_not_to_each_other() {
        let [source, other] = [0, 9].map(FoundingId::provisional);
        let [first, second] = [1 << 32, 2].map(|random| source.settle(FoundingId::new(random)));
        assert!(source.is_provisional() && !first.is_provisional() && !second.is_provisional());
        assert!(first.is_related_to(source) && source.is_related_to(second) && first.is_related_to(first));
        assert!(!first.is_related_to(second) && !first.is_related_to(other) && !source.is_related_to(other));
    }

    #[test]
    fn encoding_is_stable_and_later_fields_are_ignored() {
        let origin = Origin::Forced { replaced: Some(FoundingId::new(5)) };
        let founding = Some(Founding { id: FoundingId::new(7), origin });
        let (attributes, mut bytes) = (
            ClusterAttributes { version: ClusterVersion(2), founding, ..ClusterAttributes::default() },
            Vec::new(),
        );
        attributes.encode(&mut bytes);
        assert_eq!(bytes, b"\x02\0\0\0\x03\x07\0\0\0\0\0\0\0\x05\0\0\0\0\0\0\0");
        assert!((0..bytes.len()).all(|len| ClusterAttributes::parse(&bytes[..len]).is_none()));
        assert_eq!(ClusterAttributes::parse(&bytes), Some(attributes));

        let attributes =
            ClusterAttributes { bootstrapped_at: Some(9), claimant: Some(MemberId(3)), ..attributes };
        let required = std::mem::take(&mut bytes);
        attributes.encode(&mut bytes);
        assert_eq!(bytes, [&required[..], b"\x09\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0"].concat());
        bytes.extend_from_slice(b"a later field");
        assert_eq!(ClusterAttributes::parse(&bytes), Some(attributes));
    }
}
