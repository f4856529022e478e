//! The HTTP endpoints of the peer port. They are used by tools, by members that are joining the cluster, and
//! by etcd members that connect by mistake.
//!
//! Kontiki members exchange Raft messages over their own protocol ([`::peer`]), not over HTTP. The
//! paths, headers and bodies here were recorded from etcd 3.6 (see `server/etcdserver/api/etcdhttp/peer.go`
//! in its source).
//!
//! | Path | Response |
//! |---|---|
//! | `/members` | The members, with the cluster ID in a header. A joining member bootstraps from this. |
//! | `/version` | The same as on the client port. |
//! | `/downgrade/enabled` | `false`, after a linearizable read. `--force-new-cluster` relies on that read. |
//! | `/raft` and below | An error that tells an etcd member that it is incompatible with this cluster. |
//!
//! The endpoints that etcd members use only among themselves (`/members/promote`, `/members/hashkv` and
//! `/leases`) do not exist. Because the responses otherwise look like etcd's, a joining member relies on the
//! [`SERVER`] header to recognize a Kontiki cluster.

use engine::membership::{Founding, Origin};
use engine::types::Member;
use serde::Serialize;

use super::endpoints::{PendingResponse, Probe, Reply, Request, Response, method_not_allowed, version};

/// The value of the `Server` header in every response on the peer port.
pub const SERVER: &str = "Kontiki";

/// The header of `/members` from which `kontiki migrate check` learns whether an imported member could join this one.
///
/// It has two hexadecimal numbers, separated by a space: the identifier of the founding, and the index of the entry
/// that settled it or 0. A member that knows no founding omits the header.
pub const FOUNDING_HEADER: &str = "x-kontiki-founding";

/// The body with which etcd rejects a peer of an incompatible version.
///
/// It is the only rejection that the rejected etcd logs as a warning: "request sent was ignored by remote
/// peer due to server version incompatibility".
const INCOMPATIBLE_VERSION: &str = "incompatible version";

/// The JSON form of a member, with etcd's field order and with unset fields omitted.
#[derive(Serialize)]
struct MemberJson<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
}

impl<'a> From<&'a Member> for MemberJson<'a> {
    fn from(member: &'a Member) -> MemberJson<'a> {
        let Member { id, name, peer_urls, client_urls, is_learner } = member;
        MemberJson { id: id.0, peer_urls, is_learner: *is_learner, name, client_urls }
    }
}

pub(super) fn respond(request: &Request<'_>, probe: &impl Probe) -> Reply {
    let is_get = request.method == "GET";
    let response = match request.path {
        "/members" | "/version" | "/downgrade/enabled" if !is_get => method_not_allowed(),
        "/members" => members(probe),
        "/downgrade/enabled" => return Reply::NeedsRead(PendingResponse::DOWNGRADE_ENABLED),
        "/version" => version(probe),
        path if path == "/raft" || path.starts_with("/raft/") => reject_etcd_member(probe),
        _ => Response::text(404, "404 page not found"),
    };
    Reply::Done(response.with("server", SERVER))
}

fn members(probe: &impl Probe) -> Response {
    let cluster = probe.cluster();
    let rows: Vec<MemberJson<'_>> = cluster.members.iter().map(MemberJson::from).collect();
    let body = serde_json::to_string(&rows).expect("integers and strings always serialize to JSON");
    let response = Response::new(200, body + "\n")
        .with("content-type", "application/json")
        .with("x-etcd-cluster-id", format!("{:x}", cluster.id));
    let Some(Founding { id, origin }) = cluster.founding else { return response };
    let settled_index = if let Origin::Restore { settled_index } = origin { settled_index } else { 0 };
    response.with(FOUNDING_HEADER, format!("{id} {settled_index:x}"))
}

/// Reports that no downgrade is in progress, unless the linearizable `read` has failed. Kontiki never has a
/// downgrade job.
pub(super) fn downgrade_enabled(read: Result<(), String>, probe: &impl Probe) -> Response {
    let response = match read {
        Ok(()) => Response::new(200, "false").with("content-type", "text/plain"),
        Err(error) => Response::text(500, &format!("failed linearized read: {error}")),
    };
    response.with("x-etcd-cluster-id", format!("{:x}", probe.cluster().id)).with("server", SERVER)
}

