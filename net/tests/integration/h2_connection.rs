//! Tests of connection-level behaviour: the handshake, limits, timeouts and shutdown. They also check that no
//! input, however it is split, makes the server panic, hang or use unbounded memory.

use net::grpc::{Code, Status};
use net::h2::abuse;
use proptest::prelude::*;
use std::time::{Duration, Instant};

use crate::support::*;

const SECOND: Duration = Duration::from_secs(1);

/// Feeds `bytes` after the handshake, and asserts that the connection ends with a GOAWAY that has this code
/// and text.
#[track_caller]
fn assert_goaway(bytes: &[u8], code: u32, text: &str) {
    let mut client = Client::new();
    client.feed(bytes);
    assert!(client.error.is_some(), "the connection is still open: {:?}", client.lines);
    let last = client.lines.last().unwrap();
    assert!(last.ends_with(&format!("code {code} {text}")), "{last}");
    client.lines.clear();
    client.feed(&ping());
    client.expect(&[]);
}

#[test]
fn handshake_matches_etcd() {
    let mut client = Client::with(config());
    client.feed(&hello());
    client.expect(&["< settings [0, 5, 0, 0, 64, 0]", "< settings ack"]);
    let mut limited = config();
    limited.http.max_concurrent_streams = Some(2);
    let mut client = Client::with(limited);
    client.feed(&hello());
    client.expect(&["< settings [0, 5, 0, 0, 64, 0, 0, 3, 0, 0, 0, 2]", "< settings ack"]);
    for stream in [1, 3, 5] {
        let bytes = client.call(stream, "/t.T/Hold", &[], b"");
        client.feed(&bytes);
    }
    client.expect(&["! request 1 \"\"", "! request 3 \"\"", "< reset 5 code 7"]);
}

