//! Cases for the gRPC transport: invalid headers and framing, compression, deadlines, and the frame sequence
//! of responses (rows `wire` and `errors/7`).

use std::time::Duration;

use bytes::Bytes;

use crate::harness::requests::{get, put};
use crate::harness::wire::{Request, compress, frame_message};

use super::super::call::{Call, Normalizer, RawBody, RawOutcome};
use super::super::pair::Pair;
use super::Case;

const PUT: &str = "/etcdserverpb.KV/Put";

pub(super) const CASES: &[Case] = &[
    Case {
        rows: &["wire/ok-shape", "errors/7/success-trailer"],
        run: |p| {
            let outcome = p.raw(&write());
            let shape = outcome.map(|outcome| outcome.shape);
            p.expect(
                shape.as_deref() == Ok("HEADERS DATA HEADERS+END"),
                &format!("a success has headers, data and trailers (got {shape:?})"),
            );
        },
    },
    Case {
        rows: &["wire/error-shape", "errors/7/immediate-error", "wire/no-details"],
        run: |p| {
            let outcome = p.raw(&call(get("")));
            let shape = outcome.map(|outcome| outcome.shape);
            p.expect(
                shape.as_deref() == Ok("HEADERS+END"),
                &format!("an error has only trailers (got {shape:?})"),
            );
        },
    },
    Case {
        rows: &["wire/settings", "wire/port-sharing"],
        run: |p| {
            let _ = p.raw(&write());
            p.settings();
        },
    },
    Case {
        rows: &["wire/connection-header"],
        run: |p| {
            let _ = p.raw(&write().with("connection", "keep-alive"));
            let _ = p.raw(&write());
        },
    },
    Case {
        rows: &["wire/header-size"],
        run: |p| {
            let _ = p.raw(&write().with("x-large", &"v".repeat(9_000)));
            let _ = p.raw(&write().with("x-large", &"v".repeat(40_000)));
        },
    },
    Case {
        rows: &["wire/content-types", "errors/7/content-type", "wire/other-content-type"],
        run: |p| {
            for accepted in [
                "application/grpc",
                "application/grpc+proto",
                "application/grpc+json",
                "application/grpc; charset=x",
            ] {
                let _ = p.raw(&write().with("content-type", accepted));
                let _ = p.raw(&call(get("")).with("content-type", accepted));
            }
            for rejected in ["application/json", "text/html", "application/grpcx", ""] {
                let _ = p.raw(&write().with("content-type", rejected));
            }
            let _ = p.raw(&write().without("content-type"));
        },
    },
    Case {
        rows: &["wire/no-te"],
        run: |p| {
            let _ = p.raw(&write().without("te"));
        },
    },
    Case {
        rows: &["wire/method"],
        run: |p| {
            for method in ["GET", "PUT", "HEAD"] {
                let _ = p.raw(&write().with(":method", method));
                let _ = p.raw(&Request { body: Vec::new(), ..write().with(":method", method) });
            }
        },
    },
    Case {
        rows: &[
            "wire/path",
            "errors/7/unknown-method",
            "errors/7/unknown-service",
            "errors/7/malformed-path",
        ],
        run: |p| {
            for path in [
                "/nopath",
                "/",
                "//",
                "/etcdserverpb.KV/",
                "/etcdserverpb.KV/Nope",
                "/etcdserverpb.KV/put",
                "/etcdserverpb.KV/Put/",
                "/etcdserverpb.KV/Put?x=1",
                "/foo.Bar/Baz",
                "/foo.Bar/",
                "//Put",
                "/a/etcdserverpb.KV/Put",
                "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
            ] {
                let _ = p.raw(&write().with(":path", path));
            }
        },
    },
    Case {
        rows: &["wire/timeout-malformed"],
        run: |p| {
            for timeout in ["xx", "1", "", "m", "1x", "-1S", "1.5S", "999999999S", "123456789n"] {
                let _ = p.raw(&write().with("grpc-timeout", timeout));
            }
        },
    },
    Case {
        rows: &["wire/timeout-units", "errors/7/deadline"],
        run: |p| {
            for timeout in ["99999999H", "1H", "5M", "60S", "60000m", "60000000u"] {
                let _ = p.raw(&call(get("x")).with("grpc-timeout", timeout));
            }
            if p.checks_timing() {
                // The longest timeout that can be written in nanoseconds is only 100 ms.
                let _ = p.raw(&call(get("x")).with("grpc-timeout", "99999999n"));
            }
            let _ = p.raw(&call(get("x")).with_timeout(Duration::from_secs(30)));
            let _ = p.raw(&call(get("x")).with("grpc-timeout", "1n"));
            let _ = p.raw(&call(get("x")).with("grpc-timeout", "0S"));
        },
    },
    Case {
        rows: &["wire/no-message"],
        run: |p| {
            let _ = p.raw(&write().with_body([]));
        },
    },
    Case {
        rows: &["wire/cut-short"],
        run: |p| {
            let body = write().body;
            for len in [1, 4, 5, 6, body.len() - 1] {
                let _ = p.raw(&write().with_body(&body[..len]));
            }
        },
    },
    Case {
        rows: &["wire/two-messages"],
        run: |p| {
            let body = [write().body, call(put("wire", "second")).body].concat();
            let _ = p.raw(&write().with_body(body));
            p.succeeds(get("wire"));
        },
    },
    Case {
        rows: &["wire/flag-without-encoding"],
        run: |p| {
            let compressed = frame_message(&compress(&Call::from(put("wire", "z")).encode()), true);
            let _ = p.raw(&write().with_body(compressed.clone()));
            let _ = p.raw(&write().with("grpc-encoding", "identity").with_body(compressed));
            let _ = p.raw(&write().with("grpc-encoding", "identity"));
        },
    },
    Case {
        rows: &["wire/gzip", "errors/7/gzip"],
        run: |p| {
            let compressed = frame_message(&compress(&Call::from(put("wire", "zipped")).encode()), true);
            gzip(p, &write().with_body(compressed));
            gzip(p, &write());
            gzip(p, &call(get("wire")));
            gzip(p, &call(get("")));
            let long = frame_message(&compress(&Call::from(put("wire", vec![b'z'; 100_000])).encode()), true);
            gzip(p, &write().with_body(long));
        },
    },
    // This known difference has its own case, so that it cannot hide other differences in compression.
    Case {
        rows: &["wire/gzip-large"],
        run: |p| {
            p.succeeds(put("wire", vec![b'z'; 100_000]));
            gzip(p, &call(get("wire")));
        },
    },
    Case {
        rows: &["wire/unknown-encoding"],
        run: |p| {
            for encoding in ["snappy", "deflate", "x"] {
                let _ = p.raw(&write().with("grpc-encoding", encoding));
                let compressed = frame_message(b"?", true);
                let _ = p.raw(&write().with("grpc-encoding", encoding).with_body(compressed));
            }
        },
    },
    Case {
        rows: &["wire/accept-encoding"],
        run: |p| {
            let _ = p.raw(&write().with("grpc-accept-encoding", "gzip"));
            let _ = p.raw(&write().with("accept-encoding", "gzip"));
        },
    },
    Case {
        rows: &["errors/7/message-too-large", "kv/8/grpc-receive"],
        run: |p| {
            let _ = p.raw(&call(put("large", vec![b'v'; 2_200_000])));
            let _ = p.raw(&call(put("large", vec![b'v'; 2_097_152])));
            let _ = p.raw(&call(put("large", vec![b'v'; 2_097_139])));
            let _ = p.raw(&call(put("large", vec![b'v'; 2_097_138])));
            // The prefix announces a huge message that is never sent.
            let _ = p.raw(&write().with_body([0, 0x7f, 0xff, 0xff, 0xff, 1, 2]));
            let _ = p.raw(&write().with_body([0, 0xff, 0xff, 0xff, 0xff]));
        },
    },
    Case {
        rows: &["errors/7/undecodable"],
        run: |p| {
            // A field whose length exceeds the message, for each request type that has a hand-written
            // decoder.
            for path in
                [PUT, "/etcdserverpb.KV/Range", "/etcdserverpb.KV/DeleteRange", "/etcdserverpb.KV/Txn"]
            {
                p.malformed(&Request::grpc(path, &[0x0a, 0x05, b'a']));
            }
        },
    },
    Case {
        rows: &["wire/empty-message"],
        run: |p| {
            for path in [PUT, "/etcdserverpb.KV/Range", "/etcdserverpb.KV/Txn", "/etcdserverpb.KV/Compact"] {
                let _ = p.raw(&Request::grpc(path, b""));
            }
        },
    },
    Case {
        rows: &["wire/message-encoding"],
        run: |p| {
            let _ = p.raw(&write().with(":path", "/caf\u{e9}.100%/X"));
            let _ = p.raw(&write().with("grpc-encoding", "caf\u{e9}%"));
        },
    },
    Case {
        rows: &["wire/http-over-h2"],
        run: |p| {
            let request = Request { body: Vec::new(), ..write() };
            let plain = request.without("te").without("content-type").with(":method", "GET");
            let _ = p.raw_with(&plain.clone().with(":path", "/version"), keep_only_status);
            let _ =
                p.raw_with(&plain.clone().with(":path", "/health").with("accept", "*/*"), keep_only_status);
            let _ = p.raw(&plain.with(":path", "/health").with("content-type", "text/html"));
        },
    },
];

/// Cases for servers with `--max-concurrent-streams=100`.
pub(super) const STREAM_CAP: &[Case] = &[Case {
    rows: &["wire/stream-cap"],
    run: |p| {
        let _ = p.raw(&write());
        p.settings();
    },
}];

fn call(call: impl Into<Call>) -> Request {
    call.into().request(&Normalizer::default())
}

fn write() -> Request {
    call(put("wire", "value"))
}

/// Keeps only the HTTP and gRPC status fields. A request without a content type probably comes from a person,
/// so Kontiki adds an explanatory body, which etcd does not.
fn keep_only_status(outcome: &mut RawOutcome) {
    let kept = |(name, _): &(String, String)| name == ":status" || name.starts_with("grpc-");
    let mut fields: Vec<_> = outcome.blocks.drain(..).flatten().filter(kept).collect();
    fields.sort();
    outcome.blocks = vec![fields];
    outcome.shape.clear();
    outcome.body = RawBody::Bytes(Bytes::new());
}

fn gzip(p: &mut Pair, request: &Request) {
    let _ = p.raw(&request.clone().with("grpc-encoding", "gzip"));
}
