//! etcd's histograms of request, range and apply durations, and its count of failed streams.
//!
//! No clock is read for a single request. The durations of calls come from the times of event-loop iterations,
//! and applying is timed once per batch.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use engine::replica::AppliedCommand;
use engine::request_type::RequestType;
use net::grpc::Code;
use net::grpc::stats::{CallProgress, CompletedCall};
use prometheus::Histogram;
use prometheus::local::LocalHistogram;
use service::route::KvMethod;
use service::route::{Method, ROUTES};

use super::registry::Metrics;

/// One thread's histograms of one metric, by request type and success. Each is created on first use.
#[derive(Default)]
struct Histograms(RefCell<Vec<Option<LocalHistogram>>>);

impl Histograms {
    /// Records `seconds`. If the series is new, `create` gets the label values of the type and of the success.
    fn observe(
        &self,
        (request_type, is_success): (RequestType, bool),
        seconds: f64,
        create: impl FnOnce(&str, &str) -> Histogram,
    ) {
        let (mut histograms, at) = (self.0.borrow_mut(), 2 * request_type as usize + usize::from(is_success));
        if at >= histograms.len() {
            histograms.resize_with(at + 1, || None);
        }
        histograms[at]
            .get_or_insert_with(|| create(&format!("{request_type:?}"), &is_success.to_string()).local())
            .observe(seconds);
    }

    fn flush(&self) {
        self.0.borrow().iter().flatten().for_each(LocalHistogram::flush);
    }
}

/// One thread's durations of requests.
pub(super) struct RequestMetrics {
    shared: Arc<Metrics>,
    requests: Histograms,
    ranges: Histograms,
    applies: Histograms,
}

impl RequestMetrics {
    pub(super) fn new(shared: Arc<Metrics>) -> RequestMetrics {
        let new = Histograms::default;
        RequestMetrics { shared, requests: new(), ranges: new(), applies: new() }
    }

    /// Records a call that has completed at `now`, after `took`.
    pub(super) fn on_call_completed(&self, now: Instant, call: &CompletedCall, took: Duration) {
        let (shared, method) = (&self.shared, ROUTES[usize::from(call.method.0)].method);
        if matches!(call.code, Code::Internal | Code::ResourceExhausted) {
            match method {
                Method::Watch => shared.stream_failures.with_label_values(&["watch", "receive"]).inc(),
                Method::LeaseKeepAlive => {
                    shared.stream_failures.with_label_values(&["lease-keepalive", "receive"]).inc();
                }
                _ => {}
            }
        }
        let Some(outcome) = classify(method, call.timings.progress, call.code) else { return };
        self.requests.observe(outcome, took.as_secs_f64(), |name, success| {
            shared.request_duration.with_label_values(&[success, name])
        });
        // Any other code means that the call ended while it was waiting, or that it was not allowed to read.
        if outcome.0 == RequestType::Range && matches!(call.code, Code::Ok | Code::OutOfRange) {
            let read_for =
                call.timings.started.map_or(took, |started| now.saturating_duration_since(started));
            self.ranges.observe(outcome, read_for.as_secs_f64(), |_, success| {
                shared.range_duration.with_label_values(&[success])
            });
        }
    }

    /// Records the `commands` that were completed by the batch that ran from `batch_start` to `batch_end`.
    ///
    /// They share the time of the batch equally. A command that began in an earlier iteration also gets all
    /// the time since then.
    pub(super) fn on_applied(
        &self,
        batch_start: Instant,
        batch_end: Instant,
        commands: impl ExactSizeIterator<Item = AppliedCommand>,
    ) {
        let share = batch_end.saturating_duration_since(batch_start).as_secs_f64() / commands.len() as f64;
        for AppliedCommand { request_type, is_success, started_at } in commands {
            let earlier =
                if started_at < batch_start { (batch_start - started_at).as_secs_f64() } else { 0.0 };
            self.applies.observe((request_type, is_success), earlier + share, |name, success| {
                self.shared.apply_duration.with_label_values(&[name, success, "v3"])
            });
        }
    }