#[test]
fn invalid_preface_or_first_frame_closes_the_connection() {
    let check = |bytes: &[u8], code: u32| {
        let mut client = Client::with(config());
        client.feed(bytes);
        let last = client.lines.last().unwrap().clone();
        assert!(last.starts_with(&format!("< goaway last 0 code {code} ")), "{last}");
    };
    check(b"GET / HTTP/1.1\r\n", 1);
    check(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\rX", 1);
    check(&[&hello()[..24], &ping()].concat(), 1);
    check(&[&hello()[..24], &raw(FrameKind::Settings, flag::ACK, 0, &[])[..]].concat(), 1);
}

#[test]
fn ping_is_acknowledged() {
    let mut client = Client::new();
    client.feed(&ping());
    client.expect(&["< ping ack [112, 105, 110, 103, 112, 105, 110, 103]"]);
}

#[test]
fn frequent_pings_without_responses_close_the_connection() {
    let pings = |count: usize| ping().repeat(count);
    let mut client = Client::new();
    client.feed(&pings(3));
    assert!(client.error.is_none());
    client.feed(&pings(1));
    assert_eq!(client.lines.last().unwrap(), "< goaway last 0 code 11 too_many_pings");

    // The PING policy does not apply to connections that also serve non-gRPC HTTP.
    let mut client = Client::serving_http();
    client.feed(&pings(500));
    assert!(client.error.is_none());

    // While a call is open, one PING every five seconds is allowed.
    let mut client = Client::new();
    let call = client.call(1, "/t.T/Hold", &[], b"");
    client.feed(&call);
    for _ in 0..10 {
        client.feed(&ping());
        client.wait(5 * SECOND);
    }
    assert!(client.error.is_none());
    client.feed(&pings(4));
    assert!(client.error.is_some(), "more frequent PINGs must close the connection");

    // A Go client sends a PING with every call. Each is allowed because a response precedes it.
    let mut client = Client::new();
    for stream in (1..2000).step_by(2) {
        let bytes = [client.call(stream, "/t.T/Echo", &[], b""), ping(), window_update(0, 5)].concat();
        client.feed(&bytes);
    }
    assert!(client.error.is_none());
}

#[test]
fn exceeding_a_frame_limit_closes_the_connection() {
    let calm = 11;
    assert_goaway(&settings(&[]).repeat(abuse::SETTINGS_COUNT_MAX as usize), calm, "too_many_settings");
    let start = raw(FrameKind::Headers, 0, 1, &[]);
    let more = raw(FrameKind::Continuation, 0, 1, &[]);
    assert_goaway(&[start.clone(), more.repeat(17)].concat(), calm, "too_many_continuations");
    let large = raw(FrameKind::Continuation, 0, 1, &[0; 16_384]);
    assert_goaway(&[start, large.repeat(5)].concat(), calm, "header block too large");
}

#[test]
fn resets_and_useless_frames_are_charged_as_work_and_hold_no_memory() {
    type Frames = fn(&mut Client, u32) -> Vec<u8>;
    let floods: [Frames; 6] = [
        |client, id| [client.call(id, "/t.T/Hold", &[], b""), reset(id)].concat(),
        |client, id| [client.headers(id, "/t.T/Hold", &[], 0), window_update(id, 0)].concat(),
        |client, id| [client.call(id, "/t.T/Echo", &[], b""), data(id, b"x", 0).repeat(2)].concat(),
        |_, _| data(1, &[], 0),
        |_, _| raw(FrameKind::Priority, 0, 1, &[0, 0, 0, 3, 1]),
        |_, _| window_update(0, 1),
    ];
    for flood in floods {
        let mut client = Client::new();
        let head = client.headers(1, "/t.T/Hold", &[], 0);
        client.feed(&head);
        let memory_bytes = client.server.memory_bytes();
        for id in (3..4000).step_by(2) {
            let (frames, work_left) = (flood(&mut client, id), *client.server.http().work_left());
            client.feed(&frames);
            assert!(*client.server.http().work_left() < work_left);
        }
        assert_eq!((client.error, client.server.memory_bytes()), (None, memory_bytes));
    }
}

#[test]
fn streams_beyond_the_limit_are_refused() {
    let mut limited = config();
    limited.http.max_concurrent_streams = Some(1);
    let mut client = Client::with(limited);
    client.feed(&hello());
    let mut at_limit = 0;
    for n in 0..=1000 {
        let head = client.headers(2 * n + 1, "/t.T/Hold", &[], 0);
        client.feed(&head);
        at_limit += u32::from(client.server.take_limit() == Some(abuse::TOO_MANY_STREAMS));
        assert!(client.error.is_none());
    }
    assert_eq!((at_limit, client.server.stream_count()), (1000, 1));
}

#[test]
fn every_limit_has_a_specific_remedy() {
    let unknown = abuse::remedy("some protocol error");
    for limit in [
        "too_many_pings",
        "too_many_settings",
        "too_many_continuations",
        "header block too large",
        "handshake timeout",
        "header timeout",
        "write stalled",
        "keepalive timeout",
        abuse::HEADERS_TOO_LARGE,
        abuse::TOO_MANY_STREAMS,
        abuse::MEMORY_FULL_ALL,
        abuse::MESSAGE_TIMEOUT,
    ] {
        assert_ne!(abuse::remedy(limit), unknown, "{limit}");
    }
}

#[test]
fn cancelling_many_established_calls_is_allowed() {
    let mut client = Client::new();
    for n in 0..1000 {
        let head = client.headers(2 * n + 1, "/t.T/Chat", &[], 0);
        client.feed(&head);
    }
    for n in 0..1000 {
        client.feed(&reset(2 * n + 1));
    }
    assert!(client.error.is_none());
    let free_slot_bytes = (1000 - abuse::WARM_SLOT_COUNT_MAX) * abuse::FREE_SLOT_COST_BYTES;
    assert_eq!(client.server.memory_bytes(), free_slot_bytes);
}

#[test]
fn nothing_is_sent_on_a_stream_whose_cancellation_has_been_read() {
    let small = grpc(b"a");
    // Without the cancellation, each of these makes the server send a frame on the stream.
    let cases = [
        ("/t.T/Chat", data(1, &small, 0), data(1, &[], flag::END_STREAM)),
        ("/t.T/Chat", data(1, &small, 0), data(1, &small, 0)),
        ("/t.T/Chat", vec![], window_update(1, 0)),
        ("/t.T/Echo", vec![], data(1, &small, flag::END_STREAM)),
        ("/t.T/Echo", data(1, &grpc(&[0; 500]), flag::END_STREAM), window_update(1, 1000)),
        ("/t.T/Big", data(1, &grpc(&500u32.to_be_bytes()), flag::END_STREAM), window_update(1, 1000)),
    ];
    for (path, first, second) in cases {
        for (is_cancelled, is_one_read) in [(false, false), (true, false), (true, true)] {
            let mut client = Client::new();
            let mut bytes = [settings(&[(4, 100)]), client.headers(1, path, &[], 0), first.clone()].concat();
            if !is_one_read {
                client.feed(&std::mem::take(&mut bytes));
                client.lines.clear();
            }
            bytes.extend([second.clone(), client.call(3, "/t.T/Echo", &[], &reset(3))].concat());
            bytes.extend(if is_cancelled { reset(1) } else { vec![] });
            client.feed(&bytes);
            let has_frame = |id| {
                client.lines.iter().any(|line| line.starts_with('<') && line.split(' ').nth(2) == Some(id))
            };
            assert_eq!((has_frame("1"), has_frame("3")), (!is_cancelled, true), "{:?}", client.lines);
            assert!(!is_cancelled || client.server.memory_bytes() == 0, "{:?}", client.lines);
        }
    }
}

/// While there is no leader, a client with short deadlines cancels many calls. It must not lose its
/// connection, and the watches on it, because of that.
#[test]
fn cancelling_calls_after_short_deadlines_is_allowed() {
    let mut client = Client::new();
    for n in 0..400 {
        let head = client.headers(2 * n + 1, "/t.T/Chat", &[], 0);
        client.feed(&head);
    }
    client.wait(Duration::from_millis(50));
    for n in 0..400 {
        client.feed(&reset(2 * n + 1));
    }
    assert!(client.error.is_none());
}

#[test]
fn oversized_header_list_resets_the_stream_but_nine_kib_is_accepted() {
    let mut client = Client::new();
    let nine = "v".repeat(9 << 10);
    let bytes = client.call(1, "/t.T/Hold", &[("x-long", &nine)], b"");
    client.feed(&bytes);
    client.expect(&["! request 1 \"\""]);
    // This block decodes to more than the header list limit.
    let mut block = vec![0x40, 1, b'a', 0x7f, 0xa1, 0x1e];
    block.resize(block.len() + 4000, b'x');
    block.extend([0xbe; 100]);
    client.feed(&raw(FrameKind::Headers, flag::END_HEADERS, 3, &block));
    client.expect(&["< reset 3 code 6"]);
    assert_eq!(client.server.take_limit(), Some(abuse::HEADERS_TOO_LARGE));
}

#[test]
fn protocol_errors_close_the_connection() {
    let head = Client::new().headers(1, "/t.T/Hold", &[], 0);
    let body = Client::new().call(1, "/t.T/Echo", &[], b"");
    let after = |bytes: Vec<u8>| [head.clone(), bytes].concat();
    assert_goaway(&data(1, b"x", 0), 1, "DATA on an idle stream");
    assert_goaway(&data(0, b"x", 0), 1, "DATA on an idle stream");
    assert_goaway(&reset(3), 1, "RST_STREAM on an idle stream");
    assert_goaway(&window_update(1, 1), 1, "WINDOW_UPDATE on an idle stream");
    assert_goaway(&window_update(0, 0), 1, "WINDOW_UPDATE of nothing");
    assert_goaway(&window_update(0, 0x7fff_ffff), 3, "connection window overflow");
    assert_goaway(
        &after([window_update(1, 1000), settings(&[(4, 0x7fff_ffff)])].concat()),
        3,
        "stream window overflow",
    );
    assert_goaway(&raw(FrameKind::PushPromise, 0, 1, &[0; 4]), 1, "push from a client");
    assert_goaway(&raw(FrameKind::Headers, 4, 2, &[]), 1, "HEADERS on an even stream");
    assert_goaway(&raw(FrameKind::Headers, 4, 1, &[0x80]), 9, "broken header block");
    assert_goaway(&[raw(FrameKind::Headers, 0, 1, &[]), ping()].concat(), 1, "header block interrupted");
    assert_goaway(&after(raw(FrameKind::Data, flag::PADDED, 1, &[9])), 1, "DATA padding");
    assert_goaway(&[body.clone(), head.clone()].concat(), 5, "HEADERS on a closed stream");
    assert_goaway(&raw(FrameKind::Ping, 0, 0, &[0; 7]), 6, "PING payload");
    assert_goaway(&[0, 0x40, 1, 0, 0, 0, 0, 0, 1], 6, "frame too large");
}

#[test]
fn stream_errors_do_not_close_the_connection() {
    let check = |bytes: &[u8], expected: &[&str]| {
        let mut client = Client::new();
        let head = client.headers(1, "/t.T/Chat", &[("content-length", "3")], 0);
        client.feed(&[&head, bytes].concat());
        client.expect(&[&["! call 1"], expected].concat());
        client.feed(&ping());
        assert!(client.error.is_none());
    };
    let cancelled = |code: u32| ["! cancelled 1".to_owned(), format!("< reset 1 code {code}")];
    let with = |bytes: &[u8], code: u32| {
        let expected = cancelled(code);
        check(bytes, &[&expected[0], &expected[1]]);
    };
    with(&data(1, b"four", 0), 1);
    with(&data(1, b"tw", flag::END_STREAM), 1);
    with(&window_update(1, 0), 1);
    with(&window_update(1, 0x7fff_ffff), 3);
    with(&raw(FrameKind::Priority, 0, 1, &[0; 4]), 6);
    with(&raw(FrameKind::Headers, flag::END_HEADERS, 1, &[]), 1);
}

#[test]
fn closed_stream_ignores_control_frames_and_resets_once_on_data() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Echo", &[], b"");
    client.feed(&bytes);
    client.transcript();
    client.feed(&[window_update(1, 5), reset(1)].concat());
    client.expect(&[]);
    client.feed(&data(1, b"late", 0));
    client.expect(&["< reset 1 code 5"]);
    client.feed(&data(1, b"later", 0));
    client.expect(&[]);
}

