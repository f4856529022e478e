//! The endpoint on the peer port at which a host asks to [join](engine::membership::join), and the JSON form of its
//! requests and responses.
//!
//! A request is a `POST` to [`JOIN_PATH`]. The status is 200 with a response, or 403 if the joiner has to present a
//! certificate. An older release responds with 404.

use std::time::Duration;

use engine::membership::join::{JoinRequest, JoinResponse, JoinStep};
use engine::types::{Member, MemberId};
use net::gocompat::url::Url;
use serde::{Deserialize, Serialize};

use super::access::Initiator;
use super::endpoints::{Request, Response};
use super::peer::SERVER;
use super::status::is_json;

/// The path of the endpoint.
pub const JOIN_PATH: &str = "/join";

/// Maximum size of a request's body, in bytes.
pub(super) const BODY_BYTES_MAX: usize = 16 << 10;

/// Maximum number of a joiner's peer URLs, and maximum length of each in bytes. A handshake has no room for more.
const URLS_MAX: usize = 16;
const URL_BYTES_MAX: usize = 1024;

/// The reason why a request has not reached the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinRefusal {
    /// Clients need a login or a certificate, and the joiner has not presented a peer's certificate.
    #[error("a join needs a verified peer certificate")]
    Unauthenticated,
    /// The replica does not run at the moment.
    #[error("the member cannot handle a join now")]
    Unavailable,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "MemberId")]
struct IdJson(u64);

#[derive(Serialize, Deserialize)]
struct RequestJson {
    name: String,
    peer_urls: Vec<String>,
    cluster: Option<u64>,
    member: Option<u64>,
    age_ms: u64,
}

#[derive(Serialize, Deserialize)]
struct ResponseJson {
    cluster: u64,
    members: Vec<ListedJson>,
    #[serde(with = "StepJson")]
    step: JoinStep,
}

#[derive(Serialize, Deserialize)]
struct ListedJson(#[serde(with = "MemberJson")] Member);

#[derive(Serialize, Deserialize)]
#[serde(remote = "Member")]
struct MemberJson {
    #[serde(with = "IdJson")]
    id: MemberId,
    name: String,
    peer_urls: Vec<String>,
    client_urls: Vec<String>,
    is_learner: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "JoinStep", rename_all = "snake_case")]
