//! Fuzzes the decoders of the peer protocol, which members use to communicate with each other.

use bytes::BytesMut;
use engine::types::MemberId;
use peer::{self, Lane};

/// One frame of each kind, in the current format of the protocol.
const FRAMES: &[u8] = include_bytes!("../../../peer/tests/fixtures/messages-v4");

/// The size of a frame header. Its first eight bytes hold the lengths of the two sections that follow it.
const HEAD_LEN: usize = 16;

/// Decodes `data`. The first byte, modulo 4, selects how the remaining bytes are used:
///
/// - 0: as a handshake request.
/// - 1: as a handshake response.
/// - 2: as a sequence of frames.
/// - 3: as a sequence of frames whose checksums are recomputed first.
///
/// # Panics
///
/// Panics if a decoded value changes when it is encoded and decoded again.
pub fn target(data: &[u8]) {
    let Some((&mode, bytes)) = data.split_first() else { return };
    match mode % 4 {
        0 => {
            if let Ok(Some((hello, len))) = peer::decode_hello(bytes) {
                assert!(len <= bytes.len());
                let reencoded = hello.encode();
                assert_eq!(peer::decode_hello(&reencoded), Ok(Some((hello, reencoded.len()))));
            }
        }
        1 => {
            if let Ok(Some((reply, len))) = peer::decode_hello_response(bytes) {
                assert!(len <= bytes.len());
                let reencoded = reply.encode();
                assert_eq!(peer::decode_hello_response(&reencoded), Ok(Some((reply, reencoded.len()))));
            }
        }
        2 => check_frames(bytes),
        _ => {
            let mut bytes = bytes.to_vec();
            repair_checksums(&mut bytes);
            check_frames(&bytes);
        }
    }
}

fn check_frames(bytes: &[u8]) {
    let mut input = BytesMut::from(bytes);
    while let Ok(Some(message)) = peer::decode(&mut input) {
        let mut out = peer::SendBuffer::default();
        peer::Encoder::default().encode(&message, &mut out);
        let mut reencoded = BytesMut::from(&out.into_chunks().concat()[..]);
        assert_eq!(peer::decode(&mut reencoded), Ok(Some(message)));
        assert!(reencoded.is_empty());
    }
}

/// Recomputes the checksums of every frame that can be found by following the length fields.
fn repair_checksums(bytes: &mut [u8]) {
    for at in frame_offsets(bytes) {
        let frame = &mut bytes[at..];
        let end = frame_len(frame).min(frame.len());
        let crc = crc32c::crc32c(&frame[HEAD_LEN..end]);
        frame[8..12].copy_from_slice(&crc.to_le_bytes());
        let crc = crc32c::crc32c(&frame[..12]);
        frame[12..16].copy_from_slice(&crc.to_le_bytes());
    }
}

/// Returns the offsets of the frames whose header is complete.
fn frame_offsets(bytes: &[u8]) -> Vec<usize> {
    let next = |at: &usize| {
        let next = at + frame_len(&bytes[*at..]);
        (next + HEAD_LEN <= bytes.len()).then_some(next)
    };
    std::iter::successors((bytes.len() >= HEAD_LEN).then_some(0), next).collect()
}

fn frame_len(frame: &[u8]) -> usize {
    let word = |at: usize| u32::from_le_bytes([frame[at], frame[at + 1], frame[at + 2], frame[at + 3]]);
    HEAD_LEN + word(0) as usize + word(4) as usize
}

/// Returns a handshake request, both kinds of handshake response, a keepalive, and one frame of each kind.
pub fn seeds() -> Vec<Vec<u8>> {
    let version = "3.6.16".to_owned();
    let liveness = peer::Liveness { incarnation: 4, keepalive_interval_ms: 500 };
    let hello = peer::Hello {
        liveness,
        dialled_url: "http://c:2380".to_owned(),
        cluster: 1,
        from: MemberId(2),
        to: MemberId(3),
        lane: Lane::Bulk,
        version: version.clone(),
        state: Default::default(),
        peer_urls: vec!["http://b:2380".to_owned()],
    };
    let settings = Some(peer::MemberSettings { quota_bytes: 6, http_url: "http://c:2379".to_owned() });
    let welcome = peer::HelloResponse::Accepted { version, state: Default::default(), liveness, settings };
    let rejected = peer::HelloResponse::Rejected { reason: peer::HandshakeError::Cluster { theirs: 5 } };
    let mut seeds = vec![[&[0], &hello.encode()[..]].concat()];
    seeds.extend([welcome, rejected].map(|reply| [&[1], &reply.encode()[..]].concat()));
    seeds.push([&[2], &peer::KEEPALIVE[..], &FRAMES[..frame_len(FRAMES)]].concat());
    let frames = frame_offsets(FRAMES).into_iter().map(|at| &FRAMES[at..][..frame_len(&FRAMES[at..])]);
    seeds.extend(frames.map(|frame| [&[3], frame].concat()));
    seeds
}
