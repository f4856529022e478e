//! Removes secrets from arguments and environment variables before they are logged or served over HTTP.

use service::http::status::FlagReport;

use super::kind::ValueKind;
use super::table::{Flag, Support, all_flags, find};
use super::values::FlagValues;
use crate::telemetry::logging::has_private_key;

/// The flags whose value is free text that holds no secret. [`redact_flags`] hides the text of every other flag,
/// so a new flag is hidden until it is added here. The `*-key-file` flags name files and hold no key.
#[rustfmt::skip]
const PUBLIC_TEXT_FLAGS: &[&str] = &[
    "name", "data-dir", "wal-dir", "initial-cluster", "backend-bbolt-freelist-type",
    "discovery-endpoints", "discovery-cert", "discovery-key", "discovery-cacert", "discovery-srv", "discovery-srv-name",
    "kontiki-audit-log", "kontiki-audit-log-rotation-config-json", "kontiki-audit-read-prefixes",
    "kontiki-audit-write-prefixes",
    "auto-compaction-retention", "auto-compaction-mode",
    "cert-file", "key-file", "client-cert-file", "client-key-file", "trusted-ca-file", "client-crl-file",
    "peer-cert-file", "peer-key-file", "peer-client-cert-file", "peer-client-key-file", "peer-trusted-ca-file",
    "peer-crl-file", "client-cert-allowed-hostname", "kontiki-client-cert-allowed-cn", "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname", "cipher-suites", "tls-min-version", "tls-max-version", "host-whitelist",
    "metrics", "logger", "log-outputs", "log-level", "log-format", "log-rotation-config-json",
];

/// The text that is shown in place of a secret.
pub(super) const REDACTED: &str = "[redacted]";

/// Returns the value of the flag `name` without the password in it, if there is one.
pub(super) fn redact_value(name: &str, value: &str) -> String {
    match (name, value.split_once(':')) {
        ("discovery-user", Some((user, _))) => format!("{user}:{REDACTED}"),
        // This also covers misspelled flags, which are logged before they are rejected.
        _ if name.contains("pass") => REDACTED.to_owned(),
        _ => value.split(',').map(redact_url).collect::<Vec<_>>().join(","),
    }
}

/// Removes the user name and password from `text` if it is a URL that has them.
fn redact_url(text: &str) -> String {
    let parts = text.split_once("://").and_then(|(scheme, rest)| Some((scheme, rest.rsplit_once('@')?.1)));
    parts.map_or_else(|| text.to_owned(), |(scheme, host)| format!("{scheme}://{REDACTED}@{host}"))
}

/// Returns the value of every current flag and of every other flag that is set, in the order of the help. A value
/// that may hold a secret is replaced.
pub fn redact_flags(values: &FlagValues) -> Vec<FlagReport> {
    let report = |flag: &Flag| {
        let value = public_value(flag, values.text(flag.name));
        FlagReport { name: flag.name.to_owned(), value: value.to_owned(), is_set: values.is_set(flag.name) }
    };
    all_flags()
        .filter(|flag| flag.support == Support::Supported || values.is_set(flag.name))
        .map(report)
        .collect()
}

/// Returns the valid command line `args` without the values that [`redact_flags`] hides, so that anyone may see it.
pub fn public_args(args: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut shown = Vec::new();
    let mut rest = args.into_iter();
    while let Some(arg) = rest.next() {
        let (name, value) = arg.split_once('=').map_or((&arg[..], None), |(name, value)| (name, Some(value)));
        let flag = find(name.trim_start_matches('-')).filter(|_| name.starts_with('-'));
        match (flag, value) {
            (Some(flag), Some(value)) => shown.push(format!("{name}={}", public_value(flag, value))),
            (Some(flag), None) if !flag.kind.is_bool() => {
                shown.push(arg);
                shown.extend(rest.next().map(|value| public_value(flag, &value).to_owned()));
            }
            _ => shown.push(arg),
        }
    }
    shown
}

/// Returns `text`, which is a valid value of `flag`, or [`REDACTED`] if it may hold a secret.
fn public_value<'a>(flag: &Flag, text: &'a str) -> &'a str {
    if text == flag.default || (is_public(flag, text) && !has_private_key(text)) { text } else { REDACTED }
}

/// Returns whether `text`, which is a valid value of `flag`, is known to hold no secret.
fn is_public(flag: &Flag, text: &str) -> bool {
    use ValueKind::*;
    // A URL can carry credentials before its host, in its query and in its fragment.
    let has_credentials = text.contains(['@', '?', '#']);
    match flag.kind {
        Bool | Int | Uint | Uint32 | Duration | OneOf(_) | AnyOf(_) | Gates => true,
        Urls | Origins => !has_credentials,
        Text | Set | List | Ignored => PUBLIC_TEXT_FLAGS.contains(&flag.name) && !has_credentials,
    }
}

