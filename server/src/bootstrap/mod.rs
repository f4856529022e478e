//! The first start of a member: determines its identity and the cluster that it creates or joins.
//!
//! The steps, the checks and their messages are etcd's (`etcdserver/bootstrap.go`, `config/config.go`). On a
//! restart the identity is read from the data directory, and only the check in `forced` may be needed.
//!
//! - With `--initial-cluster-state=new`, the members come from `--initial-cluster` or from discovery, and all
//!   IDs are derived from their peer URLs. The other members are queried only to find out whether this
//!   member has run before, and they need not respond.
//! - With `--initial-cluster-state=existing`, the membership and the IDs come from the running cluster, so at
//!   least one other member must respond.
//!
//! Unlike in etcd, a member that has run before may start with an empty data directory in either state. It
//! keeps its ID and joins the running cluster, whose leader repairs it. It is recognized by its peer URLs, because
//! the IDs of a restored or imported cluster need not be those that its flags give.
//!
//! A member for which `prohibition` finds a reason does all of this, except that it founds no cluster. One that has
//! `--kontiki-join` does none of it, and asks the running cluster for its identity instead (`join`).
//!
//! Everything here blocks, because it runs before the event loop starts. The exception is the second half of a join.

mod addresses;
mod discovery;
mod error;
mod forced;
mod initial;
mod join;
mod prohibition;
mod remote;

use std::cmp::Reverse;
use std::io;
use std::time::{Duration, Instant};

use datadir::Identity;
use engine::replica::handshake::Listing;
use engine::types::{Member, MemberId};
use net::gocompat::url::{self, Url};

use crate::config::flags::{DeferredLog, StartupError};
use crate::config::{ClusterState, Config, Discovery};
use crate::telemetry::logging::{self, Level, Logger};
use crate::tls::TlsConfigs;
pub use addresses::default_address;
use addresses::{RESOLVE_TIMEOUT, Resolve, resolve_with_system, same_addresses};
use discovery::srv::{SrvLookup, SrvSearch, look_up_with_system};
use error::{AddressError, BootstrapError, InvalidUrl, LookupError, MembershipError};
pub(crate) use forced::ForcedMember;
use initial::InitialCluster;
pub(crate) use join::Join;
use prohibition::Prohibition;
use remote::{HttpGet, PeerClient, RemoteCluster};

/// How long a member of a new cluster waits for each of the others, which are usually not running yet. The
/// value is etcd's. Half of the election timeout applies if that is longer.
const NEW_CLUSTER_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a member that joins a running cluster waits for each of the others. The value is etcd's.
/// The request timeout, which grows with the election timeout, applies if it is longer.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

/// The network operations and the logger that a first start uses. Tests substitute their own functions.
#[derive(Clone, Copy)]
struct BootstrapIo<'a> {
    resolve: Resolve<'a>,
    http_get: HttpGet<'a>,
    look_up: SrvLookup<'a>,
    log: &'a Logger,
}

/// Determines the identity of a member whose data directory is new.
///
/// Also returns the other members of the cluster that it joins; that list is empty if the member creates a
/// cluster, and includes the member itself only if it has run before and so has lost its data.
///
/// `peer_tls` is used for peer URLs with a secure scheme. With v3 discovery, the call blocks until
/// all members have registered. `listing` holds this member's IDs if a peer's handshake has already revealed them.
///
/// # Errors
///
/// Fails if the clustering flags contradict each other or the running cluster, if discovery fails, if no
/// member of the cluster to join responds, or if the member would found a cluster and must not.
pub fn bootstrap(
    config: &Config,
    peer_tls: Option<&TlsConfigs>,
    listing: Option<Listing>,
    log: &Logger,
) -> Result<(Identity, Vec<Member>), StartupError> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let resolve = |host: &str| resolve_with_system(host, deadline);
    let http_get = |url: &Url, path: &str, timeout| remote::http_get(url, path, timeout, peer_tls);
    let io = BootstrapIo { resolve: &resolve, http_get: &http_get, look_up: &look_up_with_system, log };
    listing.map_or_else(
        || plan(config, Prohibition::find(config), io),
        |listing| Ok(rejoin_as(config, listing, io)),
    )
}

