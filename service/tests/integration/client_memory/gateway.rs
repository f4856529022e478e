//! The scenarios of the JSON gateway. Each request runs as a task, whose conversions count towards the peak.

use std::future::{pending, poll_fn};
use std::rc::Rc;

use net::grpc::LocalCall;
use service::ConnKind;
use service::http::gateway::{self, GatewayResponse};
use test_client::frame::{self, WINDOW_DEFAULT};
use test_client::grpc::Request;
use test_client::hpack;

use super::probe::{Probe, Scenario, check};
use super::routes::SNAPSHOT_SCRATCH_BYTES;
use super::store;
use crate::node::Member;

/// Handles a request up to the point where its response would be written to a socket that is full. A stream
/// stops at its second line, because the first line of a watch has no events.
async fn post(member: Member, path: &str, text: Rc<str>, token: Option<String>, status: Option<u16>) {
    let body = async |call: &LocalCall| {
        // This is what `read_body` does while it receives the text.
        call.charge(text.len());
        poll_fn(|context| call.poll_charged(context)).await?;
        Ok(text.as_bytes().to_vec())
    };
    let header = |name| token.as_deref().filter(|_| name == "authorization").map(str::as_bytes);
    let mut response = gateway::respond("POST", path, header, body, &member).await;
    let (GatewayResponse::Complete(head)
    | GatewayResponse::Withheld(head)
    | GatewayResponse::Large(head, _)
    | GatewayResponse::Streamed(head, _)) = &response;
    // Without credentials, a method fails with "user name is empty", or reports that in its stream.
    let statuses = status.map_or([200, 400], |status| [status; 2]);
    assert!(statuses.contains(&head.status), "{path}: {}", head.body.escape_ascii());
    let mut _unsent_line = None;
    if let GatewayResponse::Streamed(_, lines) = &mut response {
        for _ in 0..2 {
            _unsent_line = poll_fn(|context| lines.poll_line(context)).await;
        }
    }
    pending().await
}

/// Returns a scenario of two requests whose body is `text(scale)`, and whose responses have `status`.
fn requests(
    path: &'static str,
    what: &str,
    status: u16,
    text: impl Fn(usize) -> String + 'static,
) -> Scenario {
    Scenario::new(format!("JSON {path}: {what}"), move |probe, scale| {
        let text: Rc<str> = text(scale).into();
        for _ in 0..2 {
            let (token, status) = (probe.token.clone(), (!probe.lacks_credentials()).then_some(status));
            probe.spawn(|member| post(member, path, Rc::clone(&text), token, status));
        }
        probe.run();
    })
}

/// Returns a scenario of HTTP/2 requests that have long paths and whose bodies never end.
fn incomplete_http2_requests() -> Scenario {
    Scenario::new("JSON over HTTP/2: incomplete requests", |probe: &mut Probe, scale| {
        let path = format!("/v3/kv/range?{}", "q".repeat(12_000));
        let block =
            hpack::literals(&Request::http_get(&path).with(":method", "POST").without(":authority").headers);
        let request =
            |id| [frame::headers(id, &block, 0), frame::data(id, &[b' '; 4000], 0), frame::data(id, b" ", 0)];
        let input = (1..).step_by(2).take(4 * scale).flat_map(request).collect::<Vec<_>>().concat();
        probe.client = probe.on_node(|node| node.connect_as(ConnKind::GrpcAndHttp, WINDOW_DEFAULT));
        let client = probe.client;
        probe.on_node(|node| node.feed(client, &input));
    })
}

#[test]
fn memory_of_gateway_requests_is_charged() {
    // The descriptors of the messages are loaded once for the whole process, by the first request.
    let member = Member(Rc::new(store::empty(false).into()));
    let first_request = std::pin::pin!(post(member, "kv/range", "{}".into(), None, Some(400)));
    _ = first_request.poll(&mut std::task::Context::from_waker(std::task::Waker::noop()));

    // "aw==" and "bA==" are the base64 encodings of "k" and "l".
    let all_keys = r#"{"key":"aw==","range_end":"bA=="}"#;
    let history = r#"{"create_request":{"key":"aw==","range_end":"bA==","start_revision":1}}"#;
    let list = |element: &str, count: usize| vec![element; count].join(",");
    check([
        requests("kv/range", "many keys", 200, |_| all_keys.into()).on(store::keys),
        requests("kv/range", "large value", 200, |_| all_keys.into()).on(store::large_value),
        requests("kv/range", "long key", 200, |scale| format!(r#"{{"key":"{}"}}"#, "a".repeat(scale << 15))),
        requests("kv/range", "long escaped key", 200, |scale| {
            format!(r#"{{"key":"\/{}"}}"#, "a".repeat((scale << 14) - 1))
        }),
        requests("kv/range", "unknown fields", 200, move |scale| {
            format!(r#"{{"key":"aw==","unknown":[{}]}}"#, list(r#"{"a":0}"#, 128 * scale))
        }),
        requests("kv/txn", "many empty objects", 400, move |scale| {
            format!(r#"{{"success":[{}]}}"#, list("{}", 256 * scale))
        }),
        requests("kv/txn", "many nested objects", 400, move |scale| {
            format!(r#"{{"success":[{}]}}"#, list(r#"{"request_range":{"limit":1}}"#, 129 * scale))
        }),
        requests("watch", "long list of numbers", 200, move |scale| {
            format!(r#"{{"create_request":{{"filters":[{}]}}}}"#, list("0", 1025 * scale))
        }),
        requests("watch", "many requests", 200, |scale| r#"{"create_request":{}}"#.repeat(32 * scale)),
        requests("watch", "many events", 200, |_| history.into()).on(store::keys),
        requests("maintenance/snapshot", "large value", 200, |_| String::new())
            .on(store::large_value)
            .with_scratch(SNAPSHOT_SCRATCH_BYTES),
        incomplete_http2_requests(),
    ]);
}
