//! Runs the reference and the subject side by side.
//!
//! A [`Pair`] sends each call to the reference and then to the subject. It does not panic when they differ,
//! but records a [`Finding`], so that one run reports every difference.

use std::io;
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::certificates::CertificateAuthority;
use crate::harness::proto::etcdserverpb::MemberAddRequest;
use crate::harness::requests::get;
use crate::harness::server::{Binary, Server, Site, StartError};
use crate::harness::wire::{Conn, Request, StreamResponse};

use super::auth;
use super::call::{Call, Normalizer, Outcome, RawOutcome};
use super::http1::{HttpResponse, http1, http1_with_body};
use super::keys_only::omit_leases;
use super::terse::terse;

/// A difference between the two servers, or an expectation of a case that the reference does not meet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// The row IDs of the case that was running. Empty for generated calls.
    pub rows: Vec<String>,
    /// The number of the step within the case, starting at 1.
    pub step: usize,
    /// A description of the request.
    pub call: String,
    /// A description of the difference, possibly on several lines.
    pub difference: String,
}

impl Finding {
    /// Appends the difference of `other` to this finding.
    pub fn and(self, other: Finding) -> Finding {
        Finding { difference: format!("{}\n{}", self.difference, other.difference), ..self }
    }
}

/// The two server programs to compare, and the set-up that both of them get.
#[derive(Clone, Debug)]
pub struct Servers {
    /// The etcd program that defines the expected behaviour.
    pub reference: Binary,
    /// The server under test.
    pub subject: Binary,
    /// Whether authentication is enabled before the first call, and requests carry a token.
    pub auth: bool,
    /// Whether the subject's clients and peers use mutual TLS. Those of the reference never do, because etcd then serves
    /// gRPC through another implementation of HTTP/2, which sends other frames.
    pub tls: bool,
    /// Whether the servers behave as etcd 3.6 instead of 3.7.
    pub is_etcd_3_6: bool,
}

/// One server of a pair, with its connection.
#[derive(Debug)]
struct Side {
    binary: Binary,
    server: Server,
    /// The issuer of the certificates, if this side uses TLS.
    authority: Option<CertificateAuthority>,
    /// A second member that has joined this server's cluster.
    second: Option<Server>,
    /// Whether calls go to the second member.
    uses_second: bool,
    conn: Conn,
    normalizer: Normalizer,
    /// Whether a call of the current case has timed out. If so, its remaining calls fail immediately.
    timed_out: bool,
    /// Whether [`Side::enable_auth`] has enabled authentication, so that requests get a token by default.
    auth: bool,
}

impl Side {
    fn start(binary: &Binary, flags: &[&str], tls: bool) -> Result<Side, StartError> {
        let mut binary = binary.clone();
        binary.flags.extend(flags.iter().map(|&flag| flag.to_owned()));
        let authority = tls.then(|| CertificateAuthority::new("differential"));
        let server = Server::start_with_authority(&binary, &[], authority.as_ref())?;
        let conn = Conn::open(server.client())?;
        let mut normalizer = Normalizer::new(server.client(), server.site().peer());
        if tls {
            normalizer.hide_tls();
        }
        Ok(Side {
            binary,
            server,
            authority,
            second: None,
            uses_second: false,
            conn,
            normalizer,
            timed_out: false,
            auth: false,
        })
    }

    /// Enables authentication, checks that the server now requires a token, and logs in.
    fn enable_auth(&mut self) -> io::Result<()> {
        auth::setup_calls().iter().try_for_each(|call| self.require(call))?;
        let outcome = self.call(&get("key").into());
        if !matches!(&outcome, Outcome::Error(status) if status.message == "etcdserver: user name is empty") {
            let name = &self.binary.name;
            return Err(io::Error::other(format!(
                "{name} did not reject a call without a token: {outcome:?}"
            )));
        }
        self.auth = true;
        self.log_in()
    }

