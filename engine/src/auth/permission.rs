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
    pub fn of(number: u8) -> Option<Access> {
        [Access::Read, Access::Write, Access::ReadWrite].into_iter().find(|access| *access as u8 == number)
    }

    /// Returns whether this access includes `requested`, which is either `Read` or `Write`.
    pub fn covers(self, asked: Access) -> bool {
        self == asked || self == Access::ReadWrite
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
    pub fn is_sound(&self) -> bool {
        let ordered = matches!(&self.range_end[..], [] | [0]) || self.range_end > self.key;
        !self.key.is_empty() && ordered
    }
}

/// Returns whether the union of the `granted` ranges contains every key in `requested`.
pub fn cover<'a>(mut granted: impl Iterator<Item = KeyRange<'a>>, asked: KeyRange<'_>) -> bool {
    if asked.end == RangeEnd::Single {
        // Avoid allocating and sorting here: this runs once per key for a lease, which may have thousands.
        return granted.any(|keys| keys.contains(asked.key));
    }
    let mut granted: Vec<(&[u8], End)> = granted.map(|keys| (keys.key, End::of(keys))).collect();
    granted.sort();
    let (mut next, end) = (End::Before(asked.key.to_vec()), End::of(asked));
    if next >= end {
        // The requested range is empty or inverted. As in etcd, it is denied unless a granted range spans it.
        return granted.iter().any(|(from, to)| End::Before(from.to_vec()) < end && *to > next);
    }
    // Extend the covered prefix of the requested range until it is complete or there is a gap.
    for (from, to) in granted {
        if next >= end || End::Before(from.to_vec()) > next {
            break;
        }
        next = next.max(to);
    }
    next >= end
}

/// The exclusive end of a range, ordered so that an unbounded end is greater than any key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Vec<u8>),
    Never,
}

impl End {
    fn of(keys: KeyRange<'_>) -> End {
        match keys.end {
            RangeEnd::Single => End::Before([keys.key, &[0]].concat()),
            RangeEnd::Before(bound) => End::Before(bound.to_vec()),
            RangeEnd::Unbounded => End::Never,
        }
    }
}