/// Determines the identity of a member that is restored from a snapshot into a new cluster.
///
/// The checks are those of [`bootstrap`], except that the other members are not contacted. They may already
/// have been restored and started, which must not make this member look like one that has run before.
///
/// # Errors
///
/// Fails if `--name`, `--initial-cluster` and `--initial-advertise-peer-urls` contradict each other.
pub fn identity_for_restore(config: &Config) -> Result<Identity, StartupError> {
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let no_outputs = logging::Options { outputs: Vec::new(), ..logging::Options::default() };
    let log =
        Logger::open(&no_outputs).map_err(|error| StartupError::start(Vec::new(), error.to_string()))?;
    let io = BootstrapIo {
        resolve: &|host| resolve_with_system(host, deadline),
        http_get: &|_, _, _| Err(client::Error::Connect(io::ErrorKind::ConnectionRefused.into()).into()),
        look_up: &|records| Err(LookupError::new(records, "a restore does not use DNS discovery")),
        log: &log,
    };
    plan(config, None, io).map(|(identity, _)| identity)
}

/// Makes the checks of [`bootstrap`] that need neither another member nor a discovery service. Returns whether the
/// member may found a cluster.
///
/// # Errors
///
/// Fails if `--name`, `--initial-cluster` and `--initial-advertise-peer-urls` contradict each other. A member that
/// must not found a cluster also fails if it has no other member to ask, or if its data is in another directory.
pub fn check_first_start(config: &Config, log: &Logger) -> Result<bool, StartupError> {
    if !config.join_urls.is_empty() {
        join::check_flags(config)?;
        let misplaced = Prohibition::of_misplaced_data(config);
        return misplaced.map_or(Ok(false), |prohibition| Err(startup_error(config, &prohibition.into())));
    }
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let io = BootstrapIo {
        resolve: &|host| resolve_with_system(host, deadline),
        http_get: &|_, _, _| unreachable!("checking the flags contacts no member"),
        look_up: &look_up_with_system,
        log,
    };
    let cluster = checked_cluster(config, io).map_err(|error| startup_error(config, &error))?;
    let has_peers = config.discovery.is_some() || !cluster.urls_except(&config.name).is_empty();
    match Prohibition::find(config) {
        _ if config.initial_cluster_state == ClusterState::Existing => Ok(false),
        None => Ok(true),
        Some(
            Prohibition::IgnoredState { .. } | Prohibition::IgnoredJoin { .. } | Prohibition::Marker { .. },
        ) if has_peers => Ok(false),
        Some(prohibition) => Err(startup_error(config, &prohibition.into())),
    }
}

/// Implements [`bootstrap`] on top of `io`.
fn plan(
    config: &Config,
    prohibition: Option<Prohibition>,
    io: BootstrapIo<'_>,
) -> Result<(Identity, Vec<Member>), StartupError> {
    let planned = checked_cluster(config, io).and_then(|cluster| match config.initial_cluster_state {
        ClusterState::New => create_cluster(config, &cluster, prohibition, io),
        ClusterState::Existing => join_cluster(config, &cluster, io),
    });
    planned.map_err(|error| startup_error(config, &error))
}

/// Converts `error` to the log messages that report it.
fn startup_error(config: &Config, error: &BootstrapError) -> StartupError {
    match error {
        // The member may have data that is only out of reach, and deleting that is never the remedy.
        BootstrapError::Prohibited(_) => StartupError::own(error.to_string()).without_fatal_level(),
        BootstrapError::EtcdCluster(_)
        | BootstrapError::OtherCluster { .. }
        | BootstrapError::Membership { error: MembershipError::LocalMemberMissing(_), .. } => {
            StartupError::own(error.to_string())
        }
        _ => StartupError::start(hints(config, error), error.to_string()),
    }
}

