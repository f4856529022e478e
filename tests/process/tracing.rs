//! Checks the spans that members export, and that a broken collector does no harm.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::io::Write;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper_util::rt::{TokioExecutor, TokioIo};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::KeyValue;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, Span};
use prost::Message;

use kontiki_tests::harness::auth::{add_admin, call_auth, log_in};
use kontiki_tests::harness::client::{Client, expect_ok, http_get};
use kontiki_tests::harness::cluster::Cluster;
use kontiki_tests::harness::network::Network;
use kontiki_tests::harness::requests::{get, put};
use kontiki_tests::harness::scratch::{Scratch, free_ports, workspace};
use kontiki_tests::harness::server::{Binary, Server};
use kontiki_tests::harness::wait::{HANG_TIMEOUT, wait_until};
use kontiki_tests::harness::wire::{Conn, Request};

use crate::subject;

const PUT: &str = "etcdserverpb.KV/Put";
const RANGE: &str = "etcdserverpb.KV/Range";
const SAMPLE_ALL: &str = "--distributed-tracing-sampling-rate=1000000";
const DROPPED: &str = "kontiki_tracing_spans_dropped_total";

/// The ID of the client's span in every trace.
const PARENT_ID: u64 = 0xabc;

/// An OTLP server that keeps what it receives. Dropping it closes its connections.
struct Collector {
    address: SocketAddr,
    received: Arc<Mutex<Vec<ResourceSpans>>>,
    _stop: tokio::sync::oneshot::Sender<()>,
}

impl Collector {
    fn start() -> Result<Collector> {
        Collector::serve(TcpListener::bind("127.0.0.1:0")?)
    }

    fn serve(listener: TcpListener) -> Result<Collector> {
        listener.set_nonblocking(true)?;
        let (_stop, stopped) = tokio::sync::oneshot::channel();
        let collector = Collector { address: listener.local_addr()?, received: Arc::default(), _stop };
        let received = Arc::clone(&collector.received);
        let service = hyper::service::service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
            let received = Arc::clone(&received);
            async move {
                let body = request.into_body().collect().await?.to_bytes();
                received
                    .lock()
                    .unwrap()
                    .extend(ExportTraceServiceRequest::decode(&body[5..])?.resource_spans);
                let trailers = hyper::HeaderMap::from_iter([("grpc-status".parse()?, 0.into())]);
                let trailers = std::future::ready(Some(Ok::<_, Infallible>(trailers)));
                let empty_message = Full::new(Bytes::from_static(&[0; 5])).with_trailers(trailers);
                anyhow::Ok(
                    hyper::Response::builder()
                        .header("content-type", "application/grpc")
                        .body(empty_message)?,
                )
            }
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build()?;
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                tokio::spawn(server.serve_connection(TokioIo::new(stream), service.clone()));
            }
        });
        std::thread::spawn(move || runtime.block_on(stopped));
        Ok(collector)
    }

    fn spans(&self) -> Vec<Span> {
        let received = self.received.lock().unwrap();
        received
            .iter()
            .flat_map(|resource| &resource.scope_spans)
            .flat_map(|scope| scope.spans.clone())
            .collect()
    }

    /// Waits for the span of the call in trace `id`, and returns all spans of that trace by name.
    fn trace(&self, id: u128) -> Result<BTreeMap<String, Span>> {
        let spans = || self.spans().into_iter().filter(|span| span.trace_id == id.to_be_bytes());
        wait_until(HANG_TIMEOUT, || spans().any(|span| span.parent_span_id == PARENT_ID.to_be_bytes()))
            .with_context(|| format!("trace {id} has not arrived"))?;
        Ok(spans().map(|span| (span.name.clone(), span)).collect())
    }

    /// Returns the description of the process that sent the first batch.
    fn resource(&self) -> BTreeMap<String, Value> {
        attributes(&self.received.lock().unwrap()[0].resource.as_ref().unwrap().attributes)
    }
}

fn attributes(pairs: &[KeyValue]) -> BTreeMap<String, Value> {
    pairs.iter().filter_map(|pair| Some((pair.key.clone(), pair.value.clone()?.value?))).collect()
}

fn with_tracing(binary: &Binary, collector: SocketAddr) -> Binary {
    binary
        .clone()
        .with_flags(&["--enable-distributed-tracing", &format!("--distributed-tracing-address={collector}")])
}

fn trace_parent(trace_id: u128, is_sampled: bool) -> String {
    format!("00-{trace_id:032x}-{PARENT_ID:016x}-{:02x}", u8::from(is_sampled))
}

fn request(method: &str, message: &impl Message, trace_id: u128) -> Request {
    Request::grpc(&format!("/{method}"), &message.encode_to_vec())
        .with("traceparent", &trace_parent(trace_id, true))
}

