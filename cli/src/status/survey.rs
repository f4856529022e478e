//! Finds the members of a cluster and asks each of them for its status.
//!
//! No request here needs a quorum, except the one that exchanges a password for a token. A stuck member may
//! refuse gRPC, so its cause is taken from its peers, or from the member itself over HTTP/1.1.
//!
//! Each endpoint is asked on one connection, because a load balancer may send the next one to another member. One
//! response is chosen as the *reference*, whose members are surveyed, and all others are compared with it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use client::{AuthToken, Client, Endpoint};
use engine::membership::FoundingId;
use futures_util::future::{FutureExt, TryFutureExt, join, join_all};
use net::pb::etcdserverpb::{Member, MemberListRequest, MemberListResponse, ResponseHeader, StatusResponse};
use net::pb::member_health::{HealthResponse, MemberHealth};
use net::tls::connected::FaultyClient;
use net::tls::expiry::{CertificateExpiry, ExpiryState};
use serde::Deserialize;
use service::http::status::{DATA_PATH, HealthSummary, SnapshotReport, StatusReport, StoreReport};

use crate::cluster::{self, CommandError, NoClientUrl, RequestError};
use crate::output::printable;

/// The delay before endpoints that disagree are asked again. It lets an election or a change of members finish.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The status reports of the members of one cluster.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The members, sorted by name.
    pub(crate) members: Vec<MemberReport>,
    /// The endpoints that do not fit into the cluster that `members` describes.
    pub(crate) mismatches: Vec<(Endpoint, Mismatch)>,
    /// The given endpoints that serve only HTTP, by member ID. They are those of `--listen-client-http-urls`.
    pub(crate) http_endpoints: BTreeMap<u64, Endpoint>,
    /// The token with which the members were asked, if the client has logged in.
    pub(crate) token: Option<AuthToken>,
    /// The snapshots that the leader is sending, by recipient ID. See [`Survey::read_status_pages`].
    pub(crate) snapshots: BTreeMap<u64, SnapshotReport>,
    /// The certificate files of the members, starting with the one that expires first.
    pub(crate) certificates: Vec<MemberCertificate>,
    /// The evidence that the cluster serves a lower revision than it once had, if there is any.
    pub(crate) fall: Option<RevisionFall>,
    /// Whether no member has listed the cluster, so that `members` has only those at the given endpoints.
    pub(crate) lacks_member_list: bool,
}

