//! The format of a segment, which holds consecutive revisions of a chain.
//!
//! ```text
//! offset  size
//!      0     8  magic, "KTKCHNGS"
//!      8     4  format version, 1, little endian
//!     12     n  a `Segment` in protobuf encoding, compressed with DEFLATE (RFC 1951)
//!   12+n    32  SHA-256 of all bytes before it
//! ```

use std::collections::{BTreeMap, HashSet};
use std::io::{Read, Write};
use std::time::Duration;

use bytes::Bytes;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use net::pb::mvccpb::event::EventType;
use net::pb::mvccpb::{Event, KeyValue};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::catalog::{AuthState, SegmentName, Unwatched};
use crate::time::Time;

const MAGIC: &[u8; 8] = b"KTKCHNGS";
const VERSION: u32 = 1;

/// The maximum size of a decompressed segment. A revision must fit in a gRPC message of 2 GiB.
const DECODED_BYTES_MAX: u64 = 3 << 30;

/// The highest revision that a segment may have. It is also the limit of a restore.
const REVISION_MAX: i64 = i64::MAX / 2;

/// A chain whose last segment is older than this has no writer. It allows for one late heartbeat.
pub(crate) const WRITER_TIMEOUT: Duration = Duration::from_secs(25);

/// The contents of a segment.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Segment {
    /// The state of the chain after the changes of this segment.
    #[prost(message, required, tag = "1")]
    pub end: Position,
    /// The `history_checksum` of the previous segment.
    #[prost(fixed32, tag = "2")]
    pub previous_checksum: u32,
    /// The revisions that lead up to `end.revision`. A segment of an idle cluster has none.
    #[prost(message, repeated, tag = "3")]
    pub changes: Vec<Change>,
    /// Whether the process wrote this segment as its last one before it stopped.
    #[prost(bool, tag = "4")]
    pub is_last_of_run: bool,
}

/// Everything that a process needs to continue a chain. Times are in milliseconds since the Unix epoch.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Position {
    #[prost(uint32, tag = "1")]
    pub chain: u32,
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
    #[prost(fixed64, tag = "3")]
    pub cluster_id: u64,
    /// The last revision in the chain.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// When the segment was written.
    #[prost(int64, tag = "5")]
    pub written_ms: i64,
    /// The chain holds every write that was acknowledged before this time.
    #[prost(int64, tag = "6")]
    pub complete_ms: i64,
    /// A Raft index that the cluster has applied. A restore sets the index of a cluster back.
    #[prost(uint64, tag = "7")]
    pub raft_index: u64,
    /// A CRC-32 over the fingerprints of all revisions of the chain.
    #[prost(fixed32, tag = "8")]
    pub history_checksum: u32,
    /// The fingerprints of the most recent revisions, ending with that of `revision`.
    #[prost(fixed32, repeated, tag = "9")]
    pub fingerprints: Vec<u32>,
    /// The identifier of the founding of the cluster, or 0 if it is unknown, as it is with etcd.
    #[prost(fixed64, tag = "10")]
    pub founding_id: u64,
    /// The first chain of the timeline, or 0 if that is this chain.
    #[prost(uint32, tag = "11")]
    pub first_chain: u32,
    /// A compaction revision that the cluster had before it passed `revision`, or 0.
    #[prost(int64, tag = "12")]
    pub compacted: i64,
    /// An auth revision that the cluster had before it passed `revision`, or 0.
    #[prost(uint64, tag = "13")]
    pub auth_revision: u64,
    /// Whether authentication was enabled at that time.
    #[prost(bool, tag = "14")]
    pub is_auth_enabled: bool,
}

impl Position {
    /// Returns the number of the first chain of the timeline.
    pub fn timeline(&self) -> u32 {
        if self.first_chain == 0 { self.chain } else { self.first_chain }
    }

    pub fn unwatched(&self) -> Unwatched {
        let auth = AuthState { revision: self.auth_revision, is_enabled: self.is_auth_enabled };
        Unwatched { compacted: self.compacted, auth }
    }

    pub fn set_unwatched(&mut self, Unwatched { compacted, auth }: Unwatched) {
        (self.compacted, self.auth_revision, self.is_auth_enabled) =
            (compacted, auth.revision, auth.is_enabled);
    }
}

