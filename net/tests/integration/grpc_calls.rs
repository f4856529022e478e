//! Tests of individual gRPC calls as a client sees them. They cover the behaviour of grpc-go on etcd's
//! plaintext port that Kontiki reproduces.

use net::grpc::{CallStats, Code, Config, Server, Status};
use net::h2::{self, abuse};
use std::rc::Rc;
use std::time::Duration;
use test_client::grpc::{Message, compress, frame_message, messages};

use crate::support::*;

const HEAD: &str = ":status=200, content-type=application/grpc";
const OK: &str = "grpc-status=0, grpc-message= end";

/// Sends `bytes` on a new connection, and compares the resulting events and frames with `expected`.
#[track_caller]
fn check(bytes: impl FnOnce(&mut Client) -> Vec<u8>, expected: &[&str]) {
    let mut client = Client::new();
    let bytes = bytes(&mut client);
    client.feed(&bytes);
    client.expect(expected);
}

#[test]
fn unary_call_gets_headers_a_message_and_trailers() {
    check(
        |client| client.call(1, "/t.T/Echo", &[], b"hi"),
        &[
            "! request 1 \"hi\"",
            &format!("< headers 1 {HEAD}"),
            "< data 1 \"\\x00\\x00\\x00\\x00\\x02hi\"",
            &format!("< headers 1 {OK}"),
        ],
    );
}

#[test]
fn empty_response_takes_37_bytes_once_headers_are_indexed() {
    let mut client = Client::new();
    let first = client.call(1, "/t.T/Echo", &[], b"");
    client.feed(&first);
    let second = client.call(3, "/t.T/Echo", &[], b"");
    client.poll(&mut &second[..]);
    // The headers are 88 c0 and the trailers are bf be. With an empty message, the three frames take 37
    // bytes.
    let expected = [
        &[0, 0, 2, 1, 4, 0, 0, 0, 3, 0x88, 0xc0][..],
        &[0, 0, 5, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0, 0],
        &[0, 0, 2, 1, 5, 0, 0, 0, 3, 0xbf, 0xbe],
    ];
    assert_eq!(client.server.output(), expected.concat());
}

#[test]
fn incomplete_unary_request_times_out() {
    let mut client = Client::new();
    let message = grpc(b"slow");
    for (stream, sent) in [(1, &message[..]), (3, &message[..6]), (5, &message[..0])] {
        let head = client.headers(stream, "/t.T/Hold", &[], 0);
        client.feed(&[head, data(stream, sent, 0)].concat());
    }
    let chat = client.headers(7, "/t.T/Chat", &[], 0);
    client.feed(&chat);
    client.lines.clear();
    // An occasional byte does not extend the deadline. A streaming call with no partial message never times
    // out.
    client.wait(abuse::MESSAGE_TIME_MAX / 2);
    client.feed(&data(3, &message[6..7], 0));
    client.wait(abuse::MESSAGE_TIME_MAX / 2);
    let timed_out = "200, content-type=application/grpc, grpc-status=4, grpc-message=message timeout end";
    client
        .expect(&[&format!("< headers 3 :status={timed_out}"), &format!("< headers 5 :status={timed_out}")]);
    assert_eq!(client.server.take_limit(), Some(abuse::MESSAGE_TIMEOUT));
}

/// The timeout applies to each message separately, and does not run between messages.
#[test]
fn incomplete_message_on_a_stream_times_out() {
    let mut client = Client::new();
    let message = grpc(b"slow");
    let (half, rest) = message.split_at(6);
    let [fields, other] = [1, 3].map(|stream| client.headers(stream, "/t.T/Chat", &[], 0));
    client.feed(&[fields, data(1, half, 0), other].concat());
    for _ in 0..4 {
        // Complete one message and send half of the next.
        client.wait(abuse::MESSAGE_TIME_MAX - Duration::from_secs(1));
        client.feed(&data(1, &[rest, half].concat(), 0));
    }
    client.wait(abuse::MESSAGE_TIME_MAX - Duration::from_secs(1));
    client.feed(&data(1, rest, 0));
    client.wait(4 * abuse::MESSAGE_TIME_MAX);
    assert_eq!(client.server.take_limit(), None);
    client.lines.clear();
    // An incomplete prefix also starts the timeout.
    client.feed(&data(3, &half[..2], 0));
    client.wait(abuse::MESSAGE_TIME_MAX);
    let timed_out = "200, content-type=application/grpc, grpc-status=4, grpc-message=message timeout end";
    client.expect(&["! cancelled 3", &format!("< headers 3 :status={timed_out}")]);
    assert_eq!(client.server.take_limit(), Some(abuse::MESSAGE_TIMEOUT));
    assert!(client.server.next_timeout().is_none_or(|due| due > client.now));
}