/// Evidence that the revision of a cluster has fallen.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RevisionFall {
    pub(crate) from: i64,
    pub(crate) to: i64,
    /// The endpoint of the member that is at the higher revision, or `None` if a backup has seen it.
    pub(crate) witness: Option<Endpoint>,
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
    /// Returns whether the endpoints that responded, and the peers that they have met, do not form one cluster.
    pub(super) fn is_split(&self) -> bool {
        self.members.iter().any(|report| report.is_of_other_founding)
            || self.mismatches.iter().any(|(_, mismatch)| !matches!(mismatch, Mismatch::Unknown(_)))
    }

    /// Returns `client` with the token of this survey, for further requests to the members.
    pub(super) fn logged_in(&self, client: &Client) -> Client {
        with_token(client, self.token.clone())
    }

    /// Adds what etcd's API does not report. A member is left out if it is etcd. If the client may not read its status
    /// page, only the public summary is added.
    pub(super) async fn read_status_pages(&mut self, client: &Client) {
        let token = self.token.as_ref().map(|token| token.0.as_str());
        let read = async |report: &MemberReport| {
            let has_page = report.status.is_ok() && report.kontiki_version.is_some();
            let endpoint = self.http_endpoints.get(&report.member.id).or(report.endpoint.as_ref());
            let endpoint = endpoint.filter(|_| has_page)?;
            let response = client.http(endpoint, DATA_PATH, token, None).await.ok()?;
            let page = serde_json::from_slice::<StatusReport>(&response.body).ok();
            let summary = match &page {
                Some(page) => HealthSummary::from(page.clone()),
                None => cluster::own_health(client, endpoint).await?,
            };
            (summary.member_id == format!("{:x}", report.member.id)).then_some((summary, page))
        };
        let responses = join_all(self.members.iter().map(&read)).await;
        for (index, response) in responses.into_iter().enumerate() {
            let Some((summary, page)) = response else { continue };
            self.members[index].summary = Some(summary);
            if let Some(page) = page {
                self.add_page(index, page);
            }
        }
        self.certificates.sort_by_key(|certificate| certificate.expiry.not_after_unix_seconds);
    }

    /// Adds the `page` of the member at `index`.
    pub(super) fn add_page(&mut self, index: usize, page: StatusReport) {
        let is_leader = self.members[index].role() == "leader";
        for peer in page.members {
            let is_peer = |report: &&mut MemberReport| format!("{:x}", report.member.id) == peer.id;
            let Some(report) = self.members.iter_mut().find(is_peer) else { continue };
            // The founding of a member that has given its status has been compared already.
            report.is_of_other_founding |= peer.is_of_other_founding && report.status.is_err();
            if let Some(snapshot) = peer.snapshot.filter(|_| is_leader) {
                self.snapshots.insert(report.member.id, snapshot);
            }
        }
        if let Some(from) = page.store.fallen_from_revision {
            self.fall.get_or_insert(RevisionFall { from, to: page.store.revision, witness: None });
        }
        let report = &mut self.members[index];
        report.store = page.store;
        report.tls_reload_errors = page.tls_reload_errors;
        report.faulty_clients = page.faulty_clients;
        // A backup process whose clock is ahead cannot hide that its reports have stopped.
        let backed_up_ms =
            page.backup.map(|backup| backup.report.complete_until_unix_ms.min(backup.received_unix_ms));
        report.backup_age =
            backed_up_ms.map(|ms| Duration::from_millis(page.time_unix_ms.saturating_sub(ms)));
        let (name, now) = (report.name(), page.time_unix_ms / 1000);
        self.certificates.extend(page.certificates.into_iter().map(|expiry| MemberCertificate {
            member_id: report.member.id,
            state: expiry.state(now),
            description: format!("On member {name}, {}.", printable(expiry.describe(now).as_bytes())),
            expiry,
        }));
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
    /// The member's public summary, if it has been asked for it. A refusal in `status` has its own.
    pub(crate) summary: Option<HealthSummary>,
    /// The reasons why the member cannot reload its TLS files, if the client may read them.
    pub(crate) tls_reload_errors: Vec<String>,
    /// The connected clients whose certificates need attention, if the client may read them.
    pub(crate) faulty_clients: Vec<FaultyClient>,
    /// The age of the newest data in the backup, if a backup process has reported to this member.
    pub(crate) backup_age: Option<Duration>,
    /// The status page's report on the store. It is empty unless the client may read that page.
    pub(crate) store: StoreReport,
    /// Whether the member has not given its status, and a peer has found that it belongs to another founding.
    pub(crate) is_of_other_founding: bool,
}

impl MemberReport {
    /// Describes a member of which only `status` is known.
    pub(super) fn new(
        member: Member,
        endpoint: Option<Endpoint>,
        status: Result<StatusResponse, NoStatus>,
    ) -> MemberReport {
        MemberReport {
            member,
            endpoint,
            status,
            health: Vec::new(),
            kontiki_version: None,
            summary: None,
            tls_reload_errors: Vec::new(),
            faulty_clients: Vec::new(),
            backup_age: None,
            store: StoreReport::default(),
            is_of_other_founding: false,
        }
    }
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
    /// The member has given only its public summary.
    #[error("it has not given its status to this client")]
    Withheld,
}

/// The reason why an endpoint does not fit into the surveyed cluster. Its text continues a sentence about the endpoint.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Mismatch {
    /// The revisions show which side has started empty.
    #[error(
        "is at revision {revision}, and belongs to a different cluster than {other}, which is at {other_revision}"
    )]
    OtherCluster { revision: i64, other: Endpoint, other_revision: i64 },
    #[error(
        "is at revision {revision}, and belongs to another founding than {other}, which is at {other_revision}"
    )]
    OtherFounding { revision: i64, other: Endpoint, other_revision: i64 },
    #[error("has the same cluster ID and member ID as {0}, but is a different process")]
    Twin(Endpoint),
    #[error("leads to the member {0:x}, which is not in the member list of {1}")]
    NotListed(u64, Endpoint),
    #[error("has a different leader than {0}")]
    OtherLeader(Endpoint),
    /// The endpoint has failed with this error, and no member was looked for there.
    #[error("cannot be matched with a member: {}", printable(.0.error.cause().to_string().as_bytes()))]
    Unknown(Arc<RequestError>),
}

/// One endpoint's view of its cluster.
#[derive(Clone)]
struct Contact {
    endpoint: Endpoint,
    cluster_id: u64,
    member_id: u64,
    revision: i64,
    status: StatusResponse,
    health: HealthResponse,
    /// The member list. It is empty for a learner, for etcd's gRPC proxy, and for a member that has no data yet.
    members: Vec<Member>,
    token: Option<AuthToken>,
}

