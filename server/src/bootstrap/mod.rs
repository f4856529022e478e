//! The first start of a member: who it is, and which cluster it makes or joins.
//!
//! The flows, the checks and their sentences are etcd's (`etcdserver/bootstrap.go`, `config/config.go`). A restart reads
//! its identity from the data directory and comes nowhere near this file.
//!
//! | `--initial-cluster-state` | who the members are | asked |
//! |---|---|---|
//! | `new` | `--initial-cluster` or discovery says it; ids follow from it | the others, whether this member has run before |
//! | `existing` | the others say it | the others, who must answer |

// `--initial-cluster`, and the ids that follow from it.
pub mod initial;

// Whether URLs mean the same place.
pub mod addresses;

// One page from another member.
pub mod fetch;

// What those say that run already.
mod remote;

// and the calls to it.
mod kv;

pub mod discovery;

use std::time::Duration;

use engine::types::Member;

use crate::config::flags::{Failure, Note};
use crate::config::{ClusterState, Config, Discovery};
use crate::datadir::Identity;
use crate::telemetry::logging::{Level, Logger};
use addresses::{Resolve, same_addresses};
use discovery::srv::{LookUp, Search};
use fetch::Connect;
use initial::InitialCluster;
use net::gocompat::url::{self, Url};
use remote::{Asking, Remote};

/// How long a member of a new cluster listens for others that are there already, as in etcd.
const FOUNDING_WAIT: Duration = Duration::from_secs(1);

/// How long a member that joins waits for each of the others, as in etcd.
const JOINING_WAIT: Duration = Duration::from_secs(10);

/// The world outside of this process, as far as a first start needs it. All of it may block.
#[derive(Clone, Copy)]
pub struct Outside<'a> {
    /// Looks up host names; asked only when the texts of peer URLs differ and one of them names a host.
    pub resolve: Resolve<'a>,
    /// Reaches other members.
    pub connect: Connect<'a>,
    /// Looks up SRV records.
    pub look_up: LookUp<'a>,
    /// Hears of those that do not answer.
    pub log: &'a Logger,
}

/// Works out a fresh member's identity from a checked configuration, and whom it joins: nobody if it founds a cluster. On
/// failure, the lines to end with.
pub fn plan(config: &Config, outside: Outside<'_>) -> Result<(Identity, Vec<Member>), Failure> {
    let cluster = initial_cluster(config, outside)
        .map_err(|error| fail(format!("error setting up initial cluster: {error}")))?;
    let Some(own) = cluster.urls_of(&config.name) else {
        let error =
            format!("couldn't find local name {:?} in the initial cluster configuration", config.name);
        return Err(fail(error));
    };
    if config.initial_cluster_state == ClusterState::New {
        advertise_matches(config, own, outside.resolve)?;
    }
    if cluster.has_duplicate_url() {
        return Err(fail(format!("initial cluster {cluster} has duplicate url")));
    }
    match config.initial_cluster_state {
        ClusterState::New => found(config, &cluster, outside).map(|identity| (identity, Vec::new())),
        ClusterState::Existing => join(config, &cluster, outside),
    }
    .map_err(fail)
}

/// Who is told to this member by its flags, or by the DNS; itself alone if it has yet to meet the others.
fn initial_cluster(config: &Config, outside: Outside<'_>) -> Result<InitialCluster, String> {
    let (name, advertised) = (config.name.as_str(), config.initial_advertise_peer_urls.as_slice());
    match &config.discovery {
        None => InitialCluster::parse(&config.initial_cluster),
        Some(Discovery::Registry(_)) => Ok(InitialCluster::of_one(name, advertised)),
        Some(Discovery::Srv(discovery)) => {
            let Outside { resolve, look_up, log, .. } = outside;
            let found = Search { name, advertised, look_up, resolve, log }.run(discovery)?;
            let cluster = InitialCluster::parse(&found)?;
            match cluster.urls_of(name) {
                Some(_) => Ok(cluster),
                None => Err(format!("cannot find local etcd member {name:?} in SRV records")),
            }
        }
    }
}

fn fail(error: String) -> Failure {
    Failure::start(Vec::new(), error)
}

fn found(config: &Config, cluster: &InitialCluster, outside: Outside<'_>) -> Result<Identity, String> {
    let token = match &config.discovery {
        Some(Discovery::Registry(registry)) => &registry.token,
        _ => &config.initial_cluster_token,
    };
    let identity = cluster.found(&config.name, token);
    // Usually nobody is there yet.
    let asking = Asking { connect: outside.connect, timeout: FOUNDING_WAIT, log: None };
    if let Ok(remote) = asking.cluster(&cluster.urls_beside(&config.name)) {
        refuse_etcd(&remote)?;
        let own = remote.members.iter().find(|member| member.id == identity.member_id);
        if own.is_some_and(|own| !own.client_urls.is_empty()) {
            return Err(format!("member {:x} has already been bootstrapped", identity.member_id));
        }
    }
    match &config.discovery {
        None => Ok(identity),
        Some(Discovery::Registry(registry)) => {
            let found = discovery::v3::join(registry, identity.member_id, cluster, outside.log)
                .map_err(|error| format!("failed to join discovery cluster ({error})"))?;
            let cluster = InitialCluster::parse(&found)?;
            if cluster.has_duplicate_url() {
                return Err(format!("discovery cluster {cluster} has duplicate url"));
            }
            match cluster.urls_of(&config.name) {
                Some(_) => Ok(cluster.found(&config.name, token)),
                None => Err(format!("member {:?} is not in the discovered cluster {cluster}", config.name)),
            }
        }
        // Each member made up other names; they will tell their own.
        Some(Discovery::Srv(_)) => Ok(identity.without_names()),
    }
}

