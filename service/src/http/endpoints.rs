//! The health, version and metrics endpoints, as functions from a request to a response that do no I/O.
//!
//! The bodies, status codes and headers were recorded from etcd 3.6 (see `server/etcdserver/api/etcdhttp` and
//! `server/embed/serve.go` in its source). Like Go's router, this one redirects paths that are not canonical.
//! Paths under `/v3/` are handled by [`super::gateway`].
//!
//! | Path | Meaning |
//! |---|---|
//! | `/health` | No alarm is active, there is a leader, and a linearizable read succeeds. |
//! | `/livez` | The member responds, even if it refuses reads for now. |
//! | `/readyz` | It serves both kinds of reads, is not a learner, and there is no CORRUPT alarm. |
//! | `/livez/<check>`, `/readyz/<check>` | One of the individual checks passes. |
//! | `/version`, `/metrics`, `/debug/vars` | Versions, Prometheus metrics and debug variables. |
//!
//! For `/health`, `?exclude=<alarm>` ignores an alarm, and `?serializable=true` replaces the last two
//! conditions with a serializable read.
//!
//! A linearizable read is asynchronous, so a response that needs one is built in two steps. [`Port::respond`]
//! returns [`Reply::NeedsRead`], and the caller performs the read and passes its result to
//! [`PendingResponse::resume`].

use std::borrow::Cow;

use engine::error::ApiError;
use engine::membership::Founding;
use engine::replica::StuckCause;
use engine::request::AlarmKind;
use engine::types::Member;
use net::gocompat::query;
use net::grpc::HttpRequest;

use super::access::{AccessPolicy, Initiator};
use super::checks::{Checks, ChecksOutcome, PendingChecks};
use super::{gateway, path, peer};

/// Provides the server state that the endpoints report.
pub trait Probe {
    /// Returns the active alarms of all members, ordered by member ID.
    fn alarms(&self) -> Vec<AlarmKind>;

    /// Returns whether this member knows the current leader.
    fn has_leader(&self) -> bool;

    /// Returns whether this member is a learner.
    fn is_learner(&self) -> bool;

    /// Returns why this member is stuck or sends its clients elsewhere. This fails no check, but is added to
    /// the reason why a linearizable read has failed.
    fn stuck_cause(&self) -> Option<StuckCause> {
        None
    }

    /// Returns the error with which the checks that need a linearizable read fail at once, so that load balancers keep new
    /// clients away. There is one if this member has not caught up since it started, or is stuck while a majority does
    /// better without it.
    fn unready_reason(&self) -> Option<ApiError> {
        None
    }

    /// Returns [`Dispatcher::read_refusal`](crate::Dispatcher::read_refusal), which fails only `/readyz`.
    fn read_refusal(&self) -> Option<ApiError> {
        None
    }

    /// Checks that this member could serve a read from its local state, whether or not it admits one now.
    ///
    /// # Errors
    ///
    /// Returns the error that a serializable read would fail with.
    fn serializable_read(&self) -> Result<(), ApiError>;

    /// Returns the versions to report at `/version`.
    fn versions(&self) -> Versions;

    /// Returns the cluster ID and the members to report at `/members`.
    fn cluster(&self) -> Cluster;

    /// Brings this thread's metrics up to date, and returns the function that renders the body of `/metrics`
    /// in the Prometheus text format 0.0.4. That function is called on a background thread.
    fn metrics(&self) -> Box<dyn FnOnce() -> String + Send>;

    /// Returns the JSON body of `/debug/vars`.
    fn debug_vars(&self) -> String;

    /// Called after each check of `/livez` or `/readyz`, with the endpoint (`livez` or `readyz`), the name of
    /// the check, and whether it passed.
    fn on_checked(&self, _kind: &'static str, _name: &'static str, _passed: bool) {}
}

