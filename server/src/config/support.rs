//! Handling of deprecated flags, and of flags for features that Kontiki does not implement.
//!
//! Each flag's [`Support`] level in the flag table decides whether it is mapped to a newer flag, or
//! accepted with a log message.

use std::collections::BTreeMap;
use std::num::NonZeroU16;

use super::error::ConfigError;
use super::flags::{DeferredLog, Flag, FlagValues, Support, all_flags, gate_enabled};
use crate::telemetry::logging::Level;

/// The feature gates that have an effect in Kontiki. `AllAlpha` is included because it enables the others.
const IMPLEMENTED_GATES: [&str; 4] =
    ["AllAlpha", "CompactHashCheck", "InitialCorruptCheck", "LeaseCheckpoint"];

/// The upper limit of `--max-request-bytes`. A write must fit into the 64 MiB that a leader may have uncommitted.
const REQUEST_BYTES_MAX: u64 = 48 << 20;

/// Returns the flag that supplies the value of `name`: its deprecated alias if that is set, and otherwise
/// `name` itself.
pub(super) fn effective_name(values: &FlagValues, name: &'static str) -> &'static str {
    let alias = all_flags().find(|flag| flag.support == Support::RenamedTo(name) && values.is_set(flag.name));
    alias.map_or(name, |flag| flag.name)
}

/// Returns the feature gates that are set explicitly, by `--feature-gates` or by a deprecated flag.
pub(super) fn gates(values: &FlagValues) -> BTreeMap<&'static str, bool> {
    let mut gates = values.gates();
    for flag in all_flags() {
        if let Support::ReplacedByGate(gate) = flag.support
            && values.is_set(flag.name)
        {
            gates.insert(gate, values.bool(flag.name));
        }
    }
    gates
}