/// Returns the initial members, after checking that this member is one of them and that their URLs are distinct.
fn checked_cluster(config: &Config, io: BootstrapIo<'_>) -> Result<InitialCluster, BootstrapError> {
    let cluster =
        initial_cluster(config, io).map_err(|error| BootstrapError::InitialCluster(Box::new(error)))?;
    let Some(local_urls) = cluster.urls_of(&config.name) else {
        return Err(BootstrapError::NameNotInCluster(config.name.clone()));
    };
    if config.initial_cluster_state == ClusterState::New {
        check_advertised_urls(config, local_urls, io.resolve)?;
    }
    if cluster.has_duplicate_url() {
        return Err(BootstrapError::DuplicateUrl(cluster.to_string()));
    }
    Ok(cluster)
}

/// Returns the members that `--initial-cluster` or DNS lists. With v3 discovery, only the local member is
/// known at this point.
fn initial_cluster(config: &Config, io: BootstrapIo<'_>) -> Result<InitialCluster, BootstrapError> {
    let (name, advertised) = (config.name.as_str(), config.initial_advertise_peer_urls.as_slice());
    match &config.discovery {
        None => Ok(InitialCluster::parse(&config.initial_cluster)?),
        Some(Discovery::V2) => Err(BootstrapError::V2Discovery),
        Some(Discovery::V3(_)) => Ok(InitialCluster::single(name, advertised)),
        Some(Discovery::Srv(discovery)) => {
            let BootstrapIo { resolve, look_up, log, .. } = io;
            let discovered = SrvSearch { name, advertised, look_up, resolve, log }.run(discovery)?;
            let cluster = InitialCluster::parse(&discovered)?;
            match cluster.urls_of(name) {
                Some(_) => Ok(cluster),
                None => Err(BootstrapError::NameNotInSrvRecords(name.to_owned())),
            }
        }
    }
}

/// Returns the identity of the local member as one of the initial members of a new cluster, unless a running
/// cluster shows that it has run before. With a `prohibition`, it fails unless a running cluster takes the member.
fn create_cluster(
    config: &Config,
    cluster: &InitialCluster,
    prohibition: Option<Prohibition>,
    io: BootstrapIo<'_>,
) -> Result<(Identity, Vec<Member>), BootstrapError> {
    let token = match &config.discovery {
        Some(Discovery::V3(discovery)) => &discovery.token,
        _ => &config.initial_cluster_token,
    };
    let identity = cluster.identity_of(&config.name, token);
    let may_found = prohibition.is_none();
    if let Some(rejoined) = find_earlier_cluster(config, cluster, &identity, may_found, io)? {
        return Ok(rejoined);
    }
    let identity = match &config.discovery {
        None => Ok(identity),
        Some(Discovery::V2) => Err(BootstrapError::V2Discovery),
        Some(Discovery::V3(settings)) => {
            let discovered = discovery::v3::join(settings, identity.member_id, cluster, io.log)?;
            let cluster = InitialCluster::parse(&discovered)?;
            if cluster.has_duplicate_url() {
                return Err(BootstrapError::DiscoveredDuplicateUrl(cluster.to_string()));
            }
            match cluster.urls_of(&config.name) {
                Some(_) => {
                    let identity = cluster.identity_of(&config.name, token);
                    // Only now are there other members to ask, and this one will not run to be found by them.
                    if !may_found
                        && let Some(rejoined) =
                            find_earlier_cluster(config, &cluster, &identity, may_found, io)?
                    {
                        return Ok(rejoined);
                    }
                    Ok(identity)
                }
                None => Err(BootstrapError::NameNotDiscovered {
                    name: config.name.clone(),
                    cluster: cluster.to_string(),
                }),
            }
        }
        // Each member chose different placeholder names for the others. The real names are registered later.
        Some(Discovery::Srv(_)) => Ok(identity.without_names()),
    }?;
    prohibition.map_or(Ok((identity, Vec::new())), |prohibition| Err(prohibition.into()))
}

