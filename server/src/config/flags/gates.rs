//! Feature gates, which are set with `--feature-gates A=true,B=false`.
//!
//! The list contains the gates of etcd 3.7 (`server/features`), plus `AllAlpha` and `AllBeta`, which set all
//! gates of one stage. Kontiki implements `CompactHashCheck`, `InitialCorruptCheck` and `LeaseCheckpoint`.
//! The other gates have no effect, and are accepted so that existing manifests keep working.

use std::collections::BTreeMap;

use super::error::ValueError;
use super::strconv::parse_bool;
use crate::version::EtcdVersion::{self, V3_6, V3_7};

/// A feature gate of etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gate {
    /// The name used in `--feature-gates`.
    pub name: &'static str,
    /// The maturity of the feature.
    pub stage: Stage,
    /// Whether the gate is enabled by default.
    pub default: bool,
    /// The oldest etcd version that reports the gate. It is accepted with any version.
    pub since: EtcdVersion,
}

/// The maturity of a feature.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The feature is disabled by default.
    Alpha,
    /// The feature is enabled by default.
    Beta,
}

impl Stage {
    /// Returns the name of the stage as it appears in metrics and in the help.
    pub fn name(self) -> &'static str {
        match self {
            Stage::Alpha => "ALPHA",
            Stage::Beta => "BETA",
        }
    }
}

const ALL_ALPHA: &str = "AllAlpha";
const ALL_BETA: &str = "AllBeta";

/// All feature gates, sorted by name.
pub const GATES: &[Gate] = &[
    Gate { name: ALL_ALPHA, stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: ALL_BETA, stage: Stage::Beta, default: false, since: V3_6 },
    Gate { name: "CompactHashCheck", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "FastLeaseKeepAlive", stage: Stage::Beta, default: true, since: V3_7 },
    Gate { name: "InitialCorruptCheck", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "LeaseCheckpoint", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "LeaseCheckpointPersist", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "PriorityRequest", stage: Stage::Alpha, default: false, since: V3_7 },
    Gate { name: "SetMemberLocalAddr", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "StopGRPCServiceOnDefrag", stage: Stage::Alpha, default: false, since: V3_6 },
    Gate { name: "TxnModeWriteWithSharedBuffer", stage: Stage::Beta, default: true, since: V3_6 },
];

/// Parses a list of the form `Gate=bool,...`.
pub(super) fn parse(text: &str) -> Result<BTreeMap<&'static str, bool>, ValueError> {
    let mut set = BTreeMap::new();
    for part in text.split(',').filter(|part| !part.is_empty()) {
        let (name, value) = part.split_once('=').map_or((part, None), |(name, value)| (name, Some(value)));
        let name = name.trim();
        let value = value.ok_or_else(|| ValueError::GateValueMissing(name.to_owned()))?.trim();
        let on = parse_bool(value)
            .ok_or_else(|| ValueError::GateValueInvalid { gate: name.to_owned(), value: value.to_owned() })?;
        let gate = GATES.iter().find(|gate| gate.name == name);
        set.insert(gate.ok_or_else(|| ValueError::UnknownGate(name.to_owned()))?.name, on);
    }
    Ok(set)
}

/// Returns true if the gate `name` is enabled, given the explicitly set gates in `set`.
///
/// A gate that is not in `set` follows `AllAlpha` or `AllBeta` if that is set, and otherwise has its default.
///
/// # Panics
///
/// Panics if `name` is not in [`GATES`].
pub fn enabled(set: &BTreeMap<&'static str, bool>, name: &str) -> bool {
    if let Some(on) = set.get(name) {
        return *on;
    }
    let gate = GATES.iter().find(|gate| gate.name == name).expect("the feature gate is listed in GATES");
    let all = match gate.stage {
        Stage::Alpha => ALL_ALPHA,
        Stage::Beta => ALL_BETA,
    };
    set.get(all).copied().unwrap_or(gate.default)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_errors_match_etcd() {
        for (text, expected) in [
            ("", None),
            ("AllAlpha=true,,InitialCorruptCheck=F", None),
            (" LeaseCheckpoint = 1 ", None),
            ("FastLeaseKeepAlive=false,PriorityRequest=true", None),
            ("Foo=true", Some("unrecognized feature gate: Foo")),
            ("Foo", Some("missing bool value for Foo")),
            (
                "AllAlpha=x",
                Some("invalid value of AllAlpha=x, err: strconv.ParseBool: parsing \"x\": invalid syntax"),
            ),
        ] {
            assert_eq!(parse(text).err().map(|error| error.to_string()).as_deref(), expected);
        }
    }

    #[test]
    fn all_alpha_and_all_beta_apply_to_gates_that_are_not_set() {
        for (text, name, on) in [
            ("", "InitialCorruptCheck", false),
            ("", "TxnModeWriteWithSharedBuffer", true),
            ("AllAlpha=true", "InitialCorruptCheck", true),
            ("AllAlpha=true", "TxnModeWriteWithSharedBuffer", true),
            ("AllBeta=false", "TxnModeWriteWithSharedBuffer", false),
            ("InitialCorruptCheck=false,AllAlpha=true", "InitialCorruptCheck", false),
        ] {
            assert_eq!(enabled(&parse(text).unwrap(), name), on, "{text} {name}");
        }
    }
}