fn counter(server: &Server, name: &str) -> u64 {
    let metrics = http_get(server.client(), "/metrics").unwrap();
    metrics.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap()
}

test_with!(every_member_reports_the_stages_of_its_calls: kontiki, frontend_thread);

fn every_member_reports_the_stages_of_its_calls(binary: &Binary) -> Result<()> {
    let (collector, scratch, delay) =
        (Collector::start()?, Scratch::new("tracing")?, Duration::from_millis(5));
    let cluster =
        Cluster::start(&with_tracing(binary, collector.address), Network::Delayed(delay), scratch.path(), 3)?;
    for (id, address) in (1..).zip(cluster.clients()) {
        let mut conn = Conn::open(address)?;
        conn.exchange(&request(PUT, &put("a", "b"), id))?;
        conn.exchange(&request(RANGE, &get("a"), id + 10))?;
        let (write, read) = (collector.trace(id)?, collector.trace(id + 10)?);
        assert_eq!(Vec::from_iter(write.keys()), ["apply", PUT, "queue", "replication", "wal"]);
        assert_eq!(Vec::from_iter(read.keys()), [RANGE, "read", "read_wait"]);
        let times = |span: &Span| [span.start_time_unix_nano, span.end_time_unix_nano];
        for (trace, method, stages) in [
            (&write, PUT, &["queue", "replication", "apply"][..]),
            (&write, PUT, &["queue", "wal"]),
            (&read, RANGE, &["read_wait", "read"]),
        ] {
            let [start, end] = times(&trace[method]);
            let inner = stages.iter().flat_map(|name| times(&trace[*name]));
            assert!([start].into_iter().chain(inner).chain([end]).is_sorted(), "{stages:?} in {trace:?}");
            assert!(
                stages.iter().all(|name| trace[*name].parent_span_id == trace[method].span_id),
                "{trace:?}"
            );
        }
        // The network's delay is a lower bound for these stages on a machine of any speed.
        for span in [&write["replication"], &read["read_wait"]] {
            let [start, end] = times(span);
            assert!(Duration::from_nanos(end - start) >= delay, "{span:?}");
        }
    }
    assert_eq!(collector.spans().len(), 3 * 8, "by default, only calls with a sampled parent are traced");
    Ok(())
}

#[test]
fn sampling_follows_the_client_and_spans_have_no_secrets() -> Result<()> {
    let collector = Collector::start()?;
    let flags = [
        "--experimental-enable-distributed-tracing",
        &format!("--experimental-distributed-tracing-address={}", collector.address),
        "--experimental-distributed-tracing-service-name=store",
        "--experimental-distributed-tracing-instance-id=m1",
        "--experimental-distributed-tracing-sampling-rate=1000000",
        "--bcrypt-cost=4",
    ];
    let server = Server::start(&subject::kontiki()?, &flags)?;
    let mut client = Client::open(server.client())?;
    client.conn().exchange(&request(RANGE, &get("a"), 1).with("traceparent", &trace_parent(1, false)))?;
    for (id, header) in [(2, "traceparent"), (3, "Grpc-Metadata-Traceparent")] {
        let (mut gateway, parent) = (TcpStream::connect(server.client())?, trace_parent(id, true));
        let head = format!("POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n{header}: {parent}");
        write!(gateway, "{head}\r\nContent-Length: 14\r\n\r\n{{\"key\":\"YQ==\"}}")?;
        assert!(collector.trace(id)?.contains_key("apply"));
    }
    add_admin(&mut client, "root")?;
    call_auth(&mut client, "AuthEnable", &())?;
    let token = log_in(server.client(), "root")?.token.context("no token")?;
    client.conn().exchange(&request(PUT, &put("/app/secret", "secret"), 4).with("token", &token))?;

    let text = |text: &str| Value::StringValue(text.to_owned());
    let found = attributes(&collector.trace(4)?[PUT].attributes);
    assert_eq!(
        [&found["kontiki.key_prefix"], &found["rpc.response.status_code"]],
        [&text("/app/"), &text("OK")]
    );
    assert_eq!(Vec::from_iter(collector.resource().into_values()), [text("m1"), text("store")]);
    let spans = collector.spans();
    assert!(spans.iter().any(|span| span.name.ends_with("/Authenticate") && span.parent_span_id.is_empty()));
    let everything = format!("{spans:?}");
    for unwanted in [RANGE, "secret", "root", &token] {
        assert!(!everything.contains(unwanted), "{unwanted} is in {everything}");
    }
    Ok(())
}