#[test]
fn calls_are_counted_however_they_end() {
    let mut client = Client::new();
    let stats = Rc::new(CallStats::default());
    client.server = Server::with_stats(config(), client.now, Rc::clone(&stats));
    client.feed(&hello());
    let mut bytes = client.call(1, "/t.T/Echo", &[], b"four");
    bytes.extend(client.call(3, "/t.T/Hold", &[], b""));
    bytes.extend(reset(3));
    bytes.extend(client.headers(5, "/t.T/Chat", &[], 0));
    bytes.extend(data(5, &[grpc(b"ab"), grpc(b"c")].concat(), 0));
    // These two calls are not counted, because one has an unknown method and the other has no message.
    bytes.extend(client.call(7, "/t.T/Nope", &[], b""));
    bytes.extend([client.headers(9, "/t.T/Echo", &[], 0), data(9, &[], flag::END_STREAM)].concat());
    client.feed(&bytes);
    assert!(client.server.cancel_calls(&mut 100));
    let (ok, cancelled) = (Code::Ok as usize, Code::Canceled as usize);
    let counts = stats.counts();
    let row = |method: usize| {
        let counts = &counts[method];
        let handled: u64 = counts.handled.iter().sum();
        assert_eq!(handled, counts.started, "{counts:?}");
        (counts.started, counts.received, counts.sent, counts.handled[ok], counts.handled[cancelled])
    };
    assert_eq!((row(0), row(1), row(3)), ((1, 1, 1, 1, 0), (1, 1, 0, 0, 1), (1, 2, 2, 0, 1)));
    assert_eq!(stats.bytes(), (7, 7));
}

#[test]
fn plain_get_request_receives_an_explanation() {
    let mut client = Client::new();
    let head = client.headers(1, "/health", &[(":method", "GET"), ("content-type", "")], flag::END_STREAM);
    client.feed(&head);
    let lines = client.transcript();
    assert!(
        lines.starts_with("< headers 1 :status=415, content-type=text/plain; charset=utf-8\n< data 1 "),
        "{lines}"
    );
    assert!(
        lines
            .contains("\n< headers 1 grpc-status=3, grpc-message=invalid gRPC request content-type \"\" end"),
        "{lines}"
    );
    assert!(client.body.ends_with(b"\n") && client.body.is_ascii());
}

#[test]
fn calls_with_invalid_headers_are_rejected_like_grpc_go() {
    let check = |path: &'static str, more: &[(&'static str, &str)], expected: &str| {
        let early = !expected.starts_with("200");
        let line = format!("< headers 1 :status={expected} end");
        let lines = [&line, "< reset 1 code 0"];
        check(|client| client.call(1, path, more, b"x"), &lines[..if early { 2 } else { 1 }]);
    };
    check(
        "/t.T/Echo",
        &[("content-type", "application/json")],
        "415, content-type=application/grpc, grpc-status=3, grpc-message=invalid gRPC request content-type \
         \"application/json\"",
    );
    check(
        "/t.T/Echo",
        &[(":method", "GET")],
        "405, content-type=application/grpc, grpc-status=13, grpc-message=Received a HEADERS frame with :method \
         \"GET\" which should be POST",
    );
    check(
        "/t.T/Echo",
        &[("grpc-timeout", "xx")],
        "400, content-type=application/grpc, grpc-status=13, grpc-message=malformed grpc-timeout: transport: timeout \
         unit is not recognized: \"xx\"",
    );
    let unimplemented_line =
        |text: &str| format!("200, content-type=application/grpc, grpc-status=12, grpc-message={text}");
    check("/nopath", &[], &unimplemented_line("malformed method name: \"/nopath\""));
    check("/t.T/Nope", &[], &unimplemented_line("unknown method Nope for service t.T"));
    check("/foo.Bar/Echo", &[], &unimplemented_line("unknown service foo.Bar"));
    check(
        "/t.T/Echo",
        &[("grpc-encoding", "snappy")],
        &unimplemented_line("grpc: Decompressor is not installed for grpc-encoding \"snappy\""),
    );
    check(
        "/t.T/Echo",
        &[("grpc-timeout", "1n")],
        "200, content-type=application/grpc, grpc-status=4, grpc-message=context deadline exceeded",
    );
    check(
        "/t.T/Nope",
        &[("content-type", "application/grpc+proto")],
        "200, content-type=application/grpc+proto, grpc-status=12, grpc-message=unknown method Nope for service t.T",
    );
}

