//! Tests that HTTP requests wait for their client's share of the event loop and of the memory, instead of
//! failing.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use engine::error::ApiError;
use net::grpc::{LocalCall, Metadata, Status};
use service::http::endpoints::{Port, Probe};
use service::http::gateway::{GatewayResponse, Host};
use service::http::serve::{HttpBackend, ProbeError, RequestPhase, respond_http2, serve};
use service::http::status::StatusBackend;
use service::{ClientMemory, Config, LocalCaller};

use super::websocket::{Client, PING, Pipe, ServerEnd, frame};
use super::{GET_KEY, LIMIT_BYTES};
use crate::http_backend::{METRICS_BYTES, client_port, http2_request};
use crate::node::{CLIENT_MEMORY, INPUT_UNITS, Member, Node};

type Task<T> = Pin<Box<dyn Future<Output = T>>>;

/// The only background thread of a client. It is busy while the inner value has a clone.
#[derive(Default)]
struct Thread(Rc<()>);

/// A member as one client sees it.
#[derive(Clone)]
struct Backend {
    member: Member,
    remote: Option<SocketAddr>,
    thread: Rc<Thread>,
    /// Whether the background jobs of this client are kept from running.
    holds_jobs: Rc<Cell<bool>>,
}

impl Backend {
    /// Returns two clients of a new member that has the usual shares and a memory limit of `limit_bytes`.
    fn pair(limit_bytes: usize) -> [Backend; 2] {
        CLIENT_MEMORY.set(Some(Arc::new(ClientMemory::new(limit_bytes))));
        INPUT_UNITS.set(Config::INPUT_UNITS);
        let member = Member(Rc::new(RefCell::new(Node::new())));
        ["192.0.2.1:1", "192.0.2.2:1"].map(|remote| Backend {
            member: member.clone(),
            remote: remote.parse().ok(),
            thread: Rc::default(),
            holds_jobs: Rc::default(),
        })
    }

    /// Starts an HTTP/2 request, whose result is its status and the length of its body.
    fn get(&self, port: Port, path: &str) -> Task<(u16, usize)> {
        let (backend, request) = (self.clone(), http2_request(path, None));
        Box::pin(async move {
            let (GatewayResponse::Complete(head)
            | GatewayResponse::Withheld(head)
            | GatewayResponse::Large(head, _)
            | GatewayResponse::Streamed(head, _)) =
                respond_http2(&request, Vec::new(), &port, &backend).await;
            (head.status, head.body.len())
        })
    }

    /// Starts an HTTP/1 connection on which `input` has been sent. Also returns its current phase.
    fn connect(&self, input: &str) -> (Task<()>, Rc<Pipe>, Rc<Cell<RequestPhase>>) {
        let (backend, pipe) = (self.clone(), Rc::<Pipe>::default());
        pipe.to_server.borrow_mut().extend(input.as_bytes());
        let phase = Rc::new(Cell::new(RequestPhase::Headers));
        let (io, reported) = (ServerEnd(Rc::clone(&pipe)), Rc::clone(&phase));
        let on_phase = move |phase| reported.set(phase);
        (Box::pin(async move { serve(io, &client_port(), &backend, on_phase).await.unwrap() }), pipe, phase)
    }

    /// Runs `count` iterations of the event loop and of `tasks`, and returns the results of those that
    /// complete.
    fn iterate<T>(&self, count: usize, tasks: &mut Vec<Task<T>>) -> Vec<T> {
        let (mut results, context) = (Vec::new(), &mut Context::from_waker(Waker::noop()));
        for _ in 0..count {
            tasks.retain_mut(|task| task.as_mut().poll(context).map(|done| results.push(done)).is_pending());
            self.member.0.borrow_mut().run_once();
        }
        results
    }

    /// Returns another client of the same member, whose address ends in `host`.
    fn at(&self, host: u8) -> Backend {
        Backend { remote: Some(([198, 51, 100, host], 1).into()), ..self.clone() }
    }

    fn store_value(&self, len: usize) {
        let node = &mut *self.member.0.borrow_mut();
        let writer = node.connect(crate::WINDOW);
        node.call::<()>(writer, crate::PUT, &crate::put("key", &"v".repeat(len))).unwrap();
    }

    fn charged_bytes(&self) -> usize {
        self.member.0.borrow().dispatcher.usage().accounted_bytes
    }
}

impl Host for Backend {
    type Thread = Rc<()>;

