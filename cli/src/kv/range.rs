//! The arguments that select a key or a range of keys.

use std::ffi::OsString;

use bytes::Bytes;
use clap::Args;
use net::pb::etcdserverpb::RangeRequest;

#[derive(Debug, Args)]
pub(super) struct RangeArgs {
    /// Key, prefix, or first key of the range
    #[arg(id = "first_key", value_name = "KEY")]
    key: OsString,

    /// End of the range, which is not included
    range_end: Option<OsString>,

    /// Select all keys that start with KEY
    #[arg(long, conflicts_with_all = ["range_end", "from_key"])]
    prefix: bool,

    /// Select KEY and all keys that sort after it
    #[arg(long, conflicts_with = "range_end")]
    from_key: bool,
}

impl RangeArgs {
    pub(super) fn range(&self) -> KeyRange {
        let key = self.key.as_encoded_bytes();
        let end = self.range_end.as_ref().map_or(&[][..], |end| end.as_encoded_bytes());
        match (self.prefix, self.from_key) {
            (true, _) => KeyRange::prefix(key),
            (_, true) => KeyRange::from_key(key),
            _ => KeyRange { key: Bytes::copy_from_slice(key), end: Bytes::copy_from_slice(end) },
        }
    }

    pub(super) fn is_empty_prefix(&self) -> bool {
        self.prefix && self.key.is_empty()
    }
}

/// The fields `key` and `range_end` of a request.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct KeyRange {
    pub(crate) key: Bytes,
    /// Empty for a single key, and one zero byte for a range without an end.
    pub(crate) end: Bytes,
}

impl KeyRange {
    pub(crate) fn single(key: Bytes) -> KeyRange {
        KeyRange { key, end: Bytes::new() }
    }

    /// Returns a request for the current keys and values of the range.
    pub(crate) fn request(self) -> RangeRequest {
        RangeRequest { key: self.key, range_end: self.end, ..RangeRequest::default() }
    }

    /// Selects all keys that start with `prefix`, which may be empty.
    pub(crate) fn prefix(prefix: &[u8]) -> KeyRange {
        match prefix.iter().rposition(|&byte| byte != 0xff) {
            Some(last) => KeyRange {
                key: Bytes::copy_from_slice(prefix),
                end: [&prefix[..last], &[prefix[last] + 1]].concat().into(),
            },
            None => KeyRange::from_key(prefix),
        }
    }

    fn from_key(key: &[u8]) -> KeyRange {
        // The server rejects an empty key. The lowest valid key is one zero byte.
        let key = if key.is_empty() { b"\0" } else { key };
        KeyRange { key: Bytes::copy_from_slice(key), end: Bytes::from_static(b"\0") }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::parse_line;

    #[test]
    fn a_prefix_ends_before_the_next_prefix() {
        for (prefix, key, end) in [
            (&b"a/"[..], &b"a/"[..], &b"a0"[..]),
            (b"a\xff\xff", b"a\xff\xff", b"b"),
            (b"\xff", b"\xff", b"\0"),
            (b"", b"\0", b"\0"),
        ] {
            assert_eq!(KeyRange::prefix(prefix), KeyRange { key: key.into(), end: end.into() });
        }
    }

    #[test]
    fn a_range_is_selected_in_only_one_way() {
        for command in ["get", "del", "watch"] {
            for args in ["", "a b --prefix", "a b --from-key", "a --prefix --from-key", "a b c"] {
                assert!(parse_line(&format!("{command} {args}")).is_err(), "{command} {args}");
            }
        }
    }
}
