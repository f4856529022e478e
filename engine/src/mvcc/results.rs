//! The results of reading the store, which refer to history records instead of copying keys and values.
//!
//! They become part of a [`Response`](crate::response::Response).

use crate::mvcc::range::LazyKvList;
use crate::types::{Revision, Seq};

/// The result of a range request.
#[derive(Clone, Debug, PartialEq)]
pub struct RangeResponse {
    /// The revision of the store at the time of the read, for the response header.
    pub revision: Revision,
    /// The revision at which the keys were read.
    pub read_at: Revision,
    /// The key-value pairs to return.
    pub kvs: Kvs,
    /// Whether the limit excluded some keys.
    pub more: bool,
    /// The number of live keys in the range, regardless of the limit and the filters.
    pub count: i64,
}

/// References to the key-value pairs of a range response.
#[derive(Clone, Debug, PartialEq)]
pub enum Kvs {
    /// An explicit list of records.
    List(KvList),
    /// A result that is too large to list. The index is scanned again while the response is sent.
    Scan(Box<LazyKvList>),
}

/// A list of history records in response order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvList {
    /// The sequence number of each pair's record.
    pub seqs: Vec<Seq>,
    /// The encoded size in bytes of the list as a `repeated KeyValue` field, including tags and lengths.
    pub encoded_len: u64,
    /// The fields of each pair that are sent. `encoded_len` already accounts for this.
    pub fields: KvFields,
}

impl KvList {
    /// Appends a pair of `encoded_len` bytes to the list of a range response.
    pub(crate) fn push_pair(&mut self, seq: Seq, encoded_len: u64) {
        self.seqs.push(seq);
        self.encoded_len += encoded_len;
    }

    /// Creates the empty list of a range response.
    pub(crate) fn for_range(keys_only: bool) -> KvList {
        let fields = if keys_only { KvFields::WithoutValue } else { KvFields::All };
        KvList { fields, ..KvList::default() }
    }

    /// Returns the heap memory that the list holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.seqs.capacity() * size_of::<Seq>()
    }
}

/// The fields of its key-value pairs that a response contains.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum KvFields {
    /// Every field.
    #[default]
    All,
    /// Every field except the value. This is the form of a keys-only range.
    WithoutValue,
}

/// A reference to the version that a put replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevKv {
    /// The sequence number of the version's record.
    pub seq: Seq,
    /// The size in bytes of the version's encoded `KeyValue` message.
    pub wire_len: u32,
}
