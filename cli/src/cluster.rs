//! Chooses the member that a command talks to, and explains why a request failed.

use std::fmt;
use std::io;

use bytes::{Buf, BufMut};
use client::{Client, Code, Connection, Endpoint};
use futures_util::future::join_all;
use net::gocompat::url::Url;
use net::pb::etcdserverpb::{Member, StatusRequest, StatusResponse};
use net::pb::member_health::{HealthRequest, HealthResponse, MemberHealth};
use prost::encoding::{DecodeContext, WireType};
use service::http::status::{HEALTH_PATH, HealthSummary};

use crate::connection::ConnectionError;
use crate::output::printable;

/// The lowest number of a field that Kontiki adds to one of etcd's messages.
const EXTENSION_TAG_MIN: u32 = 1000;

/// The reason why a command that talks to a cluster failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CommandError {
    #[error(transparent)]
    Flags(#[from] ConnectionError),
    #[error("{}", printable(.0.to_string().as_bytes()))]
    Client(#[from] client::Error),
    /// A request failed on each of the members that were tried.
    #[error("{}", describe_all(.0))]
    Request(Vec<RequestError>),
    #[error("{0}\nThe write may or may not have been applied. Read the key before you repeat it.")]
    OutcomeUnknown(RequestError),
    #[error("cannot read the value from standard input: {0}")]
    Input(io::Error),
    #[error("standard input is empty; to write an empty value, give \"\" as the value")]
    EmptyInput,
    #[error("an empty prefix matches every key; if you mean to delete them all, use --from-key instead")]
    EmptyPrefix,
    #[error(
        "the watch cannot continue at revision {next}, because the history before revision {compacted} has \
         been compacted.\nRead the current keys with `kontiki get`, or watch the remaining history with \
         --rev {compacted}."
    )]
    WatchCompacted { next: i64, compacted: i64 },
    /// The lines say what is known about each endpoint.
    #[error(
        "the cluster has probably lost its quorum, because no member could check the password:\n{}\n\
         To see the status without a quorum, authenticate with --cert and --key.",
        .0.join("\n")
    )]
    LoginStalled(Vec<String>),
    #[error("no endpoint lists the members; add the client URL of an intact voter to --endpoints")]
    NoMemberList,
    /// The lines give the reason for each member.
    #[error("no member has reported its traffic:\n{}", .0.join("\n"))]
    NoUsageReport(Vec<String>),
    /// The lines give the reason for each endpoint.
    #[error("no member can show its status page:\n{}", .0.join("\n"))]
    NoStatusPage(Vec<String>),
    #[error("cannot listen on port {0} of localhost: {1}; choose another port with --web-port")]
    Listen(u16, io::Error),
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl From<RequestError> for CommandError {
    fn from(error: RequestError) -> CommandError {
        CommandError::Request(vec![error])
    }
}

/// The failure of a request to one member. Its message ends with a line of advice, if there is any to give.
#[derive(Debug)]
pub(crate) struct RequestError {
    pub(crate) endpoint: Endpoint,
    pub(crate) error: client::Error,
    /// The member's own report, if it refuses calls because it cannot serve them. See [`RequestError::explained`].
    pub(crate) refusal: Option<Box<HealthSummary>>,
    /// The ID of the member that responds to HTTP at the endpoint, although it does not to gRPC.
    pub(crate) http_member: Option<u64>,
}

/// Parts of error messages, and the advice for the first part that a message contains.
const ADVICE: [(&str, &str); 18] = [
    (
        REFUSED_STREAM,
        "The member may be stuck or lack a quorum. Run `kontiki status` to see why, or add another member to --endpoints.",
    ),
    ("user name is empty", "The cluster requires authentication. Give a user with --user."),
    ("authentication failed", "Check the name and the password in --user and --password."),
    ("invalid auth token", "The token has expired, or was not issued for this cluster."),
    (
        "permission denied",
        "Use another --user, or grant the permission with `etcdctl role grant-permission`.",
    ),
    ("database space exceeded", "The quota or a disk is full. Run `kontiki status` to see what to do."),
    ("has been compacted", "That revision is no longer in the history. Read a newer one."),
    ("requested lease not found", "The lease has expired, or --lease is not its ID in hexadecimal."),
    ("not supported for learner", "Give the client URL of a voting member in --endpoints."),
    ("etcdserver: no leader", CHECK_QUORUM),
    ("etcdserver: request timed out", CHECK_QUORUM),
    (
        "unknown authority",
        "Give the certificate of the CA that signed the server's certificate with --cacert.",
    ),
    ("certificate is valid for", USE_CERTIFIED_NAME),
    ("certificate is not valid for", USE_CERTIFIED_NAME),
    ("cannot validate certificate for", USE_CERTIFIED_NAME),
    ("does not look like a TLS handshake", NO_TLS),
    ("tls handshake eof", NO_TLS),
    ("lookup address", "Check the host name in --endpoints."),
];
/// The text with which the HTTP/2 library reports `REFUSED_STREAM`.
const REFUSED_STREAM: &str = "refused stream";
const CHECK_QUORUM: &str = "The cluster may have lost its quorum. Run `kontiki status` to check its members.";
const USE_CERTIFIED_NAME: &str =
    "In --endpoints, use a name or an address that the server's certificate lists.";
