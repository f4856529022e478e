//! Reads flag values from a YAML or JSON configuration file, following etcd's `embed/config.go`.
//!
//! The keys are flag names, except in the four nested sections listed in [`NESTED`]. Each value is converted
//! to the text that its flag would take, and is then validated like a command-line value. Unknown keys are
//! ignored, as in etcd, but with a warning, unless they would protect the member (see [`dropped`]). Durations are
//! integers in nanoseconds, because that is how Go decodes them.
//!
//! etcd converts the file to JSON with sorted keys, and Go's decoder matches keys without regard to case. If
//! two keys differ only in case, the one that sorts last therefore wins.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use net::gocompat::os_error;

use super::dropped::{self, DroppedKey};
use super::error::FileError;
use super::help::nearest;
use super::kind::ValueKind;
use super::outcome::{DeferredLog, StartupError};
use super::table::{self, Flag, Support};
use super::values::{FlagValues, IgnoredSetting};
use super::yaml::{self, Mapping, Scalar, Value};
use crate::telemetry::logging::Level;

/// The maximum size of a file of settings. One that sets every flag, with its help as a comment, has about 20 KiB.
const FILE_BYTES_MAX: usize = 1 << 20;

/// The warning about a key that sets no flag.
pub(crate) const UNKNOWN_KEY: &str = "ignoring unknown key in configuration file";

/// The warning about a file that has several documents.
pub(crate) const FURTHER_DOCUMENTS: &str =
    "ignoring everything after the first YAML document in configuration file";

/// The dotted path of each key in a nested section, and the flag that it sets. etcd has no key `crl-file`.
#[rustfmt::skip]
const NESTED: &[(&str, &str)] = &[
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.crl-file", "client-crl-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-cn", "kontiki-client-cert-allowed-cn"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security.crl-file", "peer-crl-file"),
    ("peer-transport-security.auto-tls", "peer-auto-tls"),
    ("peer-transport-security.allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security.allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security.skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    ("discovery-config.client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
];

/// Flags that have no key in etcd's configuration file. As in etcd, keys with these names are ignored.
const NOT_IN_FILES: &[&str] =
    &["config-file", "version", "raft-read-timeout", "raft-write-timeout", "discovery-fallback"];

/// Returns the contents of a configuration file or an environment file. The file may be a pipe.
///
/// # Errors
///
/// Fails if the file cannot be read, or is larger than 1 MiB.
pub fn read_settings_file(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX as u64 + 1).read_to_end(&mut bytes)?;
    if bytes.len() > FILE_BYTES_MAX {
        let reason =
            format!("the file is larger than the limit of {} MiB for settings", FILE_BYTES_MAX >> 20);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, reason));
    }
    Ok(bytes)
}

/// Reads the configuration file at `path`. Flags that it does not mention keep their defaults.
pub(super) fn read(
    path: String,
    read_file: &dyn Fn(&str) -> io::Result<Vec<u8>>,
) -> Result<FlagValues, StartupError> {
    let fail = |error: String| StartupError::verify(Vec::new(), error);
    let bytes = read_file(&path).map_err(|error| {
        let is_open = matches!(error.kind(), io::ErrorKind::IsADirectory | io::ErrorKind::FileTooLarge);
        let verb = if is_open { "read" } else { "open" };
        fail(format!("{verb} {path}: {}", os_error::message(&error)))
    })?;
    let mut values = parse(&bytes).map_err(|error| fail(error.to_string()))?;
    let msg = "loaded server configuration, other configuration command line flags and environment \
               variables will be ignored if provided";
    values.deferred_logs.push(DeferredLog::new(Level::Info, msg).with("path", path.as_str()));
    values.config_file = Some(path);
    Ok(values)
}

fn parse(bytes: &[u8]) -> Result<FlagValues, FileError> {
    let mut values = FlagValues::default();
    let mut dropped_keys = Vec::new();
    let document = yaml::parse(bytes)?;
    match &document.root {
        Value::Null => {}
        Value::Mapping(top) => apply(top, "", &mut values, &mut dropped_keys)?,
        _ => return Err(FileError::NotAMapping("the file".to_owned())),
    }
    if document.has_more {
        values.deferred_logs.push(DeferredLog::new(Level::Warn, FURTHER_DOCUMENTS));
    }
    for (name, section) in &document.replaced_sections {
        dropped::collect(
            name,
            section,
            " in a section that a second one of that name replaces",
            &mut dropped_keys,
        );
    }
    for root in &document.further_roots {
        dropped::collect("", root, " after the first YAML document", &mut dropped_keys);
    }
    let protections: Vec<_> =
        dropped_keys.iter().filter(|key| key.adds_protection(&values)).map(advice).collect();
    if !protections.is_empty() {
        return Err(FileError::DroppedProtections(protections));
    }
    let ignored =
        |key: DroppedKey| IgnoredSetting { flag: key.flag.name, origin: key.origin, text: key.text };
    // A protection that has come this far is in effect, although one key for it is dropped.
    values.ignored = dropped_keys.into_iter().filter(|key| !key.is_protection()).map(ignored).collect();
    Ok(values)
}