    /// Obtains new tokens if authentication is enabled. A server forgets its tokens when it restarts.
    fn log_in(&mut self) -> io::Result<()> {
        if !self.auth {
            return Ok(());
        }
        self.normalizer.forget_tokens();
        auth::login_calls().iter().try_for_each(|call| self.require(call))
    }

    /// Makes a call that belongs to the set-up of the server, and fails unless it succeeds.
    fn require(&mut self, call: &Call) -> io::Result<()> {
        match self.call(call) {
            Outcome::Reply { .. } => Ok(()),
            outcome => {
                Err(io::Error::other(format!("{} failed on {}: {outcome:?}", call.name(), self.binary.name)))
            }
        }
    }

    /// Returns the token for a request to `path`, or `None` if requests get no token by default.
    fn token(&self, path: &str) -> Option<&str> {
        self.normalizer.token(auth::user_for_path(path)).filter(|_| self.auth)
    }

    /// Adds the default token to `request`, unless the request has a token of its own.
    fn with_token(&self, request: Request) -> Request {
        let has_token = request.headers.iter().any(|(name, _)| name == "token" || name == "authorization");
        match self.token(path_of(&request)) {
            Some(token) if !has_token => request.with("token", token),
            _ => request,
        }
    }

    fn add_learner(&mut self) -> Result<(), StartError> {
        let mut site = Site::new(&self.binary.name)?;
        self.authority.as_ref().map(|authority| site.require_tls(authority)).transpose()?;
        let urls = [self.server.site(), &site].map(|site| site.url(site.peer()));
        let add = MemberAddRequest { peer_ur_ls: vec![urls[1].clone()], is_learner: true };
        self.require(&add.into())?;
        // These flags repeat some of the site's flags. The last occurrence takes effect.
        let initial = format!("--initial-cluster=m0={},m1={}", urls[0], urls[1]);
        let flags = ["--name=m1", &initial, "--initial-cluster-state=existing"];
        let second = Server::start_at(&self.binary, site, &flags).map_err(|(error, _)| error)?;
        self.normalizer.add_server(second.client(), second.site().peer());
        if self.authority.is_some() {
            self.normalizer.hide_tls();
        }
        self.second = Some(second);
        // A member that joins from a snapshot does not know the tokens that were issued before it joined.
        self.log_in()?;
        self.use_second_member(true)?;
        Ok(())
    }

    fn use_second_member(&mut self, to_second: bool) -> io::Result<()> {
        self.uses_second = to_second;
        self.conn = Conn::open(self.client())?;
        Ok(())
    }

    /// Returns the address to which calls currently go.
    fn client(&self) -> SocketAddr {
        self.second.as_ref().filter(|_| self.uses_second).unwrap_or(&self.server).client()
    }

    fn restart(&mut self) -> Result<(), StartError> {
        // Close the connection first, because etcd waits for its clients during a graceful shutdown.
        self.conn.close()?;
        self.server.restart(&self.binary)?;
        Ok(self.reconnect()?)
    }

    /// Connects to a server that has restarted.
    fn reconnect(&mut self) -> io::Result<()> {
        self.conn = Conn::open(self.server.client())?;
        self.timed_out = false;
        self.log_in()
    }

    fn has_storage_version(&self) -> io::Result<bool> {
        // One group of cases sets a host whitelist, which contains this name. The others accept any name.
        let response = http1(self.client(), "GET", "/version", &[("Host", "one.host")])?;
        let versions = serde_json::from_str::<serde_json::Value>(&response.body).unwrap_or_default();
        Ok(versions["storage"].is_string() && versions["storage"] == versions["etcdcluster"])
    }

    fn exchange(&mut self, request: &Request) -> io::Result<StreamResponse> {
        if self.timed_out {
            return Err(io::Error::other("not sent, because an earlier call of this case timed out"));
        }
        let result = self.conn.exchange(&self.with_token(request.clone()));
        self.timed_out = matches!(&result, Err(error) if is_timeout(error.kind()));
        if !matches!(
            &result,
            Ok(StreamResponse {
                end: crate::harness::wire::StreamEnd::Stream | crate::harness::wire::StreamEnd::Reset(_),
                ..
            })
        ) {
            // The connection may be unusable, so open a new one for the next call.
            self.conn = Conn::open(self.client())?;
        }
        result
    }

