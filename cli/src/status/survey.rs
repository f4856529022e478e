//! Finds the members of a cluster and asks each of them for its status.
//!
//! No request here needs a quorum, except the one that exchanges a password for a token. A stuck member may
//! refuse gRPC, so its cause is taken from its peers, or from the member itself over HTTP/1.1.

use std::collections::BTreeMap;
use std::sync::Arc;

use client::{AuthToken, Client, Endpoint};
use futures_util::future::{join, join_all};
use net::pb::etcdserverpb::{Member, MemberListRequest, MemberListResponse, StatusResponse};
use net::pb::member_health::MemberHealth;
use net::tls::expiry::{CertificateExpiry, ExpiryState};
use serde::Deserialize;
use service::http::status::{DATA_PATH, SnapshotReport, StatusReport};

use crate::cluster::{self, CommandError, NoClientUrl, RequestError};
use crate::output::printable;

/// The status reports of the members of one cluster.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The members, sorted by name.
    pub(crate) members: Vec<MemberReport>,
    /// The given endpoints that lead to a different cluster than the first one that responded.
    pub(crate) foreign_endpoints: Vec<Endpoint>,
    /// The given endpoints that serve only HTTP, by member ID. They are those of `--listen-client-http-urls`.
    pub(crate) http_endpoints: BTreeMap<u64, Endpoint>,
    /// The token with which the members were asked, if the client has logged in.
    pub(crate) token: Option<AuthToken>,
    /// The snapshots that the leader is sending, by recipient ID. See [`Survey::read_status_pages`].
    pub(crate) snapshots: BTreeMap<u64, SnapshotReport>,
    /// The certificate files of the members, starting with the one that expires first.
    pub(crate) certificates: Vec<MemberCertificate>,
}

/// One certificate file of a member.
#[derive(Debug)]
pub(crate) struct MemberCertificate {
    pub(crate) member_id: u64,
    pub(crate) expiry: CertificateExpiry,
    /// The state by the member's clock.
    pub(crate) state: ExpiryState,
    /// A printable sentence that names the member, the file and the expiry.
    pub(crate) description: String,
}

impl Survey {
    /// Adds what etcd's API does not report: the snapshots and certificates. A member is left out if it
    /// is etcd, or if the client may not read its status page.
    pub(super) async fn read_status_pages(&mut self, client: &Client) {
        let token = self.token.as_ref().map(|token| token.0.as_str());
        let read = async |report: &MemberReport| {
            let has_page = report.status.is_ok() && report.kontiki_version.is_some();
            let endpoint = self.http_endpoints.get(&report.member.id).or(report.endpoint.as_ref());
            let endpoint = endpoint.filter(|_| has_page)?;
            let response = client.http(endpoint, DATA_PATH, token, None).await.ok()?;
            serde_json::from_slice::<StatusReport>(&response.body).ok()
        };
        let pages = join_all(self.members.iter().map(&read)).await;
        for (report, page) in self.members.iter().zip(pages) {
            let Some(StatusReport { members, certificates, time_unix_ms, .. }) = page else {
                continue;
            };
            if report.role() == "leader" {
                self.snapshots = members
                    .into_iter()
                    .filter_map(|member| Some((u64::from_str_radix(&member.id, 16).ok()?, member.snapshot?)))
                    .collect();
            }
            let (name, now) = (report.name(), time_unix_ms / 1000);
            self.certificates.extend(certificates.into_iter().map(|expiry| MemberCertificate {
                member_id: report.member.id,
                state: expiry.state(now),
                description: format!("On member {name}, {}.", printable(expiry.describe(now).as_bytes())),
                expiry,
            }));
        }
        self.certificates.sort_by_key(|certificate| certificate.expiry.not_after_unix_seconds);
    }
}

#[derive(Debug)]
pub(crate) struct MemberReport {
    pub(crate) member: Member,
    /// The endpoint at which the member was asked, if it has one.
    pub(crate) endpoint: Option<Endpoint>,
    pub(crate) status: Result<StatusResponse, NoStatus>,
    /// The health of this member and of its peers, as this member has reported it along with its status.
    pub(crate) health: Vec<MemberHealth>,
    /// The version of Kontiki, or `None` if the member is etcd or did not say.
    pub(crate) kontiki_version: Option<String>,
}

/// The reason why the status of a member is unknown.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum NoStatus {
    #[error(transparent)]
    NoUrl(NoClientUrl),
    #[error("{}", .0.summary())]
    Failed(Arc<RequestError>),
    #[error(
        "its client URL {0} leads to another member from here; add a URL that leads to it to --endpoints"
    )]
    OtherMember(Endpoint),
}

/// One given endpoint's view of its cluster.
struct Contact {
    endpoint: Endpoint,
    cluster_id: u64,
    member_id: u64,
    members: Vec<Member>,
    token: Option<AuthToken>,
}