/// Says where the setting of a dropped key belongs.
fn advice(dropped: &DroppedKey) -> String {
    format!("instead of {}, set {}", dropped.origin, place_in_file(dropped.flag.name))
}

/// Returns the key that sets the flag `name` and its section, for a message.
pub(crate) fn place_in_file(name: &str) -> String {
    match NESTED.iter().find(|(_, flag)| *flag == name).and_then(|(path, _)| path.rsplit_once('.')) {
        Some((section, key)) => format!("{key} in the section {section}"),
        None => format!("{name} at the top level"),
    }
}

/// Sets the flags of `section`. `prefix` is its dotted path with a final dot, and is empty at the top level.
fn apply(
    section: &Mapping,
    prefix: &str,
    values: &mut FlagValues,
    dropped_keys: &mut Vec<DroppedKey>,
) -> Result<(), FileError> {
    for (key, value) in section {
        let path = format!("{prefix}{}", key.to_ascii_lowercase());
        let inner_prefix = format!("{path}.");
        // A key with a dot in it is not a way to name a nested key.
        let is_simple = !key.contains('.');
        if let Some((_, name)) = known_keys().find(|(known, _)| is_simple && *known == path) {
            set(values, table::find(name).expect("the flag is in the table"), &path, value)?;
        } else if is_simple && NESTED.iter().any(|(known, _)| known.starts_with(&inner_prefix)) {
            match value {
                Value::Null => {}
                Value::Mapping(inner) => apply(inner, &inner_prefix, values, dropped_keys)?,
                _ => return Err(FileError::NotAMapping(path)),
            }
        } else {
            let mut warning =
                DeferredLog::new(Level::Warn, UNKNOWN_KEY).with("key", format!("{prefix}{key}"));
            if let Some(suggestion) = suggest(&path) {
                warning = warning.with("did-you-mean", suggestion);
            }
            values.deferred_logs.push(warning);
            dropped::collect(&format!("{prefix}{key}"), value, "", dropped_keys);
        }
    }
    Ok(())
}

/// Returns the dotted path of every key, and the name of the flag that it sets.
fn known_keys() -> impl Iterator<Item = (&'static str, &'static str)> {
    let top_level = table::all_flags().filter(|flag| is_top_level(flag)).map(|flag| (flag.name, flag.name));
    // etcd also accepts this older spelling.
    let older = ("experimental-snapshot-catch-up-entries", "experimental-snapshot-catchup-entries");
    top_level.chain([older]).chain(NESTED.iter().copied())
}

/// Returns true if `flag` can be set by a top-level key. The names of other flags are ignored like any
/// unknown key.
fn is_top_level(flag: &Flag) -> bool {
    let is_nested = NESTED.iter().any(|(_, name)| *name == flag.name);
    !is_nested && !NOT_IN_FILES.contains(&flag.name) && flag.support != Support::Obsolete
}

/// Returns the key or section that was probably meant by the unknown dotted `path`: the key of the flag with
/// that name, or else the one with the nearest spelling.
fn suggest(path: &str) -> Option<&'static str> {
    let path = path.replace('_', "-");
    let name = path.rsplit('.').next()?;
    let of_flag = known_keys().find(|(_, flag)| *flag == name).map(|(key, _)| key);
    let sections = NESTED.iter().filter_map(|(key, _)| Some(key.rsplit_once('.')?.0));
    of_flag.or_else(|| nearest(&path, known_keys().map(|(key, _)| key).chain(sections)))
}