const USE_OTHER_MEMBER: &str =
    "Add the client URL of another member to --endpoints. `kontiki status` then shows the whole cluster.";
const START_OTHER_MEMBERS: &str = "The member needs a majority of its cluster for that, and its log names the members that it \
    cannot reach. Start them, or add the client URL of one that serves to --endpoints. A member without data reports its \
    status only to a client certificate of the user root.";
const ONLY_HTTP: &str = "The member responds to HTTP there. If that is one of its --listen-client-http-urls, \
                         add a client URL to --endpoints.";
const NO_TLS: &str = "The server does not seem to use TLS on this port. Try an http:// endpoint.";

impl RequestError {
    pub(crate) fn new(endpoint: &Endpoint, error: client::Error) -> RequestError {
        RequestError { endpoint: endpoint.clone(), error, refusal: None, http_member: None }
    }

    /// Asks the member over HTTP/1.1 whether the request failed because it is stuck or has not caught up. A refused
    /// stream carries no reason. A member that has not responded is not waited for again.
    pub(crate) async fn explained(self, client: &Client) -> RequestError {
        if matches!(self.error.cause(), client::Error::Timeout(_)) {
            return self;
        }
        let report = own_health(client, &self.endpoint).await;
        let http_member = report.as_ref().and_then(|report| u64::from_str_radix(&report.member_id, 16).ok());
        let http_member = http_member.filter(|_| !self.is_from_server());
        let is_denied = self.is_from_server() && self.is_rejection();
        let refusal = report.filter(|report| report.shedding.is_some() || (report.is_starting && !is_denied));
        RequestError { refusal: refusal.map(Box::new), http_member, ..self }
    }

    /// Returns the endpoint and the error on one line, without advice.
    pub(crate) fn summary(&self) -> String {
        let reason = match self.refusal.as_deref() {
            Some(HealthSummary { name, stuck: Some(stuck), .. }) => {
                format!(
                    "member {name} refuses calls, because it is stuck: {}. {}",
                    stuck.description, stuck.remedy
                )
            }
            Some(HealthSummary { name, data_loss: Some(_), .. }) => {
                format!("member {name} refuses calls, because it has lost data and waits for a repair")
            }
            Some(HealthSummary { name, .. }) if !self.is_from_server() => {
                format!("member {name} refuses calls until it has caught up")
            }
            _ => self.error.cause().to_string(),
        };
        printable(format!("{}: {reason}", self.endpoint).as_bytes())
    }

    /// Returns whether the member responded with one of etcd's errors, which shows that the connection works.
    pub(crate) fn is_from_server(&self) -> bool {
        self.error.server_message().is_some_and(|message| message.starts_with("etcdserver: "))
    }

    /// Returns whether a read or a watch has failed because its revision has been compacted.
    pub(crate) fn is_compacted(&self) -> bool {
        matches!(self.error.cause(), client::Error::Compacted(_))
            || self.error.server_message().is_some_and(|text| text.contains("has been compacted"))
    }

    /// Returns whether the member `id` has said that it refuses calls at this endpoint.
    pub(crate) fn is_refusal_by(&self, id: u64) -> bool {
        self.refusal.as_ref().is_some_and(|report| report.member_id == format!("{id:x}"))
    }

    /// Returns whether the request is known to have had no effect. Timeouts and broken connections leave that open.
    pub(crate) fn is_rejection(&self) -> bool {
        use Code::{
            FailedPrecondition, InvalidArgument, NotFound, PermissionDenied, ResourceExhausted,
            Unauthenticated,
        };
        if self.error.cause().to_string().contains(REFUSED_STREAM) {
            return true;
        }
        let client::Error::Rpc(status) = self.error.cause() else { return false };
        matches!(
            status.code(),
            InvalidArgument
                | NotFound
                | PermissionDenied
                | ResourceExhausted
                | FailedPrecondition
                | Unauthenticated
        )
    }

