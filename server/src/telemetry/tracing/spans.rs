//! Turns the record of a completed call into OTLP spans: one for the call, and a child for each stage.
//!
//! `docs/guides/monitoring.md` defines the stages. Like the slow request log, a span has only the prefix of a key.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use net::grpc::Code;
use net::grpc::stats::{CODE_COUNT, CallProgress, CompletedCall};
use net::usage::KeyHead;
use opentelemetry::KeyValue;
use opentelemetry::trace::{SpanId, TraceId};
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{Span, Status};
use opentelemetry_proto::transform::common::tonic::Attributes;
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator};
use service::route::{self, KvMethod, Method, ROUTES};

use crate::version::EtcdVersion;

/// The names that the gRPC specification gives to the status codes.
#[rustfmt::skip]
const CODE_NAMES: [&str; CODE_COUNT] = [
    "OK", "CANCELLED", "UNKNOWN", "INVALID_ARGUMENT", "DEADLINE_EXCEEDED", "NOT_FOUND", "ALREADY_EXISTS",
    "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNIMPLEMENTED",
    "INTERNAL", "UNAVAILABLE", "DATA_LOSS", "UNAUTHENTICATED",
];

/// The codes that OpenTelemetry's conventions count as a failure of the server.
const SERVER_ERRORS: [Code; 6] = [
    Code::Unknown,
    Code::DeadlineExceeded,
    Code::Unimplemented,
    Code::Internal,
    Code::Unavailable,
    Code::DataLoss,
];

