//! Permissions on key ranges.
//!
//! Granted ranges that overlap or are adjacent count as one range, as in etcd's `range_perm_cache.go`.

use crate::request::{KeyRange, RangeEnd};

/// A kind of access to keys. The discriminants are those of `authpb.Permission.Type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Read access.
    Read = 0,
    /// Write access.
    Write = 1,
    /// Read and write access.
    ReadWrite = 2,
}

impl Access {
    /// Converts an `authpb.Permission.Type` value. Returns `None` if it is not defined.
    pub fn from_number(number: u8) -> Option<Access> {
        [Access::Read, Access::Write, Access::ReadWrite].into_iter().find(|access| *access as u8 == number)
    }

    /// Returns whether this access includes `requested`, which is either `Read` or `Write`.
    pub fn covers(self, requested: Access) -> bool {
        self == requested || self == Access::ReadWrite
    }
}

/// A permission to access a range of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permission {
    /// The kind of access that is granted.
    pub access: Access,
    /// The first key of the range.
    pub key: Vec<u8>,
    /// The end of the range, with the same meaning as `range_end` in a request.
    pub range_end: Vec<u8>,
}

impl Permission {
    /// Returns the keys that the permission applies to.
    pub fn keys(&self) -> KeyRange<'_> {
        KeyRange::new(&self.key, &self.range_end)
    }

    /// Returns whether the key is non-empty and the range contains at least one key.
    pub fn is_valid(&self) -> bool {
        let ordered = matches!(&self.range_end[..], [] | [0]) || self.range_end > self.key;
        !self.key.is_empty() && ordered
    }
}

/// Returns whether the union of the `granted` ranges contains every key in `requested`.
pub fn ranges_cover<'a>(mut granted: impl Iterator<Item = KeyRange<'a>>, requested: KeyRange<'_>) -> bool {
    if requested.end == RangeEnd::Single {
        // Avoid allocating and sorting here: this runs for every put and get.
        return granted.any(|keys| keys.contains(requested.key));
    }
    let mut granted: Vec<(&[u8], ExclusiveEnd)> =
        granted.map(|keys| (keys.key, ExclusiveEnd::of(keys))).collect();
    granted.sort();
    let (mut next, end) = (ExclusiveEnd::Before(requested.key.to_vec()), ExclusiveEnd::of(requested));
    if next >= end {
        // The requested range is empty or inverted. As in etcd, it is denied unless a granted range spans it.
        return granted.iter().any(|(from, to)| ExclusiveEnd::Before(from.to_vec()) < end && *to > next);
    }
    // Extend the covered prefix of the requested range until it is complete or there is a gap.
    for (from, to) in granted {
        if next >= end || ExclusiveEnd::Before(from.to_vec()) > next {
            break;
        }
        next = next.max(to);
    }
    next >= end
}

/// The exclusive end of a range, ordered so that an unbounded end is greater than any key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ExclusiveEnd {
    Before(Vec<u8>),
    Unbounded,
}

impl ExclusiveEnd {
    fn of(keys: KeyRange<'_>) -> ExclusiveEnd {
        match keys.end {
            RangeEnd::Single => ExclusiveEnd::Before([keys.key, &[0]].concat()),
            RangeEnd::Before(bound) => ExclusiveEnd::Before(bound.to_vec()),
            RangeEnd::Unbounded => ExclusiveEnd::Unbounded,
        }
    }
}