    /// Returns a sentence that says what to try.
    fn advice(&self) -> Option<&'static str> {
        if let Some(refusal) = &self.refusal {
            return Some(if refusal.is_starting { START_OTHER_MEMBERS } else { USE_OTHER_MEMBER });
        }
        let error = self.error.cause();
        let message = error.to_string();
        if let Some((_, advice)) = ADVICE.iter().find(|(part, _)| message.contains(part)) {
            return Some(advice);
        }
        if self.http_member.is_some() {
            return Some(ONLY_HTTP);
        }
        // A server that rejects a client's certificate, or its lack of TLS, closes the connection. The error
        // then depends on what the client was doing at that moment, so all such errors get the same advice.
        let closed = if self.endpoint.is_secure {
            "If the server requires a client certificate, give an unexpired one that its CA signed with --cert and --key."
        } else {
            "If the server uses TLS, use an https:// endpoint and give its CA with --cacert."
        };
        match error {
            client::Error::Connect(error) => match error.kind() {
                io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => Some(
                    "Check that the server is running, and that --endpoints has its client URL. A member of a larger \
                          cluster also closes that port while its disk is full.",
                ),
                io::ErrorKind::InvalidInput => {
                    Some("Give each endpoint as HOST:PORT or as a URL with a port.")
                }
                io::ErrorKind::ConnectionReset if self.endpoint.is_secure => Some(NO_TLS),
                _ => message.contains("remote error").then_some(closed),
            },
            client::Error::Timeout(_) => Some(
                "The member may be down, overloaded or without a quorum. If it is running, read its log. To wait \
                 longer, raise --dial-timeout and --command-timeout.",
            ),
            _ if error.is_response_too_large() => Some("Allow larger responses with --max-recv-bytes."),
            client::Error::Http(_) => Some(closed),
            // tonic turns the failure of a connection into a status that has the failure as its source.
            client::Error::Rpc(status) => std::error::Error::source(status.as_ref()).map(|_| closed),
            _ => None,
        }
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe_all(std::slice::from_ref(self)))
    }
}

/// Lists the failures, followed by each distinct piece of advice.
fn describe_all(errors: &[RequestError]) -> String {
    let mut lines = match errors {
        [error] => vec![error.summary()],
        _ => std::iter::once("no endpoint can be used:".to_owned())
            .chain(errors.iter().map(|error| format!("  {}", error.summary())))
            .collect(),
    };
    for advice in errors.iter().filter_map(RequestError::advice) {
        if !lines.iter().any(|line| line == advice) {
            lines.push(advice.to_owned());
        }
    }
    lines.join("\n")
}

/// Asks the member at the other end of `connection` for its status, which needs no quorum.
pub(crate) async fn member_status(connection: &mut Connection) -> Result<StatusResponse, RequestError> {
    call(connection, "/etcdserverpb.Maintenance/Status", StatusRequest {}).await
}

/// Returns the storage quota in `status`, or `None` if it is disabled. etcd's default is assumed for a server that
/// does not report its quota, such as etcd 3.5.
pub(crate) fn quota_bytes(status: &StatusResponse) -> Option<u64> {
    u64::try_from(status.db_size_quota).ok().map(|bytes| if bytes == 0 { 2 << 30 } else { bytes })
}

/// Asks the member at the other end of `connection` for its status, and for its own health and that of its peers. etcd
/// reports no health.
pub(crate) async fn member_health(
    connection: &mut Connection,
) -> Result<(StatusResponse, HealthResponse), RequestError> {
    let request = HealthRequest { wants_health: true };
    let StatusWithHealth(status, health) =
        call(connection, "/etcdserverpb.Maintenance/Status", request).await?;
    Ok((status, health))
}

/// A response to `Status` with the fields that Kontiki adds.
#[derive(Debug, Default)]
struct StatusWithHealth(StatusResponse, HealthResponse);

impl prost::Message for StatusWithHealth {
    fn encode_raw(&self, buffer: &mut impl BufMut) {
        self.0.encode_raw(buffer);
        self.1.encode_raw(buffer);
    }

    fn merge_field(
        &mut self,
        tag: u32,
        wire_type: WireType,
        buffer: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), prost::DecodeError> {
        match tag {
            ..EXTENSION_TAG_MIN => self.0.merge_field(tag, wire_type, buffer, context),
            _ => self.1.merge_field(tag, wire_type, buffer, context),
        }
    }

