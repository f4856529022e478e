//! The messages with which a joining member shows its progress, and says what it needs from the operator.

use std::mem::discriminant;
use std::time::{Duration, Instant};

use engine::membership::join::{JoinDecline, JoinStatus, JoinStep};
use engine::types::Member;

use crate::bootstrap::error::PeerRequestError;
use crate::bootstrap::prohibition::Prohibition;
use crate::config::flags::StartupError;
use crate::telemetry::logging::Logger;
use crate::telemetry::rate_limit::LogRateLimiter;
use crate::tls::TlsError;

/// Time between two messages about the same status.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

const MANUAL_STEPS: &str = "run `etcdctl member remove` for a member that this one replaces, then `etcdctl member add \
    NAME --learner --peer-urls URL`, start this member with the settings that it prints in place of --kontiki-join, and \
    run `etcdctl member promote`. If `etcdctl member list` has this member already, only promote it";

/// The reason why a member cannot join by itself.
#[derive(Debug, thiserror::Error)]
pub(super) enum JoinError {
    #[error(
        "this member has no data, and --kontiki-join names only the member itself. Name the peer URLs of other members. \
         The first member of a new, empty cluster starts without the flag"
    )]
    OnlyOwnUrls,
    #[error(
        "--kontiki-join names other hosts, which cannot reach this member at its default peer URL; set \
         --initial-advertise-peer-urls and --listen-peer-urls"
    )]
    DefaultPeerUrl,
    #[error(
        "{0} is a member of an etcd cluster, which supports neither --kontiki-join nor members that run Kontiki. First \
         switch the cluster to Kontiki, as the migration guide describes. Until then, a new member must run etcd: run \
         `etcdctl member add NAME --learner --peer-urls URL`, start etcd with the settings that it prints, and run \
         `etcdctl member promote`"
    )]
    Etcd(String),
    #[error(
        "the cluster runs Kontiki 0.3.0 or older, which does not support --kontiki-join. Upgrade its members, or join by \
         hand: {MANUAL_STEPS}"
    )]
    Unsupported,
    #[error(
        "the cluster has refused the join, because its clients need a login or a certificate, and it has verified no \
         peer certificate of this member. Use https peer URLs with --peer-trusted-ca-file on all members, or join by \
         hand: {MANUAL_STEPS}"
    )]
    Unauthenticated,
}

impl From<JoinDecline> for JoinError {
    fn from(reason: JoinDecline) -> JoinError {
        match reason {
            JoinDecline::Unsupported => JoinError::Unsupported,
            JoinDecline::Unauthenticated => JoinError::Unauthenticated,
        }
    }
}

impl From<JoinError> for StartupError {
    fn from(error: JoinError) -> StartupError {
        StartupError::own(error.to_string()).without_fatal_level()
    }
}

/// Describes a failed request to `url`. A member that drops the connection gives no reason, so the likely one is added.
fn explain(url: &str, error: &PeerRequestError) -> String {
    match error {
        PeerRequestError::Request(client::Error::Http(_)) if url.starts_with("https:") => format!(
            "{error}; that member may have rejected this one's peer certificate. Check its CA and its addresses, and \
             that --peer-cert-allowed-cn or --peer-cert-allowed-hostname allows it on all members"
        ),
        PeerRequestError::Request(client::Error::Http(_)) if url.starts_with("http:") => {
            format!("{error}; if that member uses TLS, its URL in --kontiki-join must begin with https://")
        }
        _ => error.to_string(),
    }
}

/// Logs each new status of a join, and repeats one that lasts.
pub(super) struct JoinLog {
    log: Logger,
    reported: Option<(JoinStatus, Instant)>,
    /// Limits the warnings about failed requests, by URL.
    failures: LogRateLimiter<String>,
}

impl JoinLog {
    pub(super) fn new(log: Logger) -> JoinLog {
        JoinLog { log, reported: None, failures: LogRateLimiter::default() }
    }

    pub(super) fn on_failure(&mut self, now: Instant, url: &str, error: &PeerRequestError) {
        if self.failures.check(now, url.to_owned()).is_some() {
            self.log
                .warn("joining: cannot ask a member", &[("peer-url", &url), ("error", &explain(url, error))]);
        }
    }

    pub(super) fn on_misplaced_data(&self, prohibition: &Prohibition) {
        let message = "joining without data, although this host has the data of a member; check --data-dir";
        self.log.warn(message, &[("error", &prohibition.to_string())]);
    }

