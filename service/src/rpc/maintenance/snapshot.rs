//! Messages of `Maintenance.Snapshot`, which streams an image of the store in etcd's bbolt format.
//!
//! The stream has the same form as etcd's. The image is sent in chunks of 32 KiB, and a final message carries
//! its SHA-256 digest. Each message reports the number of image bytes that remain and the storage version,
//! and has no header.

use engine::mvcc::range::Progress;
use engine::mvcc::{CacheMiss, View};
use engine::snapshot::bbolt::{Image, SnapshotMetadata};
use engine::types::Revision;
use net::pb;
use net::pb::etcdserverpb::{SnapshotRequest, SnapshotResponse};
use net::pb::wire::Malformed;
use prost::Message;
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::version::EtcdVersion;

/// Bytes of the image per message.
const CHUNK_BYTES: usize = 32 << 10;

/// Validates a `Snapshot` request, which has no fields.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf.
pub fn decode(message: &[u8]) -> Result<(), Malformed> {
    pb::decode(message).map(|SnapshotRequest {}| ())
}

/// Produces the messages of one snapshot.
///
/// Call [`Snapshot::compute_size`] until it is done, and then [`Snapshot::next`] until it returns
/// [`SnapshotStep::End`].
#[derive(Debug)]
pub struct Snapshot {
    image: Image,
    version: EtcdVersion,
    /// Bytes of the image that have not been sent yet.
    remaining: u64,
    /// Whether the final message has been produced.
    finished: bool,
}

/// The result of [`Snapshot::next`].
#[derive(Debug)]
pub enum SnapshotStep {
    /// An encoded `SnapshotResponse`.
    Message(Vec<u8>),
    /// The budget was used up before the next message was ready.
    BudgetExhausted,
    /// All messages have been produced.
    End,
}

impl Snapshot {
    /// Creates a snapshot of the store up to `revision`. `metadata` must describe the store at that same
    /// revision. The messages report the storage version of `version`, whatever the file declares.
    pub fn new(metadata: SnapshotMetadata, revision: Revision, version: EtcdVersion) -> Snapshot {
        Snapshot { image: Image::new(metadata, revision), version, remaining: 0, finished: false }
    }

    /// Returns the revision that must stay pinned until the snapshot has been sent. The snapshot needs every
    /// record that is not obsolete at this revision.
    pub fn pinned_revision(&self) -> Revision {
        self.image.pin()
    }

    /// Returns an estimate of the heap memory that the snapshot holds, in bytes.
    pub fn held_bytes(&self) -> usize {
        self.image.held_bytes()
    }

    /// Continues computing the size of the image within `budget`. Call it until it returns
    /// [`Progress::Done`].
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss`] if data must be loaded first. The call can then be repeated.
    pub fn compute_size<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<Progress<()>, CacheMiss> {
        let counted = self.image.count(view, budget)?;
        if matches!(counted, Progress::Done(())) {
            self.remaining = self.image.encoded_len();
        }
        Ok(counted)
    }

    /// Produces the next message. [`Snapshot::compute_size`] must have completed.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss`] if data must be loaded first. The call can then be repeated.
    pub fn next<R: ReadPages>(
        &mut self,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<SnapshotStep, CacheMiss> {
        if self.finished {
            return Ok(SnapshotStep::End);
        }
        if self.remaining == 0 {
            self.finished = true;
            let digest = self.image.digest();
            return Ok(SnapshotStep::Message(self.message(digest.to_vec())));
        }
        if budget.0 == 0 || matches!(self.image.write(view, budget, CHUNK_BYTES)?, Progress::More) {
            return Ok(SnapshotStep::BudgetExhausted);
        }
        let chunk = self.image.buffered();
        let chunk = chunk[..chunk.len().min(CHUNK_BYTES)].to_vec();
        assert!(
            !chunk.is_empty(),
            "the snapshot image is {} bytes shorter than its computed size",
            self.remaining
        );
        self.image.consume(chunk.len());
        self.remaining -= chunk.len() as u64;
        Ok(SnapshotStep::Message(self.message(chunk)))
    }

    fn message(&self, blob: Vec<u8>) -> Vec<u8> {
        SnapshotResponse {
            header: None,
            remaining_bytes: self.remaining,
            blob: blob.into(),
            version: self.version.cluster().to_owned(),
        }
        .encode_to_vec()
    }
}