fn set(values: &mut FlagValues, flag: &'static Flag, key: &str, value: &Value) -> Result<(), FileError> {
    let Some(text) = as_text(flag.kind, value).map_err(|wrong| wrong.into_error(key, flag.kind))? else {
        return Ok(());
    };
    if text.is_empty() && matches!(flag.kind, ValueKind::Urls | ValueKind::Origins | ValueKind::OneOf(_)) {
        return Ok(());
    }
    // etcd accepts any text for this key and does not use it. Files for etcd 3.5 may have `not-yet`.
    if flag.name == "v2-deprecation" && flag.kind.check(&text).is_err() {
        return Ok(());
    }
    values.set(flag, &text).map_err(|error| match flag.kind {
        ValueKind::Urls => FileError::InvalidUrls { key: key.to_owned(), error },
        // etcd decodes this key as a free-form string and validates it later, with a different message.
        ValueKind::OneOf(_) if flag.name == "initial-cluster-state" => {
            FileError::UnknownClusterState(text.clone())
        }
        ValueKind::OneOf(_) => FileError::InvalidChoice { key: key.to_owned(), value: text.clone(), error },
        _ => FileError::InvalidValue(error),
    })
}

/// A value of the wrong type. The field describes the value as Go's JSON decoder does, for example `array` or
/// `number -1`.
struct WrongType(String);

impl WrongType {
    /// Adds the Go field and type that etcd decodes `key` into, which its error message names.
    fn into_error(self, key: &str, kind: ValueKind) -> FileError {
        let field = match kind {
            _ if key.contains("-transport-security.") => "securityConfig.configJSON",
            ValueKind::Urls | ValueKind::Origins | ValueKind::Set => "configYAML.configJSON",
            _ => "configYAML.Config",
        };
        let go_type = match kind {
            ValueKind::Bool => "bool",
            ValueKind::Int => "int64",
            ValueKind::Uint => "uint",
            ValueKind::Uint32 => "uint32",
            ValueKind::Duration => "time.Duration",
            ValueKind::List => "[]string",
            _ => "string",
        };
        FileError::WrongType { found: self.0, go_field: format!("{field}.{key}"), go_type }
    }
}

/// Converts `value` to the text that a flag of type `kind` would take. Returns `None` for a null value or
/// an empty list, which leave the default in place.
fn as_text(kind: ValueKind, value: &Value) -> Result<Option<String>, WrongType> {
    let wrong = || {
        WrongType(match value {
            Value::Scalar(Scalar::Bool(_), _) => "bool".to_owned(),
            // Go omits the number itself if no number would be acceptable.
            Value::Scalar(Scalar::Integer(_) | Scalar::Float, _)
                if matches!(kind, ValueKind::Bool | ValueKind::List) =>
            {
                "number".to_owned()
            }
            Value::Scalar(Scalar::Integer(number), _) => format!("number {number}"),
            Value::Scalar(Scalar::Float, text) => format!("number {text}"),
            Value::Scalar(..) => "string".to_owned(),
            Value::Sequence(_) => "array".to_owned(),
            _ => "object".to_owned(),
        })
    };
    let integer = |min: i128, max: i128| match value {
        Value::Scalar(Scalar::Integer(number), _) if (min..=max).contains(number) => Ok(number.to_string()),
        _ => Err(wrong()),
    };
    Ok(Some(match (kind, value) {
        (_, Value::Null) => return Ok(None),
        (ValueKind::Bool, Value::Scalar(Scalar::Bool(on), _)) => on.to_string(),
        (ValueKind::Int, _) => integer(i64::MIN.into(), i64::MAX.into())?,
        (ValueKind::Uint, _) => integer(0, u64::MAX.into())?,
        (ValueKind::Uint32, _) => integer(0, u32::MAX.into())?,
        (ValueKind::Duration, _) => integer(i64::MIN.into(), i64::MAX.into())? + "ns",
        (ValueKind::List | ValueKind::Set, Value::Sequence(items)) if items.is_empty() => return Ok(None),
        (ValueKind::List | ValueKind::Set, Value::Sequence(items)) => {
            items.iter().map(scalar).collect::<Option<Vec<_>>>().ok_or_else(wrong)?.join(",")
        }
        (ValueKind::Bool | ValueKind::List, _) => return Err(wrong()),
        (_, value) => scalar(value).ok_or_else(wrong)?.to_owned(),
    }))
}