    pub(super) fn on_reload_failure(&self, error: &TlsError) {
        let message = "failed to reload the TLS files; new connections still use the previous ones";
        self.log.warn(message, &[("error", &error.to_string())]);
    }

    pub(super) fn on_listed(&self, cluster: u64, local: &Member) {
        let (cluster, id) = (format!("{cluster:x}"), format!("{:x}", local.id));
        self.log.announce(
            "joining: the cluster lists this member",
            &[("cluster-id", &cluster), ("local-member-id", &id), ("is-learner", &local.is_learner)],
        );
    }

    pub(super) fn on_promoted(&self) {
        self.log.announce("joined the cluster as a voter", &[]);
    }

    /// Logs `status`, unless the last message is recent and says the same.
    pub(super) fn report(&mut self, now: Instant, status: JoinStatus) {
        let is_repeated = |before| match (before, status) {
            // Every change passes through this step, which is of interest only if it lasts.
            (_, JoinStatus::Step(JoinStep::Pending)) => true,
            (JoinStatus::Step(before), JoinStatus::Step(step)) => {
                discriminant(&before) == discriminant(&step)
            }
            _ => before == status,
        };
        if self.reported.is_some_and(|(before, at)| is_repeated(before) && now < at + REPORT_INTERVAL) {
            return;
        }
        self.reported = Some((status, now));
        let log = &self.log;
        match status {
            JoinStatus::NoReply => log.warn(
                "joining: waiting for a member in --kontiki-join to respond. This member founds no cluster while it has \
                 that flag",
                &[],
            ),
            JoinStatus::NoLeader => log.warn(
                "joining: waiting for the cluster's leader. If a majority of the voters is gone for good, see the \
                 disaster recovery guide",
                &[],
            ),
            JoinStatus::Declined(reason) => {
                log.warn("joining: cannot go on", &[("error", &JoinError::from(reason).to_string())]);
            }
            JoinStatus::Step(step) => self.report_step(step),
        }
    }

    fn report_step(&self, step: JoinStep) {
        let log = &self.log;
        match step {
            JoinStep::NotLeader { .. } | JoinStep::Unknown | JoinStep::Listed { .. } | JoinStep::Voter => {}
            JoinStep::Pending => log.announce("joining: the leader is changing the membership", &[]),
            JoinStep::AwaitsSilence { old, remaining_seconds } => log.announce(
                "joining: a member has the same name; this one replaces it if it stays silent",
                &[("old-member-id", &format!("{old:x}")), ("remaining-seconds", &remaining_seconds)],
            ),
            JoinStep::AwaitsTurn { learner } => log.announce(
                "joining: waiting until an earlier join has ended or fallen silent",
                &[("learner-id", &format!("{learner:x}"))],
            ),
            JoinStep::TooManyLearners => log.warn(
                "joining: the cluster has as many learners as its --max-learners allows. Promote or remove one",
                &[],
            ),
            JoinStep::Unhealthy => log.warn(
                "joining: waiting until the cluster is healthy enough for the next change. If that lasts, run `kontiki \
                 status`. A member that is gone for good must first be replaced or removed",
                &[],
            ),
            JoinStep::CatchingUp { stored_index, commit_index } => log.announce(
                "joining: catching up as a learner",
                &[("stored-index", &stored_index), ("leader-commit-index", &commit_index)],
            ),
            JoinStep::Conflict { old } => log.error(
                "cannot join: name conflict, because the leader has heard the member that has the same name. This member \
                 stays unready and does not retry. To add it, restart it with another --name. To replace the other \
                 member, stop that one for good, and then restart this one",
                &[("old-member-id", &format!("{old:x}"))],
            ),
            JoinStep::Removed => log.warn(
                "cannot join: this member was removed, or has yielded its place to another join. To join again, move its \
                 data directory away",
                &[],
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_dropped_connection_is_blamed_on_tls() {
        let dropped = PeerRequestError::Request(client::Error::Http("closed".into()));
        assert!(explain("https://a:1", &dropped).contains("--peer-cert-allowed-cn"));
        assert!(explain("http://a:1", &dropped).ends_with("must begin with https://"));
        let silent = PeerRequestError::Request(client::Error::Timeout(Duration::ZERO));
        assert_eq!(explain("https://a:1", &silent), silent.to_string());
    }
}
