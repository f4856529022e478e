//! Removes secrets from arguments and environment variables before they are logged or served over HTTP.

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

/// Returns the command line `args` without the passwords in it.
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
    args.into_iter().map(redact).collect()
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
            ("--discovery-user=root", "--discovery-user=root"),
            ("--discovery-endpoints=http://u:x@a:1,b:1", "--discovery-endpoints=http://[redacted]@a:1,b:1"),
        ] {
            assert_eq!(redact_args(line.split(' ').map(str::to_owned)).join(" "), expected);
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
}