/// Returns the client for the other initial members. They are usually not running yet, so failed requests are not
/// logged.
fn initial_peers<'a>(config: &Config, io: BootstrapIo<'a>) -> PeerClient<'a> {
    let timeout = NEW_CLUSTER_TIMEOUT.max(config.election_timeout / 2);
    PeerClient { http_get: io.http_get, timeout, log: None }
}

/// Asks the other initial members whether the local member, whose flags give it `identity`, has run before. Returns
/// the result of [`rejoin`] if it has. The first response does not settle that, because it may come from another
/// emptied member, or from one that a restore has left out.
///
/// Unless it `may_found` a cluster, a member that `member add` has announced joins, as with the state `existing`. An
/// initial member that has never run does not, because it would complete a founding.
///
/// Fails if some of them run in a cluster that does not know the local member, and the rest could found a second
/// cluster without them.
fn find_earlier_cluster(
    config: &Config,
    cluster: &InitialCluster,
    identity: &Identity,
    may_found: bool,
    io: BootstrapIo<'_>,
) -> Result<Option<(Identity, Vec<Member>)>, BootstrapError> {
    let local_urls = cluster.urls_of(&config.name).unwrap_or_default();
    let is_local = |member: &&Member| {
        let urls = parse_urls(&member.peer_urls).unwrap_or_default();
        // Only the URLs of a member with the same name are looked up, because a lost member's would take long.
        urls.iter().any(|url| local_urls.contains(url))
            || (member.name == config.name && same_addresses(&urls, local_urls, io.resolve).is_ok())
    };
    let (mut foreign, mut earlier) = (Vec::new(), Vec::new());
    let mut was_added = false;
    for other in identity.initial_members.iter().filter(|member| member.id != identity.member_id) {
        let urls = cluster.urls_of(&other.name).unwrap_or_default();
        let Ok(remote) = initial_peers(config, io).cluster(urls) else { continue };
        reject_etcd(&remote)?;
        if !remote.members.iter().any(Member::has_registered) {
            continue;
        }
        let by_id = remote.members.iter().find(|member| member.id == identity.member_id);
        let local = by_id.or_else(|| remote.members.iter().find(is_local));
        match local.map(|member| (member.id, member.has_registered())) {
            Some((member_id, true)) => earlier.push((remote, member_id)),
            None if remote.id != identity.cluster_id => foreign.push(remote),
            Some((member_id, false)) => was_added |= member_id != identity.member_id,
            None => {}
        }
    }
    if let Some((remote, member_id)) = most_reported(earlier, |(remote, _)| remote.id) {
        return Ok(Some(rejoin(remote, member_id)));
    }
    if was_added && !may_found {
        return join_cluster(config, cluster, io).map(Some);
    }
    let count = identity.initial_members.len();
    match foreign.first().filter(|_| 2 * (count - foreign.len()) > count) {
        Some(remote) => Err(BootstrapError::OtherCluster { url: remote.reported_by.clone(), id: remote.id }),
        None => Ok(None),
    }
}

/// Returns the first of the `responses` that name the most frequent cluster ID.
fn most_reported<T>(mut responses: Vec<T>, cluster_id: impl Fn(&T) -> u64) -> Option<T> {
    let count = |id| responses.iter().filter(|response| cluster_id(response) == id).count();
    let best = (0..responses.len()).min_by_key(|&at| Reverse(count(cluster_id(&responses[at]))))?;
    Some(responses.swap_remove(best))
}

/// Works like [`rejoin`] for a member whose IDs are known. If it cannot reach the others, they will dial it.
fn rejoin_as(config: &Config, listing: Listing, io: BootstrapIo<'_>) -> (Identity, Vec<Member>) {
    let urls = initial_cluster(config, io).unwrap_or_default().urls_except(&config.name);
    let mut remotes = urls.chunks(1).filter_map(|url| initial_peers(config, io).cluster(url).ok());
    let remote = remotes.find(|remote| remote.id == listing.cluster);
    let mut members = remote.map(|remote| remote.members).unwrap_or_default();
    if members.iter().all(|member| member.id != listing.member) {
        members.push(Member { id: listing.member, ..Member::default() });
    }
    (
        Identity { cluster_id: listing.cluster, member_id: listing.member, initial_members: Vec::new() },
        members,
    )
}