/// The versions that `/version` reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versions {
    /// The etcd version that this server reports as its own, such as `3.7.5`.
    pub server: String,
    /// The cluster version, such as `3.7.0`, or `None` if it has not been decided yet.
    pub cluster: Option<String>,
    /// The storage version, such as `3.7.0`, or `None` if it is not known yet.
    pub storage: Option<String>,
    /// Kontiki's own version. etcd has no such field, and its clients ignore it.
    pub kontiki: &'static str,
}

/// This member's view of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Cluster {
    /// The cluster ID.
    pub id: u64,
    /// The members, ordered by ID.
    pub members: Vec<Member>,
    /// The founding of this member's log, if it is known.
    pub founding: Option<Founding>,
}

/// The role of a listener, which determines the endpoints that it serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Port {
    /// A client port, with its access policy and the kinds of traffic that it accepts.
    Client(AccessPolicy, Traffic),
    /// A port from `--listen-metrics-urls`, which serves only health checks and metrics.
    Metrics,
    /// A peer port, which serves the endpoints in [`peer`].
    Peer,
}

/// The kinds of traffic that a client port accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// Both gRPC and other HTTP requests.
    Both,
    /// Only gRPC, because other HTTP requests have separate listeners.
    Grpc,
    /// Only non-gRPC HTTP, on a port from `--listen-client-http-urls`.
    Http,
}

impl Traffic {
    /// Returns the name that etcd's log uses for this kind of traffic.
    pub fn label(self) -> &'static str {
        match self {
            Traffic::Both => "grpc+http",
            Traffic::Grpc => "grpc",
            Traffic::Http => "http",
        }
    }
}

/// The parts of an HTTP request that the endpoints use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request<'a> {
    /// The request method, such as `GET`.
    pub method: &'a str,
    /// The path as the client sent it, without the query string.
    pub path: &'a str,
    /// The query string without the `?`, or an empty string.
    pub query: &'a str,
    /// The `Host` header, or an empty string.
    pub host: &'a str,
    /// The headers that say which web page has caused the request.
    pub initiator: Initiator<'a>,
    /// The `Accept-Encoding` header, or an empty string.
    pub accept_encoding: &'a str,
}

impl<'a> Request<'a> {
    /// Borrows the relevant parts of a request that arrived over HTTP/2.
    pub fn from_http2(request: &'a HttpRequest) -> Request<'a> {
        let (path, query) = request.target.split_once('?').unwrap_or((&request.target, ""));
        Request {
            method: &request.method,
            path,
            query,
            host: &request.host,
            initiator: Initiator {
                origin: request.origin.as_deref(),
                fetch_site: request.fetch_site.as_deref(),
            },
            accept_encoding: &request.accept_encoding,
        }
    }

    /// Returns whether the client prefers gzip to an uncompressed body. As in the Prometheus library for Go, a tie
    /// goes to the uncompressed body.
    pub(super) fn prefers_gzip(&self) -> bool {
        let quality_of = |wanted: &str| {
            let qualities = self.accept_encoding.split(',').filter_map(|entry| {
                let (name, quality) = entry.split_once(';').unwrap_or((entry, "q=1"));
                let quality = quality.trim().strip_prefix("q=")?.parse::<f32>().ok();
                quality.filter(|_| [wanted, "*"].contains(&name.trim()))
            });
            qualities.fold(0.0, f32::max)
        };
        quality_of("gzip") > quality_of("identity")
    }

    /// Builds Go's redirect of this request to `path`. Status 307 makes the client repeat the method and the body.
    fn redirect(&self, path: &str) -> Response {
        let location = path::location(path, self.query);
        let response = match self.method {
            "GET" | "HEAD" => {
                let link =
                    format!("<a href=\"{}\">Temporary Redirect</a>.\n\n", location.replace('&', "&amp;"));
                Response::new(307, link).with("content-type", "text/html; charset=utf-8")
            }
            _ => Response::new(307, ""),
        };
        response.with("location", location)
    }
}

/// A complete HTTP response. It has a body even for a `HEAD` request; the connection omits it when sending.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response {
    /// The HTTP status code.
    pub status: u16,
    /// The headers other than `Date` and `Content-Length`. Names are lowercase, as HTTP/2 requires.
    pub headers: Vec<(&'static str, Cow<'static, str>)>,
    /// The response body.
    pub body: Vec<u8>,
}

