//! The scenarios of the HTTP endpoints other than the JSON gateway.

use std::future::pending;

use service::http::gateway::GatewayResponse;
use service::http::serve::respond_http2;

use super::probe::{Scenario, check};
use crate::http_backend::{client_port, http2_request};

/// Returns a scenario of many requests for `path` whose responses are not read.
fn unread(path: &'static str) -> Scenario {
    Scenario::new(format!("HTTP {path}: unread responses"), move |probe, scale| {
        for n in 1..=16 * scale {
            let token = probe.token.clone();
            probe.spawn(|member| async move {
                let request = http2_request(path, token.as_deref());
                // A small response is charged to the connection as soon as it is returned.
                let response = respond_http2(&request, Vec::new(), &client_port(), &member).await;
                if let GatewayResponse::Large(head, _) = &response {
                    assert_eq!(head.status, 200, "{path}");
                    pending().await
                }
            });
            // A task is charged from the next iteration on, and one iteration receives only so many requests.
            if n % 16 == 0 {
                probe.run();
            }
        }
    })
}

#[test]
fn memory_of_other_http_requests_is_charged() {
    check(["/metrics", "/status", "/status/data", "/status/config", "/health"].map(unread));
}