    fn call_local(&self, path: &str, metadata: Metadata) -> Result<LocalCall, Status> {
        let node = &mut *self.member.0.borrow_mut();
        node.dispatcher.connections_mut().call_local(
            node.now,
            path,
            LocalCaller::Client(metadata, self.remote),
        )
    }

    fn open_request(&self) -> LocalCall {
        self.member.0.borrow_mut().dispatcher.connections_mut().open_http_request(self.remote)
    }

    async fn wait_for_thread(&self, _: &LocalCall) -> Rc<()> {
        poll_fn(|_| if Rc::strong_count(&self.thread.0) > 1 { Poll::Pending } else { Poll::Ready(()) }).await;
        Rc::clone(&self.thread.0)
    }

    async fn run_on<T: Send + 'static>(
        &self,
        _thread: Rc<()>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> T {
        poll_fn(|_| if self.holds_jobs.get() { Poll::Pending } else { Poll::Ready(()) }).await;
        work()
    }
}

impl HttpBackend for Backend {
    type Host = Backend;

    async fn probe(&self, path: &str) -> Result<impl Probe, ProbeError> {
        self.member.probe(path).await
    }

    async fn linearizable_read(&self) -> Result<(), ApiError> {
        self.member.linearizable_read().await
    }

    fn gateway_len_max(&self) -> Option<usize> {
        Some(256 << 10)
    }

    fn status(&self) -> &impl StatusBackend {
        &self.member
    }

    fn host(&self) -> Backend {
        self.clone()
    }
}

fn count_of(text: &str, pipe: &Pipe) -> usize {
    str::from_utf8(&pipe.to_client.borrow()).unwrap().matches(text).count()
}

#[test]
fn flood_of_requests_to_any_endpoint_is_served_in_turns() {
    const COUNT: usize = 200;
    let client_paths = ["/health", "/version", "/status", "/status/data", "/v3/kv/range", "/nope", "//"];
    let others = [(Port::Metrics, "/livez"), (Port::Peer, "/members")];
    let [flooder, other] = Backend::pair(512 << 20);
    for (port, path) in client_paths.map(|path| (client_port(), path)).into_iter().chain(others) {
        let mut flood: Vec<_> = (0..COUNT).map(|_| flooder.get(port.clone(), path)).collect();
        flood.push(other.get(Port::Metrics, "/health"));
        let early = flooder.iterate(2, &mut flood);
        assert!(early.len() < COUNT / 4 && early.last() == Some(&(200, 29)), "{path}: {early:?}");
        assert!(flooder.charged_bytes() > flood.len() << 12, "{path}");
        let late = flooder.iterate(COUNT, &mut flood);
        assert!(flood.is_empty() && late.iter().all(|(status, _)| *status != 429), "{path}: {late:?}");
        assert_eq!(flooder.charged_bytes(), 0, "{path}");
    }
}

#[test]
fn pipelined_requests_take_one_turn_each() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let (connection, pipe, _) = client.connect(&"GET /version HTTP/1.1\r\nHost: a\r\n\r\n".repeat(50));
    let mut tasks = vec![connection];
    client.iterate(10, &mut tasks);
    assert!(count_of("200 OK", &pipe) <= 10);
    client.iterate(100, &mut tasks);
    assert_eq!(count_of("200 OK", &pipe), 50);
}

#[test]
fn websocket_frames_wait_for_the_turn_of_their_client() {
    const COUNT: usize = 1000;
    let mut client = Client::open(&Member::with_value(1), "watch");
    client.send_bytes(&frame(PING, true, b"").repeat(COUNT));
    (0..COUNT).for_each(|_| client.poll_without_event_loop());
    assert!(!client.pipe.to_server.borrow().is_empty());
    assert_eq!(client.receive().len(), COUNT);
}

#[test]
fn conversions_on_the_event_loop_are_charged_by_their_size() {
    let iterations = |padding: usize| {
        let [client, _] = Backend::pair(512 << 20);
        let body = GET_KEY.to_owned() + &" ".repeat(padding);
        let post = |_| {
            let (backend, body) = (client.clone(), body.clone().into_bytes());
            let mut request = http2_request("/v3/kv/range", None);
            request.method = "POST".into();
            Box::pin(async move { drop(respond_http2(&request, body, &client_port(), &backend).await) })
                as Task<()>
        };
        let mut tasks: Vec<_> = (0..32).map(post).collect();
        (1..100).find(|_| !client.iterate(1, &mut tasks).is_empty() && tasks.is_empty()).unwrap()
    };
    assert!(iterations(32 << 10) > iterations(0) + 10);
}

