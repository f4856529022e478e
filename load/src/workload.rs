//! Workloads and their encoded requests.
//!
//! A request is encoded once, as a template of HTTP/2 frames. Sending a request copies the template and fills
//! in only the stream ID, the key and the value.

use std::ops::Range;
use std::sync::LazyLock;

use super::http2::{FRAME_HEADER_LEN, frame_header, kind};

/// The length in bytes of a generated key, without the workload's prefix: 64 bits in hexadecimal.
pub const KEY_LEN: usize = 16;
/// The maximum value size in bytes.
///
/// The generator does not wait for stream-level WINDOW_UPDATE frames, so a request must fit into the initial
/// window of its stream (RFC 9113 §6.9.2).
pub const VALUE_LEN_MAX: usize = 65_000;
/// The length of the prefix of a gRPC message: a compression flag and a four-byte length.
const PREFIX_LEN: usize = 5;
/// The largest frame payload that every server must accept (RFC 9113 §4.2).
const FRAME_LEN_MAX: usize = 16 << 10;

/// The type of request that a workload sends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// A put of one key.
    Put,
    /// A linearizable read of one key.
    Get,
    /// A serializable read of one key.
    SerializableGet,
    /// A transaction that puts a value if its key exists.
    Txn,
    /// The standard gRPC health check. It does not access the store, so it measures the overhead of a call.
    HealthCheck,
}

/// The type of request to send and the keys to use.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// The type of request.
    pub method: Method,
    /// The prefix of all keys, at most 64 bytes long.
    pub prefix: &'static str,
    /// The number of distinct keys.
    pub keys: u64,
    /// The size of each value in bytes, at most [`VALUE_LEN_MAX`].
    pub value_len: usize,
}

impl Workload {
    /// Returns the path of the gRPC method.
    pub fn path(&self) -> &'static str {
        match self.method {
            Method::Put => "/etcdserverpb.KV/Put",
            Method::Get | Method::SerializableGet => "/etcdserverpb.KV/Range",
            Method::Txn => "/etcdserverpb.KV/Txn",
            Method::HealthCheck => "/grpc.health.v1.Health/Check",
        }
    }

    /// Returns the protobuf request for `key`, to which the prefix is prepended.
    pub fn message(&self, key: &[u8; KEY_LEN]) -> Vec<u8> {
        let key = [self.prefix.as_bytes(), key].concat();
        let put = || [field(1, &key), field(2, random_value(0, self.value_len))].concat();
        match self.method {
            Method::Put => put(),
            Method::Get => field(1, &key),
            Method::SerializableGet => [field(1, &key), vec![0x38, 1]].concat(),
            Method::Txn => {
                // The comparison is `version(key) > 0`: result GREATER, the key, and version 0.
                let compare = [vec![0x08, 1], field(3, &key), vec![0x20, 0]].concat();
                [field(1, &compare), field(2, &field(2, &put()))].concat()
            }
            Method::HealthCheck => Vec::new(),
        }
    }
}

/// Encodes a length-delimited protobuf field. `number` must be less than 16.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let mut field = vec![number << 3 | 2];
    push_varint(&mut field, bytes.len());
    field.extend_from_slice(bytes);
    field
}

/// Returns the HPACK header block for the first request on a connection. `path` must be shorter than 127
/// bytes.
///
/// The block adds `:path`, `:authority`, `content-type` and `te` to the server's dynamic table. No later
/// block adds anything, so these entries keep their indexes.
pub fn first_header_block(path: &str) -> Vec<u8> {
    let mut block = vec![0x83, 0x86];
    for (name, value) in [
        (&[0x44][..], path),
        (&[0x41][..], "localhost"),
        (&[0x5f][..], "application/grpc"),
        (&[0x40, 2, b't', b'e'][..], "trailers"),
    ] {
        block.extend_from_slice(name);
        block.push(value.len() as u8);
        block.extend_from_slice(value.as_bytes());
    }
    block
}