#[test]
fn connection_field_is_a_protocol_error() {
    check(|client| client.call(1, "/t.T/Echo", &[("connection", "close")], b""), &["< reset 1 code 1"]);
}

#[test]
fn missing_te_is_accepted_and_subtypes_are_echoed() {
    let mut client = Client::new();
    let bytes =
        client.call(1, "/t.T/Echo", &[("content-type", "application/grpc+json"), ("te", "trailers")], b"");
    client.feed(&bytes);
    assert!(client.transcript().contains("< headers 1 :status=200, content-type=application/grpc+json\n"));
}

#[test]
fn malformed_request_bodies_fail_with_grpc_go_errors() {
    let check = |body: &[u8], code: u8, text: &str| {
        let line = format!("< headers 1 {HEAD}, grpc-status={code}, grpc-message={text} end");
        check(|c| [c.headers(1, "/t.T/Echo", &[], 0), data(1, body, flag::END_STREAM)].concat(), &[&line]);
    };
    check(&[], 2, "EOF");
    check(&[0, 0, 0], 2, "EOF");
    check(&[0, 0, 0, 0, 5, 1, 2], 2, "unexpected EOF");
    check(&[1, 0, 0, 0, 1, 9], 13, "grpc: compressed flag set with identity or empty encoding");
    check(&[3, 0, 0, 0, 1, 9], 13, "grpc: received unexpected payload format 3");
    check(&[0, 0, 0x21, 0x91, 0xca, 0], 8, "grpc: received message larger than max (2200010 vs. 2097152)");
}

#[test]
fn request_without_a_body_fails_with_eof() {
    let line = format!("< headers 1 {HEAD}, grpc-status=2, grpc-message=EOF end");
    check(|client| client.headers(1, "/t.T/Echo", &[], flag::END_STREAM), &[&line]);
}

#[test]
fn unary_call_uses_only_the_first_message() {
    let expected_lines = [
        "! request 1 \"one\"",
        &format!("< headers 1 {HEAD}"),
        "< data 1 \"\\x00\\x00\\x00\\x00\\x03one\"",
        &format!("< headers 1 {OK}"),
    ];
    let one_frame = [grpc(b"one"), grpc(b"two")].concat();
    check(
        |c| [c.headers(1, "/t.T/Echo", &[], 0), data(1, &one_frame, flag::END_STREAM)].concat(),
        &expected_lines,
    );
    let head = |c: &mut Client| c.headers(1, "/t.T/Echo", &[], 0);
    check(
        |c| [head(c), data(1, &grpc(b"one"), 0), data(1, &grpc(b"two"), flag::END_STREAM)].concat(),
        &expected_lines,
    );
}

#[test]
fn message_split_across_frames_is_reassembled() {
    let body = grpc(&[b'm'; 100]);
    for size in [1, 3, 5, 7, 50, 104] {
        let mut client = Client::new();
        let mut bytes = client.headers(1, "/t.T/Echo", &[], 0);
        for part in body.chunks(size) {
            bytes.extend(data(1, part, 0));
        }
        bytes.extend(data(1, &[], flag::END_STREAM));
        client.feed(&bytes);
        assert_eq!(client.body, body, "{size}");
        assert_eq!(client.server.stream_count(), 0);
    }
}

#[test]
fn early_response_is_followed_by_a_reset_unless_the_request_ends() {
    let mut client = Client::new();
    let bytes = [client.headers(1, "/t.T/Echo", &[], 0), data(1, &grpc(b""), 0)].concat();
    client.feed(&bytes);
    assert!(client.transcript().ends_with(OK));
    client.wait(Duration::from_millis(49));
    client.expect(&[]);
    client.wait(Duration::from_millis(1));
    client.expect(&["< reset 1 code 0"]);
    client.feed(&data(1, &[], flag::END_STREAM));
    client.expect(&[]);
    let bytes = [client.headers(3, "/t.T/Echo", &[], 0), data(3, &grpc(b""), 0)].concat();
    client.feed(&bytes);
    client.transcript();
    client.feed(&data(3, &[], flag::END_STREAM));
    client.wait(Duration::from_secs(1));
    client.expect(&[]);
}

