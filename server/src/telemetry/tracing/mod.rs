//! Distributed tracing with OpenTelemetry (`--enable-distributed-tracing`).
//!
//! No span is open while a call runs. The call collects the times of its stages, as it does for the slow request
//! log. When it ends, its event loop decides whether it is sampled, and if so puts a copy of these times into a
//! bounded queue. The thread in `export` does the rest: it has `spans` turn each call into spans, and sends them.
//!
//! The OpenTelemetry SDK parses the trace context, samples and generates IDs. Its span processor is not used,
//! because that would build the spans on the event loops, and does not report how many it drops.

mod export;
mod spans;

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use net::grpc::stats::{CallTracer, CompletedCall};
use net::usage::CallOrigin;
use opentelemetry::Context;
use opentelemetry::propagation::{Extractor, TextMapPropagator};
use opentelemetry::trace::{SpanId, SpanKind, TraceContextExt, TraceId};
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{IdGenerator, RandomIdGenerator, Sampler, SamplingDecision, ShouldSample};
use tokio::sync::{Notify, mpsc};

use super::logging::Logger;
use super::metrics::Metrics;
use crate::runtime::Runtime;
use crate::version::EtcdVersion;
use export::Exporter;
use spans::SampledCall;

/// Maximum number of sampled calls that wait for the exporter, which is about 2 MiB. Further calls are dropped.
const QUEUED_CALLS_MAX: usize = 8192;

/// How long a stopping member waits for its last spans to be exported.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// The values of the `--distributed-tracing-` flags.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TracingSettings {
    /// The address of the collector's OTLP port for gRPC, as `host:port`.
    pub address: String,
    /// The value of the resource attribute `service.name`.
    pub service_name: String,
    /// The value of the resource attribute `service.instance.id`, which is omitted if this is empty.
    pub instance_id: String,
    /// How many of a million calls without a trace context start a trace.
    pub samples_per_million: u64,
}

/// Samples completed calls and queues them for export. Each event loop has a clone.
#[derive(Clone, Debug)]
pub(crate) struct Tracer {
    samples_per_million: u64,
    key_prefix_depth: usize,
    queue: mpsc::Sender<SampledCall>,
    dropped_spans: prometheus::IntCounter,
    stop: Arc<Notify>,
}

impl Tracer {
    /// Starts the exporter's thread, which connects to the collector when it has the first span.
    pub(crate) fn start(
        settings: &TracingSettings,
        etcd_version: EtcdVersion,
        key_prefix_depth: usize,
        metrics: &Arc<Metrics>,
        log: &Logger,
    ) -> io::Result<Tracer> {
        let (queue, calls) = mpsc::channel(QUEUED_CALLS_MAX);
        let stop = Arc::new(Notify::new());
        let exporter = Exporter::new(settings.clone(), etcd_version, Arc::clone(metrics), log.clone());
        let (task, thread_log) = (exporter.run(calls, Arc::clone(&stop)), log.clone());
        std::thread::Builder::new().name("tracing".into()).spawn(move || {
            let task = async {
                task.await;
                Ok::<(), client::Error>(())
            };
            if let Err(error) = client::block_on(task) {
                thread_log.error(
                    "cannot export traces until the member is restarted",
                    &[("error", &error.to_string())],
                );
            }
        })?;
        let samples_per_million = settings.samples_per_million;
        log.info(
            "distributed tracing enabled",
            &[
                ("address", &settings.address),
                ("service-name", &settings.service_name),
                ("service-instance-id", &settings.instance_id),
                ("sampling-rate", &samples_per_million),
            ],
        );
        Ok(Tracer {
            samples_per_million,
            key_prefix_depth,
            queue,
            dropped_spans: metrics.spans_dropped.clone(),
            stop,
        })
    }

    /// Has the exporter send the queued calls and stop, and waits for that for at most [`FLUSH_TIMEOUT`].
    pub(crate) async fn flush(&self, runtime: Runtime) {
        self.stop.notify_one();
        _ = runtime.timeout(FLUSH_TIMEOUT, self.queue.closed()).await;
    }
}

impl CallTracer for Tracer {
    fn on_completed(&self, call: &CompletedCall, origin: &CallOrigin, trace_parent: &[u8]) {
        let Some((trace_id, parent_id)) = sample(trace_parent, self.samples_per_million) else { return };
        let sampled = SampledCall {
            trace_id,
            parent_id,
            call: *call,
            ended_at: Instant::now(),
            ended_at_unix: SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(),
            client: origin.client.address,
            key_prefix: origin.key.prefix(self.key_prefix_depth),
        };
        if let Err(error) = self.queue.try_send(sampled) {
            self.dropped_spans.inc_by(error.into_inner().span_count());
        }
    }
}

/// Returns the trace and the parent span of a call if it is sampled. As in etcd, a valid `traceparent` header
/// decides that, and the rate applies only to the other calls.
fn sample(trace_parent: &[u8], samples_per_million: u64) -> Option<(TraceId, Option<SpanId>)> {
    if !trace_parent.is_empty() {
        let context =
            TraceContextPropagator::new().extract_with_context(&Context::new(), &TraceParent(trace_parent));
        let span = context.span();
        let parent = span.span_context();
        if parent.is_valid() {
            return parent.is_sampled().then(|| (parent.trace_id(), Some(parent.span_id())));
        }
    }
    if samples_per_million == 0 {
        return None;
    }
    let trace_id = RandomIdGenerator::default().new_trace_id();
    let sampler = Sampler::TraceIdRatioBased(samples_per_million as f64 / 1e6);
    let decision = sampler.should_sample(None, trace_id, "", &SpanKind::Server, &[], &[]).decision;
    (decision == SamplingDecision::RecordAndSample).then_some((trace_id, None))
}

/// The value of a `traceparent` header, presented to the SDK as a set of headers.
struct TraceParent<'a>(&'a [u8]);

impl Extractor for TraceParent<'_> {
    fn get(&self, key: &str) -> Option<&str> {
        str::from_utf8(self.0).ok().filter(|_| key == "traceparent")
    }

    fn keys(&self) -> Vec<&str> {
        vec!["traceparent"]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn valid_parent_overrides_the_sampling_rate() {
        let header = |flags| format!("00-{:032x}-{:016x}-{flags}", 7, 9).into_bytes();
        assert_eq!(sample(&header("01"), 0), Some((TraceId::from(7), Some(SpanId::from(9)))));
        assert_eq!(sample(&header("00"), 1_000_000), None);
        for invalid in [&header("zz")[..], b"", b"\xff", b"----", b"00-0-0-01"] {
            assert_eq!(sample(invalid, 0), None);
            assert!(matches!(sample(invalid, 1_000_000), Some((_, None))));
        }
    }

    #[test]
    fn sampling_rate_is_per_million() {
        // The bounds are ten standard deviations from the mean.
        let count = (0..10_000).filter_map(|_| sample(b"", 100_000)).count();
        assert!((700..1300).contains(&count), "{count}");
    }
}
