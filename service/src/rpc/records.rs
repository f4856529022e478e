//! Access to stored records for the response encoders.
//!
//! A *record* is one version of a key, stored as an encoded `mvccpb.KeyValue` and identified by a sequence
//! number ([`Seq`]). Responses copy these bytes without decoding them.

use engine::response::KvFields;
use engine::types::Seq;
use net::pb::wire::Fields;

/// Field number of the value in `mvccpb.KeyValue`.
const VALUE_FIELD: i32 = 5;

/// A source of stored records. The service layer implements it on top of the store.
pub trait Records {
    /// Returns a record if it is in memory. This never blocks.
    ///
    /// The records of a response are pinned. They may be evicted from memory, but they exist until the
    /// response has been sent or abandoned.
    ///
    /// # Errors
    ///
    /// Returns [`RecordMiss`] if the record must be loaded from disk first.
    fn record(&self, seq: Seq) -> Result<RecordRef<'_>, RecordMiss>;

    /// Returns the result of [`Records::record`] for each of `seqs`, in order.
    fn batch<'a>(&'a self, seqs: &[Seq]) -> impl Iterator<Item = Result<RecordRef<'a>, RecordMiss>> {
        seqs.iter().map(|&seq| self.record(seq))
    }

    /// Returns the `len` bytes of a record's message without verifying its checksum, if that is cheaper than
    /// [`Records::record`]. They may be used only for a part of the record that is neither its first nor its
    /// last, so that a damaged record is never sent completely.
    fn unverified_wire(&self, _seq: Seq, _len: usize) -> Option<&[u8]> {
        None
    }
}

/// A cache miss for the record with this sequence number. Nothing has been changed, so the caller can load
/// the record and try again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordMiss(pub Seq);

/// A record that is in memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordRef<'a> {
    /// The complete `KeyValue` message in its canonical encoding.
    pub wire: &'a [u8],
}

impl<'a> RecordRef<'a> {
    /// Returns two slices whose concatenation is the message with only the given `fields`.
    pub(super) fn parts(self, fields: KvFields) -> (&'a [u8], &'a [u8]) {
        match fields {
            KvFields::All => (self.wire, &[]),
            KvFields::WithoutValue => without_value(self.wire),
        }
    }
}

/// Returns the bytes before and after the value field of a stored `KeyValue`. Parsing cannot fail, because
/// records are validated when they are loaded.
fn without_value(wire: &[u8]) -> (&[u8], &[u8]) {
    const CHECKED: &str = "a stored record is a well-formed KeyValue";
    let mut fields = Fields::new(wire, "KeyValue");
    let mut before = 0;
    while let Some(tag) = fields.next_tag().expect(CHECKED) {
        fields.skip(tag).expect(CHECKED);
        let field_end = wire.len() - fields.remaining();
        if tag.number == VALUE_FIELD {
            return (&wire[..before], &wire[field_end..]);
        }
        // An empty value is not encoded.
        if tag.number > VALUE_FIELD {
            break;
        }
        before = field_end;
    }
    wire.split_at(before)
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::pb::mvccpb::KeyValue;
    use prost::Message;

    #[test]
    fn parts_contain_exactly_the_requested_fields() {
        let check = |kv: KeyValue| {
            let wire = kv.encode_to_vec();
            let (before, after) = RecordRef { wire: &wire }.parts(KvFields::WithoutValue);
            let expected = KeyValue { value: Default::default(), ..kv.clone() }.encode_to_vec();
            assert_eq!([before, after].concat(), expected, "{kv:?}");
            assert_eq!(RecordRef { wire: &wire }.parts(KvFields::All), (&wire[..], &[][..]));
        };
        let full = KeyValue {
            key: "key".into(),
            create_revision: 1 << 40,
            mod_revision: 1 << 41,
            version: 300,
            value: vec![b'v'; 1000].into(),
            lease: -1,
        };
        check(full.clone());
        check(KeyValue { lease: 0, ..full.clone() });
        check(KeyValue { value: Default::default(), ..full.clone() });
        check(KeyValue { value: Default::default(), lease: 0, ..full });
        check(KeyValue::default());
    }
}
