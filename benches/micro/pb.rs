//! The hand-written protobuf code for the most frequent messages: requests are decoded in place, and
//! responses are encoded around stored records.

use std::hint::black_box;

use criterion::Criterion;
use engine::response::{KvList, Kvs, Pairs, PutResponse, RangeResponse, Response};
use engine::types::{Revision, Seq};
use service::rpc::header::HeaderIds;
use service::rpc::kv::encode_small;
use service::rpc::kv::hot;
use service::rpc::records::{RecordMiss, RecordRef, Records};

const KEY: &[u8] = b"/registry/pods/default/web-0";
const HEADER_IDS: HeaderIds =
    HeaderIds { cluster_id: 0x0cdf_8181_94e3_a8c3, member_id: 0x8e9e_05c5_2164_694d, raft_term: 2 };

fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let len = match bytes.len() {
        short @ 0..0x80 => vec![short as u8],
        long => vec![long as u8 | 0x80, (long >> 7) as u8],
    };
    [&[number << 3 | 2][..], &len, bytes].concat()
}

/// Measures decoding a put of 256 bytes and a read of one key.
pub(crate) fn decode(c: &mut Criterion) {
    let put = [field(1, KEY), field(2, &[b'v'; 256])].concat();
    c.bench_function("pb/decode PutRequest", |b| b.iter(|| hot::decode_put(black_box(&put))));
    let range = field(1, KEY);
    c.bench_function("pb/decode RangeRequest", |b| b.iter(|| hot::decode_range(black_box(&range))));
}

/// A record source that returns the same record for every sequence number.
struct Record(Vec<u8>);

impl Records for Record {
    fn record(&self, _: Seq) -> Result<RecordRef<'_>, RecordMiss> {
        Ok(RecordRef { wire: &self.0 })
    }
}

/// Measures encoding a put response, which has only a header, and a range response with one value of 256
/// bytes.
pub(crate) fn encode(c: &mut Criterion) {
    let wire = [&field(1, KEY)[..], b"\x10\x02\x18\x85\x10\x20\x07", &field(5, &[b'v'; 256])].concat();
    let encoded_len = field(2, &wire).len() as u64;
    let records = Record(wire);
    let revision = Revision(123_456_789);
    let put = Response::Put(PutResponse { revision, prev: None });
    let kvs = Kvs::List(KvList { pairs: Pairs::Records(vec![Seq(9)]), encoded_len });
    let range = Response::Range(RangeResponse { revision, read_at: revision, kvs, more: false, count: 1 });
    let mut out = Vec::with_capacity(1024);
    for (name, response) in [("pb/encode PutResponse", &put), ("pb/encode RangeResponse", &range)] {
        c.bench_function(name, |b| {
            b.iter(|| {
                out.clear();
                assert!(encode_small(HEADER_IDS, black_box(response), &records, &mut out));
            })
        });
    }
}