    fn call(&mut self, call: &Call) -> Outcome {
        match self.exchange(&call.request(&self.normalizer)) {
            Ok(response) => Outcome::read(call, &response, &mut self.normalizer),
            Err(error) => Outcome::Broken(error.to_string()),
        }
    }
}

/// The reference server and the server under test, with the findings recorded so far.
#[derive(Debug)]
pub struct Pair {
    /// The reference at index 0 and the subject at index 1.
    sides: [Side; 2],
    rows: Vec<String>,
    step: usize,
    findings: Vec<Finding>,
    checks_timing: bool,
    is_etcd_3_6: bool,
}

impl Pair {
    /// Starts both servers with `flags`, each in a new directory.
    ///
    /// # Errors
    ///
    /// Fails if either server does not start, does not accept a connection, or fails to enable authentication.
    pub fn start(servers: &Servers, flags: &[&str]) -> Result<Pair, StartError> {
        let flags = [if servers.auth { &auth::FLAGS[..] } else { &[] }, flags].concat();
        // A server with a short keep-alive closes a connection that sits idle while the other server starts.
        let start = |binary, tls| -> Result<Side, StartError> {
            let mut side = Side::start(binary, &flags, tls)?;
            if servers.auth {
                side.enable_auth()?;
            }
            Ok(side)
        };
        let sides = [start(&servers.reference, false)?, start(&servers.subject, servers.tls)?];
        Ok(Pair {
            sides,
            rows: Vec::new(),
            step: 0,
            findings: Vec::new(),
            checks_timing: false,
            is_etcd_3_6: servers.is_etcd_3_6,
        })
    }

    /// Enables the checks whose result depends on the speed of the machine, including the exact comparison of
    /// remaining lease TTLs.
    pub fn enable_timing_checks(&mut self) {
        self.checks_timing = true;
        self.sides.iter_mut().for_each(|side| side.normalizer.exact_ttls = true);
    }

    /// Returns whether the servers behave as etcd 3.6 instead of 3.7.
    pub fn is_etcd_3_6(&self) -> bool {
        self.is_etcd_3_6
    }

    /// Returns a function that removes the decoder's own wording from the error for a malformed message, if it is
    /// not comparable. Kontiki uses the wording of etcd 3.6, and etcd 3.7 has another protobuf decoder.
    pub fn decoder_text_filter(&self) -> impl Fn(&mut String) + use<> {
        let prefixes =
            ["grpc: error unmarshalling request: ", "grpc: failed to unmarshal the received message: "];
        let is_comparable = self.is_etcd_3_6;
        move |text| {
            if !is_comparable && let Some(prefix) = prefixes.iter().find(|prefix| text.starts_with(*prefix)) {
                text.truncate(prefix.len());
            }
        }
    }

    /// Works like [`Pair::raw`] for a request whose message is malformed. See [`Pair::decoder_text_filter`].
    pub fn malformed(&mut self, request: &Request) {
        let filter = self.decoder_text_filter();
        let _ = self.raw_with(request, |outcome| {
            outcome.blocks.iter_mut().flatten().for_each(|(_, value)| filter(value))
        });
    }

    /// Returns whether a case may run checks whose result depends on the speed of the machine.
    pub fn checks_timing(&self) -> bool {
        self.checks_timing
    }