impl Contact {
    /// Returns whether this member and `other` have the same cluster ID, but logs that are unrelated.
    fn is_of_other_founding(&self, other: &Contact) -> bool {
        let foundings =
            FoundingId::decode(self.health.founding_id).zip(FoundingId::decode(other.health.founding_id));
        self.cluster_id == other.cluster_id && foundings.is_some_and(|(own, other)| !own.is_related_to(other))
    }

    /// Compares this contact with the `reference`, and with the `earlier` contacts. Two members with the same leader share
    /// a log, so a difference between their member lists only shows that one of them lags.
    fn mismatch(&self, reference: &Contact, earlier: &[Contact]) -> Option<Mismatch> {
        let differ = |a: u64, b: u64| a != 0 && b != 0 && a != b;
        // etcd has no process ID, but each process writes its own client URLs into its list.
        let is_twin = |other: &&Contact| {
            let lists_differ =
                !other.members.is_empty() && !self.members.is_empty() && other.members != self.members;
            (other.cluster_id, other.member_id) == (self.cluster_id, self.member_id)
                && (lists_differ || differ(other.health.process_id, self.health.process_id))
        };
        let at = reference.endpoint.clone();
        if let Some(twin) = earlier.iter().find(is_twin) {
            Some(Mismatch::Twin(twin.endpoint.clone()))
        } else if self.cluster_id != reference.cluster_id {
            Some(Mismatch::OtherCluster {
                revision: self.revision,
                other: at,
                other_revision: reference.revision,
            })
        } else if self.is_of_other_founding(reference) {
            Some(Mismatch::OtherFounding {
                revision: self.revision,
                other: at,
                other_revision: reference.revision,
            })
        } else if !reference.members.iter().any(|member| member.id == self.member_id) {
            Some(Mismatch::NotListed(self.member_id, at))
        } else {
            differ(self.status.leader, reference.status.leader).then_some(Mismatch::OtherLeader(at))
        }
    }
}

/// Moves the reference to the front of `contacts`. The first contact with a member list decides the cluster ID. Within that
/// cluster, a member that has a leader is preferred, and then the one with the newest list.
fn put_reference_first(contacts: &mut [Contact]) -> Result<(), CommandError> {
    let first = contacts.iter().find(|contact| !contact.members.is_empty());
    let id = first.ok_or(CommandError::NoMemberList)?.cluster_id;
    contacts.sort_by_key(|Contact { cluster_id, members, status, .. }| {
        (*cluster_id != id, members.is_empty(), status.leader == 0, Reverse(status.raft_applied_index))
    });
    Ok(())
}

/// Asks the endpoints of `client` for the list of members, and then all members at once for their status.
///
/// # Errors
///
/// Fails only if no endpoint returns the list of members.
pub(crate) async fn survey(client: &Client) -> Result<Survey, CommandError> {
    let survey = survey_once(client).await?;
    if !survey.is_split() {
        return Ok(survey);
    }
    tokio::time::sleep(RECHECK_DELAY).await;
    survey_once(client).await
}

async fn survey_once(client: &Client) -> Result<Survey, CommandError> {
    let (mut contacts, mut failures) = contact_all(client, &client.endpoints).await;
    if contacts.is_empty() {
        return Err(CommandError::Request(failures));
    }
    put_reference_first(&mut contacts)?;
    // A token is valid on all members, including learners and members without a leader, which issue none.
    let client = with_token(client, contacts[0].token.clone());
    // The members that run are asked again, because they may only have been unable to check the password.
    let running = failures.extract_if(.., |failure| failure.is_from_server() || failure.refusal.is_some());
    let running: Vec<_> = running.map(|failure| failure.endpoint).collect();
    let (more_contacts, more_failures) = contact_all(&client, &running).await;
    contacts.extend(more_contacts);
    let failures: Vec<_> = failures.into_iter().chain(more_failures).map(Arc::new).collect();
    let http = failures.iter().filter_map(|failure| Some((failure.http_member?, failure.endpoint.clone())));
    let known = Known { http_endpoints: http.collect(), failures, client, contacts };

    let reports = join_all(known.contacts[0].members.iter().map(|member| known.ask(member))).await;
    let (mut members, found): (Vec<_>, Vec<_>) = reports.into_iter().unzip();
    members.sort_by(|a, b| a.member.name.cmp(&b.member.name));
    let Known { client, mut contacts, failures, http_endpoints } = known;
    contacts.extend(found.into_iter().flatten().filter(|found| !client.endpoints.contains(&found.endpoint)));
    let mismatches = find_mismatches(&contacts, &failures, &members);
    let fall = find_fall(&contacts);
    Ok(Survey { members, mismatches, fall, http_endpoints, token: client.token, ..Survey::default() })
}