/// Returns a scalar as it was written, or `None` for any other value. etcd rejects a number or a boolean
/// where it expects a string, but `name: 01` can have only one meaning.
fn scalar(value: &Value) -> Option<&str> {
    match value {
        Value::Scalar(_, text) => Some(text),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read_yaml(yaml: &str) -> Result<FlagValues, String> {
        let bytes = yaml.as_bytes().to_vec();
        read("c.yml".to_owned(), &|_| Ok(bytes.clone())).map_err(|failure| failure.error().to_owned())
    }

    #[test]
    fn keys_set_the_corresponding_flags() {
        let cases: &[(&str, &str, &str)] = &[
            ("name: a", "name", "a"),
            ("name: 1", "name", "1"),
            ("name: 010", "name", "010"),
            ("name: no", "name", "no"),
            ("heartbeat-interval: 50", "heartbeat-interval", "50"),
            ("{\"heartbeat-interval\": 50}", "heartbeat-interval", "50"),
            ("grpc-keepalive-min-time: 5000000000", "grpc-keepalive-min-time", "5000000000ns"),
            ("pre-vote: false", "pre-vote", "false"),
            ("quota-backend-bytes: -1", "quota-backend-bytes", "-1"),
            ("log-outputs: [stderr, /tmp/x]", "log-outputs", "stderr,/tmp/x"),
            ("auto-compaction-retention: 1", "auto-compaction-retention", "1"),
            ("listen-client-urls: http://b:1,http://a:1", "listen-client-urls", "http://b:1,http://a:1"),
            ("client-transport-security: {cert-file: c, client-cert-auth: true}", "client-cert-auth", "true"),
            ("client-transport-security: {allowed-cn: [a]}", "kontiki-client-cert-allowed-cn", "a"),
            ("client-transport-security: {crl-file: c}", "client-crl-file", "c"),
            ("peer-transport-security: {crl-file: c}", "peer-crl-file", "c"),
            ("peer-transport-security: {cert-file: c}", "peer-cert-file", "c"),
            ("peer-transport-security: {allowed-cn: [a, b]}", "peer-cert-allowed-cn", "a,b"),
            ("discovery-config: {token: t}", "discovery-token", "t"),
            ("discovery-config: {client: {endpoints: [e]}}", "discovery-endpoints", "e"),
            ("discovery-config: {client: {secure: {cert: c}}}", "discovery-cert", "c"),
            ("Name: a", "name", "a"),
            ("socket-options: {reuse-port: true}", "socket-reuse-port", "true"),
            ("experimental-snapshot-catch-up-entries: 7", "experimental-snapshot-catchup-entries", "7"),
            // Null values, unknown keys and keys in the wrong section are ignored.
            ("name:", "name", "default"),
            ("log-outputs: []", "log-outputs", "default"),
            ("listen-peer-urls: ''", "listen-peer-urls", "http://localhost:2380"),
            ("no-such-key: 3", "name", "default"),
            ("cert-file: c", "cert-file", ""),
            ("discovery-token: t", "discovery-token", ""),
            ("raft-read-timeout: 1", "raft-read-timeout", "5s"),
            ("", "name", "default"),
        ];
        for (yaml, name, value) in cases {
            assert_eq!(read_yaml(yaml).unwrap().text(name), *value, "{yaml}");
        }
    }

    /// The values are those that etcd 3.6.16 and 3.7.2 use. `None` means that they reject the file.
    #[test]
    fn yaml_has_the_same_meaning_as_in_etcd() {
        const ANCHORS: &str = "a: &a {max-txn-ops: 1}\nb: &b {max-txn-ops: 2}\n";
        for (yaml, expected) in [
            ("<<: *a", Some("1")),
            ("<<: [*a, *b]", Some("1")),
            ("<<: *a\n<<: *b", Some("2")),
            ("<<: *a\nmax-txn-ops: 3", Some("3")),
            ("max-txn-ops: 3\n<<: *a", Some("1")),
            ("<<: {<<: *b}", Some("2")),
            ("<<: *a\nmax-txn-ops: ~", Some("128")),
            ("'<<': *a", Some("128")),
            ("<<: 3", None),
            ("<<: *c", None),
            ("c: &a [*a]", None),
            ("max-txn-ops: 1\nmax-txn-ops: 2", Some("2")),
            ("max-txn-ops: 1\nMAX-TXN-OPS: 2", Some("1")),
            ("max-txn-ops: 010", Some("8")),
            ("max-txn-ops: 09", Some("9")),
            ("max-txn-ops: 0x1_0", Some("16")),
            ("max-txn-ops: +1__000", Some("1000")),
            ("max-txn-ops: 1e3", Some("1000")),
            ("max-txn-ops: !!int '7'", Some("7")),
            ("max-txn-ops: 1.5", None),
            ("max-txn-ops: 1:30", None),
            ("max-txn-ops: '7'", None),
            ("max-txn-ops: !!str 7", None),
            ("max-txn-ops: 1\n---\nmax-txn-ops: [", Some("1")),
            ("c:\n  d: [\n  e\n  ]\nmax-txn-ops: 4", Some("4")),
        ] {
            let values = read_yaml(&format!("{ANCHORS}{yaml}")).ok();
            assert_eq!(values.as_ref().map(|values| values.text("max-txn-ops")), expected, "{yaml}");
        }
        for (text, expected) in
            [("y", Some(true)), ("ON", Some(true)), ("No", Some(false)), ("oN", None), ("'yes'", None)]
        {
            let yaml = format!("a: &a {{client-cert-auth: {text}}}\npeer-transport-security: {{<<: *a}}");
            assert_eq!(read_yaml(&yaml).ok().map(|values| values.bool("peer-client-cert-auth")), expected);
        }
    }

    #[test]
    fn ignored_keys_and_documents_cause_warnings() {
        for (yaml, expected) in [
            ("name: a\n---\n", &[] as &[&str]),
            ("nmae: a", &["nmae", "name"]),
            ("initial_cluster_state: new", &["initial_cluster_state", "initial-cluster-state"]),
            ("peer-cert-file: c", &["peer-cert-file", "peer-transport-security.cert-file"]),
            ("peer-transport-securty: {}", &["peer-transport-securty", "peer-transport-security"]),
            ("socket-options: {reuse-prot: on}", &["socket-options.reuse-prot", "socket-options.reuse-port"]),
            ("raft-read-timeout: 1", &["raft-read-timeout"]),
        ] {
            let logs = parse(yaml.as_bytes()).unwrap().deferred_logs;
            let fields: Vec<_> =
                logs.into_iter().flat_map(|log| log.fields).map(|(_, field)| field).collect();
            assert_eq!(fields, expected.iter().map(|&text| text.into()).collect::<Vec<_>>(), "{yaml}");
        }
        assert!(
            parse(b"name: a\n---\nname: b").unwrap().deferred_logs[0].msg.contains("first YAML document")
        );
    }

    #[test]
    fn dropped_key_that_would_add_protection_is_an_error_that_names_its_place() {
        let client = |key: &str| format!("{key} in the section client-transport-security");
        let peer = |key: &str| format!("{key} in the section peer-transport-security");
        let top = |key: &str| format!("{key} at the top level");
        for (yaml, place) in [
            ("trusted-ca-file: a", client("trusted-ca-file")),
            ("client-cert-auth: yes", client("client-cert-auth")),
            ("client-cert-auth: 'true'", client("client-cert-auth")),
            ("client-crl-file: a", client("crl-file")),
            ("client-cert-allowed-hostname: [a]", client("allowed-hostname")),
            ("kontiki-client-cert-allowed-cn: a", client("allowed-cn")),
            ("peer-trusted-ca-file: a", peer("trusted-ca-file")),
            ("peer-client-cert-auth: true", peer("client-cert-auth")),
            ("peer-crl-file: a", peer("crl-file")),
            ("peer-cert-allowed-cn: [a, b]", peer("allowed-cn")),
            ("peer-cert-allowed-hostname: a", peer("allowed-hostname")),
            ("discovery-cacert: a", "cacert in the section discovery-config.client.secure".to_owned()),
            // Other spellings.
            ("ETCD_TRUSTED_CA_FILE: a", client("trusted-ca-file")),
            ("clientCertAuth: true", client("client-cert-auth")),
            ("peer-transport-security.trusted-ca-file: a", peer("trusted-ca-file")),
            ("client-transport-security: {trusted-ca-flie: a}", client("trusted-ca-file")),
            ("client-transport-security: {client-crl-file: a}", client("crl-file")),
            ("peer-transport-security: {ca-file: a}", peer("trusted-ca-file")),
            ("peer-transport-security: {peer-client-cert-auth: true}", peer("client-cert-auth")),
            ("host-whitelsit: a", top("host-whitelist")),
            // Other sections.
            ("peer-transport-securty: {allowed-cn: [a]}", peer("allowed-cn")),
            ("etcd: {tls: {trusted-ca-file: a}}", client("trusted-ca-file")),
            ("client-transport-security: {tls-min-version: TLS1.3}", top("tls-min-version")),
            ("client-transport-security: {cipher-suites: [a]}", top("cipher-suites")),
            ("peer-transport-security: {crl-file: a}\npeer-transport-security: {}", peer("crl-file")),
            ("name: a\n---\n---\npeer-transport-security: {crl-file: a}", peer("crl-file")),
            // The protection is there only for the other port, or with another value.
            ("peer-transport-security: {trusted-ca-file: a}\ntrusted-ca-file: a", client("trusted-ca-file")),
            ("client-transport-security: {crl-file: a}\nclient-crl-file: b", client("crl-file")),
        ] {
            let error = read_yaml(yaml).expect_err(yaml);
            assert!(error.ends_with(&format!(", set {place}")), "{yaml}: {error}");
        }
        let error = read_yaml("trusted-ca-file: a\npeer-crl-file: b").unwrap_err();
        assert!(error.contains("\"trusted-ca-file\"") && error.contains("\"peer-crl-file\""), "{error}");
    }

    #[test]
    fn dropped_key_that_adds_no_protection_is_accepted() {
        for yaml in [
            "client-cert-auth: false\ntrusted-ca-file: ''\npeer-crl-file:\npeer-cert-allowed-cn: []",
            "client-transport-security: {tls-min-version: TLS1.2, cors: '*'}",
            "cert-file: a\ncrt-file: a\ncores: 4\nports: 1\npeer-skip-client-san-verification: true",
            "client-transport-security: {trusted-ca-file: a}\ntrusted-ca-file: a\nclient-cert-auth: true",
            "tls: &tls {trusted-ca-file: a, allowed-cn: [a, b]}\npeer-transport-security: *tls",
            "a: &a {peer-transport-security: {crl-file: a}}\n<<: *a",
            "<<: {peer-transport-security: {crl-file: a}}\npeer-transport-security: {crl-file: b}",
        ] {
            assert_eq!(read_yaml(yaml).err(), None, "{yaml}");
        }
    }

    #[test]
    fn size_of_a_file_is_limited() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let load = |path: &str| read(path.to_owned(), &|path| read_settings_file(path));
        let path = file.path().to_str().unwrap();
        std::fs::write(path, "#".repeat(FILE_BYTES_MAX)).unwrap();
        assert!(load(path).is_ok());
        std::fs::write(path, "#".repeat(FILE_BYTES_MAX + 1)).unwrap();
        for path in [path, "/dev/zero"] {
            let expected = format!("read {path}: the file is larger than the limit of 1 MiB for settings");
            assert_eq!(load(path).unwrap_err().error(), expected);
        }
    }

    /// The expected messages were recorded from etcd 3.6.16.
    #[test]
    fn type_and_value_errors_match_etcd() {
        const HEAD: &str = "error unmarshaling JSON: while decoding JSON: json: cannot unmarshal ";
        const FIELD: &str = " into Go struct field configYAML.Config.";
        for (yaml, expected) in [
            (
                "grpc-keepalive-min-time: 5s",
                format!("{HEAD}string{FIELD}grpc-keepalive-min-time of type time.Duration"),
            ),
            ("heartbeat-interval: abc", format!("{HEAD}string{FIELD}heartbeat-interval of type uint")),
            ("heartbeat-interval: -1", format!("{HEAD}number -1{FIELD}heartbeat-interval of type uint")),
            ("pre-vote: 3", format!("{HEAD}number{FIELD}pre-vote of type bool")),
            (
                "max-concurrent-streams: 99999999999",
                format!("{HEAD}number 99999999999{FIELD}max-concurrent-streams of type uint32"),
            ),
            (
                "peer-transport-security: {cert-file: [a]}",
                format!(
                    "{HEAD}array into Go struct field \
                     securityConfig.configJSON.peer-transport-security.cert-file of type string"
                ),
            ),
            (
                "listen-client-urls: foo",
                "unexpected error setting up listen-client-urls: URL scheme must be http, https, unix, or \
                 unixs: foo"
                    .to_owned(),
            ),
            ("feature-gates: Foo=true", "unrecognized feature gate: Foo".to_owned()),
            ("initial-cluster-state: foo", "unexpected clusterState \"foo\"".to_owned()),
        ] {
            assert_eq!(read_yaml(yaml).unwrap_err(), expected, "{yaml}");
        }
    }

    #[test]
    fn malformed_yaml_is_rejected() {
        assert!(read_yaml("name: [a").unwrap_err().starts_with("error converting YAML to JSON: yaml: "));
        for yaml in ["[1, 2]", "peer-transport-security: 3", "discovery-config: {client: []}"] {
            assert!(read_yaml(yaml).unwrap_err().ends_with(" is not a mapping"), "{yaml}");
        }
    }
}
