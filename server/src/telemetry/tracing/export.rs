//! Sends spans to the collector with OTLP over gRPC, one batch at a time.
//!
//! A batch that the collector does not accept is dropped and counted. The exporter has its own thread, so a slow
//! collector only makes the queue overflow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use client::{Client, Connection, Endpoint};
use opentelemetry::KeyValue;
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::common::v1::InstrumentationScope;
use opentelemetry_proto::tonic::resource::v1::Resource;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span};
use opentelemetry_proto::transform::common::tonic::Attributes;
use tokio::sync::{Notify, mpsc};

use super::TracingSettings;
use super::spans::SampledCall;
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::Metrics;
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::version::{EtcdVersion, KONTIKI};

const EXPORT_PATH: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// Maximum number of calls in one request. Their spans take about 170 kB, and collectors accept 4 MiB.
const BATCH_CALLS_MAX: usize = 256;

/// The pause in which calls accumulate after a batch that was not full or has failed.
const BATCH_INTERVAL: Duration = Duration::from_millis(100);

/// The time allowed for connecting, and again for a request. It is the default of OTLP exporters.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection to the collector, and the accounting of the spans that are sent on it.
pub(super) struct Exporter {
    settings: TracingSettings,
    etcd_version: EtcdVersion,
    connection: Option<Connection>,
    metrics: Arc<Metrics>,
    log: Logger,
    limiter: LogRateLimiter<()>,
    /// The number of spans that had been dropped at the end of the previous batch.
    dropped_before: u64,
}

impl Exporter {
    pub(super) fn new(
        settings: TracingSettings,
        etcd_version: EtcdVersion,
        metrics: Arc<Metrics>,
        log: Logger,
    ) -> Exporter {
        let limiter = LogRateLimiter::default();
        Exporter { settings, etcd_version, connection: None, metrics, log, limiter, dropped_before: 0 }
    }

    /// Exports the calls in `queue`, until `stop` has been notified and the queue is empty.
    pub(super) async fn run(mut self, mut queue: mpsc::Receiver<SampledCall>, stop: Arc<Notify>) {
        let (mut calls, mut pause) = (Vec::new(), Duration::ZERO);
        loop {
            let next_batch = async {
                tokio::time::sleep(pause).await;
                queue.recv_many(&mut calls, BATCH_CALLS_MAX).await
            };
            let count = tokio::select! {
                count = next_batch => count,
                () = stop.notified() => 0,
            };
            if count == 0 {
                break;
            }
            let is_accepted = self.export(&mut calls).await;
            pause = if is_accepted && count == BATCH_CALLS_MAX { Duration::ZERO } else { BATCH_INTERVAL };
        }
        while !queue.is_empty() {
            queue.recv_many(&mut calls, BATCH_CALLS_MAX).await;
            self.export(&mut calls).await;
        }
    }

    /// Removes all `calls` and sends their spans. Returns whether the collector has accepted every span.
    async fn export(&mut self, calls: &mut Vec<SampledCall>) -> bool {
        let spans: Vec<Span> = calls.drain(..).flat_map(|call| call.spans(self.etcd_version)).collect();
        let count = spans.len() as u64;
        let (lost, error, remedy) = match self
            .send(self.request(spans))
            .await
            .map(|response| response.partial_success)
        {
            Err(error) => (
                count,
                error.to_string(),
                "check that a collector accepts OTLP over gRPC, without TLS, at --distributed-tracing-address",
            ),
            Ok(Some(partial)) if partial.rejected_spans > 0 => (
                partial.rejected_spans.unsigned_abs().min(count),
                partial.error_message,
                "see the log of the collector",
            ),
            // Any spans that have been dropped meanwhile did not fit into the queue.
            Ok(_) => (
                0,
                "the queue is full".to_owned(),
                "lower the sampling rate of the clients, or --distributed-tracing-sampling-rate",
            ),
        };
        self.metrics.spans_exported.inc_by(count - lost);
        self.metrics.spans_dropped.inc_by(lost);
        let dropped = self.metrics.spans_dropped.get();
        let has_dropped_more = dropped > self.dropped_before;
        self.dropped_before = dropped;
        if has_dropped_more && self.limiter.check(Instant::now(), ()).is_some() {
            self.log.warn(
                "dropped tracing spans",
                &[
                    ("address", &self.settings.address),
                    ("error", &error),
                    ("dropped-total", &dropped),
                    ("remedy", &remedy),
                ],
            );
        }
        lost == 0
    }

    fn request(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        let TracingSettings { service_name, instance_id, .. } = &self.settings;
        let mut attributes = vec![KeyValue::new("service.name", service_name.clone())];
        if !instance_id.is_empty() {
            attributes.push(KeyValue::new("service.instance.id", instance_id.clone()));
        }
        let resource = Some(Resource { attributes: Attributes::from(attributes).0, ..Resource::default() });
        let scope = Some(InstrumentationScope {
            name: "kontiki".into(),
            version: KONTIKI.into(),
            ..Default::default()
        });
        let scope_spans = vec![ScopeSpans { scope, spans, ..ScopeSpans::default() }];
        ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans { resource, scope_spans, ..ResourceSpans::default() }],
        }
    }

    /// Sends `request`. If that fails on the open connection, which the collector may have closed since the
    /// previous batch, the request is repeated once on a new one.
    async fn send(
        &mut self,
        request: ExportTraceServiceRequest,
    ) -> Result<ExportTraceServiceResponse, client::Error> {
        if let Some(mut connection) = self.connection.take()
            && let Ok(response) = connection.unary(EXPORT_PATH, request.clone()).await
        {
            self.connection = Some(connection);
            return Ok(response);
        }
        let client = Client { request_timeout: EXPORT_TIMEOUT, ..Client::new(Vec::new()) };
        let mut connection = client.connect(&Endpoint::parse(&self.settings.address, false)).await?;
        let response = connection.unary(EXPORT_PATH, request).await?;
        self.connection = Some(connection);
        Ok(response)
    }
}
