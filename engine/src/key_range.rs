//! Ranges of keys, which requests and permissions have in common.

/// A set of keys, given by etcd's `key` and `range_end`: one key, an interval, or all keys from a key on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRange<'a> {
    /// The first key of the set, or the only key for [`RangeEnd::Single`].
    pub key: &'a [u8],
    /// The end of the set.
    pub end: RangeEnd<'a>,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RangeEnd<'a> {
    /// The set contains only the first key (`range_end` is absent).
    Single,
    /// The set contains all keys at or after the first key (`range_end` is one zero byte).
    Unbounded,
    /// The set ends before this key. It is empty if this key is at or below the first key.
    Before(&'a [u8]),
}

impl<'a> KeyRange<'a> {
    /// Creates a range from etcd's two fields. An empty `range_end` is treated as absent.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
        let end = match range_end {
            [] => RangeEnd::Single,
            [0] => RangeEnd::Unbounded,
            bound => RangeEnd::Before(bound),
        };
        KeyRange { key, end }
    }

    /// Returns the combined length in bytes of the first key and the exclusive end, if there is one.
    pub fn byte_count(&self) -> usize {
        let bound = if let RangeEnd::Before(bound) = self.end { bound.len() } else { 0 };
        self.key.len() + bound
    }

    /// Returns whether `key` is in the set.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self.end {
            RangeEnd::Single => key == self.key,
            RangeEnd::Unbounded => key >= self.key,
            RangeEnd::Before(bound) => key >= self.key && key < bound,
        }
    }

    /// Returns the `range_end` field as sent on the wire: empty, one zero byte, or the exclusive end.
    pub fn range_end(&self) -> &'a [u8] {
        match self.end {
            RangeEnd::Single => &[],
            RangeEnd::Unbounded => &[0],
            RangeEnd::Before(bound) => bound,
        }
    }
}
