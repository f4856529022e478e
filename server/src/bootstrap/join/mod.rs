//! Drives the [`Joiner`] of a member that has `--kontiki-join`.
//!
//! A member without data first blocks in [`Join::enter`] until the cluster lists it. Once its replica runs,
//! [`Join::complete`] goes on asking until it is a voter. `report` has the messages of both.

mod report;

use std::time::{Duration, Instant};

use client::HttpResponse;
use datadir::Identity;
use engine::membership::join::{
    JoinAction, JoinDecline, JoinReply, JoinRequest, JoinStatus, JoinStep, Joiner,
};
use engine::replica::Replica;
use engine::replica::view::StartupPhase;
use engine::types::Member;
use net::gocompat::url::Url;
use service::http::join::{JOIN_PATH, decode_response, encode_request};

use super::error::{InvalidUrl, PeerRequestError};
use super::prohibition::Prohibition;
use super::remote::{self, PeerClient};
use crate::config::Config;
use crate::config::flags::StartupError;
use crate::context::ThreadContext;
use crate::telemetry::logging::Logger;
use crate::tls::{SharedConfigs, TlsConfigs, TlsFiles};
use report::{JoinError, JoinLog};

/// The least time that a request may take. Two election timeouts apply if they are longer.
const REQUEST_TIMEOUT_MIN: Duration = Duration::from_secs(2);

/// The peer URL of a member that has not been given one.
const DEFAULT_PEER_URL: &str = "http://localhost:2380";

/// The join of this process.
pub(crate) struct Join {
    joiner: Joiner,
    log: JoinLog,
    timeout: Duration,
}

/// Checks the flags of a member that has `--kontiki-join` and no data.
pub(super) fn check_flags(config: &Config) -> Result<(), StartupError> {
    let has_default_url =
        config.initial_advertise_peer_urls.iter().all(|url| url.as_str() == DEFAULT_PEER_URL);
    if other_urls(config).is_empty() {
        Err(JoinError::OnlyOwnUrls.into())
    } else if has_default_url && !config.join_urls.iter().all(Url::is_local) {
        Err(JoinError::DefaultPeerUrl.into())
    } else {
        Ok(())
    }
}

/// Returns the URLs of `--kontiki-join` without this member's own, so that all hosts can have the same setting.
fn other_urls(config: &Config) -> Vec<String> {
    let urls = config.join_urls.iter().filter(|url| !config.initial_advertise_peer_urls.contains(url));
    urls.map(Url::to_string).collect()
}

impl Join {
    /// Prepares the join of a member with `config`. Returns `None` without `--kontiki-join`.
    pub(crate) fn new(config: &Config, log: &Logger) -> Option<Join> {
        let first = config.join_urls.first()?;
        let peer_urls = config.initial_advertise_peer_urls.iter().map(Url::to_string).collect();
        // A learner whose flag names only itself asks the members in its store next.
        let urls = Some(other_urls(config)).filter(|urls| !urls.is_empty());
        let joiner = Joiner::new(config.name.clone(), peer_urls, urls.unwrap_or(vec![first.to_string()]));
        let timeout = REQUEST_TIMEOUT_MIN.max(2 * config.election_timeout);
        Some(Join { joiner, log: JoinLog::new(log.clone()), timeout })
    }

    /// Blocks until the cluster lists this member, which has no data. The result is that of
    /// [`bootstrap`](super::bootstrap).
    ///
    /// `tls` is reloaded when its files change, because the wait may last until a certificate has been corrected.
    ///
    /// After a conflict, the call never returns. A supervisor would take an exit as a reason to try again.
    ///
    /// # Errors
    ///
    /// Fails if the flags do not allow a join, or if the cluster cannot or will not take part in one.
    pub(crate) fn enter(
        &mut self,
        config: &Config,
        mut tls: Option<&mut (TlsFiles, TlsConfigs)>,
    ) -> Result<(Identity, Vec<Member>), StartupError> {
        check_flags(config)?;
        if let Some(prohibition) = Prohibition::of_misplaced_data(config) {
            self.log.on_misplaced_data(&prohibition);
        }
        loop {
            let tls = tls.as_deref_mut().map(|(files, configs)| {
                match files.reload_if_changed() {
                    None => {}
                    Some(Ok(reloaded)) => *configs = reloaded,
                    Some(Err(error)) => self.log.on_reload_failure(&error),
                }
                &*configs
            });
            let (url, request) = self.joiner.request(Instant::now());
            let outcome = ask(&url, request, self.timeout, tls);
            if matches!(outcome, Err(PeerRequestError::Etcd)) {
                return Err(JoinError::Etcd(url).into());
            }
            match self.on_outcome(&url, outcome) {
                JoinAction::Ask => {}
                JoinAction::Pause(_, pause) => std::thread::sleep(pause),
                JoinAction::Start { cluster, local, mut others } => {
                    self.log.on_listed(cluster, &local);
                    let identity =
                        Identity { cluster_id: cluster, member_id: local.id, initial_members: Vec::new() };
                    others.extend(Some(local).filter(Member::has_registered));
                    return Ok((identity, others));
                }
                JoinAction::End(JoinStatus::Declined(reason)) => return Err(JoinError::from(reason).into()),
                JoinAction::End(status) => loop {
                    self.log.report(Instant::now(), status);
                    std::thread::sleep(self.timeout);
                },
            }
        }
    }

