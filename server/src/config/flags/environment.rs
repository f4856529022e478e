//! Reads flag values from `ETCD_*` environment variables. The order of the checks and the log messages are
//! those of etcd's `pkg/flags/flag.go`.

use super::outcome::{DeferredLog, StartupError};
use super::secrets::{REDACTED, redact_value};
use super::table;
use super::values::FlagValues;
use crate::telemetry::logging::Level;

const PREFIX: &str = "ETCD_";

/// Container images and scripts use this variable for their own purposes, so it does not set `--version`. As
/// in etcd, it is ignored with a warning.
const VERSION: &str = "ETCD_VERSION";

/// Returns the value of the variable `name`. An empty variable counts as unset.
pub(super) fn value<'a>(env: &'a [(String, String)], name: &str) -> Option<&'a str> {
    env.iter().find(|(key, value)| key == name && !value.is_empty()).map(|(_, value)| value.as_str())
}

/// Sets the flags that were not on the command line from `env`. Fails if a value is invalid, or if a flag is
/// set both on the command line and by its variable.
pub(super) fn apply(env: &[(String, String)], values: &mut FlagValues) -> Result<(), StartupError> {
    let mut deferred_logs = Vec::new();
    if let Some(value) = value(env, VERSION) {
        let entry = DeferredLog::new(Level::Warn, "cannot set special environment variable");
        deferred_logs.push(entry.with("key", VERSION).with("value", value));
    }
    // Go visits the flags in alphabetical order and returns the last error.
    let mut flags: Vec<_> = table::all_flags().filter(|flag| flag.name != "version").collect();
    flags.sort_by_key(|flag| flag.name);
    let variables: Vec<_> = flags.into_iter().map(|flag| (table::env_var_name(flag.name), flag)).collect();
    let on_command_line: Vec<String> =
        variables.iter().filter(|(_, flag)| values.is_set(flag.name)).map(|(name, _)| name.clone()).collect();
    let mut used = Vec::new();
    let mut last_error = None;
    for (name, flag) in variables {
        let Some(value) = value(env, &name).filter(|_| !on_command_line.contains(&name)) else { continue };
        match values.set(flag, value) {
            Ok(()) => {
                let entry = DeferredLog::new(Level::Info, "recognized and used environment variable");
                let shown = redact_value(flag.name, value);
                deferred_logs.push(entry.with("variable-name", name.as_str()).with("variable-value", shown));
            }
            Err(reason) => {
                let shown = redact_value(flag.name, value);
                last_error = Some(format!("invalid value {shown:?} for {name}: {reason}"));
            }
        }
        used.push(name);
    }
    for (name, value) in env.iter().filter(|(name, _)| name.starts_with(PREFIX) && name != VERSION) {
        if on_command_line.contains(name) {
            return Err(StartupError { deferred_logs, error_log: shadowed(name) });
        }
        if !used.contains(name) {
            let entry = DeferredLog::new(Level::Warn, "unrecognized environment variable");
            // The value may be a secret: container images use variables such as `ETCD_ROOT_PASSWORD`.
            let shown = if value.is_empty() { "" } else { REDACTED };
            deferred_logs.push(entry.with("environment-variable", format!("{name}={shown}")));
        }
    }
    match last_error {
        Some(last_error) => Err(StartupError::verify(deferred_logs, last_error)),
        None => {
            values.deferred_logs.append(&mut deferred_logs);
            Ok(())
        }
    }
}

/// Returns the fatal message for a variable whose flag is also on the command line. The unbalanced
/// parenthesis is copied from etcd.
fn shadowed(name: &str) -> DeferredLog {
    let msg = "conflicting environment variable is shadowed by corresponding command-line flag \
               (either unset environment variable or disable flag))";
    DeferredLog::new(Level::Fatal, msg).with("environment-variable", name)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags::tests::read_line;
    use crate::config::flags::{LogField, Outcome};

    fn failure(line: &str, env: &[(&str, &str)]) -> StartupError {
        match read_line(line, env) {
            Outcome::Failed(failure) => failure,
            other => panic!("{other:?}"),
        }
    }

    fn messages(deferred_logs: &[DeferredLog]) -> Vec<(&str, &str)> {
        deferred_logs
            .iter()
            .map(|entry| match &entry.fields.last().unwrap().1 {
                LogField::Text(text) => (entry.msg.as_str(), text.as_str()),
                LogField::List(_) => panic!("{entry:?}"),
            })
            .collect()
    }

    #[test]
    fn variables_set_flags_that_are_not_on_the_command_line() {
        let env = [("ETCD_NAME", "a"), ("ETCD_HEARTBEAT_INTERVAL", "50"), ("PATH", "/bin")];
        match read_line("--election-timeout=600", &env) {
            Outcome::Serve(values) => {
                assert_eq!((values.text("name"), values.uint("heartbeat-interval")), ("a", 50));
                assert_eq!(
                    messages(&values.deferred_logs),
                    [
                        ("recognized and used environment variable", "50"),
                        ("recognized and used environment variable", "a"),
                    ]
                );
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn setting_a_flag_and_its_variable_is_fatal() {
        for value in ["foo", ""] {
            let failure = failure("--name=bar", &[("ETCD_NAME", value)]);
            assert_eq!(
                failure.error_log.msg,
                "conflicting environment variable is shadowed by corresponding command-line flag (either \
                 unset environment variable or disable flag))"
            );
            assert_eq!(failure.error_log.level, Level::Fatal);
            assert_eq!(failure.error_log.fields, [("environment-variable", "ETCD_NAME".into())]);
            assert!(failure.cause().ends_with("disable flag)): ETCD_NAME"));
        }
    }

    /// The expected messages and their order were recorded from etcd 3.6.16.
    #[test]
    fn unknown_variables_are_logged_and_invalid_values_are_rejected() {
        let env =
            [("ETCD_HEARTBEAT_INTERVAL", "abc"), ("ETCD_ZZZ", "1"), ("ETCD_VERSION", "3"), ("ETCD_CORS", "")];
        let failure = failure("", &env);
        assert_eq!(
            messages(&failure.deferred_logs),
            [
                ("cannot set special environment variable", "3"),
                ("unrecognized environment variable", "ETCD_ZZZ=[redacted]"),
                ("unrecognized environment variable", "ETCD_CORS="),
            ]
        );
        assert_eq!(failure.error(), r#"invalid value "abc" for ETCD_HEARTBEAT_INTERVAL: parse error"#);
    }
}
