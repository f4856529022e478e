//! Logs slow requests, with a breakdown of where the time went.
//!
//! There are two messages, both with etcd's text and keys: `apply request took too long` for KV requests that
//! exceed `--warning-apply-duration`, and `request stats` for any unary request that exceeds
//! `--warning-unary-request-duration`. A request is logged at most once. Because a stalled disk delays all
//! requests together, at most [`MESSAGES_PER_SECOND_MAX`] are logged per second.
//!
//! Each message names the client's address and user, the prefix of the request's first key, and the size of the
//! response. Unlike in etcd, it never contains a whole key.
//!
//! Each message also gives the time spent in every stage that the request reached:
//!
//! | stage | ends when |
//! |---|---|
//! | `queued` | a write is handed to the WAL, or a read has its read index and any uncached data |
//! | `logged` | the write is durable, which includes waiting for earlier WAL blocks |
//! | `applied` (writes), `read` (reads) | the response has been built |
//! | `sent` | the last byte of the response has been written to the socket |
//!
//! The stage `sent` of a large response depends on the client, so it does not count towards the thresholds.
//!
//! The end of a stage is the time of the event-loop iteration that noticed it. To help identify the cause,
//! the message also gives the longest WAL write and the longest iteration that ended while the request was in
//! progress.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use net::grpc::Code;
use net::grpc::stats::CompletedCall;
use net::usage::CallOrigin;
use service::route::KvMethod;
use service::route::{Method, ROUTES, RpcKind};

use super::logging::{Logger, Value};

/// Maximum number of slow requests that one thread logs per second.
const MESSAGES_PER_SECOND_MAX: u32 = 10;
/// WAL writes and iterations that are shorter than this cannot explain a slow request and are not recorded.
const SLOW_OPERATION_MIN: Duration = Duration::from_millis(10);
/// Number of slow WAL writes, and of slow iterations, that are remembered.
const SLOW_OPERATIONS_KEPT: usize = 128;

/// The durations above which a request is logged.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SlowThresholds {
    /// The threshold for KV requests (`--warning-apply-duration`).
    pub apply: Duration,
    /// The threshold for all unary requests (`--warning-unary-request-duration`).
    pub unary: Duration,
}

/// The slow request log of one thread.
#[derive(Debug, Default)]
pub(crate) struct SlowRequestLog {
    thresholds: SlowThresholds,
    key_prefix_depth: usize,
    wal_writes: SlowOperations,
    iterations: SlowOperations,
    /// The start of the current one-second window of the rate limit.
    window_start: Cell<Option<Instant>>,
    logged_in_window: Cell<u32>,
    suppressed: Cell<u64>,
}

impl SlowRequestLog {
    /// Creates a log that reports requests above `thresholds`, with at most `key_prefix_depth` parts of their keys.
    pub(crate) fn new(thresholds: SlowThresholds, key_prefix_depth: usize) -> SlowRequestLog {
        SlowRequestLog { thresholds, key_prefix_depth, ..SlowRequestLog::default() }
    }

    /// Records the duration of a WAL write or sync.
    pub(crate) fn on_wal_write(&self, ended: Instant, took: Duration) {
        self.wal_writes.record(ended, took);
    }

    /// Records the duration of an event-loop iteration.
    pub(crate) fn on_iteration(&self, ended: Instant, took: Duration) {
        self.iterations.record(ended, took);
    }