/// Checks that no deprecated flag is set together with its replacement.
pub(super) fn check_conflicts(values: &FlagValues) -> Result<(), ConfigError> {
    let explicit_gates = values.gates();
    for flag in all_flags().filter(|flag| values.is_set(flag.name)) {
        match flag.support {
            // Like etcd, search for the gate's name anywhere in the value of the flag.
            Support::ReplacedByGate(gate) if values.text("feature-gates").contains(gate) => {
                let (old_value, gate_value) = (values.bool(flag.name), gate_enabled(&explicit_gates, gate));
                return Err(ConfigError::GateConflict { old: flag.name, old_value, gate, gate_value });
            }
            // This pair has its own error message and is checked later, in `check::verify`.
            Support::RenamedTo("warning-unary-request-duration") => {}
            Support::RenamedTo(new) if values.is_set(new) => {
                return Err(ConfigError::AliasConflict { old: flag.name, new });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Adds a warning for each deprecated flag that is set. The wording varies from flag to flag because it is
/// copied from etcd.
pub(super) fn log_deprecated(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) {
    for flag in all_flags().filter(|flag| values.is_set(flag.name)) {
        let old = flag.name;
        let msg = match (old, flag.support) {
            ("experimental-warning-unary-request-duration", Support::RenamedTo(new)) => {
                format!("--{old} is deprecated, and will be decommissioned in v3.7. Use --{new} instead.")
            }
            (_, Support::RenamedTo(new)) if new.contains("distributed-tracing") => {
                format!(
                    "--{old} is deprecated in 3.6 and will be decommissioned in 3.7. Use --{new} instead."
                )
            }
            ("experimental-compact-hash-check-time", Support::RenamedTo(new)) => {
                format!(
                    "--{old} is deprecated in 3.6 and will be decommissioned in 3.7. Use '--{new}' instead."
                )
            }
            ("experimental-compaction-sleep-interval", Support::RenamedTo(new)) => {
                format!(
                    "--{old} is deprecated in v3.6 and will be decommissioned in v3.7. Use '{new}' instead."
                )
            }
            ("experimental-compact-hash-check-enabled", Support::ReplacedByGate(gate)) => format!(
                "--{old} is deprecated in 3.6 and will be decommissioned in 3.7. \
                 Use '--feature-gates={gate}=true' instead."
            ),
            ("max-snapshots", _) => {
                "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.".to_owned()
            }
            ("v2-deprecation", _) => {
                "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default \
                                      value is enforced, ignoring user input."
                    .to_owned()
            }
            (_, Support::RenamedTo(new)) => {
                format!(
                    "--{old} is deprecated in v3.6 and will be decommissioned in v3.7. Use '--{new}' instead."
                )
            }
            (_, Support::ReplacedByGate(gate)) => format!(
                "--{old} is deprecated in v3.6 and will be decommissioned in v3.7. \
                 Use '--feature-gates={gate}=true' instead."
            ),
            _ => continue,
        };
        deferred_logs.push(DeferredLog::new(Level::Warn, msg));
    }
}

/// Returns `--max-request-bytes`. A value above [`REQUEST_BYTES_MAX`] is lowered to that, with a warning.
pub(super) fn max_request_bytes(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) -> u64 {
    let bytes = values.uint("max-request-bytes");
    if bytes > REQUEST_BYTES_MAX {
        let msg = format!(
            "--max-request-bytes={bytes} is above the highest supported value; requests larger than \
             {REQUEST_BYTES_MAX} bytes ({} MiB) are rejected",
            REQUEST_BYTES_MAX >> 20
        );
        deferred_logs.push(DeferredLog::new(Level::Warn, msg));
    }
    bytes.min(REQUEST_BYTES_MAX)
}

/// Checks the type of token that `--auth-token` selects.
pub(super) fn check_token_type(values: &FlagValues) -> Result<(), ConfigError> {
    let kind = values.text("auth-token").split(',').next().unwrap_or("");
    if !matches!(kind, "simple" | "jwt" | "") {
        return Err(ConfigError::UnsupportedTokenType(kind.to_owned()));
    }
    Ok(())
}

/// Adds a log message for each flag or feature gate that is set but has no effect, and a warning for each
/// test-only flag.
pub(super) fn log_ineffective(values: &FlagValues, deferred_logs: &mut Vec<DeferredLog>) {
    for flag in all_flags().filter(|flag| values.is_set(flag.name)) {
        let name = flag.name;
        match replacement(flag).support {
            Support::NoEffect(reason) if values.is_changed(flag) => {
                deferred_logs
                    .push(DeferredLog::new(Level::Info, format!("--{name} has no effect: {reason}")));
            }
            Support::NotImplemented(consequence) if values.is_changed(flag) => {
                deferred_logs.push(DeferredLog::new(
                    Level::Warn,
                    format!("--{name} is not implemented yet: {consequence}"),
                ));
            }
            Support::TestOnly if values.is_changed(flag) => {
                deferred_logs.push(DeferredLog::new(
                    Level::Warn,
                    format!("--{name} is only for tests; do not use it in production"),
                ));
            }
            Support::Obsolete => {
                let entry = DeferredLog::new(Level::Info, "flag is no longer supported - ignoring");
                deferred_logs.push(entry.with("flag-name", name));
            }
            _ => {}
        }
    }
    for (gate, on) in gates(values).into_iter().filter(|(gate, _)| !IMPLEMENTED_GATES.contains(gate)) {
        let msg = format!("feature gate {gate}={on} has no effect in Kontiki");
        deferred_logs.push(DeferredLog::new(Level::Info, msg));
    }
}

/// Adds a warning if `address`, which is that of the tracing collector, cannot be dialled. As in etcd, that does not
/// prevent a start.
pub(super) fn log_tracing_address(address: &str, deferred_logs: &mut Vec<DeferredLog>) {
    let endpoint = client::Endpoint::parse(address, false);
    let has_port =
        endpoint.address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<NonZeroU16>().is_ok());
    if endpoint.address.is_empty() || !(endpoint.is_unix || has_port) {
        let msg =
            "--distributed-tracing-address does not have the form host:port, so all spans will be dropped";
        deferred_logs.push(DeferredLog::new(Level::Warn, msg).with("address", address));
    }
}

/// Returns the flag that replaces `flag` if it is a deprecated alias, and otherwise `flag` itself.
fn replacement(flag: &'static Flag) -> &'static Flag {
    match flag.support {
        Support::RenamedTo(new) => {
            all_flags().find(|flag| flag.name == new).expect("the replacement is in the flag table")
        }
        _ => flag,
    }
}