/// Returns the identity of the member `member_id` of `remote`, which has lost its data, and all members.
fn rejoin(remote: RemoteCluster, member_id: MemberId) -> (Identity, Vec<Member>) {
    (Identity { cluster_id: remote.id, member_id, initial_members: Vec::new() }, remote.members)
}

/// Returns the identity that a running cluster has assigned to the local member, and the other members.
fn join_cluster(
    config: &Config,
    cluster: &InitialCluster,
    io: BootstrapIo<'_>,
) -> Result<(Identity, Vec<Member>), BootstrapError> {
    let timeout = JOIN_TIMEOUT.max(config.request_timeout());
    let peers = PeerClient { http_get: io.http_get, timeout, log: Some(io.log) };
    let urls = cluster.urls_except(&config.name);
    let first = peers.cluster(&urls)?;
    // The first response may come from a member that a restore has left out. Two others can outweigh it.
    let later: Vec<_> = urls.chunks(1).skip_while(|url| url[0] != first.reported_by).skip(1).collect();
    let later =
        later.iter().filter(|_| later.len() > 1).flat_map(|url| initial_peers(config, io).cluster(url));
    let remote = most_reported([first].into_iter().chain(later).collect(), |remote| remote.id);
    let remote = remote.expect("there is at least one response");
    reject_etcd(&remote)?;
    // The flags of a member that has run before list the members of that time, so they are not validated.
    let local_urls = cluster.urls_of(&config.name).unwrap_or_default();
    let has_local_urls = |member: &Member| {
        parse_urls(&member.peer_urls).and_then(|urls| same_addresses(&urls, local_urls, io.resolve)).is_ok()
    };
    let is_former_self =
        |member: &&Member| member.has_registered() && member.name == config.name && has_local_urls(member);
    if let Some(member_id) = remote.members.iter().find(is_former_self).map(|member| member.id) {
        return Ok(rejoin(remote, member_id));
    }
    let member_id = match_members(config, cluster, &remote, io.resolve)
        .map_err(|error| BootstrapError::Membership { cluster: remote.to_string(), error })?;
    if remote.members.iter().any(|member| member.id == member_id && member.has_registered()) {
        return Ok(rejoin(remote, member_id));
    }
    let others: Vec<Member> = remote.members.iter().filter(|other| other.id != member_id).cloned().collect();
    let peers = PeerClient { timeout: config.request_timeout(), ..peers };
    if !peers.is_compatible(&others) {
        return Err(BootstrapError::IncompatibleVersion);
    }
    let learners = remote.members.iter().filter(|member| member.is_learner).count();
    if i64::try_from(learners).is_ok_and(|learners| learners > config.max_learners) {
        return Err(BootstrapError::TooManyLearners);
    }
    Ok((Identity { cluster_id: remote.id, member_id, initial_members: Vec::new() }, others))
}

/// Fails if `remote` is an etcd cluster. etcd serves the same HTTP resources, but its peer protocol differs.
fn reject_etcd(remote: &RemoteCluster) -> Result<(), BootstrapError> {
    if remote.is_kontiki { Ok(()) } else { Err(BootstrapError::EtcdCluster(remote.reported_by.clone())) }
}