#[test]
fn handshake_header_and_write_timeouts_close_the_connection() {
    let mut client = Client::with(config());
    client.feed(&hello()[..10]);
    client.wait(10 * SECOND - Duration::from_nanos(1));
    assert!(client.error.is_none());
    client.wait(Duration::from_nanos(1));
    assert_eq!(client.error.unwrap().text, "handshake timeout");

    let mut client = Client::new();
    client.feed(&raw(FrameKind::Headers, 0, 1, &[]));
    client.wait(10 * SECOND);
    assert_eq!(client.error.unwrap().text, "header timeout");

    let mut client = Client::new();
    client.poll(&mut &ping()[..]);
    // The stall timer starts when pending output is first observed, however long the connection was idle
    // before.
    client.now += 200 * SECOND;
    client.server.handle_timeout(client.now).unwrap();
    client.now += 120 * SECOND;
    assert_eq!(client.server.handle_timeout(client.now).unwrap_err().text, "write stalled");
}

#[test]
fn unacknowledged_keepalive_ping_closes_the_connection() {
    let mut client = Client::new();
    let start = client.now;
    assert_eq!(client.server.next_timeout(), Some(start + 7200 * SECOND));
    client.wait(7200 * SECOND);
    client.expect(&["< ping [0, 0, 0, 0, 0, 0, 0, 0]"]);
    client.wait(19 * SECOND);
    client.feed(&raw(FrameKind::Ping, flag::ACK, 0, &[0; 8]));
    client.wait(7199 * SECOND);
    client.expect(&[]);
    client.wait(SECOND);
    client.expect(&["< ping [0, 0, 0, 0, 0, 0, 0, 0]"]);
    client.wait(20 * SECOND);
    assert_eq!(client.error.unwrap().text, "keepalive timeout");
}