/// Asks the endpoints of `client` for the list of members, and then all members at once for their status.
///
/// # Errors
///
/// Fails only if no endpoint returns the list of members.
pub(crate) async fn survey(client: &Client) -> Result<Survey, CommandError> {
    let (contacts, failures) = contact_all(client, &client.endpoints).await;
    let Some(cluster_id) = contacts.first().map(|contact| contact.cluster_id) else {
        return Err(CommandError::Request(failures));
    };
    let (contacts, foreign): (Vec<_>, Vec<_>) =
        contacts.into_iter().partition(|c| c.cluster_id == cluster_id);
    // A token is valid on all members, including learners and members without a leader, which issue none.
    let token = contacts[0].token.clone();
    // A login that returns no token shows that authentication is disabled, so no member needs the password.
    let credentials = client.credentials.clone().filter(|_| token.is_some());
    let client = Client { token, credentials, ..client.clone() };
    let known = Known {
        http_endpoints: failures
            .iter()
            .filter_map(|failure| Some((failure.http_member?, failure.endpoint.clone())))
            .collect(),
        unreachable: failures
            .into_iter()
            .filter(|failure| !failure.is_from_server() || failure.refusal.is_some())
            .map(Into::into)
            .collect(),
        client,
        contacts,
    };
    let mut members = join_all(known.contacts[0].members.iter().map(|member| known.ask(member))).await;
    members.sort_by(|a, b| a.member.name.cmp(&b.member.name));
    let foreign_endpoints = foreign.into_iter().map(|contact| contact.endpoint).collect();
    let Known { client, http_endpoints, .. } = known;
    Ok(Survey { members, foreign_endpoints, http_endpoints, token: client.token, ..Survey::default() })
}

/// Asks all `endpoints` at once for the list of members.
async fn contact_all(client: &Client, endpoints: &[Endpoint]) -> (Vec<Contact>, Vec<RequestError>) {
    let attempt = async |endpoint| match contact(client, endpoint).await {
        Ok(contact) => Ok(contact),
        Err(failure) => Err(failure.explained(client).await),
    };
    let (mut contacts, mut failures) = (Vec::new(), Vec::new());
    for result in join_all(endpoints.iter().map(attempt)).await {
        match result {
            Ok(contact) => contacts.push(contact),
            Err(failure) => failures.push(failure),
        }
    }
    (contacts, failures)
}

async fn contact(client: &Client, endpoint: &Endpoint) -> Result<Contact, RequestError> {
    let mut connection =
        client.connect(endpoint).await.map_err(|error| RequestError::new(endpoint, error))?;
    let request = MemberListRequest { linearizable: false };
    let list: MemberListResponse =
        cluster::call(&mut connection, "/etcdserverpb.Cluster/MemberList", request).await?;
    let header = list.header.unwrap_or_default();
    Ok(Contact {
        endpoint: endpoint.clone(),
        cluster_id: header.cluster_id,
        member_id: header.member_id,
        members: list.members,
        token: connection.token().map(|token| AuthToken(token.to_owned())),
    })
}

/// The combined responses of the given endpoints.
struct Known {
    client: Client,
    /// The endpoints that responded. There is at least one.
    contacts: Vec<Contact>,
    /// The endpoints that did not respond. They are not waited for a second time.
    unreachable: Vec<Arc<RequestError>>,
    /// The given endpoints that respond only to HTTP, by member ID.
    http_endpoints: BTreeMap<u64, Endpoint>,
}

impl Known {
    /// Asks `member` at a given endpoint if one leads to it, because its advertised URLs may not work from this
    /// host, and otherwise at each of those URLs in turn.
    async fn ask(&self, member: &Member) -> MemberReport {
        let given = self.contacts.iter().find(|contact| contact.member_id == member.id);
        let refused = self.unreachable.iter().find(|failure| failure.is_refusal_by(member.id));
        let endpoints =
            match given.map(|contact| &contact.endpoint).or(refused.map(|failure| &failure.endpoint)) {
                Some(endpoint) => Ok(vec![endpoint.clone()]),
                None => cluster::advertised_endpoints(&self.client, member),
            };
        // The first attempt replaces this status, if there is an endpoint.
        let status =
            Err(NoStatus::NoUrl(endpoints.as_ref().err().copied().unwrap_or(NoClientUrl::NotStarted)));
        let mut report = MemberReport {
            member: member.clone(),
            endpoint: None,
            status,
            health: Vec::new(),
            kontiki_version: None,
        };
        for endpoint in endpoints.unwrap_or_default() {
            let http = self.http_endpoints.get(&member.id).unwrap_or(&endpoint);
            let (response, kontiki_version) =
                match self.unreachable.iter().find(|failure| failure.endpoint == endpoint) {
                    Some(failure) => (Err(NoStatus::Failed(failure.clone())), None),
                    None => join(self.status(member.id, &endpoint), self.kontiki_version(http)).await,
                };
            (report.status, report.health) = match response {
                Ok((status, health)) => (Ok(status), health),
                Err(reason) => (Err(reason), Vec::new()),
            };
            (report.endpoint, report.kontiki_version) = (Some(endpoint), kontiki_version);
            if report.status.is_ok() {
                break;
            }
        }
        report
    }

    async fn status(
        &self,
        member_id: u64,
        endpoint: &Endpoint,
    ) -> Result<(StatusResponse, Vec<MemberHealth>), NoStatus> {
        let ask = async {
            let connection = self.client.connect(endpoint).await;
            let mut connection = connection.map_err(|error| RequestError::new(endpoint, error))?;
            cluster::member_health(&mut connection).await
        };
        match ask.await {
            Ok((status, health)) if status.header.is_some_and(|header| header.member_id == member_id) => {
                Ok((status, health))
            }
            Ok(_) => Err(NoStatus::OtherMember(endpoint.clone())),
            Err(failure) => Err(NoStatus::Failed(failure.explained(&self.client).await.into())),
        }
    }

    async fn kontiki_version(&self, endpoint: &Endpoint) -> Option<String> {
        #[derive(Deserialize)]
        struct Versions {
            kontiki: String,
        }
        let response = self.client.http(endpoint, "/version", None, None).await.ok()?;
        serde_json::from_slice::<Versions>(&response.body).ok().map(|versions| versions.kontiki)
    }
}