/// The HPACK header block for later requests to the same method. It consists only of indexes, of which the
/// last four refer to the entries that [`first_header_block`] added (RFC 7541 §2.3).
pub const INDEXED_HEADER_BLOCK: [u8; 6] = [0x83, 0x86, 0x80 | 65, 0x80 | 64, 0x80 | 63, 0x80 | 62];

/// Returns the HPACK header block for a later request to a different method. `path` is sent as a literal
/// without indexing and must be shorter than 127 bytes.
pub fn header_block_for_path(path: &str) -> Vec<u8> {
    let [method, scheme, _, authority, content_type, te] = INDEXED_HEADER_BLOCK;
    let mut block = vec![method, scheme, 0x04, path.len() as u8];
    block.extend_from_slice(path.as_bytes());
    block.extend([authority, content_type, te]);
    block
}

/// The HPACK field that names this program in `kontiki top`, as a literal without indexing. Only the first request
/// on a connection needs it.
const USER_AGENT_HEADER: &[u8] = b"\0\x0auser-agent\x0dkontiki-bench";

/// Returns the HPACK field that carries `token`, or nothing if there is no token. The field is a literal without
/// indexing, so it can follow any of the header blocks above.
pub(super) fn token_header(token: Option<&str>) -> Vec<u8> {
    let Some(token) = token else { return Vec::new() };
    let mut field = b"\0\x05token".to_vec();
    // A length of 127 or more continues as a varint (RFC 7541 §5.1).
    field.push(token.len().min(127) as u8);
    if let Some(rest) = token.len().checked_sub(127) {
        push_varint(&mut field, rest);
    }
    field.extend_from_slice(token.as_bytes());
    field
}

/// The encoded frames of one request, with the positions of the stream ID, the key and the value.
#[derive(Clone, Debug)]
pub(super) struct Template {
    bytes: Vec<u8>,
    frame_offsets: Vec<usize>,
    key_offsets: Vec<usize>,
    /// The parts of the value, one for each frame that contains some of it.
    value_ranges: Vec<Range<usize>>,
    data_len: usize,
}

impl Template {
    /// Builds the template for the first request on a connection if `first` is set, and otherwise for later
    /// requests.
    pub(crate) fn new(workload: &Workload, first: bool, token: Option<&str>) -> Template {
        let mut block = if first {
            [&first_header_block(workload.path()), USER_AGENT_HEADER].concat()
        } else {
            INDEXED_HEADER_BLOCK.to_vec()
        };
        block.extend(token_header(token));
        // The placeholder is not valid text, so it occurs only at the positions of the key.
        let placeholder = [0xff; KEY_LEN];
        let message = workload.message(&placeholder);
        let data = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
        let mut bytes = frame_header(block.len(), kind::HEADERS, kind::END_HEADERS, 0).to_vec();
        bytes.extend_from_slice(&block);
        let mut frame_offsets = vec![0];
        // The value is the last field of every request that has one.
        let has_value = matches!(workload.method, Method::Put | Method::Txn);
        let mut before_value = data.len() - if has_value { workload.value_len } else { 0 };
        let mut value_ranges = Vec::new();
        let mut chunks = data.chunks(FRAME_LEN_MAX).peekable();
        while let Some(chunk) = chunks.next() {
            frame_offsets.push(bytes.len());
            let flags = if chunks.peek().is_none() { kind::END_STREAM } else { 0 };
            bytes.extend_from_slice(&frame_header(chunk.len(), kind::DATA, flags, 0));
            if before_value < chunk.len() {
                value_ranges.push(bytes.len() + before_value..bytes.len() + chunk.len());
            }
            before_value = before_value.saturating_sub(chunk.len());
            bytes.extend_from_slice(chunk);
        }
        let key_offsets =
            (0..bytes.len()).filter(|offset| bytes[*offset..].starts_with(&placeholder)).collect();
        Template { bytes, frame_offsets, key_offsets, value_ranges, data_len: PREFIX_LEN + message.len() }
    }

    /// Returns the number of bytes that a request takes from the server's flow-control window.
    pub(crate) fn data_len(&self) -> usize {
        self.data_len
    }