#[test]
fn gzip_request_gets_a_gzip_response() {
    let body = frame_message(&compress(&[b'z'; 1000]), true);
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Echo", &[("grpc-encoding", "gzip")], 0);
    client.feed(&[head, data(1, &body, flag::END_STREAM)].concat());
    let lines = client.transcript();
    assert!(
        lines.starts_with(&format!("! request 1 1000 bytes\n< headers 1 {HEAD}, grpc-encoding=gzip\n")),
        "{lines}"
    );
    assert_eq!(messages(&client.body).unwrap(), [Message { compressed: true, bytes: vec![b'z'; 1000] }]);
}

#[test]
fn message_too_large_after_decompression_is_rejected() {
    let body = frame_message(&compress(&vec![0; 4 << 20]), true);
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Echo", &[("grpc-encoding", "gzip")], 0);
    client.feed(&head);
    for part in body.chunks(16_384) {
        client.feed(&data(1, part, 0));
    }
    let lines = client.transcript();
    assert!(lines.contains(
        "grpc-status=8, grpc-message=grpc: received message after decompression larger than max 2097152"
    ));
}

#[test]
fn errors_end_a_call_in_one_frame_and_are_percent_encoded() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Hold", &[], b"");
    client.feed(&bytes);
    let call = client.calls[0];
    assert!(client.server.finish(call, &Status::new(Code::InvalidArgument, "100% ä")));
    assert!(!client.server.finish(call, &Status::OK), "a call must not be finished twice");
    client.flush();
    let line = format!("< headers 1 {HEAD}, grpc-status=3, grpc-message=100%25 %C3%A4 end");
    client.expect(&["! request 1 \"\"", &line]);
}

#[test]
fn call_is_cancelled_when_its_deadline_expires() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Hold", &[("grpc-timeout", "50m")], b"");
    client.feed(&bytes);
    assert_eq!(client.server.next_timeout(), Some(client.now + Duration::from_millis(50)));
    client.wait(Duration::from_millis(49));
    client.expect(&["! request 1 \"\""]);
    client.wait(Duration::from_millis(1));
    let line = format!("< headers 1 {HEAD}, grpc-status=4, grpc-message=context deadline exceeded end");
    client.expect(&["! cancelled 1", &line]);
    assert!(
        !client.server.reply_unary(client.calls[0], |_| {}),
        "a reply after the deadline must be ignored"
    );
    client.flush();
    client.expect(&[]);
}

#[test]
fn call_that_expires_before_its_message_produces_no_event() {
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Hold", &[("grpc-timeout", "1S")], 0);
    client.feed(&head);
    client.wait(Duration::from_secs(1));
    let line = format!("< headers 1 {HEAD}, grpc-status=4, grpc-message=context deadline exceeded end");
    client.expect(&[&line]);
}

#[test]
fn stream_reset_cancels_the_call() {
    let mut client = Client::new();
    let bytes = [client.call(1, "/t.T/Hold", &[], b""), reset(1)].concat();
    client.feed(&bytes);
    client.expect(&["! request 1 \"\"", "! cancelled 1"]);
    assert!(!client.server.reply_unary(client.calls[0], |_| {}));
    assert_eq!(client.server.memory_bytes(), 0);
}

#[test]
fn bidirectional_stream_delivers_messages_across_frame_boundaries() {
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Chat", &[], 0);
    client.feed(&head);
    client.expect(&["! call 1"]);
    let three = [grpc(b"a"), grpc(b"bc"), grpc(b"def")[..6].to_vec()].concat();
    client.feed(&data(1, &three, 0));
    client.expect(&[
        "! message 1 \"a\"",
        "! message 1 \"bc\"",
        &format!("< headers 1 {HEAD}"),
        "< data 1 \"\\x00\\x00\\x00\\x00\\x01a\\x00\\x00\\x00\\x00\\x02bc\"",
    ]);
    client.feed(&data(1, b"ef", flag::END_STREAM));
    client.expect(&[
        "! message 1 \"def\"",
        "! half-closed 1",
        "< data 1 \"\\x00\\x00\\x00\\x00\\x03def\"",
        &format!("< headers 1 {OK}"),
    ]);
}

