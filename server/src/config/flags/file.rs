//! Reads flag values from a YAML or JSON configuration file, following etcd's `embed/config.go`.
//!
//! The keys are flag names, except in the four nested sections listed in [`NESTED`]. Each value is converted
//! to the text that its flag would take, and is then validated like a command-line value. Unknown keys are
//! ignored, as in etcd. Durations are integers in nanoseconds, because that is how Go decodes them.

use std::io;

use net::gocompat::os_error;
use serde_norway::{Mapping, Value};

use super::error::FileError;
use super::kind::ValueKind;
use super::outcome::{DeferredLog, StartupError};
use super::table::{self, Flag, Support};
use super::values::FlagValues;
use crate::telemetry::logging::Level;

/// The dotted path of each key in a nested section, and the flag that it sets.
#[rustfmt::skip]
const NESTED: &[(&str, &str)] = &[
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-cn", "kontiki-client-cert-allowed-cn"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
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

/// Flags that have no key in etcd's configuration file. As in etcd, keys with these names are silently
/// ignored.
const NOT_IN_FILES: &[&str] = &[
    "config-file",
    "version",
    "raft-read-timeout",
    "raft-write-timeout",
    "client-crl-file",
    "peer-crl-file",
    "discovery-fallback",
];

/// Reads the configuration file at `path`. Flags that it does not mention keep their defaults.
pub(super) fn read(
    path: String,
    read_file: &dyn Fn(&str) -> io::Result<Vec<u8>>,
) -> Result<FlagValues, StartupError> {
    let fail = |error: String| StartupError::verify(Vec::new(), error);
    let bytes = read_file(&path).map_err(|error| {
        let verb = if error.kind() == io::ErrorKind::IsADirectory { "read" } else { "open" };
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
    match serde_norway::from_slice(bytes)? {
        Value::Null => {}
        Value::Mapping(top) => apply(&top, &mut values)?,
        _ => return Err(FileError::NotAMapping("the file".to_owned())),
    }
    Ok(values)
}

fn apply(top: &Mapping, values: &mut FlagValues) -> Result<(), FileError> {
    for flag in table::all_flags().filter(|flag| is_top_level(flag)) {
        if let Some(value) = get_ignoring_case(top, flag.name) {
            set(values, flag, flag.name, value)?;
        }
    }
    // etcd also accepts this older spelling of the key.
    if let Some(value) = get_ignoring_case(top, "experimental-snapshot-catch-up-entries") {
        let flag = table::find("experimental-snapshot-catchup-entries").expect("the flag is in the table");
        set(values, flag, "experimental-snapshot-catch-up-entries", value)?;
    }
    for (path, name) in NESTED {
        if let Some(value) = nested(top, path)? {
            set(values, table::find(name).expect("the flag is in the table"), path, value)?;
        }
    }
    Ok(())
}

/// Returns true if `flag` can be set by a top-level key. The names of other flags are ignored like any
/// unknown key.
fn is_top_level(flag: &Flag) -> bool {
    let is_nested = NESTED.iter().any(|(_, name)| *name == flag.name);
    !is_nested && !NOT_IN_FILES.contains(&flag.name) && flag.support != Support::Obsolete
}

/// Looks up the key `name` without regard to case, as Go's JSON decoder does.
fn get_ignoring_case<'a>(mapping: &'a Mapping, name: &str) -> Option<&'a Value> {
    let same = |key: &Value| key.as_str().is_some_and(|key| key.eq_ignore_ascii_case(name));
    mapping.iter().find(|(key, _)| same(key)).map(|(_, value)| value)
}

/// Looks up the dotted `path`. Fails if a section on the path is not a mapping.
fn nested<'a>(top: &'a Mapping, path: &str) -> Result<Option<&'a Value>, FileError> {
    let (sections, name) = path.rsplit_once('.').expect("nested keys have a section");
    let mut mapping = top;
    for section in sections.split('.') {
        mapping = match get_ignoring_case(mapping, section) {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Mapping(mapping)) => mapping,
            Some(_) => return Err(FileError::NotAMapping(section.to_owned())),
        };
    }
    Ok(get_ignoring_case(mapping, name))
}

fn set(values: &mut FlagValues, flag: &'static Flag, key: &str, value: &Value) -> Result<(), FileError> {
    let Some(text) = as_text(flag.kind, value).map_err(|wrong| wrong.into_error(key, flag.kind))? else {
        return Ok(());
    };
    if text.is_empty() && matches!(flag.kind, ValueKind::Origins | ValueKind::OneOf(_)) {
        return Ok(());
    }
    values.set(flag, &text).map_err(|error| match flag.kind {
        ValueKind::Urls => FileError::InvalidUrls { key: key.to_owned(), error },
        // etcd decodes this key as a free-form string and validates it later, with a different message.
        ValueKind::OneOf(_) if flag.name == "initial-cluster-state" => {
            FileError::UnknownClusterState(text.clone())
        }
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

/// Converts `value` to the text that a flag of type `kind` would take. Returns `None` for a null value.
fn as_text(kind: ValueKind, value: &Value) -> Result<Option<String>, WrongType> {
    let wrong = || {
        WrongType(match value {
            Value::Bool(_) => "bool".to_owned(),
            // Go omits the number itself if no number would be acceptable.
            Value::Number(_) if kind == ValueKind::Bool => "number".to_owned(),
            Value::Number(number) => format!("number {number}"),
            Value::String(_) => "string".to_owned(),
            Value::Sequence(_) => "array".to_owned(),
            _ => "object".to_owned(),
        })
    };
    Ok(Some(match (kind, value) {
        (_, Value::Null) => return Ok(None),
        (ValueKind::Bool, Value::Bool(on)) => on.to_string(),
        (ValueKind::Int, Value::Number(number)) if number.is_i64() => number.to_string(),
        (ValueKind::Uint, Value::Number(number)) if number.is_u64() => number.to_string(),
        (ValueKind::Uint32, Value::Number(number)) if number.as_u64().is_some_and(fits_u32) => {
            number.to_string()
        }
        (ValueKind::Duration, Value::Number(number)) if number.is_i64() => format!("{number}ns"),
        (ValueKind::Bool | ValueKind::Int | ValueKind::Uint | ValueKind::Uint32 | ValueKind::Duration, _) => {
            return Err(wrong());
        }
        (_, Value::Sequence(items)) if matches!(kind, ValueKind::List | ValueKind::Set) => {
            items.iter().map(scalar).collect::<Option<Vec<_>>>().ok_or_else(wrong)?.join(",")
        }
        (ValueKind::List, _) => return Err(wrong()),
        (_, value) => scalar(value).ok_or_else(wrong)?,
    }))
}

fn fits_u32(number: u64) -> bool {
    number <= u32::MAX.into()
}

/// Converts a string, boolean or number to text. Returns `None` for any other value.
fn scalar(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Bool(on) => Some(on.to_string()),
        Value::Number(number) => Some(number.to_string()),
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
