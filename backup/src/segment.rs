//! The format of a segment, which holds consecutive revisions of a chain.
//!
//! ```text
//! offset  size
//!      0     8  magic, "KTKCHNGS"
//!      8     4  format version, 2, little endian
//!     12     h  a `Header` in protobuf encoding, after its length as a varint
//!   12+h     n  a `Body` in protobuf encoding, compressed and possibly encrypted by `codec`
//! 12+h+n    32  SHA-256 of all bytes before it
//! ```

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use bytes::Bytes;
use net::pb::mvccpb::event::EventType;
use net::pb::mvccpb::{Event, KeyValue};
use prost::Message;
use sha2::{Digest, Sha256};

use crate::catalog::{AuthState, SegmentName, Unwatched};
use crate::codec::{DecodeError, Identities, Recipients};
use crate::time::Time;

const MAGIC: &[u8; 8] = b"KTKCHNGS";
const VERSION: u32 = 2;

/// The maximum size of a decompressed segment. A revision must fit in a gRPC message of 2 GiB.
const DECODED_BYTES_MAX: u64 = 3 << 30;

/// The highest revision that a segment may have. It is also the limit of a restore.
const REVISION_MAX: i64 = i64::MAX / 2;

/// A chain whose last segment is older than this has no writer. It allows for one late heartbeat.
pub(crate) const WRITER_TIMEOUT: Duration = Duration::from_secs(25);

/// The contents of a segment.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Segment {
    /// The state of the chain after the changes of this segment.
    pub end: Position,
    /// The `history_checksum` of the previous segment.
    pub previous_checksum: u32,
    /// The revisions that lead up to `end.revision`. A segment of an idle cluster has none.
    pub changes: Vec<Change>,
    /// Whether the process wrote this segment as its last one before it stopped.
    pub is_last_of_run: bool,
    /// The fingerprints of the revisions before this segment, as its writer has received them.
    pub previous_fingerprints: Vec<u32>,
}

/// The part of a [`Segment`] that can be read without a private key. It suffices to continue, list and expire a chain.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Header {
    /// It has only the outlines if the segment is encrypted, and otherwise only the fingerprints.
    #[prost(message, required, tag = "1")]
    pub end: Position,
    #[prost(fixed32, tag = "2")]
    previous_checksum: u32,
    /// The revision in the name of the segment.
    #[prost(int64, tag = "3")]
    after_revision: i64,
    #[prost(bool, tag = "4")]
    is_last_of_run: bool,
    #[prost(bool, tag = "5")]
    pub is_encrypted: bool,
}

/// The part of a [`Segment`] that depends on the contents of keys and values.
#[derive(Message)]
struct Body {
    #[prost(message, repeated, tag = "1")]
    changes: Vec<Change>,
    #[prost(fixed32, repeated, tag = "2")]
    fingerprints: Vec<u32>,
    #[prost(fixed32, repeated, tag = "3")]
    previous_fingerprints: Vec<u32>,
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
    /// A CRC-32 over the outlines of all revisions of the chain.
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
    /// The outlines of the most recent revisions, ending with that of `revision`.
    #[prost(fixed32, repeated, tag = "15")]
    pub outlines: Vec<u32>,
}

impl Position {
    /// Returns the number of the first chain of the timeline.
    pub(crate) fn timeline(&self) -> u32 {
        if self.first_chain == 0 { self.chain } else { self.first_chain }
    }

    pub(crate) fn unwatched(&self) -> Unwatched {
        let auth = AuthState { revision: self.auth_revision, is_enabled: self.is_auth_enabled };
        Unwatched { compacted: self.compacted, auth }
    }

    pub(crate) fn set_unwatched(&mut self, Unwatched { compacted, auth }: Unwatched) {
        let AuthState { revision, is_enabled } = auth;
        self.compacted = compacted;
        self.auth_revision = revision;
        self.is_auth_enabled = is_enabled;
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
    pub(crate) fn revision(&self) -> i64 {
        self.key_values().next().map_or(0, |(kv, _)| kv.mod_revision)
    }

    /// Returns the key-value pair of each event, and whether the event is a deletion.
    pub(crate) fn key_values(&self) -> impl DoubleEndedIterator<Item = (&KeyValue, bool)> {
        let is_delete = |event: &Event| event.r#type == EventType::Delete as i32;
        self.events.iter().filter_map(move |event| Some((event.kv.as_ref()?, is_delete(event))))
    }

    /// Returns a CRC-32 of the keys, values and revisions of the events.
    pub(crate) fn fingerprint(&self) -> u32 {
        self.checksum(KeyValue::encode_to_vec)
    }

    /// Returns a CRC-32 like [`Change::fingerprint`], but with only the lengths of keys and values. It may be stored in
    /// plain text, whereas a fingerprint would let anyone test guesses of a value.
    pub(crate) fn outline(&self) -> u32 {
        self.checksum(|kv| {
            let KeyValue { ref key, ref value, create_revision, mod_revision, version, lease } = *kv;
            [create_revision, mod_revision, version, lease, key.len() as i64, value.len() as i64]
                .map(i64::to_le_bytes)
                .concat()
        })
    }

    /// Returns a CRC-32 of the last event of each key. A compaction at this revision keeps only those events.
    fn checksum(&self, encode: fn(&KeyValue) -> Vec<u8>) -> u32 {
        let (mut hasher, mut seen) = (crc32fast::Hasher::new(), HashSet::new());
        let is_single = self.events.len() == 1;
        for (kv, _) in self.key_values().rev().filter(|(kv, _)| is_single || seen.insert(&kv.key[..])) {
            hasher.update(&encode(kv));
        }
        hasher.finalize()
    }
}

/// The reason why an object cannot be read as a segment.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SegmentError {
    #[error("it is not a segment of a backup")]
    Magic,
    #[error("its checksum does not match")]
    Checksum,
    /// The object is intact.
    #[error("it has format version {0}, but this release reads only version {VERSION}")]
    Version(u32),
    #[error("its contents cannot be decoded")]
    Encoding,
    #[error("its revisions do not match its name")]
    Misplaced,
    /// The object is intact.
    #[error("no identity matches")]
    NoIdentity,
}