/// One revision.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Change {
    /// The events as a watch delivers them. The position of an event is its sub revision.
    #[prost(message, repeated, tag = "1")]
    pub events: Vec<Event>,
    /// When the backup received the revision. The write happened before that.
    #[prost(int64, tag = "2")]
    pub received_ms: i64,
    /// The last time at which the cluster is known not to have acknowledged this revision yet.
    #[prost(int64, tag = "3")]
    pub absent_ms: i64,
    /// The granted TTL in seconds of each lease that the events name, unless the lease was already gone.
    #[prost(btree_map = "int64, int64", tag = "4")]
    pub lease_ttls: BTreeMap<i64, i64>,
    /// Whether the cluster may have compacted this revision before it sent the events. Only the last event of each
    /// key is then certain to be among them.
    #[prost(bool, tag = "5")]
    pub is_compacted: bool,
}

impl Change {
    /// Returns the revision of the first event, or 0 if there is none.
    pub fn revision(&self) -> i64 {
        self.key_values().next().map_or(0, |(kv, _)| kv.mod_revision)
    }

    /// Returns the key-value pair of each event, and whether the event is a deletion.
    pub fn key_values(&self) -> impl DoubleEndedIterator<Item = (&KeyValue, bool)> {
        let is_delete = |event: &Event| event.r#type == EventType::Delete as i32;
        self.events.iter().filter_map(move |event| Some((event.kv.as_ref()?, is_delete(event))))
    }

    /// Returns a CRC-32 of the last event of each key. A compaction at this revision keeps only those events.
    pub fn fingerprint(&self) -> u32 {
        let (mut hasher, mut seen) = (crc32fast::Hasher::new(), HashSet::new());
        for (kv, _) in self.key_values().rev().filter(|(kv, _)| seen.insert(&kv.key[..])) {
            hasher.update(&kv.encode_to_vec());
        }
        hasher.finalize()
    }
}

/// The reason why an object is not a valid segment.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("it is not a segment of a backup")]
    Magic,
    #[error("its checksum does not match")]
    Checksum,
    #[error("it has format version {0}, which needs a newer release of Kontiki")]
    Version(u32),
    #[error("its contents cannot be decoded")]
    Encoding,
    #[error("its revisions do not match its name")]
    Misplaced,
}

impl Segment {
    /// Returns the revision before the first change.
    pub fn after_revision(&self) -> i64 {
        self.end.revision - self.changes.len() as i64
    }

    pub fn name(&self) -> SegmentName {
        let Position { chain, sequence, .. } = self.end;
        SegmentName { chain, sequence, after_revision: if sequence == 0 { 0 } else { self.after_revision() } }
    }

    /// Returns whether the changes of this segment directly continue the history that leads to `previous`.
    pub fn continues(&self, previous: &Position) -> bool {
        (self.after_revision(), self.previous_checksum) == (previous.revision, previous.history_checksum)
    }

    /// Returns whether a process may still be writing the chain that ends with this segment. A wrong answer cannot
    /// mix two histories. It only delays a backup, or lets two processes alternate.
    pub fn may_have_writer(&self, now: Time) -> bool {
        !self.is_last_of_run && now.distance(Time(self.end.written_ms)) < WRITER_TIMEOUT
    }

    pub fn encode(&self) -> Bytes {
        let mut encoder =
            DeflateEncoder::new([&MAGIC[..], &VERSION.to_le_bytes()].concat(), Compression::fast());
        let written = encoder.write_all(&self.encode_to_vec()).and_then(|()| encoder.finish());
        let mut bytes = written.expect("writing to memory cannot fail");
        bytes.extend(Sha256::digest(&bytes));
        bytes.into()
    }

