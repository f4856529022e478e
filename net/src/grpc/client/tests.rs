//! Tests of [`Client`] against Kontiki's own gRPC server, with the bytes delivered in chunks of various
//! sizes.

use std::time::Instant;

use super::super::{self as grpc, Lookup, MethodId, MethodKind, Server};
use super::*;

fn route(_: &str, method: &str) -> Lookup {
    match method {
        "One" => Lookup::Method(MethodId(0), MethodKind::OneMessage),
        "Many" => Lookup::Method(MethodId(1), MethodKind::Streaming),
        _ => Lookup::UnknownMethod,
    }
}

/// A client connected to a server that responds to each message with two copies of its contents.
struct Pair {
    client: Client,
    server: Server,
    /// Maximum number of bytes delivered at a time.
    chunk_len: usize,
    to_server: Vec<u8>,
    to_client: Vec<u8>,
    events: Vec<String>,
    responses: HashMap<ClientCallId, Vec<u8>>,
}

impl Pair {
    fn new(chunk_len: usize) -> Pair {
        let config = grpc::Config { http: Default::default(), message_len_max: 8 << 20, route };
        Pair {
            client: Client::new(),
            server: Server::new(config, Instant::now()),
            chunk_len,
            to_server: Vec::new(),
            to_client: Vec::new(),
            events: Vec::new(),
            responses: HashMap::new(),
        }
    }

    /// Exchanges bytes until neither side has output.
    fn run(&mut self) {
        while self.serve() | self.receive() {}
    }

    fn serve(&mut self) -> bool {
        let now = Instant::now();
        let output = self.client.output();
        let moved = output.len().min(self.chunk_len);
        self.to_server.extend_from_slice(&output[..moved]);
        self.client.consume_output(moved);
        let taken = std::mem::take(&mut self.to_server);
        let mut input = &taken[..];
        let (mut responses, mut ends) = (Vec::new(), Vec::new());
        while let Some(event) = self.server.poll_event(now, &mut input).unwrap() {
            match event {
                grpc::Event::Request { call, message, .. } => {
                    responses.push((call, message.repeat(2)));
                    ends.push(call);
                }
                grpc::Event::Message { call, message, .. } => responses.push((call, message.repeat(2))),
                grpc::Event::HalfClosed { call } => ends.push(call),
                grpc::Event::Call { .. } => {}
                grpc::Event::Cancelled { .. } => self.events.push("cancelled".to_owned()),
            }
        }
        self.to_server = input.to_vec();
        responses.into_iter().for_each(|(call, response)| {
            self.server.send_message(call, |out| out.extend_from_slice(&response));
        });
        for call in ends {
            self.server.finish(call, &Status::OK);
        }
        moved > 0
    }

    fn receive(&mut self) -> bool {
        let output = self.server.output();
        let moved = output.len().min(self.chunk_len);
        self.to_client.extend_from_slice(&output[..moved]);
        self.server.consume_output(Instant::now(), moved);
        let taken = std::mem::take(&mut self.to_client);
        let mut input = &taken[..];
        while let Some(event) = self.client.poll_event(&mut input).unwrap() {
            match event {
                Event::Message { len, .. } => self.events.push(format!("message of {len}")),
                Event::Bytes { call, bytes } => {
                    self.responses.entry(call).or_default().extend_from_slice(bytes);
                    self.client.release(call);
                }
                Event::End { status, .. } => {
                    self.events.push(format!("{:?} {}", status.code, status.message))
                }
            }
        }
        self.to_client = input.to_vec();
        moved > 0
    }
}

#[test]
fn calls_complete_with_any_chunk_size() {
    for chunk_len in [1, 7, 100_000] {
        let mut pair = Pair::new(chunk_len);
        let one = pair.client.begin("/t.T/One", &[]);
        pair.client.send(one, b"hi", true);
        pair.run();
        assert_eq!(pair.events, ["message of 4", "Ok "], "{chunk_len}");
        assert_eq!(pair.responses[&one], b"hihi");
        pair.events.clear();
        let many = pair.client.begin("/t.T/Many", &[("hasleader", b"true")]);
        pair.client.send(many, b"a", false);
        pair.client.send(many, b"", false);
        pair.run();
        assert_eq!((pair.events.join(", "), pair.client.len()), ("message of 2, message of 0".to_owned(), 1));
        pair.client.end(many);
        pair.run();
        assert_eq!((pair.events.last().map(|end| &end[..]), pair.client.len()), (Some("Ok "), 0));
        let none = pair.client.begin("/t.T/None", &[]);
        pair.client.send(none, b"", true);
        pair.run();
        assert_eq!(pair.events.last().unwrap(), "Unimplemented unknown method None for service t.T");
        assert!(pair.client.is_empty());
    }
}

/// Sends messages larger than all windows, in both directions and on several calls at once.
#[test]
fn long_messages_wait_for_windows() {
    let mut pair = Pair::new(64 << 10);
    let message: Vec<u8> = (0..3_000_000u32).map(|n| (n >> 3) as u8).collect();
    let calls: Vec<ClientCallId> = (0..3).map(|_| pair.client.begin("/t.T/One", &[])).collect();
    calls.iter().for_each(|call| pair.client.send(*call, &message, true));
    pair.run();
    assert_eq!(pair.events.len(), 6, "{:?}", pair.events);
    assert!(calls.iter().all(|call| pair.responses[call] == message.repeat(2)));
}

#[test]
fn cancelled_call_produces_no_further_events() {
    let mut pair = Pair::new(usize::MAX);
    let many = pair.client.begin("/t.T/Many", &[]);
    pair.run();
    pair.client.send(many, b"a", false);
    pair.client.cancel(many);
    pair.run();
    assert!(pair.client.is_empty() && pair.responses.is_empty());
    assert_eq!(pair.events, ["cancelled"]);
}

/// The headers must fit in one frame, whether one value is too long or only their total is.
#[test]
fn oversized_header_values_do_not_panic() {
    for len in [60_000, VALUE_LEN_MAX] {
        let mut pair = Pair::new(usize::MAX);
        let long = vec![b'x'; len];
        let fields: Vec<Field<'_>> =
            ["authorization", "token", "hasleader", "a", "b"].map(|name| (name, &long[..])).to_vec();
        let one = pair.client.begin("/t.T/One", &fields);
        pair.client.send(one, b"hi", true);
        pair.run();
        assert_eq!(pair.events, ["message of 4", "Ok "]);
    }
}

#[test]
fn output_that_is_never_all_sent_does_not_grow() {
    let mut client = Client::new();
    for _ in 0..20_000 {
        let call = client.begin("/t.T/One", &[]);
        client.cancel(call);
        client.consume_output(client.output().len() - 1);
    }
    assert!(
        client.out.capacity() <= 4 * OUTPUT_RETAINED_BYTES_MAX,
        "the output buffer grew to {} bytes",
        client.out.capacity()
    );
}