#[test]
fn stream_buffer_stays_small_when_frames_end_inside_messages() {
    let mut client = Client::new();
    client.feed(&[settings(&[(4, 1 << 30)]), window_update(0, 1 << 30)].concat());
    let head = client.headers(1, "/t.T/Chat", &[], 0);
    client.feed(&head);
    let body = grpc(&[b'c'; 1000]).repeat(1000);
    // A frame has 1004 bytes and a message 1005, so every frame ends inside a message.
    for part in body.chunks(1004) {
        client.feed(&data(1, part, 0));
        assert!(client.server.memory_bytes() < 40_000);
    }
    assert_eq!(client.body.len(), body.len());
}

#[test]
fn stream_that_ends_inside_a_message_fails() {
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Chat", &[], 0);
    client.feed(&[head, data(1, &[0, 0, 0, 0, 1], flag::END_STREAM)].concat());
    let line = format!("< headers 1 {HEAD}, grpc-status=13, grpc-message=unexpected EOF end");
    client.expect(&["! call 1", "! cancelled 1", &line]);
}

#[test]
fn large_response_is_never_buffered_in_full() {
    let mut client = Client::new();
    client.feed(&settings(&[(4, 1 << 20)]));
    const LEN: u32 = 5 << 20;
    let bytes = client.call(1, "/t.T/Big", &[], &LEN.to_be_bytes());
    client.feed(&bytes);
    let mut updates = 0;
    while client.body.len() < LEN as usize + 5 {
        assert!(client.server.memory_bytes() < 600 << 10, "{} bytes held", client.server.memory_bytes());
        client.feed(&[window_update(0, 300_000), window_update(1, 300_000)].concat());
        updates += 1;
    }
    assert!(updates > 10, "the windows were ignored");
    assert_eq!(client.body[..5], [0, 0, 0x50, 0, 0]);
    assert!(client.transcript().ends_with(OK));
}

#[test]
fn large_responses_share_the_connection_window() {
    let mut client = Client::new();
    client.feed(&settings(&[(4, 1 << 30)]));
    let len = (1u32 << 20).to_be_bytes();
    let bytes = [client.call(1, "/t.T/Big", &[], &len), client.call(3, "/t.T/Big", &[], &len)].concat();
    client.feed(&bytes);
    client.transcript();
    for _ in 0..4 {
        client.feed(&window_update(0, 65_536));
        client.feed(&window_update(0, 65_536));
        let lines = client.transcript();
        assert!(lines.contains("data 1 ") && lines.contains("data 3 "), "{lines}");
    }
}

#[test]
fn error_in_the_middle_of_a_message_resets_the_stream() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Big", &[], &(1u32 << 20).to_be_bytes());
    client.feed(&bytes);
    client.transcript();
    assert!(client.server.finish(client.calls[0], &Status::new(Code::Unavailable, "gone")));
    client.flush();
    client.expect(&["< reset 1 code 2"]);
    assert_eq!(client.server.memory_bytes(), 0);
}

#[test]
fn deadline_in_the_middle_of_a_message_cancels_the_stream() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Big", &[("grpc-timeout", "50m")], &(1u32 << 20).to_be_bytes());
    client.feed(&bytes);
    client.transcript();
    client.wait(Duration::from_millis(50));
    client.expect(&["! cancelled 1", "< reset 1 code 8"]);
    assert_eq!(client.server.memory_bytes(), 0);
}

#[test]
fn large_request_never_waits_for_a_window() {
    let mut client = Client::new();
    let message = vec![b'u'; 2_000_000];
    let body = grpc(&message);
    let head = client.headers(1, "/t.T/Hold", &[], 0);
    client.feed(&head);
    let (mut connection, mut stream) = (65_535i64, 65_535i64);
    for part in body.chunks(16_384) {
        assert!(connection >= part.len() as i64 && stream >= part.len() as i64, "no window left");
        connection -= part.len() as i64;
        stream -= part.len() as i64;
        client.feed(&data(1, part, 0));
        for line in std::mem::take(&mut client.lines) {
            match line.strip_prefix("< window ").and_then(|line| line.split_once(" +")) {
                Some(("0", bytes)) => connection += bytes.parse::<i64>().unwrap(),
                Some(("1", bytes)) => stream += bytes.parse::<i64>().unwrap(),
                _ if line == "< settings [0, 4, 1, 0, 0, 0]" => stream += (16 << 20) - 65_535,
                _ if line.starts_with("< ping") => {}
                _ => assert_eq!(line, "! request 1 2000000 bytes"),
            }
        }
    }
    assert_eq!(client.calls.len(), 1);
}