#[test]
fn graceful_shutdown_takes_two_steps() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Hold", &[], b"");
    client.feed(&bytes);
    client.transcript();
    client.server.shutdown(client.now);
    client.flush();
    client.expect(&[
        "< goaway last 2147483647 code 0 graceful_stop",
        "< ping [107, 111, 110, 116, 105, 107, 105, 0]",
    ]);
    // A call that the client sent before it saw the first GOAWAY is still served.
    let crossed = client.call(3, "/t.T/Echo", &[], b"");
    client.feed(&crossed);
    client.transcript();
    client.feed(&raw(FrameKind::Ping, flag::ACK, 0, b"kontiki\0"));
    client.expect(&["< goaway last 3 code 0 "]);
    let late = client.call(5, "/t.T/Echo", &[], b"");
    client.feed(&late);
    client.expect(&[]);
    assert!(!client.server.is_drained());
    client.server.reply_unary(client.calls[0], |_| {});
    client.flush();
    assert!(client.server.is_drained());
}

#[test]
fn shutdown_does_not_wait_forever() {
    let mut client = Client::new();
    client.server.shutdown(client.now);
    client.wait(5 * SECOND);
    assert!(client.lines.last().unwrap().starts_with("< goaway last 0 code 0"));
    assert!(client.server.is_drained());
}

#[test]
fn unread_output_stops_the_input() {
    let mut client = Client::new();
    // Unread control replies pause input processing, but only once there are more than 100 of them.
    let acks = settings(&[]).repeat(60);
    let mut input = &acks[..];
    client.poll(&mut input);
    assert!(input.is_empty());
    let mut builder = Client::new();
    let mut flood = Vec::new();
    for stream in (1..400).step_by(2) {
        flood.extend(builder.headers(stream, "/t.T/Hold", &[(":scheme", "http"), ("connection", "x")], 0));
    }
    let mut input = &flood[..];
    client.poll(&mut input);
    assert!(!input.is_empty() && !client.server.wants_input());
    let left = input.len();
    client.flush();
    assert!(client.server.wants_input());
    client.poll(&mut input);
    assert!(input.len() < left);
}