fn join(
    config: &Config,
    cluster: &InitialCluster,
    outside: Outside<'_>,
) -> Result<(Identity, Vec<Member>), String> {
    let Outside { connect, log, resolve, .. } = outside;
    let asking = Asking { connect, timeout: JOINING_WAIT, log: Some(log) };
    let remote = asking
        .cluster(&cluster.urls_beside(&config.name))
        .map_err(|error| format!("cannot fetch cluster info from peer urls: {error}"))?;
    refuse_etcd(&remote)?;
    let member_id = match_members(config, cluster, &remote, resolve)
        .map_err(|error| format!("error validating peerURLs {remote}: {error}"))?;
    let others: Vec<Member> = remote.members.iter().filter(|other| other.id != member_id).cloned().collect();
    let asking = Asking { timeout: config.request_timeout(), ..asking };
    if !asking.is_compatible(&others) {
        return Err("incompatible with current running cluster".to_owned());
    }
    let learners = remote.members.iter().filter(|member| member.is_learner).count();
    if i64::try_from(learners).is_ok_and(|learners| learners > config.max_learners) {
        return Err("membership: too many learner members in cluster".to_owned());
    }
    Ok((Identity { cluster_id: remote.id, member_id, founders: Vec::new() }, others))
}

/// An etcd answers the same questions, and speaks another language between members.
fn refuse_etcd(remote: &Remote) -> Result<(), String> {
    match remote.is_ours {
        true => Ok(()),
        false => Err(format!(
            "{} is a member of an etcd cluster, to which a Kontiki member cannot belong; copy its keys to a cluster of \
             Kontiki members instead",
            remote.told_by
        )),
    }
}

/// Finds each member of the running cluster in `--initial-cluster`, by its URLs, and so this one's id: etcd's
/// `ValidateClusterAndAssignIDs`.
fn match_members(
    config: &Config,
    cluster: &InitialCluster,
    remote: &Remote,
    resolve: Resolve<'_>,
) -> Result<u64, String> {
    let local = cluster.founders(&config.initial_cluster_token);
    if remote.members.len() != local.len() {
        return Err("member count is unequal".to_owned());
    }
    let mut own = None;
    for member in &remote.members {
        let mut last = String::new();
        let found = local.iter().find(|(_, urls)| {
            let same = parse_all(&member.peer_urls).and_then(|theirs| same_addresses(&theirs, urls, resolve));
            same.map_err(|why| last = why).is_ok()
        });
        let Some((found, _)) = found else {
            let urls = member.peer_urls.join(" ");
            return Err(format!(
                "PeerURLs: no match found for existing member ({:x}, [{urls}]), last resolver error ({last})",
                member.id
            ));
        };
        if found.name == config.name {
            own = Some(member.id);
        }
    }
    // All were found, and two of them in one place.
    own.ok_or_else(|| format!("no member has the peer URLs of {}", config.name))
}

fn parse_all(urls: &[String]) -> Result<Vec<Url>, String> {
    let mut urls = urls.iter().map(|url| Url::parse(url)).collect::<Result<Vec<_>, _>>()?;
    urls.sort();
    Ok(urls)
}

/// The URLs this member advertises must be those the cluster is told of: etcd's `advertiseMatchesCluster`.
fn advertise_matches(config: &Config, own: &[Url], resolve: Resolve<'_>) -> Result<(), Failure> {
    let advertised = &config.initial_advertise_peer_urls;
    let Err(why) = same_addresses(advertised, own, resolve) else { return Ok(()) };
    let name = &config.name;
    let missing = |from: &[Url], in_: &[Url]| -> Vec<Url> {
        from.iter().filter(|url| !in_.contains(url)).cloned().collect()
    };
    let not_advertised = missing(own, advertised);
    let not_in_cluster = missing(advertised, own);
    let own_text = advertised.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
    let error = if !not_advertised.is_empty() {
        let pairs: Vec<String> = not_advertised.iter().map(|url| format!("{name}={url}")).collect();
        format!(
            "--initial-cluster has {} but missing from --initial-advertise-peer-urls={} ({why})",
            pairs.join(","),
            url::join(advertised)
        )
    } else if !not_in_cluster.is_empty() {
        let urls = url::join(&not_in_cluster);
        format!("--initial-advertise-peer-urls has {urls} but missing from --initial-cluster={own_text}")
    } else {
        format!("failed to resolve {} to match --initial-cluster={own_text} ({why})", url::join(advertised))
    };
    Err(mismatch(config, error))
}

/// etcd looks for the word "include" in its error before it gives these hints, and its error no longer has
/// it; they are given here, where they help.
fn mismatch(config: &Config, error: String) -> Failure {
    let mut notes = Vec::new();
    let mut hint = |msg: &str| notes.push(Note::new(Level::Warn, msg));
    if config.initial_cluster_is_default {
        hint("forgot to set --initial-cluster?");
    }
    if url::join(&config.initial_advertise_peer_urls) == "http://localhost:2380" {
        hint("forgot to set --initial-advertise-peer-urls?");
    }
    Failure::start(notes, error)
}

#[cfg(test)]
mod tests;