    /// Waits until each server reports a storage version equal to its cluster version. etcd updates its
    /// storage version shortly after startup, and `Status` responses differ until then.
    ///
    /// A timeout is not an error. The wrong version then shows up as a difference.
    ///
    /// # Errors
    ///
    /// Fails if a request for `/version` fails.
    pub fn wait_for_storage_version(&self) -> io::Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        for side in &self.sides {
            while !side.has_storage_version()? && Instant::now() < deadline {
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }

    /// Shuts both servers down gracefully and restarts them on their data directories.
    pub fn restart(&mut self) {
        self.step += 1;
        for index in 0..2 {
            if let Err(error) = self.sides[index].restart() {
                self.record("restart", format!("{}: {error}", self.sides[index].binary.name));
            }
        }
    }

    /// Adds a learner to each server's cluster and starts it. Later calls go to the learners.
    pub fn add_learners(&mut self) {
        self.step += 1;
        for index in 0..2 {
            if let Err(error) = self.sides[index].add_learner() {
                self.record("add learner", format!("{}: {error}", self.sides[index].binary.name));
            }
        }
        if let Err(error) = self.wait_for_storage_version() {
            self.record("add learner", error.to_string());
        }
    }

    /// Sends later calls to the member added by [`Pair::add_learners`], or to the first member again.
    pub fn use_second_member(&mut self, to_second: bool) {
        for index in 0..2 {
            if let Err(error) = self.sides[index].use_second_member(to_second) {
                self.record("switch member", format!("{}: {error}", self.sides[index].binary.name));
            }
        }
    }

    /// Records a finding for each server that has exited unexpectedly, with the end of its log, and restarts
    /// it. The remaining cases can then still run.
    pub fn restart_exited(&mut self) {
        for index in 0..2 {
            let Side { binary, server, .. } = &mut self.sides[index];
            if server.is_running() {
                continue;
            }
            let log = server.log();
            let log_tail = log[log.len().saturating_sub(LOG_TAIL_LINES)..].join("\n");
            let name = binary.name.clone();
            let restarted = server.kill_and_restart(binary).map_err(|error| error.to_string());
            let restarted = restarted.and_then(|()| self.sides[index].reconnect().map_err(|e| e.to_string()));
            self.record(
                "",
                format!(
                    "{name} exited unexpectedly (restart: {restarted:?}). Its log ends with:\n{log_tail}"
                ),
            );
        }
    }

    /// Sends the most recent token of `user` with later calls, or no token if `user` is `None`. A user that
    /// has never authenticated gets an invalid token.
    pub fn set_user(&mut self, user: Option<&str>) {
        self.sides.iter_mut().for_each(|side| side.normalizer.current_user = user.map(str::to_owned));
    }

    /// Starts a new case. Later findings are attributed to `rows`.
    pub fn begin_case(&mut self, rows: &[&str]) {
        self.sides.iter_mut().for_each(|side| side.timed_out = false);
        self.rows = rows.iter().map(|&row| row.to_owned()).collect();
        self.step = 0;
    }

    /// Returns whether there has been no finding since the last [`Pair::take_findings`].
    pub fn is_clean(&self) -> bool {
        self.findings.is_empty()
    }

    /// Removes and returns the findings recorded so far.
    pub fn take_findings(&mut self) -> Vec<Finding> {
        std::mem::take(&mut self.findings)
    }

    /// Sends `call` to both servers, compares the outcomes, and returns the reference's outcome.
    pub fn call(&mut self, call: impl Into<Call>) -> Outcome {
        let call = call.into();
        self.step += 1;
        let [expected, mut found] = self.sides.each_mut().map(|side| side.call(&call));
        if !self.is_etcd_3_6 {
            omit_leases(&call, &mut found);
        }
        self.compare(&terse(&call), &expected, &found);
        if let Outcome::Broken(text) = &expected {
            // A transport failure is a finding even if both servers fail in the same way.
            self.record(&terse(&call), format!("reference: {text}"));
        }
        expected
    }

    /// Compares the outcomes like [`Pair::call`], and also requires the call to succeed.
    pub fn succeeds(&mut self, call: impl Into<Call>) -> Outcome {
        let call = call.into();
        let outcome = self.call(call.clone());
        if !matches!(outcome, Outcome::Reply { .. }) {
            self.record(&terse(&call), format!("reference: expected success, got {outcome:?}"));
        }
        outcome
    }

    /// Compares the outcomes like [`Pair::call`], and also requires the gRPC status `code` and `message`.
    pub fn fails(&mut self, call: impl Into<Call>, code: i32, message: &str) {
        let call = call.into();
        let outcome = self.call(call.clone());
        if !outcome.is_error(code, message) {
            self.record(&terse(&call), format!("reference: expected {code} {message:?}, got {outcome:?}"));
        }
    }

    /// Requires `call` to succeed on both servers, without comparing the responses.
    ///
    /// Use it where the servers' states legitimately differ, for example after each has been filled to its
    /// quota.
    pub fn succeeds_uncompared(&mut self, call: impl Into<Call>) {
        let call = call.into();
        self.step += 1;
        let outcomes = self.sides.each_mut().map(|side| side.call(&call));
        if !outcomes.iter().all(|outcome| matches!(outcome, Outcome::Reply { .. })) {
            self.record(&terse(&call), format!("expected two successes, got {outcomes:?}"));
        }
    }

    /// Sends `call` only to the reference, where it must succeed. This repairs the effect of a known bug of etcd.
    pub fn succeeds_on_reference(&mut self, call: impl Into<Call>) {
        let result = self.sides[0].require(&call.into());
        self.expect(result.is_ok(), &format!("the reference accepts the repair: {result:?}"));
    }

    /// Returns whether authentication was enabled before the first call.
    pub fn has_auth(&self) -> bool {
        self.sides[0].auth
    }

    /// Sends `call` to each server, followed by the calls that `follow` derives from that server's outcome.
    /// Nothing is compared.
    pub fn call_each(&mut self, call: Call, follow: impl Fn(Outcome) -> Vec<Call>) {
        self.step += 1;
        for side in &mut self.sides {
            for next in follow(side.call(&call)) {
                side.call(&next);
            }
        }
    }

    /// Repeats `call` on each server until its outcome satisfies `condition`. The outcomes are not compared.
    ///
    /// A finding is recorded if that takes more than a minute.
    pub fn wait_until(&mut self, call: impl Into<Call>, condition: impl Fn(&Outcome) -> bool) {
        let call = call.into();
        self.retry(&terse(&call), |send| condition(&send(call.clone())));
    }

    /// Waits for a state that the servers should reach within `limit`.
    ///
    /// If timing is checked, this sleeps for `limit`, and the calls that follow verify the state. Otherwise
    /// it works like [`Pair::wait_until`].
    pub fn wait_within(
        &mut self,
        limit: Duration,
        call: impl Into<Call>,
        condition: impl Fn(&Outcome) -> bool,
    ) {
        if self.checks_timing {
            thread::sleep(limit);
        } else {
            self.wait_until(call, condition);
        }
    }

    /// Runs `attempt` on each server until it returns true. Its argument sends a call to that server alone.
    ///
    /// A finding for the step `what` is recorded if that takes more than a minute.
    pub fn retry(&mut self, what: &str, attempt: impl Fn(&mut dyn FnMut(Call) -> Outcome) -> bool) {
        self.step += 1;
        let reached = self.sides.each_mut().map(|side| {
            let deadline = Instant::now() + WAIT_TIMEOUT;
            while !attempt(&mut |call| side.call(&call)) {
                if side.timed_out || Instant::now() >= deadline {
                    return false;
                }
                thread::sleep(POLL_INTERVAL);
            }
            true
        });
        if reached != [true; 2] {
            self.record(what, format!("timed out; condition met by [reference, subject]: {reached:?}"));
        }
    }

    /// Compares the HTTP/2 settings that the servers have sent on the current connections.
    pub fn settings(&mut self) {
        let [expected, found] = self.sides.each_ref().map(|side| side.conn.server_settings().to_vec());
        self.compare("SETTINGS", &expected, &found);
    }

    /// Returns the current revision, after checking that both servers report the same one.
    pub fn revision(&mut self) -> i64 {
        self.succeeds(get("revision")).revision().unwrap_or_default()
    }

    /// Sends `request` unchanged to both servers, compares frames, headers and bodies, and returns the
    /// reference's outcome.
    ///
    /// # Errors
    ///
    /// Returns a description of the I/O error if the exchange with the reference fails. The errors of the two
    /// servers have already been compared, so callers may ignore the result.
    pub fn raw(&mut self, request: &Request) -> Result<RawOutcome, String> {
        self.raw_with(request, |_| {})
    }

    /// Works like [`Pair::raw`], but applies `normalize` to both outcomes before comparing them.
    ///
    /// # Errors
    ///
    /// See [`Pair::raw`].
    pub fn raw_with(
        &mut self,
        request: &Request,
        normalize: impl Fn(&mut RawOutcome),
    ) -> Result<RawOutcome, String> {
        self.step += 1;
        let path = path_of(request);
        let mut outcomes = self.sides.each_mut().map(|side| {
            let response = side.exchange(request).map_err(|error| error.kind().to_string())?;
            let mut outcome = RawOutcome::read(path, response, &mut side.normalizer);
            normalize(&mut outcome);
            Ok::<_, String>(outcome)
        });
        let [expected, found] = &outcomes;
        let text = abbreviate(&format!("{:?} {}", request.headers, request.body.escape_ascii()));
        self.compare(&text, expected, found);
        std::mem::replace(&mut outcomes[0], Err(String::new()))
    }

    /// Sends an HTTP/1.1 request to the client port of both servers, applies `normalize` to the responses,
    /// compares them, and returns the reference's response.
    ///
    /// # Errors
    ///
    /// See [`Pair::raw`].
    pub fn http_with(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        normalize: impl Fn(&mut HttpResponse),
    ) -> Result<HttpResponse, String> {
        self.step += 1;
        let mut responses = self.sides.each_ref().map(|side| {
            let mut response =
                http1(side.server.client(), method, path, headers).map_err(|error| error.to_string())?;
            normalize(&mut response);
            Ok::<_, String>(response)
        });
        let [expected, found] = &responses;
        self.compare(&format!("{method} {path} {headers:?}"), expected, found);
        std::mem::replace(&mut responses[0], Err(String::new()))
    }

    /// Works like [`Pair::http_with`] for a POST request with `body`.
    ///
    /// # Errors
    ///
    /// See [`Pair::raw`].
    pub fn post(
        &mut self,
        path: &str,
        headers: &[(&str, &str)],
        body: &str,
        normalize: impl Fn(&mut HttpResponse),
    ) -> Result<HttpResponse, String> {
        self.step += 1;
        let mut responses = self.sides.each_ref().map(|side| {
            let token = side.token(path).map(|token| ("Authorization", token));
            let headers = [headers, token.as_slice()].concat();
            let response = http1_with_body(side.server.client(), "POST", path, &headers, body);
            let mut response = response.map_err(|error| error.to_string())?;
            normalize(&mut response);
            Ok::<_, String>(response)
        });
        let [expected, found] = &responses;
        self.compare(&format!("POST {path} {headers:?} {body}"), expected, found);
        std::mem::replace(&mut responses[0], Err(String::new()))
    }

    /// Works like [`Pair::http_with`], without extra headers or normalization.
    ///
    /// # Errors
    ///
    /// See [`Pair::raw`].
    pub fn http(&mut self, method: &str, path: &str) -> Result<HttpResponse, String> {
        self.http_with(method, path, &[], |_| {})
    }

    /// Records a finding unless `condition` holds. Cases use it to check that the reference behaves as their
    /// rows say. `text` describes the expected behaviour.
    pub fn expect(&mut self, condition: bool, text: &str) {
        if !condition {
            self.record("expectation", format!("reference: failed check: {text}"));
        }
    }

    /// Returns the client addresses of the reference and the subject, in that order.
    pub fn addresses(&self) -> [SocketAddr; 2] {
        self.sides.each_ref().map(|side| side.server.client())
    }

    /// Returns the default token of each server for a request to `path`, or `None` if requests need no token.
    pub fn tokens(&self, path: &str) -> [Option<&str>; 2] {
        self.sides.each_ref().map(|side| side.token(path))
    }

    /// Returns the client address of each server, like [`Pair::addresses`], together with `request` as that
    /// server must receive it. Cases that open their own connections use this to get the default token.
    pub fn requests(&self, request: &Request) -> [(SocketAddr, Request); 2] {
        self.sides.each_ref().map(|side| (side.server.client(), side.with_token(request.clone())))
    }

    /// Decodes and normalizes a stream message from the reference (`side` 0) or the subject (`side` 1).
    ///
    /// # Panics
    ///
    /// Panics if `side` is greater than 1.
    pub fn outcome(&mut self, side: usize, call: &Call, bytes: &[u8]) -> Outcome {
        Outcome::from_stream_message(call, bytes, &mut self.sides[side].normalizer)
    }

    /// Compares two values that a case obtained itself, such as the messages of two streams. `expected` is
    /// the reference's value, and `what` describes the step in the report.
    pub fn compare_values<T: std::fmt::Debug + PartialEq>(&mut self, what: &str, expected: &T, found: &T) {
        self.step += 1;
        self.compare(what, expected, found);
    }

    fn compare<T: std::fmt::Debug + PartialEq>(&mut self, call: &str, expected: &T, found: &T) {
        if expected != found {
            self.record(call, first_differences(&format!("{expected:#?}"), &format!("{found:#?}")));
        }
    }

    fn record(&mut self, call: &str, difference: String) {
        let call = abbreviate(call);
        self.findings.push(Finding { rows: self.rows.clone(), step: self.step, call, difference });
    }
}

/// Timeout for a server to reach an expected state. It only detects hangs.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of log lines reported for a server that has exited unexpectedly.
const LOG_TAIL_LINES: usize = 6;
/// Maximum number of differing lines in one finding.
const LINES_MAX: usize = 8;
/// Maximum number of characters of a request or a line in a finding.
const TEXT_MAX: usize = 600;

fn path_of(request: &Request) -> &str {
    request.headers.iter().find(|(name, _)| name == ":path").map_or("", |(_, path)| path)
}

/// Returns whether `kind` is a socket timeout. Operating systems report it as either of two kinds.
fn is_timeout(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock)
}