/// Verifies the checksum and the format version of an object, and returns the bytes between the two.
fn unwrap_object(bytes: &[u8]) -> Result<&[u8], SegmentError> {
    let (covered, digest) = bytes.split_last_chunk::<32>().ok_or(SegmentError::Magic)?;
    let parts = covered.strip_prefix(MAGIC).and_then(<[u8]>::split_first_chunk);
    let (version, contents) = parts.ok_or(SegmentError::Magic)?;
    if Sha256::digest(covered)[..] != digest[..] {
        return Err(SegmentError::Checksum);
    }
    match u32::from_le_bytes(*version) {
        VERSION => Ok(contents),
        version => Err(SegmentError::Version(version)),
    }
}

impl Header {
    /// Verifies the checksum of the whole object that is stored under `name`, and decodes its header.
    pub(crate) fn parse(name: SegmentName, bytes: &[u8]) -> Result<Header, SegmentError> {
        Header::take(name, &mut unwrap_object(bytes)?)
    }

    /// Removes the header from the start of `contents`.
    fn take(name: SegmentName, contents: &mut &[u8]) -> Result<Header, SegmentError> {
        let header = Header::decode_length_delimited(contents).map_err(|_| SegmentError::Encoding)?;
        let Header { end: Position { chain, sequence, revision, .. }, after_revision, .. } = header;
        let fits = name == SegmentName { chain, sequence, after_revision }
            && (after_revision.max(1)..=REVISION_MAX).contains(&revision);
        if fits { Ok(header) } else { Err(SegmentError::Misplaced) }
    }

    /// Returns whether a process may still be writing the chain that ends with this segment. A wrong answer cannot
    /// mix two histories. It only delays a backup, or lets two processes alternate.
    pub(crate) fn may_have_writer(&self, now: Time) -> bool {
        !self.is_last_of_run && now.distance(Time(self.end.written_ms)) < WRITER_TIMEOUT
    }
}

impl Segment {
    /// Returns the revision before the first change.
    pub(crate) fn after_revision(&self) -> i64 {
        self.end.revision.saturating_sub(self.changes.len() as i64)
    }

    pub(crate) fn name(&self) -> SegmentName {
        let Position { chain, sequence, .. } = self.end;
        SegmentName { chain, sequence, after_revision: if sequence == 0 { 0 } else { self.after_revision() } }
    }

    /// Returns whether the changes of this segment directly continue the history that leads to `previous`.
    pub(crate) fn continues(&self, previous: &Position) -> bool {
        let mut pairs = self.previous_fingerprints.iter().rev().zip(previous.fingerprints.iter().rev());
        (self.after_revision(), self.previous_checksum) == (previous.revision, previous.history_checksum)
            && pairs.all(|(ours, theirs)| ours == theirs)
    }

    fn header(&self, is_encrypted: bool) -> Header {
        let Segment { ref end, previous_checksum, is_last_of_run, changes: _, previous_fingerprints: _ } =
            *self;
        let mut end = end.clone();
        if is_encrypted {
            end.fingerprints.clear();
        } else {
            end.outlines.clear();
        }
        Header {
            end,
            previous_checksum,
            after_revision: self.name().after_revision,
            is_last_of_run,
            is_encrypted,
        }
    }

    /// Returns the object that stores this segment, encrypted to `recipients` if there are any.
    pub(crate) fn into_object(self, recipients: &Recipients) -> Bytes {
        let header = self.header(!recipients.is_empty()).encode_length_delimited_to_vec();
        let mut bytes = [&MAGIC[..], &VERSION.to_le_bytes(), &header].concat();
        let Segment { end, changes, previous_fingerprints, previous_checksum: _, is_last_of_run: _ } = self;
        let body = Body { changes, fingerprints: end.fingerprints, previous_fingerprints }.encode_to_vec();
        recipients
            .encode(&mut &body[..], body.len() as u64, &mut bytes)
            .expect("writing to memory cannot fail");
        bytes.extend(Sha256::digest(&bytes));
        bytes.into()
    }