#[test]
fn export_resumes_when_the_collector_is_back() -> Result<()> {
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports::<1>()?[0]));
    let server = Server::start(&with_tracing(&subject::kontiki()?, address), &[])?;
    let mut conn = Conn::open(server.client())?;
    for dropped in [5, 10] {
        conn.exchange(&request(PUT, &put("a", "b"), 1))?;
        wait_until(HANG_TIMEOUT, || counter(&server, DROPPED) == dropped)
            .context("the loss is not counted")?;
    }
    // No span is lost on the connection that the first of these collectors has closed.
    for exported in [5, 10] {
        wait_until(HANG_TIMEOUT, || TcpListener::bind(address).is_ok()).context("the port is in use")?;
        let _collector = Collector::serve(TcpListener::bind(address)?)?;
        conn.exchange(&request(PUT, &put("a", "b"), 2))?;
        wait_until(HANG_TIMEOUT, || counter(&server, "kontiki_tracing_spans_exported_total") == exported)
            .context("the spans are not exported")?;
    }
    assert!(server.wait_for_line("dropped tracing spans", HANG_TIMEOUT));
    assert_eq!(server.log().iter().filter(|line| line.contains("dropped tracing spans")).count(), 1);
    Ok(())
}

#[test]
fn silent_collector_blocks_neither_calls_nor_the_shutdown() -> Result<()> {
    let silent = TcpListener::bind("127.0.0.1:0")?;
    let server = Server::start(&with_tracing(&subject::kontiki()?, silent.local_addr()?), &[SAMPLE_ALL])?;
    let (mut client, path) = (Client::open(server.client())?, format!("/{RANGE}"));
    // These calls overflow the queue. Waiting for the timeouts of all its batches would take five minutes.
    for _ in 0..90 {
        let streams: Vec<_> = (0..100).map(|_| client.start(&path, &get("a"))).collect();
        for stream in streams {
            expect_ok(client.finish::<()>(stream?))?;
        }
    }
    assert!(counter(&server, DROPPED) > 0);
    server.terminate()?.0.context("the server has not stopped")?;
    Ok(())
}

#[test]
#[ignore = "needs two releases of etcd, which export spans only every five seconds"]
fn span_of_a_call_has_the_name_and_the_rpc_attributes_of_etcd() -> Result<()> {
    let describe = |binary: &Binary| {
        let collector = Collector::start()?;
        let server = Server::start(
            &with_tracing(binary, collector.address),
            &["--distributed-tracing-instance-id=m1"],
        )?;
        let mut described = Vec::new();
        Conn::open(server.client())?.exchange(&request(PUT, &put("a", "b"), 1))?;
        Conn::open(server.client())?.exchange(&request(RANGE, &get(""), 2))?;
        for (id, method) in [(1, PUT), (2, RANGE)] {
            let span = collector.trace(id)?.remove(method).context("no span has the method's name")?;
            let mut found = attributes(&span.attributes);
            found.retain(|name, _| name.starts_with("rpc."));
            described.push((span.kind, span.status.unwrap_or_default().code, found));
        }
        anyhow::Ok((described, collector.resource()))
    };
    for (etcd, version) in [(Binary::etcd()?, "3.7"), (Binary::etcd_3_6()?, "3.6")] {
        let kontiki = subject::kontiki()?.with_flags(&["--kontiki-etcd-version", version]);
        assert_eq!(describe(&kontiki)?, describe(&etcd)?, "etcd {version}");
    }
    Ok(())
}

#[test]
#[ignore = "needs the OpenTelemetry Collector"]
fn opentelemetry_collector_accepts_the_spans() -> Result<()> {
    let address = SocketAddr::from(([127, 0, 0, 1], free_ports::<1>()?[0]));
    let path = workspace().join("tests/borrowed/bin/otel-collector");
    let collector = Binary::at("collector", &path, "run tests/borrowed/get-otel-collector.sh")?
        .spawn([address.to_string()])?;
    assert!(collector.wait_for_line("the collector is ready", HANG_TIMEOUT), "{:?}", collector.lines());
    let server = Server::start(&with_tracing(&subject::kontiki()?, address), &[])?;
    Conn::open(server.client())?.exchange(&request(PUT, &put("a", "b"), 7))?;
    assert!(collector.wait_for_line(PUT, HANG_TIMEOUT), "{:?}", server.log());
    let batch: serde_json::Value = serde_json::from_str(collector.lines().last().unwrap())?;
    let spans = batch["resourceSpans"][0]["scopeSpans"][0]["spans"].as_array().context("no spans")?;
    assert_eq!(
        Vec::from_iter(spans.iter().map(|span| &span["name"])),
        ["queue", "replication", "wal", "apply", PUT]
    );
    assert!(spans.iter().all(|span| span["traceId"] == format!("{:032x}", 7)), "{batch}");
    assert_eq!(spans[4]["parentSpanId"], format!("{PARENT_ID:016x}"));
    Ok(())
}
