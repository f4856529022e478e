//! Works out which flags the keys that a configuration file drops were meant to set.
//!
//! etcd drops a key silently if it is misspelled, in the wrong section, in a section that a later one of the same
//! name replaces, or in a further YAML document. Most such keys cause only a warning here. One that would protect
//! the member stops the start, because the operator believes in a protection that is not there.

use super::kind::ValueKind;
use super::table::{self, Flag};
use super::values::FlagValues;
use super::yaml::{Scalar, Value};

/// The flags that restrict who may connect, each for the client ports and for the peer port.
///
/// A certificate and its key are not among them, because a URL with TLS does not start without those.
const PORT_PROTECTIONS: [[&str; 2]; 5] = [
    ["trusted-ca-file", "peer-trusted-ca-file"],
    ["client-cert-auth", "peer-client-cert-auth"],
    ["client-crl-file", "peer-crl-file"],
    ["kontiki-client-cert-allowed-cn", "peer-cert-allowed-cn"],
    ["client-cert-allowed-hostname", "peer-cert-allowed-hostname"],
];

/// The other flags that protect the member if they differ from their default.
const OTHER_PROTECTIONS: [&str; 9] = [
    "cipher-suites",
    "tls-min-version",
    "cors",
    "host-whitelist",
    "discovery-cacert",
    "discovery-insecure-transport",
    "kontiki-audit-log",
    "kontiki-audit-read-prefixes",
    "kontiki-audit-write-prefixes",
];

/// The names that protections have within a section, in etcdctl or in etcd 3.3, each with its flag.
const OTHER_NAMES: [(&str, &str); 10] = [
    ("ca-file", "trusted-ca-file"),
    ("cacert", "trusted-ca-file"),
    ("peer-ca-file", "peer-trusted-ca-file"),
    ("crl-file", "client-crl-file"),
    ("allowed-cn", "kontiki-client-cert-allowed-cn"),
    ("cert-allowed-cn", "kontiki-client-cert-allowed-cn"),
    ("client-cert-allowed-cn", "kontiki-client-cert-allowed-cn"),
    ("allowed-hostname", "client-cert-allowed-hostname"),
    ("cert-allowed-hostname", "client-cert-allowed-hostname"),
    ("insecure-transport", "discovery-insecure-transport"),
];

/// The longest dotted path that is examined. It is several times that of any setting.
const PATH_BYTES_MAX: usize = 256;

/// A dropped key that has a value, and whose name is that of a flag or close to it.
pub(super) struct DroppedKey {
    /// The key for a message: its dotted path, and where it is if the path does not explain why it is dropped.
    pub origin: String,
    /// The flag that the key was meant to set.
    pub flag: &'static Flag,
    /// The value, in the syntax of the command line.
    pub text: String,
    /// Whether the key is in a section whose name mentions neither clients nor peers.
    fits_both_ports: bool,
}

impl DroppedKey {
    /// Returns whether the flag is one that can protect the member.
    pub(super) fn is_protection(&self) -> bool {
        PORT_PROTECTIONS.as_flattened().contains(&self.flag.name)
            || OTHER_PROTECTIONS.contains(&self.flag.name)
    }

    /// Returns whether the key asks for a protection that `values`, the settings in effect, do not have. A key that
    /// repeats a setting, as one in a mapping that only holds an anchor does, adds nothing.
    pub(super) fn adds_protection(&self, values: &FlagValues) -> bool {
        let name = self.flag.name;
        let pair = PORT_PROTECTIONS.iter().find(|pair| pair.contains(&name));
        let is_in_effect = |name: &str| match name.strip_suffix("client-cert-auth") {
            // A trusted CA makes certificates mandatory too.
            Some(port) => values.bool(name) || !values.text(&format!("{port}trusted-ca-file")).is_empty(),
            None => values.text(name) == self.text,
        };
        self.is_protection()
            && self.text != self.flag.default
            && !is_in_effect(name)
            && !pair.is_some_and(|[_, peer]| self.fits_both_ports && is_in_effect(peer))
    }
}

/// Adds the keys in the dropped `value`, which has the dotted `path`, to `keys`. `place` ends their origin.
pub(super) fn collect(path: &str, value: &Value, place: &str, keys: &mut Vec<DroppedKey>) {
    if path.len() > PATH_BYTES_MAX {
        return;
    }
    if let Value::Mapping(mapping) = value {
        let dot = if path.is_empty() { "" } else { "." };
        return mapping
            .iter()
            .for_each(|(key, value)| collect(&format!("{path}{dot}{key}"), value, place, keys));
    }
    let (section, key) = path.rsplit_once('.').unwrap_or(("", path));
    let section = section.to_ascii_lowercase();
    let Some(flag) = meant_flag(&section, key) else { return };
    let text = as_text(flag.kind, value);
    if !text.is_empty() {
        let fits_both_ports = !section.is_empty() && !section.contains("client") && !section.contains("peer");
        keys.push(DroppedKey { origin: format!("the key {path:?}{place}"), flag, text, fits_both_ports });
    }
}

/// Returns the flag whose name is nearest to `key`, for the port that the name of `section` mentions.
///
/// Case, punctuation and the prefix of the variables do not count. Beyond that, a name may have one typing error for
/// every six letters, and at most two.
fn meant_flag(section: &str, key: &str) -> Option<&'static Flag> {
    let letters = |name: &str| name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let key = letters(key);
    let key = key.strip_prefix("etcd").unwrap_or(&key);
    let distance_max = (key.len() / 6).min(2);
    let names = table::all_flags().map(|flag| (flag.name, flag.name)).chain(OTHER_NAMES);
    let (_, name) = names
        .map(|(name, flag)| (letters(name), flag))
        .filter(|(name, _)| name.len().abs_diff(key.len()) <= distance_max)
        .map(|(name, flag)| (strsim::osa_distance(&name, key), flag))
        .filter(|(distance, _)| *distance <= distance_max)
        .min()?;
    table::find(match PORT_PROTECTIONS.iter().find(|[client, _]| *client == name) {
        Some([_, peer]) if section.contains("peer") => peer,
        Some(["trusted-ca-file", _]) if section.contains("discovery") => "discovery-cacert",
        _ => name,
    })
}

/// Converts `value` to the text of a flag of type `kind`. Unlike a key that is applied, it may have any type.
fn as_text(kind: ValueKind, value: &Value) -> String {
    match value {
        Value::Scalar(Scalar::Bool(on), _) if kind == ValueKind::Bool => on.to_string(),
        Value::Scalar(_, text) => text.clone(),
        Value::Sequence(items) => items.iter().map(|item| as_text(kind, item)).collect::<Vec<_>>().join(","),
        Value::Null | Value::Mapping(_) => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_name_only_flags() {
        let protections = PORT_PROTECTIONS.into_iter().flatten().chain(OTHER_PROTECTIONS);
        for name in protections.chain(OTHER_NAMES.map(|(_, flag)| flag)) {
            assert!(table::find(name).is_some(), "{name}");
        }
    }
}
