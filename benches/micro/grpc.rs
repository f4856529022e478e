//! The gRPC server state machine: 100 put-sized unary requests arrive in one read, and their responses leave
//! in one write.

use std::hint::black_box;
use std::time::Instant;

use criterion::{BatchSize, Criterion, Throughput};
use net::grpc::{Config, Event, Server};
use net::h2;
use service::route::lookup;
use test_client::Client;
use test_client::grpc::frame_message;

const CALLS: u32 = 100;
const MESSAGE_LEN: usize = 290;
const RESPONSE_LEN: usize = 30;

/// Sends [`CALLS`] requests, and returns the client's output.
fn requests(client: &mut Client) -> Vec<u8> {
    for _ in 0..CALLS {
        let stream = client.open_call("/etcdserverpb.KV/Put", &[(":authority", "127.0.0.1:2379")]);
        client.send_data(stream, &frame_message(&[b'm'; MESSAGE_LEN], false), true);
    }
    std::mem::take(&mut client.output)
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

fn connected(client: &mut Client, now: Instant) -> Server {
    let config = Config { http: h2::Config::default(), message_len_max: 2 << 20, route: lookup };
    let mut server = Server::new(config, now);
    // Warm up the HPACK tables and the stream slots, so that their first use is not measured.
    serve(&mut server, now, &requests(client));
    server
}

/// Measures a batch of calls. The reported throughput is in calls.
pub(crate) fn unary(c: &mut Criterion) {
    let now = Instant::now();
    let mut group = c.benchmark_group("grpc");
    group.throughput(Throughput::Elements(CALLS.into()));
    group.bench_function("100 unary calls", |b| {
        b.iter_batched(
            || {
                let mut client = Client::new(&[]);
                let server = connected(&mut client, now);
                (server, requests(&mut client))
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