#[test]
fn partial_requests_take_memory_for_what_has_arrived_and_not_for_what_is_announced() {
    let mut client = Client::new();
    let mut part = vec![0, 0, 0x1f, 0, 0];
    part.resize(16_384, 0);
    let mut sent = 0;
    for stream in (1..2001).step_by(2) {
        let head = client.headers(stream, "/t.T/Hold", &[], 0);
        client.feed(&head);
        for _ in 0..5 {
            client.feed(&data(stream, &part, 0));
            sent += part.len();
        }
        assert!((sent..2 * sent).contains(&client.server.memory_bytes()));
    }
    assert_eq!((client.error, client.server.stream_count()), (None, 1000));
}

#[test]
fn trailers_end_a_request() {
    let mut client = Client::new();
    let head = client.headers(1, "/t.T/Echo", &[], 0);
    let trailers = raw(FrameKind::Headers, flag::END_HEADERS | flag::END_STREAM, 1, &[0, 1, b'x', 1, b'y']);
    client.feed(&[head, data(1, &grpc(b"")[..3], 0), data(1, &grpc(b"")[3..], 0), trailers].concat());
    assert!(client.transcript().ends_with(OK));
    assert_eq!(client.server.stream_count(), 0);
}

/// A request with an incomplete body must not delay the requests after it.
#[test]
fn http_request_is_reported_when_its_body_is_complete() {
    let mut client =
        Client::with(Config { http: h2::Config { serves_http: true, ..config().http }, ..config() });
    let json = [("content-type", "application/json"), ("grpc-metadata-token", "t")];
    let head = client.headers(1, "/v3/kv/range", &json, 0);
    client.feed(&[hello(), head, data(1, b"{\"key\"", 0)].concat());
    assert_eq!(client.server.poll_http_request(), None);
    let get = client.headers(3, "/health", &[(":method", "GET"), ("content-type", "")], flag::END_STREAM);
    client.feed(&get);
    let health = client.server.poll_http_request().expect("a request without a body is complete");
    assert_eq!(
        (&*health.method, &*health.target, client.server.poll_http_request()),
        ("GET", "/health", None)
    );
    client.feed(&data(1, b":\"\"}", flag::END_STREAM));
    let range = client.server.poll_http_request().expect("the body has ended");
    assert_eq!(range.body, b"{\"key\":\"\"}");
    assert_eq!(
        range.forwarded_headers,
        [("content-type", b"application/json".to_vec()), ("grpc-metadata-token", b"t".to_vec())]
    );
    client.lines.clear();
    client.server.begin_http_response(range.call, &[(":status", b"200")]);
    client.server.push_http_body(range.call, b"{}\n");
    client.server.end_http_response(range.call);
    client.flush();
    client.expect(&["< headers 1 :status=200", "< data 1 \"{}\\n\"", "< data 1 \"\" end"]);
    client.server.push_http_body(range.call, b"more");
    assert_eq!(client.server.output_len(), 0, "the response has already ended");
}

/// A reset releases the body's memory, and an oversized body is cut off.
#[test]
fn http_request_bodies_use_bounded_memory() {
    let mut client =
        Client::with(Config { http: h2::Config { serves_http: true, ..config().http }, ..config() });
    client.feed(&hello());
    let json = [("content-type", "application/json")];
    let idle = client.server.buffered_bytes();
    let head = client.headers(1, "/v3/kv/put", &json, 0);
    client.feed(&[head, data(1, &[b' '; 16 << 10], 0)].concat());
    assert!(client.server.buffered_bytes() >= idle + (16 << 10));
    client.feed(&reset(1));
    assert_eq!((client.server.buffered_bytes(), client.server.poll_http_request()), (idle, None));
    let head = client.headers(3, "/v3/kv/put", &json, 0);
    client.feed(&head);
    let mut sent = 0;
    let request = loop {
        client.feed(&data(3, &[b' '; 16 << 10], 0));
        sent += 16 << 10;
        match client.server.poll_http_request() {
            Some(request) => break request,
            None => {
                assert!(sent <= 2 * config().message_len_max, "the body was not cut off after {sent} bytes")
            }
        }
    };
    assert_eq!(request.body.len(), sent);
    client.feed(&data(3, &[b' '; 16 << 10], 0));
    client.server.end_http_response(request.call);
    client.flush();
    assert_eq!(client.server.buffered_bytes(), idle);
}