    /// Appends the request for `key` on `stream` to `out`.
    pub(crate) fn write(&self, out: &mut Vec<u8>, stream: u32, key: &[u8; KEY_LEN]) {
        let start = out.len();
        out.extend_from_slice(&self.bytes);
        let bytes = &mut out[start..];
        for &offset in &self.frame_offsets {
            bytes[offset + 5..offset + FRAME_HEADER_LEN].copy_from_slice(&stream.to_be_bytes());
        }
        for &offset in &self.key_offsets {
            bytes[offset..offset + KEY_LEN].copy_from_slice(key);
        }
        let mut seed =
            key.iter().fold(u64::from(stream), |seed, byte| seed.rotate_left(5) ^ u64::from(*byte));
        for range in &self.value_ranges {
            bytes[range.clone()].copy_from_slice(random_value(seed, range.len()));
            seed = seed.wrapping_add(1);
        }
    }
}

/// Returns the key with the given number, as 16 hexadecimal digits.
///
/// Different numbers give different keys. Consecutive numbers give keys that are spread over the whole key
/// space, so filling a store in order of key number inserts keys in random order.
pub fn key_bytes(number: u64) -> [u8; KEY_LEN] {
    hex(splitmix64(number))
}

/// Returns `len` pseudo-random bytes, which depend only on `seed`.
///
/// Values are slices of one pool of 1 MiB, because generating each of them would cost more than the rest of a
/// request. Neither a value nor a disk block of values can be compressed to any useful degree.
///
/// # Panics
///
/// Panics if `len` exceeds [`VALUE_LEN_MAX`].
pub fn random_value(seed: u64, len: usize) -> &'static [u8] {
    const STARTS: usize = 1 << 20;
    static POOL: LazyLock<Vec<u8>> = LazyLock::new(|| {
        (0..).flat_map(|word| splitmix64(word).to_le_bytes()).take(STARTS + VALUE_LEN_MAX).collect()
    });
    assert!(len <= VALUE_LEN_MAX, "a value of {len} bytes is too long");
    &POOL[splitmix64(seed) as usize % STARTS..][..len]
}