/// Returns client input that exercises most of the server's code paths.
fn conversation() -> Vec<u8> {
    let mut client = Client::with(config());
    let mut bytes = hello();
    bytes.extend(settings(&[(4, 100), (1, 0)]));
    bytes.extend(client.call(1, "/t.T/Echo", &[("token", "abc"), ("grpc-timeout", "10S")], b"hello"));
    bytes.extend(ping());
    bytes.extend(client.headers(3, "/t.T/Chat", &[], 0));
    bytes.extend(data(3, &[grpc(b"a"), grpc(b"bb"), grpc(b"ccc")[..4].to_vec()].concat(), 0));
    bytes.extend(client.call(5, "/t.T/Big", &[], &3000u32.to_be_bytes()));
    bytes.extend(data(3, &grpc(b"ccc")[4..], flag::END_STREAM));
    bytes.extend(settings(&[(4, 200), (1, 4096)]));
    bytes.extend(window_update(5, 1000));
    bytes.extend(client.call(7, "/t.T/Nope", &[], b"hello"));
    bytes.extend(client.call(9, "/t.T/Hold", &[("authorization", "Bearer x")], &[b'h'; 300]));
    bytes.extend(raw(FrameKind::Priority, 0, 11, &[0, 0, 0, 3, 1]));
    bytes.extend(raw(FrameKind::Unknown(0x42), 0, 0, b"unknown"));
    bytes.extend(reset(9));
    bytes.extend(window_update(5, 10_000));
    bytes.extend(client.call(11, "/t.T/Echo", &[("content-type", "text/plain")], b"bye"));
    bytes
}

/// Returns the events in order, and the HEADERS frames sorted by stream. Other frames are left out, because
/// their order and size depend on how the input is split.
fn events_and_headers(client: &mut Client) -> (Vec<String>, Vec<String>) {
    let (events, frames): (Vec<String>, Vec<String>) =
        std::mem::take(&mut client.lines).into_iter().partition(|line| line.starts_with('!'));
    let mut blocks: Vec<String> = frames.into_iter().filter(|line| line.starts_with("< headers")).collect();
    blocks.sort();
    (events, blocks)
}

#[test]
fn result_does_not_depend_on_how_the_input_is_split() {
    let bytes = conversation();
    let mut unsplit = Client::with(config());
    unsplit.feed(&bytes);
    assert!(unsplit.error.is_none());
    let expected = events_and_headers(&mut unsplit);
    assert_eq!((expected.0.len(), expected.1.len()), (9, 8), "{expected:?}");
    for cut in 1..bytes.len() {
        let mut client = Client::with(config());
        client.feed(&bytes[..cut]);
        client.feed(&bytes[cut..]);
        assert_eq!(events_and_headers(&mut client), expected, "cut at {cut}");
        assert_eq!(client.body.len(), unsplit.body.len(), "cut at {cut}");
    }
    let mut client = Client::with(config());
    for byte in &bytes {
        client.feed(&[*byte]);
    }
    assert_eq!(events_and_headers(&mut client), expected);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1000))]

    #[test]
    fn corrupted_input_never_panics(
        corruptions in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..6),
        cuts in proptest::collection::vec(any::<prop::sample::Index>(), 0..8),
    ) {
        let mut bytes = conversation();
        for (at, byte) in corruptions {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        let mut cuts: Vec<usize> = cuts.iter().map(|cut| cut.index(bytes.len())).collect();
        cuts.extend([0, bytes.len()]);
        cuts.sort_unstable();
        let mut client = Client::with(config());
        for pair in cuts.windows(2) {
            client.feed(&bytes[pair[0]..pair[1]]);
            client.wait(Duration::from_millis(20));
            prop_assert!(client.server.memory_bytes() < 4 << 20);
        }
    }

    #[test]
    fn random_frames_never_panic(
        frames in proptest::collection::vec(
            (0u8..11, any::<u8>(), 0u32..8, proptest::collection::vec(any::<u8>(), 0..40)), 0..60),
    ) {
        let mut client = Client::new();
        for (kind, flags, stream, payload) in frames {
            client.feed(&raw(kind.into(), flags, stream, &payload));
            prop_assert!(client.server.memory_bytes() < 4 << 20);
        }
        client.wait(Duration::from_secs(30));
    }

    #[test]
    fn any_sequence_of_valid_actions_releases_all_memory(
        steps in proptest::collection::vec((0u8..14, 0u32..40, any::<u16>()), 0..150),
    ) {
        let mut client = Client::new();
        let mut opened = 0;
        for (step, stream, number) in steps {
            // Use only opened streams, because a frame for any other would close the connection.
            let stream = (2 * stream + 1).min(opened.max(1));
            let step = if opened == 0 { step % 5 } else { step };
            take_step(&mut client, step, stream, number, &mut opened);
            prop_assert!(client.server.memory_bytes() < 4 << 20);
            prop_assert!(client.error.is_none(), "{:?}", client.lines);
        }
        for stream in (1..=opened).step_by(2) {
            client.feed(&reset(stream));
        }
        client.wait(SECOND);
        prop_assert_eq!((client.server.stream_count(), client.server.memory_bytes()), (0, 0));
    }

    #[test]
    fn random_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
        let mut client = Client::new();
        client.feed(&bytes);
    }
}

