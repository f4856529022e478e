//! Fuzzes the readers of etcd's WAL, and the conversion of its entries.

use engine::checkpoint_meta::CONF_CHANGE;
use engine::command;
use engine::membership::MemberProposal;
use migration::import::{ApplyLimits, SegmentReading};
use net::pb::wire::{put_len_prefix, put_varint_field};
use raft::ConfChange;

use crate::input::{Edit, Input};

const LIMITS: ApplyLimits = ApplyLimits { learners_max: 1, lease_ttl_min_seconds: 2, quota_bytes: None };

/// The types of etcd's records.
const METADATA: u8 = 1;
const ENTRY: u8 = 2;
const STATE: u8 = 3;
const CHECKSUM: u8 = 4;
const SNAPSHOT: u8 = 5;

/// The zeroes after the records, which stand for the space that etcd has preallocated.
const PREALLOCATED_BYTES: usize = 1024;

/// Builds a segment from the records in `data`, applies the edits that follow them, and reads it.
///
/// Bits 0 to 4 of the first byte are the number of records, and bit 7 makes the segment the last one. A record is its
/// type (1 byte), its length (2 bytes) and its data. It gets a valid frame and checksum, which the edits can destroy.
///
/// # Panics
///
/// Panics if the entries have a gap, if the import accepts other entries than a rehearsal finds, or if the replica could
/// not decode a converted entry.
pub fn target(data: &[u8]) {
    let reading = read(data);
    let ids = &reading.followed;
    assert!(ids.windows(2).all(|pair| pair[0].index + 1 == pair[1].index), "the entries have a gap");
    assert!(reading.imported.is_none_or(|imported| imported == *ids), "the two readers disagree");
    for entry in &reading.converted {
        let is_decodable = match entry.kind {
            CONF_CHANGE => {
                ConfChange::decode(&entry.data).is_ok_and(|change| MemberProposal::decode(&change).is_some())
            }
            _ => entry.data.is_empty() || command::decode(&entry.data).is_ok(),
        };
        assert!(is_decodable, "the converted entry {} cannot be decoded", entry.index);
    }
}

fn read(data: &[u8]) -> SegmentReading {
    let mut input = Input(data);
    let mode = input.byte();
    let (mut segment, mut checksum) = (Vec::new(), 0);
    for _ in 0..mode & 31 {
        let (kind, len) = (input.byte(), input.u16());
        let data = input.bytes(len.into());
        checksum = crc32c::crc32c_append(checksum, data);
        let record = message(&[(1, kind.into()), (2, checksum.into())], &[(3, data)]);
        let padding = record.len().wrapping_neg() % 8;
        let word = record.len() as u64 | if padding == 0 { 0 } else { (0x80 | padding as u64) << 56 };
        segment.extend([&word.to_le_bytes()[..], &record, &[0; 8][..padding]].concat());
    }
    segment.resize(segment.len() + PREALLOCATED_BYTES, 0);
    while let Some(edit) = input.edit() {
        edit.apply(&mut segment);
    }
    SegmentReading::of(&segment, mode & 128 != 0, LIMITS)
}

/// Encodes a protobuf message from its integer fields and its other fields.
fn message(integers: &[(u32, u64)], others: &[(u32, &[u8])]) -> Vec<u8> {
    let mut out = Vec::new();
    integers.iter().for_each(|&(number, value)| put_varint_field(&mut out, number, value));
    for &(number, value) in others {
        put_len_prefix(&mut out, number, value.len() as u64);
        out.extend_from_slice(value);
    }
    out
}

/// Returns segments with requests, membership changes, replaced entries, a snapshot, and a torn end.
pub fn seeds() -> Vec<Vec<u8>> {
    let entry =
        |index, term, kind, data: &[u8]| (ENTRY, message(&[(1, kind), (2, term), (3, index)], &[(4, data)]));
    let request = |index, number, body: &[u8]| {
        entry(index, 2, 0, &message(&[], &[(number, body), (100, &message(&[(3, 7)], &[(2, b"ann")]))]))
    };
    let state = |commit| (STATE, message(&[(1, 2), (2, 1), (3, commit)], &[]));
    let seed = |records: &[(u8, Vec<u8>)], edits: &[u8]| {
        let start = [(CHECKSUM, Vec::new()), (METADATA, message(&[(1, 1), (2, 9)], &[]))];
        let mut input = vec![128 | (start.len() + records.len()) as u8];
        for (kind, data) in start.iter().chain(records) {
            input.extend([&[*kind][..], &(data.len() as u16).to_le_bytes(), data].concat());
        }
        [&input[..], edits].concat()
    };
    let put = message(&[], &[(1, b"key"), (2, b"value")]);
    let txn = message(&[], &[(1, &message(&[], &[(3, b"key")])), (2, &message(&[], &[(2, &put)]))]);
    let grant = message(&[], &[(1, b"app"), (2, &message(&[(1, 1)], &[(2, b"m"), (3, b"p")]))]);
    let user = message(&[], &[(1, b"bob"), (4, b"aGFzaA==")]);
    let addition = message(&[(3, 4)], &[(4, br#"{"id":4,"peerURLs":["http://a:1"]}"#)]);
    let v2 = message(&[], &[(2, b"PUT"), (3, b"/0/members/4/attributes"), (4, br#"{"name":"n"}"#)]);
    let snapshot = (SNAPSHOT, message(&[(1, 9), (2, 2)], &[(3, &message(&[(1, 1)], &[]))]));
    let torn = Edit { part: 0, offset: 1536, bytes: b"torn" }.encode();
    vec![
        seed(
            &[request(1, 4, &put), request(2, 6, &txn), request(3, 5, &message(&[], &[(1, b"k")])), state(3)],
            &[],
        ),
        seed(
            &[request(1, 8, &message(&[(1, 60), (2, 5)], &[])), request(2, 7, &message(&[(1, 2)], &[]))],
            &[],
        ),
        seed(&[request(1, 1100, &user), request(2, 1203, &grant), request(3, 1000, &[])], &[]),
        seed(&[entry(1, 1, 1, &addition), entry(2, 2, 0, &v2), state(2)], &[]),
        seed(
            &[entry(1, 1, 0, &[]), entry(2, 1, 0, &[]), entry(2, 2, 0, &[]), snapshot, request(10, 4, &put)],
            &[],
        ),
        seed(&[request(1, 4, &message(&[], &[(1, b"key"), (2, &[7; 600])])), state(1)], &torn),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_seed_reaches_the_conversion() {
        for seed in seeds() {
            let reading = read(&seed);
            assert!(!reading.converted.is_empty(), "{reading:?}");
            assert_eq!(reading.imported.map(|ids| ids.len()), Some(reading.converted.len()));
        }
    }
}