/// Rejects an etcd member. etcd reads the reason only from a 412 response that has a version header.
fn reject_etcd_member(probe: &impl Probe) -> Response {
    Response::text(412, INCOMPATIBLE_VERSION)
        .with("x-etcd-cluster-id", format!("{:x}", probe.cluster().id))
        .with("x-server-version", probe.versions().server)
}

#[cfg(test)]
mod tests {
    use engine::error::ApiError;

    use super::*;
    use crate::http::endpoints::Port;
    use crate::http::endpoints::tests::FakeProbe;

    fn reply(method: &str, path: &str) -> Reply {
        let request = Request {
            method,
            path,
            query: "",
            host: "10.0.0.1:2380",
            initiator: Default::default(),
            accept_encoding: "",
        };
        Port::Peer.respond(&request, &FakeProbe::default())
    }

    fn send(method: &str, path: &str) -> Response {
        match reply(method, path) {
            Reply::Done(response) => response,
            reply => panic!("{path} must be answered at once, but needs more: {reply:?}"),
        }
    }

    /// The expected response was recorded from etcd 3.6.16, except for the `Server` header.
    #[test]
    fn members_response_matches_etcd() {
        let response = send("GET", "/members");
        let body = r#"[{"id":10501334649042878790,"peerURLs":["http://127.0.0.1:2380"],"name":"a","clientURLs":["http://127.0.0.1:2379"]},{"id":10501334649042878791,"peerURLs":["http://127.0.0.1:2390"],"isLearner":true}]"#;
        assert_eq!((response.status, response.body_text().to_owned()), (200, format!("{body}\n")));
        let headers: Vec<_> = response.headers.iter().map(|(name, value)| (*name, value.as_ref())).collect();
        let expected =
            [("content-type", "application/json"), ("x-etcd-cluster-id", "cdf8a0b1"), ("server", SERVER)];
        assert_eq!(headers, expected);
    }

    /// The expected response was recorded from etcd 3.6.16, except for the `Server` header. A joining etcd
    /// logs a warning for any other response.
    #[test]
    fn downgrade_is_reported_as_disabled_after_a_linearizable_read() {
        let Reply::NeedsRead(pending) = reply("GET", "/downgrade/enabled") else {
            panic!("no read is needed")
        };
        assert_eq!(pending.clone().resume(Err(ApiError::Timeout), &FakeProbe::default()).status, 500);
        let response = pending.resume(Ok(()), &FakeProbe::default());
        assert_eq!((response.status, response.body_text()), (200, "false"));
        let headers: Vec<_> = response.headers.iter().map(|(name, value)| (*name, value.as_ref())).collect();
        assert_eq!(
            headers,
            [("content-type", "text/plain"), ("x-etcd-cluster-id", "cdf8a0b1"), ("server", SERVER)]
        );
        assert_eq!(send("POST", "/downgrade/enabled").status, 405);
    }

    #[test]
    fn etcd_raft_requests_are_rejected_as_incompatible() {
        for path in ["/raft", "/raft/stream/msgapp/8e9e05c52164694d", "/raft/snapshot", "/raft/probing"] {
            let response = send("POST", path);
            assert_eq!(
                (response.status, response.body_text().to_owned()),
                (412, format!("{INCOMPATIBLE_VERSION}\n")),
                "{path}"
            );
            assert!(response.headers.contains(&("x-server-version", "3.6.16".into())), "{path}");
        }
    }

    #[test]
    fn other_paths_and_methods_are_rejected() {
        assert!(send("GET", "/version").body_text().starts_with(r#"{"etcdserver":"3.6.16""#));
        for path in ["/members", "/version"] {
            assert_eq!(send("POST", path).status, 405);
        }
        for path in ["/", "/health", "/metrics", "/members/", "/rafts", "/v3/kv/range"] {
            assert_eq!(
                (send("GET", path).status, send("GET", path).body_text()),
                (404, "404 page not found\n"),
                "{path}"
            );
        }
    }
}