/// The name, start and end of a stage. The end is `None` if the call ended first.
type Stage = (&'static str, Instant, Option<Instant>);

/// A completed call that belongs to a sampled trace.
#[derive(Debug)]
pub(super) struct SampledCall {
    pub trace_id: TraceId,
    /// The client's span, or `None` if the call starts the trace.
    pub parent_id: Option<SpanId>,
    pub call: CompletedCall,
    pub ended_at: Instant,
    /// The reading of the system clock at `ended_at`.
    pub ended_at_unix: Duration,
    pub client: Option<SocketAddr>,
    pub key_prefix: Option<KeyHead>,
}

impl SampledCall {
    pub(super) fn span_count(&self) -> u64 {
        1 + self.stages().len() as u64
    }

    /// Returns the spans of the stages, followed by that of the call.
    pub(super) fn spans(&self, etcd_version: EtcdVersion) -> Vec<Span> {
        let CompletedCall { method, received_at, code, .. } = self.call;
        let name = ROUTES[usize::from(method.0)].path.trim_start_matches('/');
        let failure = || Status { code: StatusCode::Error.into(), message: CODE_NAMES[code as usize].into() };
        let call = Span {
            parent_span_id: self.parent_id.map(|id| id.to_bytes().to_vec()).unwrap_or_default(),
            kind: SpanKind::Server.into(),
            attributes: Attributes::from(self.attributes(name, etcd_version)).0,
            status: SERVER_ERRORS.contains(&code).then(failure),
            ..self.span(name, received_at, self.ended_at)
        };
        let child = |(name, start, end): Stage| Span {
            parent_span_id: call.span_id.clone(),
            kind: SpanKind::Internal.into(),
            attributes: Attributes::from(end.is_none().then(|| KeyValue::new("kontiki.unfinished", true))).0,
            ..self.span(name, start, end.unwrap_or(self.ended_at))
        };
        let mut spans: Vec<Span> = self.stages().into_iter().map(child).collect();
        spans.push(call);
        spans
    }

    fn span(&self, name: &str, start: Instant, end: Instant) -> Span {
        // The iteration in which the replica thread takes a forwarded call may have begun before the call arrived.
        let unix_nanos = |time: Instant| {
            let age = self.ended_at.saturating_duration_since(time.max(self.call.received_at));
            self.ended_at_unix.saturating_sub(age).as_nanos() as u64
        };
        Span {
            trace_id: self.trace_id.to_bytes().to_vec(),
            span_id: RandomIdGenerator::default().new_span_id().to_bytes().to_vec(),
            name: name.to_owned(),
            start_time_unix_nano: unix_nanos(start),
            end_time_unix_nano: unix_nanos(end),
            ..Span::default()
        }
    }

    /// Returns the stages that the call is known to have reached.
    fn stages(&self) -> Vec<Stage> {
        let CompletedCall { method, received_at, timings, code, .. } = self.call;
        let mut stages = Vec::new();
        if let Some((proposed, completed)) = timings.started.zip(timings.at(timings.completed_us)) {
            let committed = timings.at(timings.committed_us);
            stages.push(("queue", received_at, Some(proposed)));
            stages.push(("replication", proposed, committed));
            stages.extend(
                timings.at(timings.appended_us).map(|start| ("wal", start, timings.at(timings.durable_us))),
            );
            // These codes mean that the write has timed out or that the member has stopped.
            let is_applied = !matches!(code, Code::Unavailable | Code::DeadlineExceeded);
            stages.extend(committed.map(|start| ("apply", start, is_applied.then_some(completed))));
        } else if timings.progress != CallProgress::Proposed
            && let Method::Kv(KvMethod::Range | KvMethod::RangeStream | KvMethod::Txn) =
                route::method_of(method)
        {
            stages.extend(timings.started.map(|end| ("read_wait", received_at, Some(end))));
            if code == Code::Ok {
                stages.push(("read", timings.started.unwrap_or(received_at), Some(self.ended_at)));
            }
        }
        stages
    }

    /// Returns the attributes of the call's span. The two releases of etcd follow different versions of
    /// OpenTelemetry's conventions for RPCs.
    fn attributes(&self, name: &'static str, etcd_version: EtcdVersion) -> Vec<KeyValue> {
        let CompletedCall { code, request_bytes, response_bytes, .. } = self.call;
        let (service, method) = name.split_once('/').unwrap_or_default();
        let mut attributes = match etcd_version {
            EtcdVersion::V3_6 => vec![
                KeyValue::new("rpc.system", "grpc"),
                KeyValue::new("rpc.service", service),
                KeyValue::new("rpc.method", method),
                KeyValue::new("rpc.grpc.status_code", code as i64),
            ],
            EtcdVersion::V3_7 => vec![
                KeyValue::new("rpc.system.name", "grpc"),
                KeyValue::new("rpc.method", name),
                KeyValue::new("rpc.response.status_code", CODE_NAMES[code as usize]),
            ],
        };
        if let Some(client) = self.client {
            attributes.push(KeyValue::new("client.address", client.ip().to_canonical().to_string()));
            attributes.push(KeyValue::new("client.port", i64::from(client.port())));
        }
        attributes
            .extend(self.key_prefix.map(|prefix| KeyValue::new("kontiki.key_prefix", prefix.to_text())));
        attributes.push(KeyValue::new("kontiki.request_bytes", request_bytes as i64));
        attributes.push(KeyValue::new("kontiki.response_bytes", response_bytes as i64));
        attributes
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use net::grpc::metadata::lookup_path;
    use net::grpc::stats::CallTimings;

    use super::*;

    /// Describes the spans of a transaction that is proposed after 10 µs and ends after 100 µs. A `+` marks an
    /// unfinished stage, and a `!` an error.
    fn describe_write(offsets_us: [u32; 4], code: Code) -> String {
        let (received_at, took) = (Instant::now(), Duration::from_micros(100));
        let [appended_us, durable_us, committed_us, completed_us] = offsets_us.map(NonZeroU32::new);
        let (started, progress) = (Some(received_at + took / 10), CallProgress::Proposed);
        let timings = CallTimings {
            started,
            appended_us,
            durable_us,
            committed_us,
            completed_us,
            progress,
            ..CallTimings::default()
        };
        let (method, _) = lookup_path("/etcdserverpb.KV/Txn", route::lookup).unwrap();
        let sampled = SampledCall {
            trace_id: TraceId::from(1),
            parent_id: None,
            call: CompletedCall { method, received_at, timings, request_bytes: 0, response_bytes: 0, code },
            ended_at: received_at + took,
            ended_at_unix: took,
            client: None,
            key_prefix: None,
        };
        let mut spans = sampled.spans(EtcdVersion::V3_7);
        assert_eq!(spans.len() as u64, sampled.span_count());
        let error = spans.pop().unwrap().status.map(|_| "!".to_owned());
        let describe = |span: &Span| {
            let (start, end) = (span.start_time_unix_nano / 1000, span.end_time_unix_nano / 1000);
            format!("{} {start}-{end}{}", span.name, "+".repeat(span.attributes.len()))
        };
        spans.iter().map(describe).chain(error).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn write_has_a_span_for_each_stage_that_it_has_reached() {
        for (offsets_us, code, expected) in [
            ([5, 20, 30, 40], Code::Ok, "queue 0-10, replication 10-40, wal 15-30, apply 40-50"),
            ([5, 0, 30, 40], Code::NotFound, "queue 0-10, replication 10-40, wal 15-100+, apply 40-50"),
            (
                [5, 20, 30, 80],
                Code::Unavailable,
                "queue 0-10, replication 10-40, wal 15-30, apply 40-100+, !",
            ),
            ([0, 0, 0, 80], Code::Unavailable, "queue 0-10, replication 10-100+, !"),
            ([0, 0, 0, 0], Code::Canceled, ""),
        ] {
            assert_eq!(describe_write(offsets_us, code), expected);
        }
    }
}