/// Returns the command line `args` without the passwords and private keys in it, for the log. It need not be valid.
pub fn redact_args(args: impl IntoIterator<Item = String>) -> Vec<String> {
    // The flag in the previous argument, if this argument may be its value.
    let mut previous = String::new();
    let redact = |arg: String| {
        let name = std::mem::take(&mut previous);
        let shown = redact_value(name.trim_start_matches('-'), &arg);
        match arg.split_once('=') {
            _ if !arg.starts_with('-') || (!name.is_empty() && shown != arg) => shown,
            Some((flag, value)) => format!("{flag}={}", redact_value(flag.trim_start_matches('-'), value)),
            None => {
                previous = arg;
                shown
            }
        }
    };
    let mut shown: Vec<String> = args.into_iter().map(redact).collect();
    // A shell splits a key that is not quoted into several arguments, so nothing is shown after its beginning.
    if let Some(first) = (0..shown.len()).find(|last| has_private_key(&shown[..=*last].join(" "))) {
        shown.truncate(first);
        shown.push(REDACTED.to_owned());
    }
    shown
}

#[cfg(test)]
mod tests {
    use crate::config::flags::Invocation;
    use crate::config::{HostInfo, load};

    use super::*;

    #[test]
    fn passwords_are_removed_from_every_form_of_argument() {
        for (line, expected) in [
            ("--discovery-password=x --name=a", "--discovery-password=[redacted] --name=a"),
            ("-discovery-password -x=y --name a", "-discovery-password [redacted] --name a"),
            ("--auto-tls --discovery-password x", "--auto-tls --discovery-password [redacted]"),
            ("--discovery-user root:x:y", "--discovery-user root:[redacted]"),
            (
                "--key-file -----BEGIN PRIVATE KEY----- QQQQ -----END PRIVATE KEY-----",
                "--key-file -----BEGIN PRIVATE [redacted]",
            ),
            ("--discovery-user=root", "--discovery-user=root"),
            ("--discovery-endpoints=http://u:x@a:1,b:1", "--discovery-endpoints=http://[redacted]@a:1,b:1"),
        ] {
            assert_eq!(redact_args(line.split(' ').map(str::to_owned)).join(" "), expected);
        }
    }

    /// Returns the reported value of `flag` after it has been set to `text`, or `None` if it rejects that text.
    fn reported(flag: &'static Flag, text: &str) -> Option<String> {
        let mut values = FlagValues::default();
        values.set(flag, text).ok()?;
        redact_flags(&values).into_iter().find(|report| report.name == flag.name).map(|report| report.value)
    }

    #[test]
    fn no_flag_reports_the_credentials_in_a_url() {
        for flag in all_flags() {
            for url in ["http://u:hunter2@a:1", "a=http://u:hunter2,x@a:1", "http://a:1?key=hunter2"] {
                assert!(reported(flag, url).is_none_or(|value| value == REDACTED), "{}={url}", flag.name);
            }
        }
    }

    #[test]
    fn free_text_is_reported_only_for_flags_that_are_listed_as_public() {
        let is_shown =
            |flag: &&'static Flag| reported(flag, "hunter2").is_some_and(|value| value != REDACTED);
        let mut shown: Vec<_> = all_flags().filter(is_shown).map(|flag| flag.name).collect();
        let mut listed = PUBLIC_TEXT_FLAGS.to_vec();
        shown.sort_unstable();
        listed.sort_unstable();
        assert_eq!(shown, listed);
        for word in ["pass", "token", "secret", "user"] {
            assert!(!shown.iter().any(|name| name.contains(word)), "{word} in {shown:?}");
        }
    }

    #[test]
    fn startup_messages_hold_no_password() {
        let args = ["--discovery-user=root:hunter2".to_owned()];
        let env = ["ETCD_DISCOVERY_PASSWORD", "ETCD_ROOT_PW"].map(|name| (name.into(), "hunter2".into()));
        let invocation =
            Invocation { program: "kontiki", args: &args, env: &env, read_file: &|_| Ok(vec![]) };
        let loaded = format!("{:?}", load(&invocation, &HostInfo::default()));
        assert!(loaded.contains("ETCD_ROOT_PW") && loaded.contains("root:[redacted]"), "{loaded}");
        assert!(!loaded.contains("hunter2"), "{loaded}");
    }

    #[test]
    fn public_command_line_hides_the_same_values_as_the_report() {
        for flag in all_flags() {
            for text in ["hunter2", "--name=hunter2", "http://u:hunter2@a:1"] {
                let Some(value) = reported(flag, text) else { continue };
                for form in ["--NAME=VALUE", "-NAME=VALUE", "--NAME VALUE", "--auto-tls -NAME VALUE --name a"]
                {
                    if flag.kind.is_bool() && !form.contains('=') {
                        continue;
                    }
                    let line =
                        |value| format!("kontiki {form}").replace("NAME", flag.name).replace("VALUE", value);
                    assert_eq!(public_args(line(text).split(' ').map(str::to_owned)).join(" "), line(&value));
                }
            }
        }
    }
}