    /// Adds the recorded durations to the registry.
    pub(super) fn flush(&self) {
        [&self.requests, &self.ranges, &self.applies].into_iter().for_each(Histograms::flush);
    }
}

/// Returns the type and the success with which etcd counts a call, or `None` if it does not count the call.
fn classify(method: Method, progress: CallProgress, code: Code) -> Option<(RequestType, bool)> {
    let request_type = request_type(method)?;
    if progress == CallProgress::Proposed {
        // Every other error is the result of applying the request, which counts as a success.
        let is_lost = matches!(
            code,
            Code::Canceled | Code::DeadlineExceeded | Code::Unavailable | Code::ResourceExhausted
        );
        return Some((request_type, !is_lost));
    }
    let has_read = progress == CallProgress::Waited
        || matches!(code, Code::Ok | Code::OutOfRange | Code::PermissionDenied);
    match (request_type, code) {
        // The request was rejected on arrival.
        (_, Code::InvalidArgument | Code::ResourceExhausted | Code::Unauthenticated | Code::Internal) => None,
        // Nothing tells whether a transaction that ended before it was handled would have written.
        (RequestType::Txn, _) => has_read.then_some((RequestType::ReadonlyTxn, code == Code::Ok)),
        _ => Some((request_type, code == Code::Ok)),
    }
}