    /// Decodes the object that is stored under `name`.
    pub fn parse(name: SegmentName, bytes: &[u8]) -> Result<Segment, Malformed> {
        let (covered, digest) = bytes.split_last_chunk::<32>().ok_or(Malformed::Magic)?;
        let header = covered.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk);
        let (version, compressed) = header.ok_or(Malformed::Magic)?;
        if Sha256::digest(covered)[..] != digest[..] {
            return Err(Malformed::Checksum);
        }
        if u32::from_le_bytes(*version) != VERSION {
            return Err(Malformed::Version(u32::from_le_bytes(*version)));
        }
        let mut message = Vec::new();
        let mut decoder = DeflateDecoder::new(compressed).take(DECODED_BYTES_MAX);
        decoder.read_to_end(&mut message).map_err(|_| Malformed::Encoding)?;
        let segment = Segment::decode(Bytes::from(message)).map_err(|_| Malformed::Encoding)?;
        let has_revision = |(change, revision): (&Change, i64)| {
            let is_at_revision =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision == revision);
            !change.events.is_empty() && change.events.iter().all(is_at_revision)
        };
        let fits = (1..=REVISION_MAX).contains(&segment.end.revision)
            && segment.name() == name
            && segment.changes.iter().zip(segment.after_revision() + 1..).all(has_revision);
        if fits { Ok(segment) } else { Err(Malformed::Misplaced) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Returns the event that creates `key`.
    pub(crate) fn put(revision: i64, key: &str, lease: i64) -> Event {
        let key = Bytes::from(key.to_owned());
        let (create_revision, mod_revision) = (revision, revision);
        let kv = KeyValue { value: key.clone(), key, create_revision, mod_revision, version: 1, lease };
        Event { kv: Some(kv), ..Event::default() }
    }

    pub(crate) fn delete(mod_revision: i64, key: &str) -> Event {
        let kv = KeyValue { key: key.to_owned().into(), mod_revision, ..KeyValue::default() };
        Event { r#type: EventType::Delete as i32, kv: Some(kv), prev_kv: None }
    }

    pub(crate) fn change(events: Vec<Event>, received_ms: i64) -> Change {
        Change { events, received_ms, ..Change::default() }
    }

    fn example() -> Segment {
        let end = Position {
            chain: 1,
            sequence: 2,
            cluster_id: 3,
            revision: 6,
            written_ms: 900,
            complete_ms: 800,
            raft_index: 7,
            history_checksum: 8,
            fingerprints: vec![9, 10],
            ..Position::default()
        };
        let leased =
            Change { lease_ttls: [(4, 30)].into(), absent_ms: 400, ..change(vec![put(5, "a", 4)], 500) };
        let changes = vec![leased, change(vec![put(6, "b", 0), delete(6, "b")], 600)];
        Segment { end, previous_checksum: 11, changes, is_last_of_run: true }
    }

    #[test]
    fn fixture_of_version_1_is_read() {
        assert_eq!(Segment::parse(example().name(), include_bytes!("../fixtures/segment-v1")), Ok(example()));
    }

    #[test]
    fn any_changed_byte_or_truncation_is_detected() {
        let (name, bytes) = (example().name(), example().encode());
        assert_eq!(Segment::parse(name, &bytes), Ok(example()));
        for at in 0..bytes.len() {
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1 << (at % 8);
            assert!(Segment::parse(name, &damaged).is_err(), "byte {at}");
            assert!(Segment::parse(name, &bytes[..at]).is_err(), "{at} bytes");
        }
    }

    #[test]
    fn intact_segment_is_rejected_if_it_is_misplaced_or_newer() {
        let name = example().name();
        let edits: [fn(&mut Segment); 5] = [
            |segment| segment.end.chain += 1,
            |segment| segment.end.revision = i64::MIN,
            |segment| segment.changes.swap(0, 1),
            |segment| segment.changes[0].events.clear(),
            |segment| segment.changes[1].events[1].kv = None,
        ];
        for edit in edits {
            let mut segment = example();
            edit(&mut segment);
            assert_eq!(Segment::parse(name, &segment.encode()), Err(Malformed::Misplaced));
        }
        let mut newer = [&MAGIC[..], &2u32.to_le_bytes()].concat();
        newer.extend(Sha256::digest(&newer));
        assert_eq!(Segment::parse(name, &newer), Err(Malformed::Version(2)));
    }

    #[test]
    fn fingerprint_is_unchanged_by_a_compaction_at_its_revision() {
        let fingerprint = |events| change(events, 0).fingerprint();
        let whole = fingerprint(vec![put(5, "a", 0), put(5, "b", 0), delete(5, "a")]);
        assert_eq!(whole, fingerprint(vec![put(5, "b", 0), delete(5, "a")]));
        assert_ne!(whole, fingerprint(vec![put(5, "b", 1), delete(5, "a")]));
    }
}
