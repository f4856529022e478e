//! Cases for request validation, size limits and gRPC metadata (rows `errors/1`, `errors/8`, `kv/8`,
//! `protos`).

use crate::harness::proto::etcdserverpb::{PutRequest, RangeRequest};
use crate::harness::proto::grpc::health::v1::HealthCheckRequest;
use crate::harness::requests::{del, get, op, put, range, txn};
use crate::harness::wire::Request;

use super::super::call::{Call, Normalizer};
use super::{Case, INVALID_ARGUMENT, NOT_FOUND};

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["errors/1/key-not-provided"],
        run: |p| {
            let missing = "etcdserver: key is not provided";
            p.fails(get(""), INVALID_ARGUMENT, missing);
            p.fails(range("", "z"), INVALID_ARGUMENT, missing);
            p.fails(range("", "\0"), INVALID_ARGUMENT, missing);
            p.fails(put("", "v"), INVALID_ARGUMENT, missing);
            p.fails(del(""), INVALID_ARGUMENT, missing);
            p.fails(PutRequest { ignore_value: true, ..put("", "v") }, INVALID_ARGUMENT, missing);
        },
    },
    Case {
        rows: &["errors/1/too-large", "kv/8/proposal-limit"],
        run: |p| {
            let large = "etcdserver: request is too large";
            let limit = 1_572_864;
            p.fails(put("large", vec![b'v'; limit]), INVALID_ARGUMENT, large);
            p.succeeds(put("large", vec![b'v'; limit - 100]));
            p.fails(txn([], [op(put("large", vec![b'v'; limit]))], []), INVALID_ARGUMENT, large);
            p.fails(del(vec![b'k'; limit]), INVALID_ARGUMENT, large);
            p.succeeds(get(vec![b'k'; limit]));
        },
    },
    Case {
        rows: &["kv/8/grpc-send"],
        run: |p| {
            for key in ["big/1", "big/2", "big/3", "big/4", "big/5"] {
                p.succeeds(put(key, vec![b'v'; 1_500_000]));
            }
            p.succeeds(range("big/", "big0"));
            p.succeeds(RangeRequest { limit: 3, ..range("big/", "big0") });
        },
    },
    Case {
        rows: &["errors/8/hasleader", "errors/8/client-api-version"],
        run: |p| {
            let request = || Call::from(get("meta")).request(&Normalizer::default());
            let _ = p.raw(&request().with("hasleader", "true"));
            let _ = p.raw(&request().with("hasleader", "false"));
            let _ = p.raw(&request().with("client-api-version", "3.6"));
            let _ = p.raw(&request().with("client-api-version", ""));
            let _ = p.raw(&request().with("user-agent", "differential/1").with("x-unknown", "1"));
        },
    },
    Case {
        rows: &["errors/8/token-without-auth"],
        run: |p| {
            let request = || Call::from(put("meta", "1")).request(&Normalizer::default());
            let _ = p.raw(&request().with("token", "whatever"));
            let _ = p.raw(&request().with("authorization", "Bearer whatever"));
        },
    },
    Case {
        rows: &["protos/health-check"],
        run: |p| {
            p.succeeds(HealthCheckRequest { service: String::new() });
            p.fails(HealthCheckRequest { service: "etcd".into() }, NOT_FOUND, "unknown service");
        },
    },
    Case {
        rows: &["protos/unknown-fields"],
        run: |p| {
            // Append field 99 with the varint value 1, as a client with a newer schema might.
            let mut body = Call::from(get("new")).encode();
            body.extend([0x98, 0x06, 1]);
            let _ = p.raw(&Request::grpc("/etcdserverpb.KV/Range", &body));
        },
    },
];