#[test]
fn probes_are_answered_while_the_store_is_suspended_and_do_not_delay_a_shutdown() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    client.member.0.borrow_mut().dispatcher.suspend();
    let mut tasks = Vec::from(["/health", "/livez", "/metrics"].map(|path| client.get(Port::Metrics, path)));
    client.iterate(1, &mut tasks);
    {
        let node = &mut *client.member.0.borrow_mut();
        assert_eq!(node.dispatcher.connections().local().count(), 0);
        node.dispatcher.shutdown(node.now);
    }
    let statuses: Vec<_> = client.iterate(5, &mut tasks).into_iter().map(|(status, _)| status).collect();
    assert_eq!(statuses, [200; 3]);
}

#[test]
fn concurrent_scrapes_wait_for_a_thread_and_leave_room_for_other_clients() {
    const COUNT: usize = 1000;
    const LIMIT_BYTES: usize = 32 << 20;
    let [flooder, other] = Backend::pair(LIMIT_BYTES);
    flooder.holds_jobs.set(true);
    let mut flood: Vec<_> = (0..COUNT).map(|_| flooder.get(Port::Metrics, "/metrics")).collect();
    assert_eq!(flooder.iterate(100, &mut flood), []);
    let mut scrape = vec![other.get(Port::Metrics, "/metrics"), flooder.get(Port::Metrics, "/livez")];
    assert_eq!(other.iterate(5, &mut scrape), [(200, 3), (200, METRICS_BYTES)]);
    flooder.holds_jobs.set(false);
    for _ in 0..3 * COUNT {
        assert!(flooder.iterate(1, &mut flood).iter().all(|done| *done == (200, METRICS_BYTES)));
        assert!(flooder.charged_bytes() < LIMIT_BYTES / 2);
    }
    assert_eq!((flood.len(), flooder.charged_bytes()), (0, 0));
}

#[test]
fn metrics_stay_charged_until_they_have_been_written() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let (connection, pipe, _) = client.connect("GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n");
    let mut tasks = vec![connection];
    pipe.is_full.set(true);
    client.iterate(10, &mut tasks);
    assert!((METRICS_BYTES..2 * METRICS_BYTES).contains(&client.charged_bytes()));
    pipe.is_full.set(false);
    client.iterate(10, &mut tasks);
    assert_eq!((count_of("#", &pipe), client.charged_bytes()), (METRICS_BYTES, 0));
}

/// The number of concurrent uploads. They fit into the memory limit, but not if all were converted at once.
const UPLOADS: usize = 30;

