//! Finds the flags of a member that etcd would reject or misunderstand after a rollback.

use std::fmt;

use super::Config;
use super::flags::{GATES, Support, all_flags};
use crate::version::EtcdVersion;

/// The flags of etcd 3.6, other than the deprecated ones with a replacement, that etcd 3.7 rejects.
const REMOVED_IN_3_7: [&str; 2] = ["discovery", "discovery-proxy"];

/// A change that an operator must make to the flags, variables or configuration file of a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlagChange {
    /// The flag with this name must go.
    Remove(String),
    /// The first flag has the second name in the target version.
    Rename(String, &'static str),
    /// The first flag has become the given item of `--feature-gates`.
    ReplaceByGate(String, String),
    /// The target version does not know this feature gate.
    RemoveGate(&'static str),
    /// The flag is set in the configuration file, but etcd has no key for it.
    LeaveFile(String),
}

impl fmt::Display for FlagChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            FlagChange::Remove(name) => write!(f, "remove --{name}"),
            FlagChange::Rename(old, new) => write!(f, "rename --{old} to --{new}"),
            FlagChange::ReplaceByGate(old, gate) => {
                write!(f, "remove --{old}, and add --feature-gates={gate}")
            }
            FlagChange::RemoveGate(gate) => write!(f, "remove {gate} from --feature-gates"),
            FlagChange::LeaveFile(name) => write!(
                f,
                "replace the configuration file by flags or variables, because etcd cannot read --{name} from a \
                 file, and would accept revoked certificates"
            ),
        }
    }
}

impl Config {
    /// Returns the changes with which etcd `version` can run in place of this member. Without a version, the result
    /// has only the changes that every version needs.
    pub fn changes_for_etcd(&self, version: Option<EtcdVersion>) -> Vec<FlagChange> {
        let mut changes = Vec::new();
        for set in self.redacted_flags.iter().filter(|flag| flag.is_set) {
            let name = set.name.clone();
            let support = all_flags().find(|flag| flag.name == name).map(|flag| flag.support);
            // `--force-new-cluster` would make etcd remove the other members.
            if name.starts_with("kontiki-") || (name == "force-new-cluster" && self.force_new_cluster) {
                changes.push(FlagChange::Remove(name));
            } else if name.ends_with("-crl-file") && self.config_file.is_some() && !set.value.is_empty() {
                changes.push(FlagChange::LeaveFile(name));
            } else if name == "feature-gates" {
                let is_unknown = |since| version.is_some_and(|version| version < since);
                let unknown =
                    GATES.iter().filter(|gate| is_unknown(gate.since) && set.value.contains(gate.name));
                changes.extend(unknown.map(|gate| FlagChange::RemoveGate(gate.name)));
            } else if version >= Some(EtcdVersion::V3_7) {
                changes.extend(match support {
                    Some(Support::RenamedTo(new)) => Some(FlagChange::Rename(name, new)),
                    Some(Support::ReplacedByGate(gate)) => {
                        Some(FlagChange::ReplaceByGate(name, format!("{gate}={}", set.value)))
                    }
                    _ if name.starts_with("experimental-") || REMOVED_IN_3_7.contains(&name.as_str()) => {
                        Some(FlagChange::Remove(name))
                    }
                    _ => None,
                });
            }
        }
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags::Invocation;
    use crate::config::{HostInfo, Loaded, load};

    fn changes(line: &str, version: Option<EtcdVersion>) -> Vec<String> {
        let args: Vec<String> = line.split_whitespace().map(String::from).collect();
        let env = [("ETCD_KONTIKI_THREADS".to_owned(), "2".to_owned())];
        let read_file = |_: &str| Ok(b"peer-transport-security: {crl-file: a}".to_vec());
        let invocation = Invocation { program: "kontiki", args: &args, env: &env, read_file: &read_file };
        let host = HostInfo { default_address: None, is_terminal: false };
        let Loaded::Serve(config) = load(&invocation, &host) else { panic!("{line} is rejected") };
        let mut changes: Vec<_> = config.changes_for_etcd(version).iter().map(ToString::to_string).collect();
        changes.sort();
        changes
    }

    #[test]
    fn revocation_list_needs_a_change_only_in_a_file() {
        assert_eq!(changes("--peer-crl-file=a", None), ["remove --kontiki-threads"]);
        assert!(changes("--config-file=c.yml", None)[0].contains("cannot read --peer-crl-file from a file"));
    }

    #[test]
    fn changes_depend_on_the_version_of_etcd() {
        let line = "--name=a --force-new-cluster --experimental-initial-corrupt-check \
            --experimental-watch-progress-notify-interval=5s --feature-gates=FastLeaseKeepAlive=false";
        let always = ["remove --force-new-cluster", "remove --kontiki-threads"];
        assert_eq!(changes(line, None), always);
        assert_eq!(
            changes(line, Some(EtcdVersion::V3_6))[2..],
            ["remove FastLeaseKeepAlive from --feature-gates"]
        );
        assert_eq!(
            changes(line, Some(EtcdVersion::V3_7)),
            [
                "remove --experimental-initial-corrupt-check, and add --feature-gates=InitialCorruptCheck=true",
                always[0],
                always[1],
                "rename --experimental-watch-progress-notify-interval to --watch-progress-notify-interval",
            ]
        );
    }
}