/// Returns `client` with the `token` that its login has produced.
fn with_token(client: &Client, token: Option<AuthToken>) -> Client {
    // A login that returns no token shows that authentication is disabled, so no member needs the password.
    let credentials = client.credentials.clone().filter(|_| token.is_some());
    Client { token, credentials, ..client.clone() }
}

/// Describes the members at the endpoints of `client` by their public summaries. This is all that can be learned if
/// [`survey`] has failed because no member gives its list of members, as members without data or a quorum may not.
///
/// Returns `None` unless one of the members is starting or has lost data.
pub(super) async fn survey_summaries(client: &Client) -> Option<Survey> {
    let ask = |endpoint| cluster::try_own_health(client, endpoint);
    let responses = join_all(client.endpoints.iter().map(ask)).await;
    if !responses.iter().flatten().any(|summary| summary.is_starting || summary.data_loss.is_some()) {
        return None;
    }
    let mut survey = Survey { lacks_member_list: true, ..Survey::default() };
    for (endpoint, response) in client.endpoints.iter().zip(responses) {
        match response {
            Ok(summary) => {
                let id = u64::from_str_radix(&summary.member_id, 16).ok()?;
                let member = Member { id, name: summary.name.clone(), ..Member::default() };
                let report = MemberReport::new(member, Some(endpoint.clone()), Err(NoStatus::Withheld));
                survey.members.push(MemberReport { summary: Some(summary), ..report });
            }
            Err(error) => {
                let failure = Arc::new(RequestError::new(endpoint, error));
                survey.mismatches.push((endpoint.clone(), Mismatch::Unknown(failure)));
            }
        }
    }
    survey.members.sort_by(|a, b| a.member.name.cmp(&b.member.name));
    // Several endpoints may lead to one member.
    survey.members.dedup_by_key(|report| report.member.id);
    Some(survey)
}

/// Finds a member that has a leader, and so serves clients, below the revision of another founding of its cluster.
fn find_fall(contacts: &[Contact]) -> Option<RevisionFall> {
    contacts.iter().filter(|contact| contact.status.leader != 0).find_map(|serving| {
        let others = contacts.iter().filter(|other| other.is_of_other_founding(serving));
        let highest =
            others.max_by_key(|other| other.revision).filter(|other| other.revision > serving.revision)?;
        Some(RevisionFall {
            from: highest.revision,
            to: serving.revision,
            witness: Some(highest.endpoint.clone()),
        })
    })
}

/// Returns the `contacts` that disagree with the first one, and the `failures` that concern none of the `members`.
fn find_mismatches(
    contacts: &[Contact],
    failures: &[Arc<RequestError>],
    members: &[MemberReport],
) -> Vec<(Endpoint, Mismatch)> {
    let disagreeing = contacts.iter().enumerate().filter_map(|(at, contact)| {
        Some((contact.endpoint.clone(), contact.mismatch(&contacts[0], &contacts[..at])?))
    });
    let is_of = |failure: &RequestError, report: &MemberReport| {
        report.endpoint.as_ref() == Some(&failure.endpoint) || failure.http_member == Some(report.member.id)
    };
    let unknown = failures.iter().filter(|failure| !members.iter().any(|report| is_of(failure, report)));
    let unknown = unknown.map(|failure| (failure.endpoint.clone(), Mismatch::Unknown(failure.clone())));
    disagreeing.chain(unknown).collect()
}

/// Contacts all `endpoints` at once.
async fn contact_all(client: &Client, endpoints: &[Endpoint]) -> (Vec<Contact>, Vec<RequestError>) {
    let (mut contacts, mut failures) = (Vec::new(), Vec::new());
    for result in join_all(endpoints.iter().map(|endpoint| contact(client, endpoint))).await {
        match result {
            Ok(contact) => contacts.push(contact),
            Err(failure) => failures.push(failure),
        }
    }
    (contacts, failures)
}