    /// Logs a completed call if it was slow. Returns `true` if it counts as a slow apply, even if the rate
    /// limit suppressed the message.
    pub(crate) fn log(
        &self,
        log: &Logger,
        now: Instant,
        call: &CompletedCall,
        origin: Option<&CallOrigin>,
    ) -> bool {
        let took = call.handled_at(now).saturating_duration_since(call.received_at);
        if took <= self.thresholds.apply && took <= self.thresholds.unary {
            return false;
        }
        let route = &ROUTES[usize::from(call.method.0)];
        if route.kind != RpcKind::Unary {
            return false;
        }
        let is_apply = matches!(route.method, Method::Kv(_)) && took > self.thresholds.apply;
        let is_unary = took > self.thresholds.unary;
        if !(is_apply || is_unary) || !self.may_log(now) {
            return is_apply;
        }
        let is_range = matches!(route.method, Method::Kv(KvMethod::Range));
        let stages = stages(call, is_range, now);
        let wal_write = self.wal_writes.longest_since(call.received_at);
        let iteration = self.iterations.longest_since(call.received_at);
        let suppressed = self.suppressed.take();
        let code = format!("{:?}", call.code);
        let (apply_max, request_bytes) = (self.thresholds.apply, call.request_bytes as u64);
        let prefix = if is_range { "read-only range " } else { "" };
        let request = format!("{} size:{}", route.path, call.request_bytes);
        let remote = origin.and_then(|origin| origin.client.address).map(|address| address.to_string());
        let user = origin.and_then(CallOrigin::user_name).map(|name| name.to_string());
        let key_prefix =
            origin.and_then(|origin| origin.key.prefix(self.key_prefix_depth)).map(|prefix| prefix.to_text());
        let (text, mut fields): (_, Vec<(&str, &dyn Value)>) = if is_apply {
            (
                "apply request took too long",
                vec![
                    ("took", &took),
                    ("expected-duration", &apply_max),
                    ("prefix", &prefix),
                    ("request", &request),
                    ("response", &code),
                ],
            )
        } else {
            (
                "request stats",
                vec![
                    ("time spent", &took),
                    ("response type", &route.path),
                    ("request size", &request_bytes),
                    ("response", &code),
                ],
            )
        };
        // `remote` and `response size` are etcd's keys in `request stats`.
        for (name, value) in [("remote", &remote), ("user", &user), ("key-prefix", &key_prefix)] {
            fields.extend(value.as_ref().map(|value| (name, value as &dyn Value)));
        }
        fields.push(("response size", &call.response_bytes));
        fields.extend(stages.iter().map(|(name, time)| (*name, time as &dyn Value)));
        fields.extend([
            ("longest-wal-write", &wal_write as &dyn Value),
            ("longest-loop-iteration", &iteration),
            ("suppressed", &suppressed),
        ]);
        log.warn(text, &fields);
        is_apply
    }

    /// Counts a message against the limit for the current second, and returns whether it may be logged.
    fn may_log(&self, now: Instant) -> bool {
        if self.window_start.get().is_none_or(|start| now >= start + Duration::from_secs(1)) {
            self.window_start.set(Some(now));
            self.logged_in_window.set(0);
        }
        let admitted = self.logged_in_window.get() < MESSAGES_PER_SECOND_MAX;
        if admitted {
            self.logged_in_window.set(self.logged_in_window.get() + 1);
        } else {
            self.suppressed.set(self.suppressed.get() + 1);
        }
        admitted
    }
}

/// Returns the time that a completed call spent in each stage. The last stage listed is the one in which the
/// call ended.
fn stages(call: &CompletedCall, is_range: bool, now: Instant) -> Vec<(&'static str, Duration)> {
    let marks = call.timings;
    let is_write = marks.durable_us.is_some() || (!is_range && call.code != Code::Ok);
    // A read that did not have to wait has no start mark and spent no time queued.
    let started = marks.started.or((!is_write).then_some(call.received_at));
    let mut ends = vec![("queued", started)];
    if is_write {
        ends.extend([("logged", marks.at(marks.durable_us)), ("applied", marks.responded)]);
    } else {
        ends.push(("read", marks.responded));
    }
    ends.push(("sent", Some(now)));
    let mut from = call.received_at;
    let mut stages = Vec::new();
    for (name, end) in ends {
        let until = end.unwrap_or(now);
        stages.push((name, until.saturating_duration_since(from)));
        from = until;
        if end.is_none() {
            break;
        }
    }
    stages
}

/// The end time and duration of recent slow operations, oldest first.
#[derive(Debug, Default)]
struct SlowOperations(RefCell<VecDeque<(Instant, Duration)>>);