fn large_put() -> String {
    format!(r#"{{"key":"a2V5","value":"{}"}}"#, "dnZ2".repeat(13 << 10))
}

#[test]
fn concurrent_http1_uploads_wait_without_a_body_timeout() {
    let (head, body) = ("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\n", large_put());
    let with_length = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let chunked = format!("{head}Transfer-Encoding: chunked\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len());
    let [client, _] = Backend::pair(LIMIT_BYTES);
    client.holds_jobs.set(true);
    let (mut tasks, mut pipes, mut phases) = (Vec::new(), Vec::new(), Vec::new());
    for request in [with_length, chunked].iter().cycle().take(UPLOADS) {
        let (task, pipe, phase) = client.connect(request);
        tasks.push(task);
        pipes.push(pipe);
        phases.push(phase);
    }
    client.iterate(30, &mut tasks);
    assert!(phases.iter().all(|phase| phase.get() == RequestPhase::Call));
    client.holds_jobs.set(false);
    for pipe in pipes {
        _ = (0..10 * UPLOADS)
            .take_while(|_| count_of("HTTP/1.1", &pipe) == 0)
            .map(|_| client.iterate(1, &mut tasks))
            .count();
        assert_eq!(count_of("200 OK", &pipe), 1, "{}", pipe.to_client.borrow().escape_ascii());
    }
}

#[test]
fn silent_http1_uploads_delay_no_others() {
    let (head, body) = ("POST /v3/kv/put HTTP/1.1\r\nHost: a\r\n", large_put());
    let request = format!("{head}Content-Length: {}\r\n\r\n{body}", body.len());
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let mut tasks: Vec<_> = (0..5).map(|_| client.connect(&request[..1000]).0).collect();
    client.iterate(10, &mut tasks);
    let (task, pipe, _) = client.connect(&request.repeat(10));
    tasks.push(task);
    client.iterate(200, &mut tasks);
    assert_eq!(count_of("200 OK", &pipe), 10);
}

#[test]
fn concurrent_websocket_uploads_succeed() {
    let member = Member::with_value(1);
    let message = frame(super::websocket::TEXT, true, large_put().as_bytes());
    // The threads of this host are not limited, so all messages are converted at once.
    let mut clients: Vec<_> = (0..UPLOADS / 2).map(|_| Client::connect(&member, "kv/put", "")).collect();
    clients.iter().for_each(|client| client.send_bytes(&message));
    for _ in 0..20 * UPLOADS {
        clients.iter_mut().for_each(Client::poll_without_event_loop);
        member.0.borrow_mut().run_until_idle();
    }
    for client in clients {
        let output = String::from_utf8_lossy(&client.pipe.to_client.borrow()).into_owned();
        assert!(output.contains(r#"{"header":"#), "{output}");
    }
}

#[test]
fn large_responses_wait_for_memory_instead_of_failing() {
    const COUNT: usize = 40;
    crate::fairness::on_both_threads(|| {
        let clients = Backend::pair(LIMIT_BYTES);
        {
            let node = &mut *clients[0].member.0.borrow_mut();
            let writer = node.connect(crate::WINDOW);
            node.call::<()>(writer, crate::PUT, &crate::put("key", &"v".repeat(LIMIT_BYTES / 16))).unwrap();
        }
        let request = format!(
            "POST /v3/kv/range HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{GET_KEY}",
            GET_KEY.len()
        );
        let (mut tasks, mut pipes) = (Vec::new(), Vec::new());
        for client in clients.iter().cycle().take(COUNT) {
            let (task, pipe, _) = client.connect(&request);
            tasks.push(task);
            pipes.push(pipe);
        }
        clients[0].iterate(20 * COUNT, &mut tasks);
        assert!(
            pipes.iter().all(|pipe| count_of("200 OK", pipe) == 1 && count_of(r#""count":"1"}"#, pipe) == 1)
        );
        assert_eq!(clients[0].charged_bytes(), 0);
    });
}

fn post(path: &str, body: &str) -> String {
    format!("POST /v3/{path} HTTP/1.1\r\nHost: a\r\nContent-Length: {}\r\n\r\n{body}", body.len())
}

#[test]
fn large_response_that_fits_does_not_wait_for_a_download() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    client.store_value(LIMIT_BYTES / 7);
    let [(slow, slow_pipe, _), (fast, pipe, _)] =
        [(); 2].map(|()| client.connect(&post("kv/range", GET_KEY)));
    slow_pipe.is_full.set(true);
    let mut tasks = vec![slow];
    client.iterate(50, &mut tasks);
    tasks.push(fast);
    client.iterate(50, &mut tasks);
    assert_eq!(count_of(r#""count":"1"}"#, &pipe), 1);
}

#[test]
fn large_responses_wait_for_the_downloads_of_other_hosts_and_threads() {
    let threads = [Backend::pair(LIMIT_BYTES)[0].member.clone(), Member(Rc::new(RefCell::new(Node::new())))];
    let threads = threads.map(|member| Backend {
        member,
        remote: None,
        thread: Rc::default(),
        holds_jobs: Rc::default(),
    });
    threads.iter().for_each(|thread| thread.store_value(LIMIT_BYTES / 7));
    let (mut tasks, mut pipes) = ([Vec::new(), Vec::new()], Vec::new());
    for host in 0..14 {
        let index = usize::from(host % 2);
        let (task, pipe, _) = threads[index].at(host).connect(&post("kv/range", GET_KEY));
        tasks[index].push(task);
        pipes.push(pipe);
    }
    for round in 0..400 {
        pipes.iter().for_each(|pipe| pipe.is_full.set(round < 200));
        threads.iter().zip(&mut tasks).for_each(|(thread, tasks)| _ = thread.iterate(1, tasks));
    }
    assert!(pipes.iter().all(|pipe| count_of(r#""count":"1"}"#, pipe) == 1));
}

/// The peak of a list of small pairs is several times its length, which must be known before it is built.
#[test]
fn concurrent_lists_of_small_pairs_wait_instead_of_failing() {
    for options in ["", r#","keys_only":true"#] {
        let [client, _] = Backend::pair(LIMIT_BYTES / 2);
        {
            let node = &mut *client.member.0.borrow_mut();
            let writer = node.connect(crate::WINDOW);
            crate::fill(node, writer, 5000, 1);
        }
        let request = post("kv/range", &format!(r#"{{"key":"aw==","range_end":"bA=="{options}}}"#));
        let (mut tasks, pipes): (Vec<_>, Vec<_>) =
            (0..8).map(|host| client.at(host).connect(&request)).map(|(task, pipe, _)| (task, pipe)).unzip();
        for round in 0..400 {
            pipes.iter().for_each(|pipe| pipe.is_full.set(round < 200));
            client.iterate(1, &mut tasks);
        }
        assert!(pipes.iter().all(|pipe| count_of(r#""count":"5000"}"#, pipe) == 1), "{options}");
    }
}

#[test]
fn silent_http1_and_websocket_uploads_go_first_and_slow_ones_stay() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let request = post("kv/put", &large_put());
    let [(first, silent, _), (second, slow, _)] =
        [1, 2].map(|host| client.at(host).connect(&request[..40_000]));
    let mut tasks = vec![first, second];
    let message = frame(super::websocket::TEXT, true, large_put().as_bytes());
    let mut sockets = [(); 2].map(|()| Client::open(&client.member, "kv/put"));
    sockets.iter().for_each(|socket| socket.send_bytes(&message[..40_000]));
    let mut run = |sockets: &mut [Client; 2]| {
        for _ in 0..20 {
            sockets.iter_mut().for_each(Client::poll_without_event_loop);
            client.iterate(1, &mut tasks);
        }
    };
    for len in 40_000..40_004 {
        slow.to_server.borrow_mut().push_back(request.as_bytes()[len]);
        sockets[1].send_bytes(&message[len..=len]);
        run(&mut sockets);
        client.member.0.borrow_mut().advance_time(Duration::from_secs(1));
    }
    // The first of these calls needs the memory of both silent uploads. It is the next to go when the second one comes.
    let context = &mut Context::from_waker(Waker::noop());
    run(&mut sockets);
    let silent_bytes = client.member.0.borrow().dispatcher.connections().silent_upload_bytes();
    let large = client.member.hold(1, LIMIT_BYTES - client.charged_bytes() + silent_bytes - 8000);
    assert_eq!(large.poll_charged(context), Poll::Ready(Ok(())));
    let _small = client.member.hold(2, 16_000);
    assert!(matches!(large.poll_charged(context), Poll::Ready(Err(_))));

    silent.to_server.borrow_mut().extend(&request.as_bytes()[40_000..]);
    slow.to_server.borrow_mut().extend(&request.as_bytes()[40_004..]);
    sockets[1].send_bytes(&message[40_004..]);
    run(&mut sockets);
    assert_eq!((count_of("HTTP/1.1 429", &silent), count_of("200 OK", &slow)), (1, 1));
    let [ended, served] = sockets.map(|mut socket| socket.receive().remove(0));
    assert!(ended["code"] == 8 && served["header"].is_object(), "{ended} and {served}");
}

#[test]
fn scrape_succeeds_while_the_memory_is_full_and_ends_no_call() {
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let hold = |host| client.member.hold(host, LIMIT_BYTES / 32 - super::CALL_BYTES);
    let others: Vec<_> = (0..32).map(hold).collect();
    let mut scrape = vec![client.get(Port::Metrics, "/metrics")];
    assert_eq!(client.iterate(10, &mut scrape), [(200, METRICS_BYTES)]);
    client.member.assert_unaffected(others);
}

#[test]
fn unread_scrapes_hold_bounded_memory_and_do_not_end_a_new_one() {
    const LIMIT_BYTES: usize = 4 * METRICS_BYTES;
    let [client, _] = Backend::pair(LIMIT_BYTES);
    let mut tasks = Vec::new();
    for host in 0..60 {
        let (task, pipe, _) = client.at(host).connect("GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n");
        pipe.is_full.set(true);
        tasks.push(task);
        client.iterate(10, &mut tasks);
    }
    assert!(client.charged_bytes() < LIMIT_BYTES + 18 * METRICS_BYTES);
    let mut scrape = vec![client.get(Port::Metrics, "/metrics")];
    assert_eq!(client.iterate(10, &mut scrape), [(200, METRICS_BYTES)]);
}