/// Returns the type of the requests of `method`, if they read the store or go through the Raft log.
fn request_type(method: Method) -> Option<RequestType> {
    Some(match method {
        Method::Kv(KvMethod::Range) => RequestType::Range,
        Method::Kv(KvMethod::Put) => RequestType::Put,
        Method::Kv(KvMethod::DeleteRange) => RequestType::DeleteRange,
        Method::Kv(KvMethod::Txn) => RequestType::Txn,
        Method::Kv(KvMethod::Compact) => RequestType::Compaction,
        Method::Alarm => RequestType::Alarm,
        Method::LeaseGrant => RequestType::LeaseGrant,
        Method::LeaseRevoke => RequestType::LeaseRevoke,
        Method::AuthEnable => RequestType::AuthEnable,
        Method::AuthDisable => RequestType::AuthDisable,
        Method::AuthStatus => RequestType::AuthStatus,
        Method::Authenticate => RequestType::Authenticate,
        Method::AuthUserAdd => RequestType::AuthUserAdd,
        Method::AuthUserGet => RequestType::AuthUserGet,
        Method::AuthUserList => RequestType::AuthUserList,
        Method::AuthUserDelete => RequestType::AuthUserDelete,
        Method::AuthUserChangePassword => RequestType::AuthUserChangePassword,
        Method::AuthUserGrantRole => RequestType::AuthUserGrantRole,
        Method::AuthUserRevokeRole => RequestType::AuthUserRevokeRole,
        Method::AuthRoleAdd => RequestType::AuthRoleAdd,
        Method::AuthRoleGet => RequestType::AuthRoleGet,
        Method::AuthRoleList => RequestType::AuthRoleList,
        Method::AuthRoleDelete => RequestType::AuthRoleDelete,
        Method::AuthRoleGrantPermission => RequestType::AuthRoleGrantPermission,
        Method::AuthRoleRevokePermission => RequestType::AuthRoleRevokePermission,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use net::grpc::MethodId;
    use net::grpc::stats::CallTimings;

    use super::super::tests::assert_has_lines;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn render(metrics: &RequestMetrics) -> String {
        metrics.flush();
        metrics.shared.render()
    }

    fn call(name: &str, received_at: Instant, started: Option<Instant>, code: Code) -> CompletedCall {
        let method = MethodId(ROUTES.iter().position(|route| route.path.ends_with(name)).unwrap() as u16);
        let timings = CallTimings { started, ..CallTimings::default() };
        CompletedCall { method, received_at, timings, request_bytes: 0, response_bytes: 0, code }
    }

    #[test]
    fn calls_have_etcds_type_and_success() {
        use CallProgress::{Proposed, Received, Waited};
        for (method, progress, code, expected) in [
            (KvMethod::Put, Proposed, Code::Ok, Some((RequestType::Put, true))),
            (KvMethod::Put, Proposed, Code::NotFound, Some((RequestType::Put, true))),
            (KvMethod::Put, Proposed, Code::Unavailable, Some((RequestType::Put, false))),
            (KvMethod::Put, Received, Code::InvalidArgument, None),
            (KvMethod::Range, Waited, Code::OutOfRange, Some((RequestType::Range, false))),
            (KvMethod::RangeStream, Waited, Code::Ok, None),
            (KvMethod::Txn, Proposed, Code::Ok, Some((RequestType::Txn, true))),
            (KvMethod::Txn, Waited, Code::Ok, Some((RequestType::ReadonlyTxn, true))),
            (KvMethod::Txn, Waited, Code::Unavailable, Some((RequestType::ReadonlyTxn, false))),
            (KvMethod::Txn, Received, Code::Unavailable, None),
        ] {
            assert_eq!(classify(Method::Kv(method), progress, code), expected, "{method:?}, {code:?}");
        }
    }

    #[test]
    fn range_duration_excludes_the_wait_for_the_read_index() {
        let (metrics, start) = (RequestMetrics::new(Arc::default()), Instant::now());
        for (started, code) in [(Some(start + 3 * SECOND), Code::Ok), (None, Code::Unavailable)] {
            metrics.on_call_completed(start + 4 * SECOND, &call("/Range", start, started, code), 4 * SECOND);
        }
        let text = render(&metrics);
        assert_has_lines(
            &text,
            &[
                r#"etcd_server_range_duration_seconds_sum{success="true"} 1"#,
                r#"etcd_server_request_duration_seconds_sum{success="true",type="Range"} 4"#,
                r#"etcd_server_request_duration_seconds_sum{success="false",type="Range"} 4"#,
            ],
        );
        assert!(!text.contains(r#"etcd_server_range_duration_seconds_sum{success="false"}"#));
    }

    #[test]
    fn commands_share_their_batch_and_keep_the_time_of_earlier_iterations() {
        let (metrics, start) = (RequestMetrics::new(Arc::default()), Instant::now());
        let batch_start = start + 10 * SECOND;
        let commands = [
            (RequestType::DeleteRange, true, start),
            (RequestType::Put, true, batch_start),
            (RequestType::Put, true, batch_start),
            (RequestType::Put, false, batch_start),
        ]
        .map(|(request_type, is_success, started_at)| AppliedCommand {
            request_type,
            is_success,
            started_at,
        });
        metrics.on_applied(batch_start, batch_start + 4 * SECOND, commands.into_iter());
        assert_has_lines(
            &render(&metrics),
            &[
                r#"etcd_server_apply_duration_seconds_sum{op="DeleteRange",success="true",version="v3"} 11"#,
                r#"etcd_server_apply_duration_seconds_sum{op="Put",success="true",version="v3"} 2"#,
                r#"etcd_server_apply_duration_seconds_count{op="Put",success="false",version="v3"} 1"#,
            ],
        );
    }

    #[test]
    fn stream_that_the_client_cancels_is_not_a_failure() {
        let (metrics, now) = (RequestMetrics::new(Arc::default()), Instant::now());
        for code in [Code::Ok, Code::Canceled, Code::ResourceExhausted] {
            metrics.on_call_completed(now, &call(".Watch/Watch", now, None, code), SECOND);
        }
        let line = r#"etcd_network_server_stream_failures_total{API="watch",Type="receive"} 1"#;
        assert_has_lines(&render(&metrics), &[line]);
    }
}