/// The result of [`Port::respond`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The response is ready.
    Done(Response),
    /// The caller must perform a linearizable read and then call [`PendingResponse::resume`].
    NeedsRead(PendingResponse),
    /// The caller must render [`Probe::metrics`] as the body of this response.
    NeedsMetrics(Response),
}

/// A response that is waiting for the result of a linearizable read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingResponse {
    cors: Option<String>,
    continuation: Continuation,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Continuation {
    Health,
    Checks(PendingChecks),
    DowngradeEnabled,
}

const PLAIN: &str = "text/plain; charset=utf-8";
const METRICS: &str = "text/plain; version=0.0.4; charset=utf-8; escaping=underscores";

impl Port {
    /// Handles a request received on this port. On a client port, it also applies the access policy.
    pub fn respond(&self, request: &Request<'_>, probe: &impl Probe) -> Reply {
        let Port::Client(access, _) = self else { return self.route(request, probe) };
        if let Err(response) = access.check_host(request.host) {
            return Reply::Done(response);
        }
        // These endpoints show the addresses of clients and the command line.
        let cors = match &*path::decode(request.path) {
            "/metrics" | "/debug/vars" => access.cors_if_named(request.initiator),
            _ => access.cors(request.initiator),
        };
        if request.method == "OPTIONS" {
            // A successful preflight would also let the page make gRPC calls, whose origin is not checked.
            if !is_informational(request.path)
                && let Err(response) = access.check_origin(request)
            {
                return Reply::Done(response);
            }
            return Reply::Done(Response::new(200, String::new()).with_cors(cors));
        }
        match self.route(request, probe) {
            Reply::Done(response) => Reply::Done(response.with_cors(cors)),
            Reply::NeedsRead(pending) => Reply::NeedsRead(PendingResponse { cors, ..pending }),
            Reply::NeedsMetrics(head) => Reply::NeedsMetrics(head.with_cors(cors)),
        }
    }

    /// Redirects a path that is not canonical, and passes any other request to the endpoints of this port.
    fn route(&self, request: &Request<'_>, probe: &impl Probe) -> Reply {
        let is_client = matches!(self, Port::Client(..));
        // etcd replaces the gateway's old prefix before its router sees the path.
        let renamed =
            gateway::path_of(request.path).filter(|_| is_client).map(|rest| [gateway::ROOT, rest].concat());
        if let Some(canonical) = path::clean(renamed.as_deref().unwrap_or(request.path)) {
            return Reply::Done(request.redirect(&canonical));
        }
        if is_client && Some(request.path) == gateway::ROOT.strip_suffix('/') {
            return Reply::Done(request.redirect(gateway::ROOT));
        }
        let request = &Request { path: &path::decode(request.path), ..*request };
        match self {
            Port::Peer => peer::respond(request, probe),
            _ => route(request, probe, is_client),
        }
    }
}

/// Returns whether `path` is one of this module's endpoints, which neither change anything nor show keys.
fn is_informational(path: &str) -> bool {
    matches!(path, "/health" | "/version" | "/metrics" | "/debug/vars") || Checks::find(path).is_some()
}

fn route(request: &Request<'_>, probe: &impl Probe, client: bool) -> Reply {
    if request.path == "/metrics" {
        return Reply::NeedsMetrics(Response::new(200, "").with("content-type", METRICS));
    }
    let respond = match request.path {
        "/health" => health,
        "/version" if client => |_: &Request<'_>, probe: &_| Reply::Done(version(probe)),
        "/debug/vars" if client => debug_vars,
        _ => match Checks::find(request.path) {
            Some(checks) if request.method == "GET" => return run(checks, request.query, probe),
            Some(_) => return Reply::Done(method_not_allowed()),
            None => return Reply::Done(Response::text(404, "404 page not found")),
        },
    };
    if request.method == "GET" { respond(request, probe) } else { Reply::Done(method_not_allowed()) }
}

