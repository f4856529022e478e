//! Checks that each kind of traffic is attributed to its client, user and key prefix.

use std::time::Duration;

use net::grpc::Metadata;
use net::pb::etcdserverpb as pb;
use net::usage::{Rates, UsageReport};
use prost::Message;

use super::auth::{create, node_with_auth, token};
use super::node::{Node, ON_FRONTEND};
use super::{PUT, RANGE, WINDOW, get, put, range};
use service::LocalCaller;
use service::rpc::request_key;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

fn on_both_threads(test: impl Fn()) {
    for on_frontend in [false, true] {
        ON_FRONTEND.set(on_frontend);
        test();
    }
}

fn start_counting(node: &mut Node) {
    node.dispatchers()
        .for_each(|dispatcher| dispatcher.connections().call_stats().usage.enable(request_key::find, 2));
}

/// Returns the traffic of all threads since the previous call, with rates that are equal to the counts.
fn take_report(node: &mut Node) -> UsageReport {
    node.run_until_idle();
    let meters = node.dispatchers().map(|dispatcher| &dispatcher.connections().call_stats().usage);
    UsageReport::sum(&meters.map(|meter| meter.take_report(Duration::from_secs(1))).collect::<Vec<_>>())
}

fn prefix_rates(report: &UsageReport, prefix: &str) -> Rates {
    report.prefixes.iter().find(|row| row.prefix == prefix).unwrap_or_else(|| panic!("{report:?}")).rates
}

#[test]
fn large_requests_and_streamed_responses_are_counted_once() {
    on_both_threads(|| {
        let mut node = Node::new();
        start_counting(&mut node);
        let client =
            node.connect_from(service::ConnKind::Grpc, WINDOW, "[::ffff:192.0.2.1]:5000".parse().ok());
        // The request spans several frames, and the response exceeds the flow-control window.
        let write = put("/a/b/c/d", &"x".repeat(40_000));
        node.send_with(client, PUT, &[("user-agent", "tester/1")], &write);
        let report = take_report(&mut node);
        let rates = prefix_rates(&report, "/a/b/");
        assert_eq!(
            (rates.requests_per_second, rates.received_bytes_per_second),
            (1.0, write.encoded_len() as f64)
        );
        let [usage] = &report.clients[..] else { panic!("{report:?}") };
        assert_eq!((usage.address, usage.ports[0].port), ("192.0.2.1".parse().ok(), 5000));
        assert_eq!((usage.user_agent.as_deref(), usage.rates), (Some("tester/1"), rates));

        node.call::<pb::PutResponse>(client, PUT, &put("/a/b/e", &"x".repeat(40_000))).unwrap();
        take_report(&mut node);
        let list: pb::RangeResponse = node.call(client, RANGE, &range("/a/", "/a0")).unwrap();
        let report = take_report(&mut node);
        assert_eq!(prefix_rates(&report, "/a/").sent_bytes_per_second, list.encoded_len() as f64);
        assert_eq!(report.total.requests_per_second, 1.0);
    });
}

#[test]
fn watch_events_are_attributed_to_the_key_of_their_watcher() {
    on_both_threads(|| {
        let mut node = Node::new();
        start_counting(&mut node);
        let (watcher, writer) = (node.connect(WINDOW), node.connect(WINDOW));
        let stream = node.open_stream(watcher, WATCH, &[]);
        // Each new watcher is created between two events of the first one.
        for key in ["first/key", "second/key", "third/key"] {
            node.send_message(watcher, stream, &create(key));
            take_report(&mut node);
            node.send(writer, PUT, &put("first/key", &"x".repeat(5000)));
            node.send(writer, PUT, &put("second/key", "x"));
            let report = take_report(&mut node);
            assert!(prefix_rates(&report, "first/").sent_bytes_per_second > 5000.0, "{report:?}");
            assert!(prefix_rates(&report, "second/").sent_bytes_per_second < 200.0, "{report:?}");
        }
    });
}

#[test]
fn calls_on_one_connection_are_attributed_to_their_own_users() {
    on_both_threads(|| {
        let (mut node, client) = node_with_auth();
        let [root, ann] = ["root", "ann"].map(|name| token(&mut node, client, name));
        let conn = node.conn(client);
        node.dispatcher.connections_mut().set_client_cert(conn, &super::certificate("proxy"));
        start_counting(&mut node);
        node.dispatcher.connections().call_stats().enable_recording(Duration::ZERO);
        node.send_with(client, PUT, &[("token", &ann)], &put("a", "1"));
        node.send_with(client, PUT, &[("token", &root)], &put("a", "2"));
        node.send_with(client, RANGE, &[("token", &ann)], &get("forbidden"));
        node.send_with(client, RANGE, &[("token", "invalid")], &get("a"));
        let stream = node.open_stream(client, WATCH, &[("token", &ann)]);
        node.send_message(client, stream, &create("a"));
        let report = take_report(&mut node);
        let users: Vec<_> = report
            .clients
            .iter()
            .map(|row| (row.user.as_deref().unwrap(), row.rates.requests_per_second))
            .collect();
        assert_eq!(users, [("ann", 3.0), ("root", 1.0), ("proxy", 1.0)]);
        let mut completed = Vec::new();
        node.dispatcher.connections().call_stats().drain_completed(|call, origin| {
            completed.push((origin.unwrap().user_name().unwrap().to_string(), call.response_bytes > 0));
        });
        completed.sort();
        let expected = [("ann", false), ("ann", true), ("proxy", false), ("root", true)];
        assert_eq!(completed, expected.map(|(user, has_response)| (user.to_owned(), has_response)));
    });
}

#[test]
fn gateway_calls_are_counted_and_the_calls_of_the_member_are_not() {
    on_both_threads(|| {
        let mut node = Node::new();
        start_counting(&mut node);
        let metadata = Metadata::from_headers(|name| (name == "user-agent").then_some(b"curl/8")).unwrap();
        let remote = "192.0.2.1:5000".parse().ok();
        let calls = [
            node.dispatcher
                .connections_mut()
                .call_local(node.now, PUT, LocalCaller::Client(metadata, remote))
                .unwrap(),
            node.dispatcher.connections_mut().call_local(node.now, PUT, LocalCaller::Member).unwrap(),
        ];
        calls.iter().for_each(|call| call.send(put("json/key", "1").encode_to_vec()));
        let report = take_report(&mut node);
        let [usage] = &report.clients[..] else { panic!("{report:?}") };
        assert_eq!((usage.address, usage.user_agent.as_deref()), ("192.0.2.1".parse().ok(), Some("curl/8")));
        assert_eq!(prefix_rates(&report, "json/").requests_per_second, 1.0);
    });
}