impl SlowOperations {
    fn record(&self, ended: Instant, took: Duration) {
        if took < SLOW_OPERATION_MIN {
            return;
        }
        let mut operations = self.0.borrow_mut();
        if operations.len() == SLOW_OPERATIONS_KEPT {
            operations.pop_front();
        }
        operations.push_back((ended, took));
    }

    /// Returns the longest duration among the operations that ended at or after `start`, or zero if there are
    /// none.
    fn longest_since(&self, start: Instant) -> Duration {
        let operations = self.0.borrow();
        operations
            .iter()
            .rev()
            .take_while(|(ended, _)| *ended >= start)
            .map(|(_, took)| *took)
            .max()
            .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::grpc::MethodId;
    use net::grpc::stats::CallTimings;

    #[test]
    fn longest_operation_during_a_request_is_reported() {
        let (start, second) = (Instant::now(), Duration::from_secs(1));
        let operations = SlowOperations::default();
        for (ended, took) in [(1, 500), (2, 30), (3, 40), (4, 5)] {
            operations.record(start + second * ended, Duration::from_millis(took));
        }
        for (begun, expected) in [(0, 500), (2, 40), (3, 40), (4, 0)] {
            let longest = operations.longest_since(start + second * begun);
            assert_eq!(longest, Duration::from_millis(expected), "since {begun}");
        }
        for _ in 0..2 * SLOW_OPERATIONS_KEPT {
            operations.record(start, second);
        }
        assert_eq!(operations.0.borrow().len(), SLOW_OPERATIONS_KEPT);
    }

    #[test]
    fn stage_durations_add_up_to_the_total() {
        let begun = Instant::now();
        let at = |ms: Option<u64>| ms.map(|ms| begun + Duration::from_millis(ms));
        let check = |marks: [Option<u64>; 3], is_range, code, expected: &[(&str, u64)]| {
            let [started, durable, responded] = marks.map(at);
            let durable_us = durable
                .zip(started)
                .and_then(|(end, start)| ((end - start).as_micros() as u32).try_into().ok());
            let stages = CallTimings { started, durable_us, responded, ..CallTimings::default() };
            let ended = CompletedCall {
                method: MethodId(0),
                received_at: begun,
                timings: stages,
                request_bytes: 0,
                response_bytes: 0,
                code,
            };
            let found = super::stages(&ended, is_range, begun + Duration::from_millis(100));
            let expected: Vec<_> =
                expected.iter().map(|(name, ms)| (*name, Duration::from_millis(*ms))).collect();
            assert_eq!(found, expected, "{marks:?}");
        };
        let write = |marks, code, expected: &[_]| check(marks, false, code, expected);
        let all_stages = [("queued", 1), ("logged", 29), ("applied", 20), ("sent", 50)];
        write([Some(1), Some(30), Some(50)], Code::Ok, &all_stages);
        write([Some(1), None, Some(99)], Code::Unavailable, &[("queued", 1), ("logged", 99)]);
        write([None, None, Some(99)], Code::Unavailable, &[("queued", 100)]);
        let read = |marks, code, expected: &[_]| check(marks, true, code, expected);
        read([None, None, Some(70)], Code::Ok, &[("queued", 0), ("read", 70), ("sent", 30)]);
        read([Some(20), None, Some(70)], Code::Ok, &[("queued", 20), ("read", 50), ("sent", 30)]);
        read([Some(20), None, None], Code::DeadlineExceeded, &[("queued", 20), ("read", 80)]);
    }

    #[test]
    fn messages_are_limited_per_second() {
        let start = Instant::now();
        let slow_requests = SlowRequestLog::default();
        let admitted = |now| (0..25).filter(|_| slow_requests.may_log(now)).count() as u32;
        assert_eq!(admitted(start), MESSAGES_PER_SECOND_MAX);
        assert_eq!(slow_requests.suppressed.get(), u64::from(25 - MESSAGES_PER_SECOND_MAX));
        assert_eq!(admitted(start + Duration::from_millis(999)), 0);
        assert_eq!(admitted(start + Duration::from_secs(1)), MESSAGES_PER_SECOND_MAX);
    }
}
