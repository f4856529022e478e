//! The recorded state of a release, and the rules for changing it. This module does no I/O.

use std::collections::BTreeSet;

use serde_json::{Value, json};

/// The values of a release that determine which members exist and which data they use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReleaseValues {
    pub members: usize,
    /// The DNS name of the first pod.
    pub first_host: String,
    pub restore_token: String,
    pub is_restoring: bool,
}

/// The contents of the ConfigMap `NAME-state`, which outlives the release as its volumes do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ReleaseState {
    /// The values that the hook has accepted most recently.
    pub values: ReleaseValues,
    /// The number of pods that may hold a voter. It exceeds `values.members` until the surplus has been removed.
    pub voters_max: usize,
    /// Whether the first pod may found a cluster.
    pub may_bootstrap: bool,
    /// The restore tokens with which members have run before a later restore. Their directories may still exist.
    pub used_tokens: BTreeSet<String>,
}

/// The reason why a release must not be changed as requested.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Rejection {
    #[error("clusterDomain cannot be changed, because the first member is known as {0}; set it back")]
    Domain(String),
    #[error(
        "restore.token selects the data directory and cannot change while the members run; set it to {0:?}"
    )]
    Token(String),
    #[error("members cannot be lowered during a restore; finish the restore with {0} members first")]
    ShrinkDuringRestore(usize),
    #[error("members have already run with restore.token {0:?}; choose a new token for this restore")]
    UsedToken(String),
    #[error(
        "the Job of the restore has not succeeded; wait for it, repeat the restore with a new token, or put back \
         the previous restore settings"
    )]
    UnfinishedRestore,
    #[error(
        "the first pod has no volume to restore into; run the chart with its previous settings to create one"
    )]
    NoVolumes,
    #[error("a later upgrade has asked for {0} members")]
    Superseded(usize),
}

impl ReleaseState {
    /// Returns the state of a release that has neither a StatefulSet nor a volume.
    pub(super) fn install(values: ReleaseValues) -> Result<ReleaseState, Rejection> {
        if !values.restore_token.is_empty() {
            return Err(Rejection::NoVolumes);
        }
        Ok(ReleaseState {
            voters_max: values.members,
            may_bootstrap: true,
            values,
            used_tokens: BTreeSet::new(),
        })
    }

    /// Returns the state with which a change to `values` begins.
    pub(super) fn upgrade(self, values: ReleaseValues) -> Result<ReleaseState, Rejection> {
        let is_stopped = self.values.is_restoring || values.is_restoring;
        // The controller withdraws the permission to bootstrap before it adds a second member.
        let voters_max =
            if self.may_bootstrap { values.members } else { self.voters_max.max(values.members) };
        let mut used_tokens = self.used_tokens;
        if values.is_restoring && !self.values.is_restoring && !self.values.restore_token.is_empty() {
            used_tokens.insert(self.values.restore_token.clone());
        }
        if values.first_host != self.values.first_host {
            Err(Rejection::Domain(self.values.first_host))
        } else if values.restore_token != self.values.restore_token && !is_stopped {
            Err(Rejection::Token(self.values.restore_token))
        } else if values.is_restoring && used_tokens.contains(&values.restore_token) {
            // The other pods would open their old directories, and form a second cluster.
            Err(Rejection::UsedToken(values.restore_token))
        } else if values.members < voters_max && is_stopped {
            Err(Rejection::ShrinkDuringRestore(voters_max))
        } else {
            Ok(ReleaseState {
                voters_max,
                may_bootstrap: self.may_bootstrap && !is_stopped,
                values,
                used_tokens,
            })
        }
    }

    /// Returns the `data` of the ConfigMap.
    pub(super) fn encode(&self) -> Value {
        json!({
            "members": self.values.members.to_string(),
            "first-host": self.values.first_host,
            "restore-token": self.values.restore_token,
            "restoring": self.values.is_restoring.to_string(),
            "used-tokens": Vec::from_iter(self.used_tokens.iter().map(String::as_str)).join(" "),
            "voters-max": self.voters_max.to_string(),
            "bootstrap": self.may_bootstrap.to_string(),
        })
    }

    /// Parses the `data` of the ConfigMap.
    pub(super) fn decode(data: &Value) -> Option<ReleaseState> {
        fn field<T: std::str::FromStr>(data: &Value, key: &str) -> Option<T> {
            data[key].as_str()?.parse().ok()
        }
        let values = ReleaseValues {
            members: field(data, "members")?,
            first_host: field(data, "first-host")?,
            restore_token: field(data, "restore-token")?,
            is_restoring: field(data, "restoring")?,
        };
        Some(ReleaseState {
            values,
            voters_max: field(data, "voters-max")?,
            may_bootstrap: field(data, "bootstrap")?,
            used_tokens: data["used-tokens"].as_str()?.split_whitespace().map(str::to_owned).collect(),
        })
    }
}