    /// Decodes the object that is stored under `name`.
    pub(crate) fn parse(
        name: SegmentName,
        bytes: &[u8],
        identities: &Identities,
    ) -> Result<Segment, SegmentError> {
        let mut contents = unwrap_object(bytes)?;
        let Header { end, previous_checksum, is_last_of_run, is_encrypted, after_revision: _ } =
            Header::take(name, &mut contents)?;
        let mut message = Vec::new();
        match identities.decode(&mut contents, is_encrypted, DECODED_BYTES_MAX, &mut message) {
            Err(DecodeError::NoIdentity) => return Err(SegmentError::NoIdentity),
            result => result.map_err(|_| SegmentError::Encoding)?,
        }
        let Body { changes, fingerprints, previous_fingerprints } =
            Body::decode(Bytes::from(message)).map_err(|_| SegmentError::Encoding)?;
        let end = Position { fingerprints, ..end };
        let segment = Segment { end, previous_checksum, changes, is_last_of_run, previous_fingerprints };
        let has_revision = |(change, revision): (&Change, i64)| {
            let is_at_revision =
                |event: &Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision == revision);
            !change.events.is_empty() && change.events.iter().all(is_at_revision)
        };
        let fits = segment.name() == name
            && segment.changes.iter().zip(segment.after_revision() + 1..).all(has_revision);
        if fits { Ok(segment) } else { Err(SegmentError::Misplaced) }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::codec::tests::keys;

    fn parse(name: SegmentName, bytes: &[u8]) -> Result<Segment, SegmentError> {
        Segment::parse(name, bytes, &keys("first").1)
    }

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
        Segment {
            end,
            previous_checksum: 11,
            changes,
            is_last_of_run: true,
            previous_fingerprints: Vec::new(),
        }
    }

    /// Returns the fixture of a segment, with another format number and a valid checksum.
    pub(crate) fn fixture_of_version(version: u32) -> Vec<u8> {
        let mut bytes = std::fs::read("fixtures/segment-v2").unwrap();
        bytes.truncate(bytes.len() - Sha256::output_size());
        bytes[MAGIC.len()..][..4].copy_from_slice(&version.to_le_bytes());
        bytes.extend(Sha256::digest(&bytes));
        bytes
    }

    #[test]
    fn segment_of_another_version_is_rejected() {
        let name = example().name();
        let bytes = fixture_of_version(1);
        assert_eq!(Header::parse(name, &bytes), Err(SegmentError::Version(1)));
        assert_eq!(parse(name, &bytes), Err(SegmentError::Version(1)));
    }

    #[test]
    fn fixtures_of_version_2_are_read() {
        let plain = Segment { previous_fingerprints: vec![12], ..example() };
        let encrypted =
            Segment { end: Position { outlines: vec![13, 14], ..example().end }, ..plain.clone() };
        for (version, segment) in [("v2", plain), ("v2-encrypted", encrypted)] {
            let bytes = std::fs::read(format!("fixtures/segment-{version}")).unwrap();
            assert_eq!(Header::parse(segment.name(), &bytes), Ok(segment.header(version == "v2-encrypted")));
            assert_eq!(parse(segment.name(), &bytes), Ok(segment));
        }
    }

    #[test]
    fn any_changed_byte_or_truncation_is_detected() {
        for (recipients, identities) in [Default::default(), keys("first")] {
            let (name, bytes) = (example().name(), example().into_object(&recipients));
            assert_eq!(parse(name, &bytes), Ok(example()));
            let is_damaged = |bytes: &[u8]| {
                Header::parse(name, bytes).is_err()
                    && Segment::parse(name, bytes, &identities)
                        .is_err_and(|error| error != SegmentError::NoIdentity)
            };
            for at in 0..bytes.len() {
                let mut damaged = bytes.to_vec();
                damaged[at] ^= 1 << (at % 8);
                assert!(is_damaged(&damaged) && is_damaged(&bytes[..at]), "byte {at}");
            }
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
            assert_eq!(
                parse(name, &segment.into_object(&Recipients::default())),
                Err(SegmentError::Misplaced)
            );
        }
        let mut newer = [&MAGIC[..], &3u32.to_le_bytes()].concat();
        newer.extend(Sha256::digest(&newer));
        assert_eq!(parse(name, &newer), Err(SegmentError::Version(3)));
    }

    #[test]
    fn fingerprint_is_unchanged_by_a_compaction_at_its_revision() {
        let fingerprint = |events| change(events, 0).fingerprint();
        let whole = fingerprint(vec![put(5, "a", 0), put(5, "b", 0), delete(5, "a")]);
        assert_eq!(whole, fingerprint(vec![put(5, "b", 0), delete(5, "a")]));
        assert_ne!(whole, fingerprint(vec![put(5, "b", 1), delete(5, "a")]));
    }
}