#[rustfmt::skip]
enum StepJson {
    NotLeader { #[serde(with = "IdJson")] leader: MemberId },
    Unknown,
    Pending,
    Listed { #[serde(with = "IdJson")] member: MemberId },
    AwaitsSilence { #[serde(with = "IdJson")] old: MemberId, remaining_seconds: u64 },
    AwaitsTurn { #[serde(with = "IdJson")] learner: MemberId },
    TooManyLearners,
    Unhealthy,
    CatchingUp { stored_index: u64, commit_index: u64 },
    Voter,
    Conflict { #[serde(with = "IdJson")] old: MemberId },
    Removed,
}

/// Returns the body of `request`.
pub fn encode_request(request: JoinRequest) -> Vec<u8> {
    let JoinRequest { name, peer_urls, cluster, member, age } = request;
    let (member, age_ms) = (member.map(|id| id.0), age.as_millis() as u64);
    serde_json::to_vec(&RequestJson { name, peer_urls, cluster, member, age_ms }).expect("it has no map")
}

/// Decodes the `body` of a request. Returns `None` if it is malformed, or has peer URLs that cannot be used.
fn decode_request(body: &[u8]) -> Option<JoinRequest> {
    let RequestJson { name, peer_urls, cluster, member, age_ms } = serde_json::from_slice(body).ok()?;
    let parse = |url: &String| Some(Url::parse(url).ok().filter(|_| url.len() <= URL_BYTES_MAX)?.to_string());
    let peer_urls: Vec<String> = peer_urls.iter().map(parse).collect::<Option<_>>()?;
    let (member, age) = (member.map(MemberId), Duration::from_millis(age_ms));
    (1..=URLS_MAX).contains(&peer_urls.len()).then_some(JoinRequest { name, peer_urls, cluster, member, age })
}

fn encode_response(JoinResponse { cluster, members, step }: JoinResponse) -> Vec<u8> {
    let members = members.into_iter().map(ListedJson).collect();
    serde_json::to_vec(&ResponseJson { cluster, members, step }).expect("it has no map")
}

/// Decodes the `body` of a response with the status 200.
///
/// # Errors
///
/// Fails if the body is not such a response.
pub fn decode_response(body: &[u8]) -> serde_json::Result<JoinResponse> {
    let ResponseJson { cluster, members, step } = serde_json::from_slice(body)?;
    Ok(JoinResponse { cluster, members: members.into_iter().map(|listed| listed.0).collect(), step })
}

/// Responds to a `request` for [`JOIN_PATH`]. `body` is `None` if it was too large, and `join` asks the replica.
pub(super) fn respond(
    request: &Request<'_>,
    content_type: Option<&[u8]>,
    body: Option<Vec<u8>>,
    join: impl FnOnce(&JoinRequest) -> Result<JoinResponse, JoinRefusal>,
) -> Response {
    let response = match check(request, content_type, body) {
        Err(rejection) => rejection,
        Ok(request) => match join(&request) {
            Ok(response) => {
                Response::new(200, encode_response(response)).with("content-type", "application/json")
            }
            Err(refusal @ JoinRefusal::Unauthenticated) => Response::text(403, &refusal.to_string()),
            Err(refusal @ JoinRefusal::Unavailable) => Response::text(503, &refusal.to_string()),
        },
    };
    response.with("server", SERVER)
}

/// Returns the join that an HTTP request asks for, or else the response that rejects it.
fn check(
    request: &Request<'_>,
    content_type: Option<&[u8]>,
    body: Option<Vec<u8>>,
) -> Result<JoinRequest, Response> {
    if request.method != "POST" {
        return Err(Response::text(405, "Method Not Allowed").with("allow", "POST"));
    }
    // A web page cannot speak the peer protocol, so it must not be able to change the membership here either.
    if request.initiator != Initiator::default() || !content_type.is_some_and(is_json) {
        return Err(Response::text(400, "a join must have the content type application/json, and no origin"));
    }
    let join = body.and_then(|body| decode_request(&body));
    join.ok_or_else(|| Response::text(400, "the join is malformed, or has too many or invalid peer URLs"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST: &str = r#"{"name":"a","peer_urls":["http://a:1"],"cluster":1,"member":2,"age_ms":3}"#;

    fn post(origin: Option<&str>, content_type: &str, body: &str) -> Result<JoinRequest, u16> {
        let initiator = Initiator { origin, fetch_site: None };
        let request = Request {
            method: "POST",
            path: JOIN_PATH,
            query: "",
            host: "b:1",
            initiator,
            accept_encoding: "",
        };
        check(&request, Some(content_type.as_bytes()), Some(body.into())).map_err(|response| response.status)
    }

    /// Members of different releases exchange these texts.
    #[test]
    fn request_and_response_keep_their_form() {
        assert_eq!(encode_request(post(None, "application/json", REQUEST).unwrap()), REQUEST.as_bytes());
        let text = r#"{"cluster":1,"members":[{"id":2,"name":"a","peer_urls":["p"],"client_urls":["c"],"is_learner":true}],"step":{"awaits_silence":{"old":2,"remaining_seconds":9}}}"#;
        assert_eq!(encode_response(decode_response(text.as_bytes()).unwrap()), text.as_bytes());
    }

    #[test]
    fn web_pages_and_unusable_urls_are_rejected() {
        assert_eq!(post(Some("http://b:1"), "application/json", REQUEST), Err(400));
        assert_eq!(post(None, "text/plain", REQUEST), Err(400));
        for urls in [String::new(), r#""a:1""#.to_owned(), [r#""http://a:1""#; URLS_MAX + 1].join(",")] {
            assert_eq!(post(None, "application/json", &REQUEST.replace(r#""http://a:1""#, &urls)), Err(400));
        }
    }
}