/// Maps `number` to a pseudo-random value with the output function of SplitMix64 (Steele, Lea and Flood
/// 2014). The mapping is a bijection.
pub fn splitmix64(number: u64) -> u64 {
    let word = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

fn hex(bits: u64) -> [u8; KEY_LEN] {
    let mut text = [0; KEY_LEN];
    for (digit, byte) in text.iter_mut().rev().enumerate() {
        *byte = b"0123456789abcdef"[(bits >> (4 * digit)) as usize & 0xf];
    }
    text
}

/// Generates the key numbers of a run.
#[derive(Debug)]
pub(super) enum KeyGenerator {
    /// Uniformly random numbers in `0..keys`. `counter` starts at a value derived from the seed.
    Uniform { counter: u64, keys: u64 },
    /// Consecutive numbers, for filling a store.
    InOrder(u64),
}

impl KeyGenerator {
    pub(crate) fn next(&mut self) -> u64 {
        match self {
            KeyGenerator::Uniform { counter, keys } => {
                *counter += 1;
                ((u128::from(splitmix64(*counter)) * u128::from(*keys)) >> 64) as u64
            }
            KeyGenerator::InOrder(next) => {
                *next += 1;
                *next - 1
            }
        }
    }
}

/// Appends `number` as a protobuf varint.
pub(super) fn push_varint(out: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use fluke_hpack::Decoder;

    use super::*;

    #[test]
    fn all_header_blocks_decode_to_the_same_headers() {
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 256 };
        let mut decoder = Decoder::new();
        let first = decoder.decode(&first_header_block(workload.path())).unwrap();
        assert_eq!(decoder.decode(&INDEXED_HEADER_BLOCK).unwrap(), first);
        assert_eq!(decoder.decode(&header_block_for_path(workload.path())).unwrap(), first);
        let field = |name: &str, value: &str| (name.as_bytes().to_vec(), value.as_bytes().to_vec());
        assert_eq!(
            first,
            [
                field(":method", "POST"),
                field(":scheme", "http"),
                field(":path", "/etcdserverpb.KV/Put"),
                field(":authority", "localhost"),
                field("content-type", "application/grpc"),
                field("te", "trailers"),
            ]
        );
    }

    #[test]
    fn the_first_request_names_the_program() {
        let workload = Workload { method: Method::Put, prefix: "", keys: 1, value_len: 256 };
        let Template { bytes, frame_offsets, .. } = Template::new(&workload, true, None);
        let block = &bytes[frame_header(0, kind::HEADERS, 0, 0).len()..frame_offsets[1]];
        let fields = Decoder::new().decode(block).unwrap();
        assert_eq!(fields.last(), Some(&(b"user-agent".to_vec(), b"kontiki-bench".to_vec())));
    }

    #[test]
    fn tokens_of_any_length_decode() {
        for len in [1, 126, 127, 128, 1000] {
            let token = "t".repeat(len);
            let fields = Decoder::new().decode(&token_header(Some(&token))).unwrap();
            assert_eq!(fields, [(b"token".to_vec(), token.into_bytes())]);
        }
    }

    #[test]
    fn keys_are_hexadecimal_and_distinct() {
        assert_eq!(&hex(0xabc), b"0000000000000abc");
        assert_eq!(&hex(u64::MAX), b"ffffffffffffffff");
        let keys = (0..1000).map(key_bytes).collect::<BTreeSet<_>>();
        assert_eq!(keys.len(), 1000);
    }

    #[test]
    fn template_fills_in_the_stream_id_and_the_key() {
        let workload = Workload { method: Method::Get, prefix: "below/", keys: 1, value_len: 0 };
        let template = Template::new(&workload, false, None);
        let mut bytes = Vec::new();
        template.write(&mut bytes, 7, &key_bytes(0x12));
        let text = bytes.windows(KEY_LEN).any(|window| window == key_bytes(0x12));
        assert!(text, "{bytes:?}");
        assert_eq!(template.data_len(), PREFIX_LEN + 2 + "below/".len() + KEY_LEN);
        assert_eq!(bytes[5..9], [0, 0, 0, 7]);
    }

    #[test]
    fn requests_differ_in_their_whole_value_and_in_nothing_else() {
        for (method, value_len) in [(Method::Put, 256), (Method::Txn, 40_000), (Method::Get, 256)] {
            let workload = Workload { method, prefix: "", keys: 1, value_len };
            let template = Template::new(&workload, false, None);
            let mut bytes = Vec::new();
            template.write(&mut bytes, 3, &key_bytes(1));
            let frames = template.frame_offsets[1..]
                .iter()
                .zip(template.frame_offsets[2..].iter().chain([&bytes.len()]))
                .flat_map(|(start, end)| bytes[start + FRAME_HEADER_LEN..*end].to_vec())
                .collect::<Vec<_>>();
            let (sent, original) = (&frames[PREFIX_LEN..], workload.message(&key_bytes(1)));
            let value_start = original.len() - if method == Method::Get { 0 } else { value_len };
            assert_eq!((sent.len(), &sent[..value_start]), (original.len(), &original[..value_start]));
            let mut words = sent[value_start..].chunks(8).zip(original[value_start..].chunks(8));
            assert!(words.all(|(sent, original)| sent != original), "{method:?}");
        }
    }

    #[test]
    fn large_txn_spans_several_frames_and_contains_its_key_twice() {
        let workload = Workload { method: Method::Txn, prefix: "", keys: 1, value_len: 40_000 };
        let template = Template::new(&workload, false, None);
        let flags = template.frame_offsets[1..].iter().map(|offset| template.bytes[offset + 4]);
        assert_eq!(flags.collect::<Vec<_>>(), [0, 0, kind::END_STREAM]);
        assert_eq!(template.key_offsets.len(), 2);
    }
}