/// Describes the first lines that differ between two pretty-printed values, each with its field path.
fn first_differences(expected: &str, found: &str) -> String {
    let expected = expected.lines().collect::<Vec<_>>();
    let found = found.lines().collect::<Vec<_>>();
    let differs = |&index: &usize| expected.get(index) != found.get(index);
    let longest = expected.len().max(found.len());
    let line =
        |lines: &[&str], index: usize| abbreviate(lines.get(index).map_or("(end)", |line| line.trim()));
    let mut out = Vec::new();
    for index in (0..longest).filter(differs).take(LINES_MAX) {
        let field = enclosing(&expected, index);
        out.push(format!("{field}: reference {}, subject {}", line(&expected, index), line(&found, index)));
    }
    out.join("\n")
}

/// Returns the path of the fields that enclose line `index` of a pretty-printed value.
fn enclosing(lines: &[&str], index: usize) -> String {
    let indent = |line: &str| line.len() - line.trim_start().len();
    let mut path = Vec::new();
    let Some(line) = lines.get(index) else { return "(end)".into() };
    let mut level = indent(line);
    for line in lines[..index].iter().rev() {
        if indent(line) < level {
            level = indent(line);
            path.push(line.trim().trim_end_matches(['{', '[', '(', ' ', ':']));
        }
    }
    path.reverse();
    path.join(".")
}

fn abbreviate(text: &str) -> String {
    match text.char_indices().nth(TEXT_MAX) {
        None => text.to_owned(),
        Some((end, _)) => format!("{}... ({} bytes)", &text[..end], text.len()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn difference_is_reported_with_its_field_path() {
        let a = "Reply {\n    header: Some(\n        revision: 1,\n    ),\n    count: 2,\n}";
        let b = a.replace("revision: 1", "revision: 2");
        assert_eq!(
            first_differences(a, &b),
            "Reply.header: Some: reference revision: 1,, subject revision: 2,"
        );
        assert_eq!(first_differences(a, a), "");
    }
}