fn run(checks: Checks, query: &str, probe: &impl Probe) -> Reply {
    match checks.run(query, probe) {
        ChecksOutcome::Done(response) => Reply::Done(response),
        ChecksOutcome::NeedsRead(pending) => {
            Reply::NeedsRead(PendingResponse { cors: None, continuation: Continuation::Checks(pending) })
        }
    }
}

pub(super) fn method_not_allowed() -> Response {
    Response::text(405, "Method Not Allowed").with("allow", "GET")
}

pub(super) fn version(probe: &impl Probe) -> Response {
    let Versions { server, cluster, storage, kontiki } = probe.versions();
    let cluster = cluster.as_deref().unwrap_or("not_decided");
    let storage = storage.as_deref().unwrap_or("unknown");
    let body = format!(
        r#"{{"etcdserver":"{server}","etcdcluster":"{cluster}","storage":"{storage}","kontiki":"{kontiki}"}}"#
    );
    Response::new(200, body).with("content-type", "application/json")
}

fn debug_vars<P: Probe>(_: &Request<'_>, probe: &P) -> Reply {
    Reply::Done(
        Response::new(200, probe.debug_vars()).with("content-type", "application/json; charset=utf-8"),
    )
}

fn health<P: Probe>(request: &Request<'_>, probe: &P) -> Reply {
    let alarm = probe
        .alarms()
        .into_iter()
        .map(AlarmKind::name)
        .find(|name| !query::values(request.query, "exclude").any(|excluded| excluded == *name));
    if let Some(name) = alarm {
        return Reply::Done(unhealthy(&format!("ALARM {name}")));
    }
    if query::values(request.query, "serializable").next().as_deref() == Some("true") {
        return Reply::Done(health_after_read(probe.serializable_read().map_err(|error| error.to_string())));
    }
    if !probe.has_leader() {
        return Reply::Done(unhealthy(&with_cause("RAFT NO LEADER", probe)));
    }
    Reply::NeedsRead(PendingResponse { cors: None, continuation: Continuation::Health })
}

/// Appends to `reason` why the member is stuck, if it is.
fn with_cause(reason: &str, probe: &impl Probe) -> String {
    probe.stuck_cause().map_or_else(|| reason.to_owned(), |cause| format!("{reason} ({cause})"))
}

