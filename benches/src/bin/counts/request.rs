//! The requests whose cost is counted, and the store on which they run.

use clap::ValueEnum;
use kontiki_tests::harness::proto::etcdserverpb as pb;
use kontiki_tests::harness::requests::{get, put, range};
use load::{key_bytes, random_value};
use prost::Message;

/// The number of keys in the store. Puts with the numbers below this create them.
pub(crate) const KEYS: u64 = 1_000;
/// The size of each value in bytes.
pub(crate) const VALUE_LEN: usize = 256;
const PAGE_KEYS: usize = 500;

/// A kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Request {
    /// A put of 256 bytes
    Put,
    /// A linearizable read of one key
    Get,
    /// A linearizable read of a page of 500 keys
    List,
}

impl Request {
    /// Returns the name of this kind on the command line and in the output.
    pub(crate) fn name(self) -> String {
        self.to_possible_value().expect("no kind is hidden").get_name().to_owned()
    }

    /// Returns the path of the gRPC method.
    pub(crate) fn path(self) -> &'static str {
        match self {
            Request::Put => "/etcdserverpb.KV/Put",
            Request::Get | Request::List => "/etcdserverpb.KV/Range",
        }
    }

    /// Returns the encoded request with the given number, which selects its key and its value.
    pub(crate) fn message(self, number: u64) -> Vec<u8> {
        let key = key_bytes(number % KEYS);
        match self {
            Request::Put => put(key, random_value(number, VALUE_LEN)).encode_to_vec(),
            Request::Get => get(key).encode_to_vec(),
            Request::List => pb::RangeRequest { limit: PAGE_KEYS as i64, ..range("0", "g") }.encode_to_vec(),
        }
    }

    /// Returns the number of bytes of values in a correct response.
    pub(crate) fn response_len_min(self) -> usize {
        match self {
            Request::Put => 0,
            Request::Get => VALUE_LEN,
            Request::List => PAGE_KEYS * VALUE_LEN,
        }
    }

    /// Returns the number of requests in flight, and the number of such batches, that are counted in this
    /// process.
    pub(crate) fn batches(self) -> (u64, u64) {
        match self {
            Request::Put => (10, 200),
            Request::Get => (10, 100),
            Request::List => (1, 10),
        }
    }
}