    fn encoded_len(&self) -> usize {
        self.0.encoded_len() + self.1.encoded_len()
    }

    fn clear(&mut self) {
        *self = StatusWithHealth::default();
    }
}

/// Asks the member at `endpoint` for its own health over HTTP/1.1, which needs no user. Returns `None` for etcd, and
/// for a port that serves only gRPC.
pub(crate) async fn own_health(client: &Client, endpoint: &Endpoint) -> Option<HealthSummary> {
    try_own_health(client, endpoint).await.ok()
}

/// Works like [`own_health`], but returns the reason for a failure.
pub(crate) async fn try_own_health(
    client: &Client,
    endpoint: &Endpoint,
) -> Result<HealthSummary, client::Error> {
    let response = client.http(endpoint, HEALTH_PATH, None, None).await?;
    serde_json::from_slice(&response.body)
        .map_err(|_| client::Error::Http("it sends no health report".into()))
}

/// Makes one unary call on `connection`.
pub(crate) async fn call<Request, Response>(
    connection: &mut Connection,
    path: &'static str,
    request: Request,
) -> Result<Response, RequestError>
where
    Request: prost::Message + Clone + 'static,
    Response: prost::Message + Default + 'static,
{
    connection.unary(path, request).await.map_err(|error| RequestError::new(connection.endpoint(), error))
}

/// Connects to the first endpoint whose member is a voter, has a leader and is not stuck, or else to the first that
/// responds.
///
/// An open socket does not show that a member works. Since a write is sent only once, each member is first
/// asked for its status, which is safe to repeat.
pub(crate) async fn connect(client: &Client) -> Result<Connection, CommandError> {
    let (mut fallback, mut errors) = (None, Vec::new());
    for endpoint in &client.endpoints {
        let mut connection = match client.connect(endpoint).await {
            Ok(connection) => connection,
            Err(error) => {
                errors.push(RequestError::new(endpoint, error));
                continue;
            }
        };
        match member_health(&mut connection).await {
            // A member reports its own health first.
            Ok((status, health))
                if status.leader != 0
                    && !status.is_learner
                    && health.members.first().is_none_or(MemberHealth::is_working) =>
            {
                return Ok(connection);
            }
            Err(error) if !error.is_from_server() => errors.push(error),
            _ => fallback = fallback.or(Some(connection)),
        }
    }
    match fallback {
        Some(connection) => Ok(connection),
        None => Err(CommandError::Request(
            join_all(errors.into_iter().map(|error| error.explained(client))).await,
        )),
    }
}

/// The reason why none of the client URLs that a member advertises can be used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NoClientUrl {
    #[error("it has been added to the cluster, but has not started yet or cannot join; read its log")]
    NotStarted,
    #[error("its client URLs would expose the credentials without TLS; add a URL for it to --endpoints")]
    NotSecure,
}

/// Returns the advertised client URLs of `member` to which `client` may connect. There is at least one.
///
/// If a given endpoint uses TLS, the user expects the password or the token to be encrypted, and a URL that
/// a member has chosen must not undo that. Unix sockets come last, because they are rarely on this host.
pub(crate) fn advertised_endpoints(client: &Client, member: &Member) -> Result<Vec<Endpoint>, NoClientUrl> {
    let urls = member.client_ur_ls.iter().filter_map(|url| Url::parse(url).ok());
    let mut endpoints: Vec<_> = urls.map(|url| Endpoint::from(&url)).collect();
    if endpoints.is_empty() {
        return Err(NoClientUrl::NotStarted);
    }
    let has_secret = client.credentials.is_some() || client.token.is_some();
    if has_secret && client.endpoints.iter().any(|endpoint| endpoint.is_secure) {
        endpoints.retain(|endpoint| endpoint.is_secure || client.endpoints.contains(endpoint));
    }
    endpoints.sort_by_key(|endpoint| endpoint.is_unix);
    if endpoints.is_empty() { Err(NoClientUrl::NotSecure) } else { Ok(endpoints) }
}