fn health_after_read(read: Result<(), String>) -> Response {
    match read {
        Ok(()) => Response::new(200, r#"{"health":"true","reason":""}"#).with("content-type", PLAIN),
        Err(error) => unhealthy(&format!("RANGE ERROR:{error}")),
    }
}

/// Builds the 503 response of `/health`. `reason` is generated by the server and needs no JSON escaping.
fn unhealthy(reason: &str) -> Response {
    Response::text(503, &format!(r#"{{"health":"false","reason":"{reason}"}}"#))
}

impl PendingResponse {
    /// The response of the peer port to `/downgrade/enabled`.
    pub(super) const DOWNGRADE_ENABLED: PendingResponse =
        PendingResponse { cors: None, continuation: Continuation::DowngradeEnabled };

    /// Builds the response from the result of the linearizable read.
    pub fn resume(self, read: Result<(), ApiError>, probe: &impl Probe) -> Response {
        let read = read.map_err(|error| with_cause(error.text(), probe));
        let response = match self.continuation {
            Continuation::Health => health_after_read(read),
            Continuation::Checks(pending) => pending.resume(read, probe),
            Continuation::DowngradeEnabled => peer::downgrade_enabled(read, probe),
        };
        response.with_cors(self.cors)
    }
}

impl Response {
    pub(super) fn new(status: u16, body: impl Into<Vec<u8>>) -> Response {
        Response { status, headers: Vec::new(), body: body.into() }
    }

    /// Builds a plain-text response with a trailing newline and the same headers as Go's `http.Error`.
    pub(super) fn text(status: u16, text: &str) -> Response {
        Response::new(status, format!("{text}\n"))
            .with("content-type", PLAIN)
            .with("x-content-type-options", "nosniff")
    }

    pub(super) fn with(mut self, name: &'static str, value: impl Into<Cow<'static, str>>) -> Response {
        self.headers.push((name, value.into()));
        self
    }

    /// Returns the body as text, for assertions.
    #[cfg(test)]
    pub(crate) fn body_text(&self) -> &str {
        str::from_utf8(&self.body).unwrap()
    }

    pub(super) fn with_cors(self, origin: Option<String>) -> Response {
        let Some(origin) = origin else { return self };
        self.with("access-control-allow-headers", "accept, content-type, authorization")
            .with("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE")
            .with("access-control-allow-origin", origin)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use engine::types::MemberId;

    use super::*;

    /// A [`Probe`] with fixed values. The default describes a healthy member.
    #[derive(Clone, Debug)]
    pub(crate) struct FakeProbe {
        pub alarms: Vec<AlarmKind>,
        pub has_leader: bool,
        pub is_learner: bool,
        pub stuck_cause: Option<StuckCause>,
        pub read_refusal: Option<ApiError>,
        pub serializable_read: Result<(), ApiError>,
        pub cluster: Option<String>,
    }

    impl Default for FakeProbe {
        fn default() -> FakeProbe {
            let cluster = Some("3.6.0".into());
            FakeProbe {
                alarms: vec![],
                has_leader: true,
                is_learner: false,
                stuck_cause: None,
                read_refusal: None,
                serializable_read: Ok(()),
                cluster,
            }
        }
    }

    impl Probe for FakeProbe {
        fn alarms(&self) -> Vec<AlarmKind> {
            self.alarms.clone()
        }

        fn has_leader(&self) -> bool {
            self.has_leader
        }

        fn is_learner(&self) -> bool {
            self.is_learner
        }

        fn stuck_cause(&self) -> Option<StuckCause> {
            self.stuck_cause
        }

        fn read_refusal(&self) -> Option<ApiError> {
            self.read_refusal
        }

        fn serializable_read(&self) -> Result<(), ApiError> {
            self.serializable_read
        }

        fn versions(&self) -> Versions {
            Versions {
                server: "3.6.16".into(),
                cluster: self.cluster.clone(),
                storage: self.cluster.clone(),
                kontiki: "1.2.3",
            }
        }

        fn cluster(&self) -> Cluster {
            let (id, name, urls) =
                (0x91bc3c398fb3c146, "a", ["http://127.0.0.1:2380", "http://127.0.0.1:2379"]);
            let [peer_urls, client_urls] = urls.map(|url| vec![url.to_owned()]);
            let own =
                Member { id: MemberId(id), name: name.into(), peer_urls, client_urls, is_learner: false };
            let peer_urls = vec!["http://127.0.0.1:2390".into()];
            let other = Member { id: MemberId(id + 1), peer_urls, is_learner: true, ..Member::default() };
            Cluster { id: 0xcdf8a0b1, members: vec![own, other], founding: None }
        }

        fn metrics(&self) -> Box<dyn FnOnce() -> String + Send> {
            Box::new(|| "a_metric 1\n".into())
        }

        fn debug_vars(&self) -> String {
            "{}\n".into()
        }
    }

    fn request<'a>(method: &'a str, target: &'a str) -> Request<'a> {
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        Request {
            method,
            path,
            query,
            host: "localhost:2379",
            initiator: Initiator::default(),
            accept_encoding: "",
        }
    }

    /// Completes `reply`, using `read` as the result of any linearizable read. Also returns whether a read
    /// was needed.
    fn finish(reply: Reply, read: Result<(), ApiError>) -> (Response, bool) {
        match reply {
            Reply::Done(response) => (response, false),
            Reply::NeedsRead(pending) => (pending.resume(read, &FakeProbe::default()), true),
            Reply::NeedsMetrics(head) => {
                (Response { body: FakeProbe::default().metrics()().into(), ..head }, false)
            }
        }
    }

    fn client() -> Port {
        Port::Client(AccessPolicy::default(), Traffic::Both)
    }

    const OK: &str = "ok\n";
    const NOT_FOUND: &str = "404 page not found\n";
    const NOT_ALLOWED: &str = "Method Not Allowed\n";
    const HEALTHY: &str = r#"{"health":"true","reason":""}"#;

    #[test]
    fn cause_of_a_stuck_member_explains_a_failed_read_but_fails_no_check() {
        let probe = FakeProbe { stuck_cause: Some(StuckCause::DiskFull), ..FakeProbe::default() };
        let get = |target, read, probe: &FakeProbe| match client().respond(&request("GET", target), probe) {
            Reply::NeedsRead(pending) => pending.resume(read, probe),
            reply => finish(reply, read).0,
        };
        let reason = "etcdserver: member is stuck; use another member (the disk is full)";
        for target in ["/readyz", "/readyz/linearizable_read", "/health"] {
            assert_eq!(get(target, Ok(()), &probe).status, 200, "{target}");
            let response = get(target, Err(ApiError::Stuck), &probe);
            assert!(response.status == 503 && response.body_text().contains(reason), "{response:?}");
        }
        for target in ["/livez", "/health?serializable=true"] {
            assert_eq!(get(target, Err(ApiError::Stuck), &probe).status, 200, "{target}");
        }
        let response = get("/health", Ok(()), &FakeProbe { has_leader: false, ..probe });
        assert!(response.body_text().contains("RAFT NO LEADER (the disk is full)"), "{response:?}");
    }

    #[test]
    fn member_that_refuses_reads_is_alive_but_not_ready() {
        let probe = FakeProbe { read_refusal: Some(ApiError::Starting), ..FakeProbe::default() };
        for (target, status) in [
            ("/readyz/serializable_read", 503),
            ("/readyz?exclude=linearizable_read", 503),
            ("/readyz?exclude=linearizable_read&exclude=serializable_read", 200),
            ("/livez", 200),
            ("/livez/serializable_read", 200),
            ("/health?serializable=true", 200),
        ] {
            for port in [client(), Port::Metrics] {
                let (response, _) = finish(port.respond(&request("GET", target), &probe), Ok(()));
                assert_eq!(response.status, status, "{target}");
            }
        }
    }

    #[test]
    fn healthy_member_passes_all_checks() {
        let check = |target: &str, status: u16, body: &str, reads: bool| {
            let reply = client().respond(&request("GET", target), &FakeProbe::default());
            let (response, read) = finish(reply, Ok(()));
            assert_eq!((response.status, response.body_text(), read), (status, body, reads), "{target}");
        };
        let versions = r#"{"etcdserver":"3.6.16","etcdcluster":"3.6.0","storage":"3.6.0","kontiki":"1.2.3"}"#;
        check("/version", 200, versions, false);
        check("/version?x", 200, versions, false);
        check("/health", 200, HEALTHY, true);
        check("/health?exclude=NOSPACE", 200, HEALTHY, true);
        check("/health?serializable=true", 200, HEALTHY, false);
        check("/health?serializable=false", 200, HEALTHY, true);
        check("/livez", 200, OK, false);
        check("/livez?verbose", 200, "[+]serializable_read ok\nok\n", false);
        check("/livez?exclude=serializable_read&verbose", 200, OK, false);
        check("/livez/serializable_read", 200, OK, false);
        check(
            "/livez/serializable_read?exclude=serializable_read&verbose",
            200,
            "[+]serializable_read ok\nok\n",
            false,
        );
        check("/readyz", 200, OK, true);
        check("/readyz?exclude=linearizable_read", 200, OK, false);
        check(
            "/readyz?verbose=false&exclude=nonsense",
            200,
            "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n",
            true,
        );
        check("/readyz/linearizable_read", 200, OK, true);
        check("/readyz/non_learner?verbose", 200, "[+]non_learner ok\nok\n", false);
        check("/metrics", 200, "a_metric 1\n", false);
        check("/debug/vars", 200, "{}\n", false);
        for target in [
            "/",
            "/foo",
            "/v2/keys",
            "/health/",
            "/version/",
            "/metrics/",
            "/livez/",
            "/livez/nope",
            "/debug/pprof/",
        ] {
            check(target, 404, NOT_FOUND, false);
        }
        check("/readyz/data_corruption/x", 404, NOT_FOUND, false);
        check("/livez/data_corruption", 404, NOT_FOUND, false);
    }

    #[test]
    fn unhealthy_member_reports_the_failing_check() {
        let check = |probe: &FakeProbe, read: Result<(), ApiError>, target: &str, status: u16, body: &str| {
            let (response, _) = finish(client().respond(&request("GET", target), probe), read);
            assert_eq!((response.status, response.body_text()), (status, body), "{target} {probe:?}");
        };
        let alarms = |alarms: &[AlarmKind]| FakeProbe { alarms: alarms.to_vec(), ..FakeProbe::default() };
        let full = alarms(&[AlarmKind::NoSpace]);
        let corrupt = alarms(&[AlarmKind::NoSpace, AlarmKind::Corrupt]);
        let unhealthy = |reason: &str| format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n");
        check(&full, Ok(()), "/health", 503, &unhealthy("ALARM NOSPACE"));
        check(&full, Ok(()), "/health?serializable=true", 503, &unhealthy("ALARM NOSPACE"));
        check(&full, Ok(()), "/health?exclude=NOSPACE", 200, HEALTHY);
        check(&full, Ok(()), "/readyz", 200, OK);
        check(&corrupt, Ok(()), "/health?exclude=NOSPACE", 503, &unhealthy("ALARM CORRUPT"));
        check(&corrupt, Ok(()), "/health?exclude=NOSPACE&exclude=CORRUPT", 200, HEALTHY);
        check(&corrupt, Ok(()), "/livez", 200, OK);
        check(
            &corrupt,
            Ok(()),
            "/readyz?exclude=serializable_read&exclude=non_learner",
            503,
            "[-]data_corruption failed: alarm activated: CORRUPT\n[+]linearizable_read ok\n\n",
        );

        let leaderless = FakeProbe { has_leader: false, ..FakeProbe::default() };
        check(&leaderless, Ok(()), "/health", 503, &unhealthy("RAFT NO LEADER"));
        check(&leaderless, Ok(()), "/health?serializable=true", 200, HEALTHY);
        let timed_out = Err(ApiError::Timeout);
        check(
            &FakeProbe::default(),
            timed_out,
            "/health",
            503,
            &unhealthy("RANGE ERROR:etcdserver: request timed out"),
        );
        check(
            &FakeProbe::default(),
            timed_out,
            "/readyz/linearizable_read",
            503,
            "[-]linearizable_read failed: etcdserver: request timed out\n\n",
        );

        let learner = FakeProbe { is_learner: true, ..FakeProbe::default() };
        check(&learner, Ok(()), "/readyz?exclude=non_learner", 200, OK);
        check(
            &learner,
            Ok(()),
            "/readyz/non_learner",
            503,
            "[-]non_learner failed: not supported for learner\n\n",
        );
        let stopped = FakeProbe { serializable_read: Err(ApiError::Stopped), ..FakeProbe::default() };
        check(&stopped, Ok(()), "/livez", 503, "[-]serializable_read failed: etcdserver: server stopped\n\n");

        let undecided = FakeProbe { cluster: None, ..FakeProbe::default() };
        let versions =
            r#"{"etcdserver":"3.6.16","etcdcluster":"not_decided","storage":"unknown","kontiki":"1.2.3"}"#;
        check(&undecided, Ok(()), "/version", 200, versions);
    }

    #[test]
    fn only_named_origins_may_read_metrics_and_debug_variables() {
        let origins = vec!["*".to_owned(), "http://named:80".to_owned()];
        let port = Port::Client(AccessPolicy { origins, ..AccessPolicy::default() }, Traffic::Both);
        for target in ["/metrics", "/metrics?a", "/%6detrics", "/debug/vars", "/debug/%76ars"] {
            for origin in [None, Some("null"), Some("http://other"), Some("http://named")] {
                let initiator = Initiator { origin, fetch_site: None };
                let reply =
                    port.respond(&Request { initiator, ..request("GET", target) }, &FakeProbe::default());
                let (response, _) = finish(reply, Ok(()));
                let header = response.headers.iter().find(|(name, _)| *name == "access-control-allow-origin");
                let expected = origin.filter(|origin| *origin == "http://named");
                assert_eq!((response.status, header.map(|(_, value)| &**value)), (200, expected), "{target}");
            }
        }
    }

    #[test]
    fn allowed_methods_and_response_headers_match_etcd() {
        let check =
            |port: &Port, method: &str, target: &str, status: u16, body: &str, headers: &[(&str, &str)]| {
                let (response, _) =
                    finish(port.respond(&request(method, target), &FakeProbe::default()), Ok(()));
                assert_eq!((response.status, response.body_text()), (status, body), "{method} {target}");
                let got: Vec<_> =
                    response.headers.iter().map(|(name, value)| (*name, value.as_ref())).collect();
                assert_eq!(got, headers, "{method} {target}");
            };
        let nosniff = ("x-content-type-options", "nosniff");
        let plain = ("content-type", "text/plain; charset=utf-8");
        let allow = ("allow", "GET");
        let cors = [
            ("access-control-allow-headers", "accept, content-type, authorization"),
            ("access-control-allow-methods", "POST, GET, OPTIONS, PUT, DELETE"),
            ("access-control-allow-origin", "*"),
        ];
        let with_cors = |headers: &[(&'static str, &'static str)]| [headers, &cors].concat();
        let port = client();
        for target in ["/version", "/health", "/livez", "/readyz/non_learner"] {
            for method in ["POST", "PUT", "HEAD", "get"] {
                check(&port, method, "/debug/vars", 405, NOT_ALLOWED, &[plain, nosniff, allow]);
                check(&port, method, target, 405, NOT_ALLOWED, &with_cors(&[plain, nosniff, allow]));
            }
        }
        for method in ["GET", "POST", "HEAD"] {
            check(&port, method, "/metrics", 200, "a_metric 1\n", &[("content-type", METRICS)]);
            check(&port, method, "/livez/nope", 404, NOT_FOUND, &with_cors(&[plain, nosniff]));
        }
        for target in ["/version", "/nope"] {
            check(&port, "OPTIONS", target, 200, "", &cors);
        }
        check(&port, "GET", "/health", 200, HEALTHY, &with_cors(&[plain]));
        check(&port, "GET", "/readyz", 200, OK, &with_cors(&[plain, nosniff]));

        check(&Port::Metrics, "GET", "/health", 200, HEALTHY, &[plain]);
        check(&Port::Metrics, "GET", "/metrics", 200, "a_metric 1\n", &[("content-type", METRICS)]);
        check(&Port::Metrics, "GET", "/version", 404, NOT_FOUND, &[plain, nosniff]);
        check(&Port::Metrics, "GET", "/debug/vars", 404, NOT_FOUND, &[plain, nosniff]);
        check(&Port::Metrics, "OPTIONS", "/health", 405, NOT_ALLOWED, &[plain, nosniff, allow]);
    }
}