async fn contact(client: &Client, endpoint: &Endpoint) -> Result<Contact, RequestError> {
    let ask = async {
        let mut connection =
            client.connect(endpoint).await.map_err(|error| RequestError::new(endpoint, error))?;
        let (status, health) = cluster::member_health(&mut connection).await?;
        let ResponseHeader { cluster_id, member_id, revision, .. } = status.header.unwrap_or_default();
        let request = MemberListRequest { linearizable: false };
        let list = connection.unary("/etcdserverpb.Cluster/MemberList", request).await.ok();
        // etcd's gRPC proxy lists itself, without a header.
        let members =
            list.filter(|list: &MemberListResponse| list.header.is_some()).unwrap_or_default().members;
        let token = connection.token().map(|token| AuthToken(token.to_owned()));
        Ok(Contact {
            endpoint: endpoint.clone(),
            cluster_id,
            member_id,
            revision,
            status,
            health,
            members,
            token,
        })
    };
    ask.or_else(|failure: RequestError| failure.explained(client).map(Err)).await
}

/// The combined responses of the given endpoints.
struct Known {
    client: Client,
    /// The endpoints that responded, starting with the reference.
    contacts: Vec<Contact>,
    /// The endpoints that failed. They are not waited for a second time.
    failures: Vec<Arc<RequestError>>,
    /// The given endpoints that respond only to HTTP, by member ID.
    http_endpoints: BTreeMap<u64, Endpoint>,
}

impl Known {
    /// Asks `member` at a given endpoint if one leads to it, because its advertised URLs may not work from this
    /// host, and otherwise at each of those URLs in turn. Also returns the response, if there is one.
    async fn ask(&self, member: &Member) -> (MemberReport, Option<Contact>) {
        let advertised = cluster::advertised_endpoints(&self.client, member);
        let ids = (self.contacts[0].cluster_id, member.id);
        let given = self.contacts.iter().filter(|contact| (contact.cluster_id, contact.member_id) == ids);
        let refused = self.failures.iter().filter(|failure| failure.is_refusal_by(member.id));
        let given = given.map(|contact| &contact.endpoint).chain(refused.map(|failure| &failure.endpoint));
        // An endpoint that the member does not advertise may be a load balancer.
        let given = given.min_by_key(|given| !advertised.iter().flatten().any(|own| own == *given));
        let endpoints = given.map_or(advertised, |endpoint| Ok(vec![endpoint.clone()]));
        // The first attempt replaces this outcome, if there is an endpoint.
        let mut outcome =
            Err(NoStatus::NoUrl(endpoints.as_ref().err().copied().unwrap_or(NoClientUrl::NotStarted)));
        let (mut asked, mut kontiki_version) = (None, None);
        for endpoint in endpoints.unwrap_or_default() {
            let http = self.http_endpoints.get(&member.id).unwrap_or(&endpoint);
            (outcome, kontiki_version) =
                match self.failures.iter().find(|failure| failure.endpoint == endpoint) {
                    Some(failure) => (Err(NoStatus::Failed(failure.clone())), None),
                    None => join(self.contact(member.id, &endpoint), self.kontiki_version(http)).await,
                };
            asked = Some(endpoint);
            if outcome.is_ok() {
                break;
            }
        }
        let contact = outcome.clone().ok();
        let health = contact.iter().flat_map(|contact| contact.health.members.clone()).collect();
        let status = outcome.map(|contact| contact.status);
        (
            MemberReport { health, kontiki_version, ..MemberReport::new(member.clone(), asked, status) },
            contact,
        )
    }

