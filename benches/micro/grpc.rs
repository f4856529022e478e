//! The gRPC server state machine: 100 put-sized unary requests arrive in one read, and their responses leave
//! in one write.

use std::hint::black_box;
use std::time::Instant;

use criterion::{BatchSize, Criterion, Throughput};
use net::grpc::{Config, Event, Server};
use net::h2::{self, frame};
use net::hpack::Encoder;
use net::service::lookup;

const CALLS: u32 = 100;
const MESSAGE_LEN: usize = 290;
const RESPONSE_LEN: usize = 30;

/// Encodes the frames of [`CALLS`] requests, starting at stream ID `first`.
fn requests(encoder: &mut Encoder, first: u32) -> Vec<u8> {
    let fields: [(&'static str, &[u8]); 6] = [
        (":method", b"POST"),
        (":scheme", b"http"),
        (":path", b"/etcdserverpb.KV/Put"),
        (":authority", b"127.0.0.1:2379"),
        ("content-type", b"application/grpc"),
        ("te", b"trailers"),
    ];
    let mut out = Vec::new();
    for n in 0..CALLS {
        let (stream, mut block, mut body) = (first + 2 * n, Vec::new(), Vec::new());
        encoder.encode(&fields, &mut block);
        net::grpc::frame::put(&mut body, false, |out| out.resize(out.len() + MESSAGE_LEN, b'm'));
        frame::put(&mut out, frame::kind::HEADERS, frame::flag::END_HEADERS, stream, &block);
        frame::put(&mut out, frame::kind::DATA, frame::flag::END_STREAM, stream, &body);
    }
    out
}

/// Feeds `input` to the server, responds to every request, and returns the number of output bytes.
fn serve(server: &mut Server, now: Instant, mut input: &[u8]) -> usize {
    loop {
        let call = match server.poll_event(now, &mut input).expect("the frames are valid") {
            Some(Event::Request { call, message, .. }) => {
                black_box(message);
                call
            }
            Some(other) => unreachable!("unexpected event for unary calls: {other:?}"),
            None => break,
        };
        server.reply_unary(call, |out| out.resize(out.len() + RESPONSE_LEN, b'a'));
    }
    let sent = server.output().len();
    server.consume_output(now, sent);
    sent
}

fn connected(encoder: &mut Encoder, now: Instant) -> Server {
    let config = Config { http: h2::Config::default(), message_len_max: 2 << 20, route: lookup };
    let mut server = Server::new(config, now);
    let mut hello = frame::PREFACE.to_vec();
    frame::put(&mut hello, frame::kind::SETTINGS, 0, 0, &[]);
    serve(&mut server, now, &hello);
    // Warm up the HPACK tables and the stream slots, so that their first use is not measured.
    serve(&mut server, now, &requests(encoder, 1));
    server
}

/// Measures a batch of calls. The reported throughput is in calls.
pub fn unary(c: &mut Criterion) {
    let now = Instant::now();
    let mut group = c.benchmark_group("grpc");
    group.throughput(Throughput::Elements(CALLS.into()));
    group.bench_function("100 unary calls", |b| {
        b.iter_batched(
            || {
                let mut encoder = Encoder::new();
                let server = connected(&mut encoder, now);
                (server, requests(&mut encoder, 1 + 2 * CALLS))
            },
            |(mut server, input)| {
                black_box(serve(&mut server, now, &input));
                server
            },
            BatchSize::SmallInput,
        )
    });
    group.finish();
}