/// Performs one action, selected by `step`: the client sends a frame, the service layer responds, or time
/// passes.
fn take_step(client: &mut Client, step: u8, stream: u32, number: u16, opened: &mut u32) {
    let body = grpc(&u32::from(number).to_be_bytes().repeat(1 + usize::from(number % 64)));
    let next = *opened + 2 - u32::from(*opened == 0);
    let bytes = match step {
        0..=3 => {
            let path = ["/t.T/Echo", "/t.T/Hold", "/t.T/Big", "/t.T/Chat"][step as usize];
            *opened = next;
            let timeout = format!("{}m", 1 + number % 500);
            let more: &[(&str, &str)] =
                if number.is_multiple_of(3) { &[("grpc-timeout", &timeout)] } else { &[] };
            client.headers(next, path, more, u8::from(number.is_multiple_of(7)))
        }
        4 => {
            *opened = next;
            client.call(next, "/t.T/Big", &[], &u32::from(number).to_be_bytes())
        }
        5 => data(stream, &body, 0),
        6 => data(stream, &body, flag::END_STREAM),
        7 => data(stream, &body[..body.len() / 2], u8::from(number.is_multiple_of(5))),
        8 => reset(stream),
        9 => window_update(stream, 1 + u32::from(number)),
        10 => window_update(0, 1 + u32::from(number)),
        11 => settings(&[(4, u32::from(number)), (1, u32::from(number % 300))]),
        12 => {
            if let Some(&call) = client.calls.get(number as usize % (client.calls.len() + 1)) {
                if client.big.iter().any(|(id, _)| *id == call) {
                    client.server.finish(call, &Status::new(Code::Unavailable, "gone"));
                } else {
                    client.server.reply_unary(call, |out| out.resize(out.len() + number as usize, 7));
                }
            }
            return client.flush();
        }
        _ => return client.wait(Duration::from_millis(u64::from(number % 200))),
    };
    client.feed(&bytes);
}

#[test]
fn next_timeout_is_never_in_the_past_after_handling() {
    let mut client = Client::new();
    let bytes = client.call(1, "/t.T/Hold", &[("grpc-timeout", "1S")], b"");
    client.feed(&bytes);
    let mut last: Option<Instant> = None;
    for _ in 0..10 {
        let Some(at) = client.server.next_timeout() else { break };
        assert!(last.is_none_or(|last| at > last), "stuck at {at:?}");
        last = Some(at);
        client.wait(at - client.now);
        if client.error.is_some() {
            break;
        }
    }
}

#[test]
fn a_new_initial_window_applies_to_open_streams() {
    let mut client = Client::new();
    client.feed(&settings(&[(4, 0)]));
    let call = client.call(1, "/t.T/Echo", &[], b"hi");
    client.feed(&call);
    client.transcript();
    client.feed(&settings(&[(4, 1)]));
    client.expect(&["< settings ack", "< data 1 \"\\x00\""]);
    client.feed(&settings(&[(4, 3)]));
    client.expect(&["< settings ack", "< data 1 \"\\x00\\x00\""]);
    client.feed(&settings(&[(4, 0)]));
    client.feed(&window_update(1, 3));
    client.expect(&["< settings ack"]);
    client.feed(&window_update(1, 5));
    client.expect(&["< data 1 \"\\x00\\x02hi\"", "< headers 1 grpc-status=0, grpc-message= end"]);
}