/// Explains why a member that serves gRPC at an endpoint has failed an HTTP request there.
pub(crate) fn http_failure(error: &client::Error) -> String {
    match error {
        client::Error::Http(_) => {
            format!(
                "{error}; with --listen-client-http-urls, a member serves no HTTP on its client URLs, so add \
                 that URL to --endpoints"
            )
        }
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use engine::replica::StuckCause;
    use service::rpc::health_report::stuck_report;

    use super::*;

    fn refused(url: &str) -> RequestError {
        RequestError::new(
            &Endpoint::parse(url, false),
            io::Error::from(io::ErrorKind::ConnectionRefused).into(),
        )
    }

    #[test]
    fn every_endpoint_is_listed_and_advice_is_given_once() {
        assert_eq!(
            CommandError::Request(vec![refused("a:1"), refused("https://b:2")]).to_string(),
            "no endpoint can be used:\n  http://a:1: connection refused\n  https://b:2: connection refused\n\
             Check that the server is running, and that --endpoints has its client URL. A member of a larger cluster \
             also closes that port while its disk is full."
        );
    }

    #[test]
    fn member_that_refuses_grpc_is_named_with_its_cause_and_gets_no_advice_about_tls() {
        let stuck = Some(stuck_report(StuckCause::DiskFull));
        let report =
            HealthSummary { name: "m1".into(), shedding: stuck.clone(), stuck, ..HealthSummary::default() };
        let closed = RequestError::new(&Endpoint::parse("a:1", false), client::Error::Http("closed".into()));
        let text = RequestError { refusal: Some(Box::new(report)), ..closed }.to_string();
        assert!(text.contains("member m1 refuses calls, because it is stuck: the disk is full"), "{text}");
        assert!(text.ends_with(USE_OTHER_MEMBER) && !text.contains("TLS"), "{text}");
    }

    #[test]
    fn advertised_urls_do_not_expose_credentials() {
        let chosen = |given: &str, credentials, token, advertised: &str| {
            let endpoints = given.split(',').map(|url| Endpoint::parse(url, false)).collect();
            let client = Client { credentials, token, ..Client::new(endpoints) };
            let client_ur_ls = advertised.split_terminator(',').map(str::to_owned).collect();
            let endpoints = advertised_endpoints(&client, &Member { client_ur_ls, ..Member::default() })?;
            Ok(endpoints.iter().map(ToString::to_string).collect::<Vec<_>>().join(","))
        };
        let password = client::Credentials { user: "u".into(), password: "p".into() };
        for (password, token) in [(Some(password), None), (None, Some(client::AuthToken("t".into())))] {
            for (given, advertised, expected) in [
                ("https://a:1", "http://b:1,https://b:2", Ok("https://b:2")),
                ("https://a:1", "http://b:1,unix://b:2", Err(NoClientUrl::NotSecure)),
                ("http://a:1,https://a:2", "http://b:1", Err(NoClientUrl::NotSecure)),
                ("https://a:1,http://b:1", "http://b:1", Ok("http://b:1")),
                ("http://a:1", "unix://b:2,http://u:hunter2@b:1", Ok("http://b:1,unix://b:2")),
                ("https://a:1", "", Err(NoClientUrl::NotStarted)),
            ] {
                let found = chosen(given, password.clone(), token.clone(), advertised);
                assert_eq!(found, expected.map(str::to_owned), "{given} and {advertised}");
            }
        }
        assert_eq!(chosen("https://a:1", None, None, "http://b:1"), Ok("http://b:1".to_owned()));
    }

    #[test]
    fn one_response_has_the_status_and_the_health() {
        use prost::Message;
        let status = StatusResponse { leader: 7, errors: vec!["error".into()], ..StatusResponse::default() };
        let health = HealthResponse {
            members: vec![MemberHealth { member_id: 7, ..MemberHealth::default() }],
            process_id: 1,
            founding_id: 2,
            durable_index: Some(0),
        };
        let both =
            StatusWithHealth::decode(&[status.encode_to_vec(), health.encode_to_vec()].concat()[..]).unwrap();
        assert_eq!((both.0, both.1), (status, health));
    }

    #[test]
    fn a_timeout_leaves_the_outcome_of_a_write_open() {
        let error = RequestError { error: client::Error::Timeout(Duration::from_secs(5)), ..refused("a:1") };
        assert!(!error.is_rejection() && !error.is_from_server());
    }

    #[test]
    fn text_from_the_server_is_escaped() {
        let error = RequestError { error: client::Error::WatchCancelled("\x1b[2J".into()), ..refused("a:1") };
        assert!(!error.to_string().contains('\x1b'));
    }

    #[test]
    fn refused_stream_has_had_no_effect_and_is_not_blamed_on_tls() {
        let error = client::Error::Http("stream error received: refused stream before processing".into());
        let refused = RequestError::new(&Endpoint::parse("a:1", false), error);
        assert!(refused.is_rejection() && refused.advice().unwrap().contains("may be stuck"));
    }
}