    /// Waits until the replica of `context` is a voter, and meanwhile asks for that. `tls` has the peer certificates.
    pub(crate) async fn complete(mut self, context: &ThreadContext<Replica>, tls: Option<SharedConfigs>) {
        let is_voter = || {
            let replica = &context.state.borrow().store;
            replica.raft().conf_state().is_voter(replica.member())
        };
        let (mut end, mut was_learner) = (None, false);
        while !is_voter() {
            if let Some(status) = end {
                self.log.report(Instant::now(), status);
                context.next_tick().await;
                continue;
            }
            match self.ask_in_background(context, tls.as_ref()).await {
                JoinAction::Ask | JoinAction::Start { .. } => {}
                JoinAction::Pause(status, pause) => {
                    if matches!(status, JoinStatus::Step(_) | JoinStatus::Declined(_)) {
                        was_learner = true;
                        // A join can take long, and clients are better served by another member.
                        context.state.borrow_mut().store.set_startup_phase(StartupPhase::Waiting);
                    }
                    context.runtime.sleep(pause).await;
                }
                JoinAction::End(status) => {
                    if status == JoinStatus::Step(JoinStep::Removed) {
                        context.state.borrow_mut().store.peers_mut().mark_removed();
                    }
                    end = Some(status);
                }
            }
            context.wake();
        }
        if was_learner {
            self.log.on_promoted();
        }
    }

    async fn ask_in_background(
        &mut self,
        context: &ThreadContext<Replica>,
        tls: Option<&SharedConfigs>,
    ) -> JoinAction {
        {
            let replica = &context.state.borrow().store;
            self.joiner.on_started(replica.config().cluster, replica.member(), replica.members().members());
        }
        let (url, request) = self.joiner.request(Instant::now());
        let (target, timeout, tls) = (url.clone(), self.timeout, tls.map(|tls| tls.current().clone()));
        let outcome =
            context.runtime.spawn_blocking(move || ask(&target, request, timeout, tls.as_ref())).await;
        self.on_outcome(&url, outcome)
    }

    fn on_outcome(&mut self, url: &str, outcome: Result<JoinReply, PeerRequestError>) -> JoinAction {
        let now = Instant::now();
        let reply = outcome.unwrap_or_else(|error| {
            self.log.on_failure(now, url, &error);
            JoinReply::Failed
        });
        let action = self.joiner.on_reply(now, reply);
        if let JoinAction::Pause(status, _) = action {
            self.log.report(now, status);
        }
        action
    }
}

/// Sends `request` to the peer URL `url`, and blocks for the reply.
fn ask(
    url: &str,
    request: JoinRequest,
    timeout: Duration,
    tls: Option<&TlsConfigs>,
) -> Result<JoinReply, PeerRequestError> {
    let url = Url::parse(url).map_err(InvalidUrl::new)?;
    let HttpResponse { status, body, .. } =
        remote::http_request(&url, JOIN_PATH, Some(encode_request(request)), timeout, tls)?;
    let reason = match status {
        200 => return Ok(JoinReply::Response(decode_response(&body)?)),
        403 => JoinDecline::Unauthenticated,
        404 => JoinDecline::Unsupported,
        _ => return Err(PeerRequestError::Status(status, String::from_utf8_lossy(&body).trim().to_owned())),
    };
    let http_get = |url: &Url, path: &str, timeout| remote::http_get(url, path, timeout, tls);
    let remote = match (PeerClient { http_get: &http_get, timeout, log: None }).members(&url) {
        Err(PeerRequestError::Json(_)) => Err(PeerRequestError::NotPeerUrl),
        Ok(remote) if !remote.is_kontiki => Err(PeerRequestError::Etcd),
        result => result,
    }?;
    Ok(JoinReply::Declined { reason, cluster: remote.id, members: remote.members })
}