    /// Returns the response of the member `id` at `endpoint`, which is asked unless it has responded already.
    async fn contact(&self, id: u64, endpoint: &Endpoint) -> Result<Contact, NoStatus> {
        let found = match self.contacts.iter().find(|contact| contact.endpoint == *endpoint) {
            Some(found) => found.clone(),
            None => contact(&self.client, endpoint).await.map_err(Arc::new).map_err(NoStatus::Failed)?,
        };
        if found.member_id == id { Ok(found) } else { Err(NoStatus::OtherMember(endpoint.clone())) }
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

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the response of the member `id` at the endpoint `m<id>`, which follows `leader` and lists `members`.
    fn view(id: u64, leader: u64, members: &[u64]) -> Contact {
        Contact {
            endpoint: Endpoint::parse(&format!("m{id}:1"), false),
            cluster_id: 7,
            member_id: id,
            revision: 10 * id as i64,
            status: StatusResponse { leader, ..StatusResponse::default() },
            health: HealthResponse { process_id: id, founding_id: 5 << 32 | 9, ..HealthResponse::default() },
            members: members.iter().map(|&id| Member { id, ..Member::default() }).collect(),
            token: None,
        }
    }

    fn with(mut contact: Contact, change: impl FnOnce(&mut Contact)) -> Contact {
        change(&mut contact);
        contact
    }

    fn mismatches(contacts: &mut [Contact]) -> Vec<String> {
        put_reference_first(contacts).unwrap();
        find_mismatches(contacts, &[], &[]).iter().map(|(_, mismatch)| mismatch.to_string()).collect()
    }

    #[test]
    fn endpoints_that_do_not_form_one_cluster_are_found() {
        let (first, second) = (view(1, 1, &[1, 2]), view(2, 1, &[1, 2]));
        let etcd_twin = with(first.clone(), |twin| {
            twin.health.process_id = 0;
            twin.members[0].name = "b".into();
        });
        for (other, expected) in [
            (with(second.clone(), |other| other.cluster_id = 8), "belongs to a different cluster"),
            (
                with(second.clone(), |other| other.health.founding_id = 5 << 32 | 8),
                "is at revision 20, and belongs to another founding",
            ),
            // This member was restored from another file, and has never had a leader.
            (with(second, |other| other.health.founding_id = 6 << 32), "than http://m1:1, which is at 10"),
            (with(first.clone(), |twin| twin.health.process_id = 8), "is a different process"),
            (etcd_twin, "is a different process"),
            (view(3, 0, &[1, 2, 3]), "member 3, which is not in the member list of http://m1:1"),
            (view(2, 2, &[2]), "has a different leader than http://m1:1"),
        ] {
            let found = mismatches(&mut [first.clone(), other]);
            assert!(matches!(&found[..], [text] if text.contains(expected)), "{expected}: {found:?}");
        }
    }

    #[test]
    fn revision_has_fallen_if_the_founding_that_serves_is_below_another() {
        let refounded = |id, leader| with(view(id, leader, &[1, 2]), |other| other.health.founding_id = 7);
        let expected = Some(RevisionFall { from: 20, to: 10, witness: Some(Endpoint::parse("m2:1", false)) });
        assert_eq!(find_fall(&[refounded(1, 1), view(2, 0, &[1, 2])]), expected);
        assert_eq!(find_fall(&[view(2, 0, &[1, 2]), refounded(1, 1)]), expected);
        // These are a member from before a restore, a member that lags, and an unrelated cluster.
        assert_eq!(find_fall(&[view(1, 0, &[1, 2]), refounded(2, 2)]), None);
        assert_eq!(find_fall(&[view(1, 2, &[1, 2]), view(2, 2, &[1, 2])]), None);
        assert_eq!(find_fall(&[view(1, 1, &[1]), with(refounded(2, 2), |other| other.cluster_id = 8)]), None);
    }

    #[test]
    fn second_urls_learners_and_members_that_lag_are_no_mismatch() {
        let first = view(1, 1, &[1, 2]);
        for other in [
            with(first.clone(), |alias| alias.endpoint = Endpoint::parse("balancer:1", false)),
            with(first.clone(), |proxy| {
                proxy.members = Default::default();
                proxy.health = Default::default();
            }),
            view(2, 1, &[]),
            with(view(2, 0, &[1, 2]), |restored| restored.health.founding_id = 5 << 32),
            view(2, 0, &[2, 5]),
            with(view(3, 1, &[1, 2, 3]), |added| added.status.raft_applied_index = 1),
        ] {
            assert_eq!(mismatches(&mut [first.clone(), other.clone()]), [""; 0]);
            assert_eq!(mismatches(&mut [other, first.clone()]), [""; 0]);
        }
    }

    #[test]
    fn failed_endpoint_is_a_mismatch_unless_it_is_that_of_a_member() {
        let failure = |address: &str, http_member| {
            let error = client::Error::Timeout(Duration::ZERO);
            Arc::new(RequestError {
                http_member,
                ..RequestError::new(&Endpoint::parse(address, false), error)
            })
        };
        let failures = [failure("down:1", None), failure("http:1", Some(1)), failure("other:1", Some(2))];
        let member = MemberReport::new(
            Member { id: 1, ..Member::default() },
            Some(failures[0].endpoint.clone()),
            Err(NoStatus::Failed(failures[0].clone())),
        );
        let found = find_mismatches(&[], &failures, &[member]);
        assert!(
            matches!(&found[..], [(at, Mismatch::Unknown(_))] if *at == failures[2].endpoint),
            "{found:?}"
        );
    }
}