/// Matches each member of the running cluster to an entry of `--initial-cluster` by its peer URLs, and
/// returns the ID of the local member. This corresponds to etcd's `ValidateClusterAndAssignIDs`.
fn match_members(
    config: &Config,
    cluster: &InitialCluster,
    remote: &RemoteCluster,
    resolve: Resolve<'_>,
) -> Result<MemberId, MembershipError> {
    let configured = cluster.members(&config.initial_cluster_token);
    if remote.members.len() != configured.len() {
        return Err(MembershipError::CountMismatch);
    }
    let mut local_id = None;
    for member in &remote.members {
        let mut last_error = String::new();
        // Equal URLs need no lookup, which would take long for the name of a lost member.
        let equal = configured
            .iter()
            .find(|(_, urls)| parse_urls(&member.peer_urls).is_ok_and(|theirs| theirs == *urls));
        let entry = equal.or_else(|| {
            configured.iter().find(|(_, urls)| {
                let same =
                    parse_urls(&member.peer_urls).and_then(|theirs| same_addresses(&theirs, urls, resolve));
                same.map_err(|error| last_error = error.to_string()).is_ok()
            })
        });
        let Some((entry, _)) = entry else {
            let urls = member.peer_urls.join(" ");
            return Err(MembershipError::UnknownMember { id: member.id, urls, last_error });
        };
        if entry.name == config.name {
            local_id = Some(member.id);
        }
    }
    // The counts are equal, so the local entry can be left unmatched only if two members matched one entry.
    local_id.ok_or_else(|| MembershipError::LocalMemberMissing(config.name.clone()))
}

fn parse_urls(urls: &[String]) -> Result<Vec<Url>, AddressError> {
    let mut urls =
        urls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>().map_err(InvalidUrl::new)?;
    urls.sort();
    Ok(urls)
}

/// Checks that `--initial-advertise-peer-urls` matches `local_urls`, the local member's URLs in the initial
/// cluster. This corresponds to etcd's `advertiseMatchesCluster`.
fn check_advertised_urls(
    config: &Config,
    local_urls: &[Url],
    resolve: Resolve<'_>,
) -> Result<(), BootstrapError> {
    let advertised = &config.initial_advertise_peer_urls;
    let Err(error) = same_addresses(advertised, local_urls, resolve) else { return Ok(()) };
    let error = Box::new(error);
    let difference = |urls: &[Url], others: &[Url]| -> Vec<Url> {
        urls.iter().filter(|url| !others.contains(url)).cloned().collect()
    };
    let as_pairs =
        |urls: &[Url]| urls.iter().map(|url| format!("{}={url}", config.name)).collect::<Vec<_>>().join(",");
    let not_advertised = difference(local_urls, advertised);
    let not_in_cluster = difference(advertised, local_urls);
    Err(if !not_advertised.is_empty() {
        let pairs = as_pairs(&not_advertised);
        BootstrapError::UrlsNotAdvertised { pairs, advertised: url::join(advertised), error }
    } else if !not_in_cluster.is_empty() {
        BootstrapError::UrlsNotInCluster { urls: url::join(&not_in_cluster), pairs: as_pairs(advertised) }
    } else {
        let pairs = as_pairs(advertised);
        BootstrapError::UrlsUnresolved { advertised: url::join(advertised), pairs, error }
    })
}

/// Returns warnings about flags that were probably forgotten, if `error` is a mismatch of the peer URLs.
///
/// The texts are etcd's. etcd itself logs them only if its error contains the word "include", which the
/// error no longer does.
fn hints(config: &Config, error: &BootstrapError) -> Vec<DeferredLog> {
    use BootstrapError::{UrlsNotAdvertised, UrlsNotInCluster, UrlsUnresolved};
    let mut hints = Vec::new();
    if matches!(error, UrlsNotAdvertised { .. } | UrlsNotInCluster { .. } | UrlsUnresolved { .. }) {
        if config.initial_cluster_is_default {
            hints.push(DeferredLog::new(Level::Warn, "forgot to set --initial-cluster?"));
        }
        if url::join(&config.initial_advertise_peer_urls) == "http://localhost:2380" {
            hints.push(DeferredLog::new(Level::Warn, "forgot to set --initial-advertise-peer-urls?"));
        }
    }
    hints
}

#[cfg(test)]
mod tests;
