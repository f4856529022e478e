//! Access to stored records for the response encoders.
//!
//! A *record* is one version of a key, stored as an encoded `mvccpb.KeyValue` and identified by a sequence
//! number ([`Seq`]). Responses copy these bytes without decoding them.

use engine::types::Seq;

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
