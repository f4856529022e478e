//! The results of reading the store, which refer to history records instead of copying values.
//!
//! They become part of a [`Response`](crate::response::Response).

use crate::mvcc::range::LazyKvList;
use crate::mvcc::view::KeyVersion;
use crate::types::{Revision, Seq};
use crate::wire;

/// The field number of `kvs` in `RangeResponse`.
const RANGE_KVS_FIELD: u8 = 2;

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

/// A list of key-value pairs in response order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KvList {
    /// The pairs.
    pub pairs: Pairs,
    /// The encoded size in bytes of the list as a `repeated KeyValue` field, including tags and lengths.
    pub encoded_len: u64,
}

/// The key-value pairs of a [`KvList`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Pairs {
    /// The sequence number of each pair's record. The response copies the records from the history.
    Records(Vec<Seq>),
    /// The pairs of a keys-only range, encoded as elements of `RangeResponse.kvs`. They are made from the
    /// index, so the response reads no record.
    Keys(Vec<u8>),
}

impl Default for Pairs {
    fn default() -> Pairs {
        Pairs::Records(Vec::new())
    }
}

impl Pairs {
    /// Returns no pairs, in the form that a range needs.
    pub fn for_range(keys_only: bool) -> Pairs {
        if keys_only { Pairs::Keys(Vec::new()) } else { Pairs::default() }
    }

    /// Appends the version `found` of `key`.
    pub(crate) fn push(&mut self, key: &[u8], found: &KeyVersion) {
        match self {
            Pairs::Records(seqs) => seqs.push(found.seq),
            Pairs::Keys(out) => {
                let len = found.len_without_value(key.len());
                out.reserve(wire::message_field_len(len));
                out.push(RANGE_KVS_FIELD << 3 | 2);
                wire::put_varint(out, len as u64);
                wire::put_bytes_field(out, 1, key);
                wire::put_int_field(out, 2, found.created.0);
                wire::put_int_field(out, 3, found.modified.0);
                wire::put_int_field(out, 4, found.version);
                wire::put_int_field(out, 6, found.lease.0);
            }
        }
    }

    /// Returns the size of the sequence numbers or the encoded pairs, in bytes.
    pub fn used_bytes(&self) -> usize {
        match self {
            Pairs::Records(seqs) => size_of_val(&seqs[..]),
            Pairs::Keys(encoded) => encoded.len(),
        }
    }

    /// Returns the heap memory that the pairs hold, in bytes.
    pub fn held_bytes(&self) -> usize {
        match self {
            Pairs::Records(seqs) => seqs.capacity() * size_of::<Seq>(),
            Pairs::Keys(encoded) => encoded.capacity(),
        }
    }
}

impl KvList {
    /// Creates the empty list of a range response.
    pub(crate) fn for_range(keys_only: bool) -> KvList {
        KvList { pairs: Pairs::for_range(keys_only), encoded_len: 0 }
    }

    /// Appends the version `found` of `key` to the list of a range response.
    pub(crate) fn push_version(&mut self, key: &[u8], found: &KeyVersion) {
        self.pairs.push(key, found);
        self.encoded_len += found.listed_len(key.len(), matches!(self.pairs, Pairs::Keys(_)));
    }

    /// Appends a record whose encoded `KeyValue` message is `wire_len` bytes long.
    ///
    /// # Panics
    ///
    /// Panics if this is the list of a keys-only range.
    pub fn push(&mut self, seq: Seq, wire_len: u32) {
        let Pairs::Records(seqs) = &mut self.pairs else { panic!("record {seq} is added to a list of keys") };
        seqs.push(seq);
        self.encoded_len += wire::message_field_len(wire_len as usize) as u64;
    }

    /// Returns the heap memory that the list holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.pairs.held_bytes()
    }
}

/// A reference to the version that a put replaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrevKv {
    /// The sequence number of the version's record.
    pub seq: Seq,
    /// The size in bytes of the version's encoded `KeyValue` message.
    pub wire_len: u32,
}
