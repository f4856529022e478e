//! Reads flag values from the command line, the `ETCD_*` environment variables and the configuration file.
//!
//! This is the first of two steps, like ripgrep's low-level and high-level arguments. It checks only that
//! each value has the type of its flag. The parent module, [`config`](crate::config), then validates the
//! values against each other.
//!
//! The precedence rules are etcd's (`etcdmain/config.go`, `pkg/flags`). A configuration file, named by
//! `--config-file` or `ETCD_CONFIG_FILE`, replaces all other flags and variables. Otherwise a variable
//! supplies the value of a flag that is not on the command line. Setting both a flag and its variable is an
//! error. The settings that a file replaces or drops are recorded, because some of them must not be lost silently.
//!
//! The parser is written by hand because it must accept Go's flag syntax and reproduce Go's error messages.
//! It does no I/O: the arguments, the environment and a file reader are passed in as an [`Invocation`], and
//! text to print or log is returned.

mod args;
mod dropped;
mod environment;
mod error;
mod file;
mod gates;
mod help;
mod invocation;
mod kind;
mod outcome;
mod secrets;
mod strconv;
mod table;
mod values;
mod yaml;

pub use file::read_settings_file;
pub(crate) use file::{FURTHER_DOCUMENTS, UNKNOWN_KEY, place_in_file};
pub use gates::{GATES, Gate, Stage, enabled as gate_enabled};
pub use help::help_text;
pub use invocation::{Invocation, Outcome, read};
pub use kind::ValueKind;
pub use outcome::{DeferredLog, EarlyExit, LogField, StartupError};
pub use secrets::{public_args, redact_args, redact_flags};
pub use table::{Flag, SECTIONS, Support, all_flags, env_var_name};
pub use values::{FlagValues, IgnoredSetting};

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    pub(crate) fn read_line(line: &str, env: &[(&str, &str)]) -> Outcome {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        let env: Vec<(String, String)> = env.iter().map(|(k, v)| (k.to_string(), v.to_string())).collect();
        let read_file = |path: &str| match path {
            "c.yml" => Ok(b"name: from-file\n".to_vec()),
            _ => Err(io::Error::from_raw_os_error(2)),
        };
        read(&Invocation { program: "kontiki", args: &args, env: &env, read_file: &read_file })
    }

    fn values_of(line: &str, env: &[(&str, &str)]) -> FlagValues {
        match read_line(line, env) {
            Outcome::Serve(values) => values,
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn flag_table_is_consistent() {
        let mut names = std::collections::BTreeSet::new();
        for flag in all_flags() {
            assert!(names.insert(flag.name), "{} is in the table twice", flag.name);
            if !flag.default.is_empty() {
                assert_eq!(flag.kind.check(flag.default), Ok(()), "default of {}", flag.name);
            }
            assert!(flag.help.is_empty() == (flag.support == Support::Obsolete), "help of {}", flag.name);
            match flag.support {
                Support::RenamedTo(now) => {
                    let now = table::find(now)
                        .unwrap_or_else(|| panic!("the replacement of {} is not in the table", flag.name));
                    assert_eq!(now.kind, flag.kind, "{}", flag.name);
                }
                Support::ReplacedByGate(gate) => {
                    assert!(GATES.iter().any(|known| known.name == gate), "{gate}")
                }
                _ => {}
            }
        }
    }

    /// The file lists the name and default of each flag, as printed by etcd 3.6.16's own flag set.
    #[test]
    fn names_and_defaults_match_etcd() {
        let etcd: Vec<(&str, &str)> = include_str!("etcd_3_6_16.tsv")
            .lines()
            .map(|line| line.split_once('\t').expect("a name and a default"))
            .collect();
        let mut ours: Vec<(&str, &str)> = all_flags()
            .filter(|flag| !flag.name.starts_with("kontiki-"))
            .map(|flag| (flag.name, flag.default))
            .collect();
        ours.sort_unstable();
        assert_eq!(ours.len(), etcd.len());
        // These defaults are empty in etcd's flag set. Ours are the effective values, which etcd's help also
        // shows.
        let effective = [("backend-bbolt-freelist-type", "map"), ("warning-unary-request-duration", "300ms")];
        for (ours, etcd) in ours.into_iter().zip(etcd) {
            assert!(
                ours == etcd || (ours.0 == etcd.0 && effective.contains(&ours)),
                "{ours:?} is {etcd:?} in etcd"
            );
        }
    }

    #[test]
    fn environment_variable_names_are_derived_from_flag_names() {
        assert_eq!(env_var_name("listen-client-urls"), "ETCD_LISTEN_CLIENT_URLS");
        assert_eq!(env_var_name("test.outputdir"), "ETCD_TEST.OUTPUTDIR");
    }

    #[test]
    fn config_file_replaces_flags_and_variables() {
        let values = values_of("--name=flag --config-file=c.yml", &[("ETCD_HEARTBEAT_INTERVAL", "7")]);
        assert_eq!((values.text("name"), values.uint("heartbeat-interval")), ("from-file", 100));
        assert_eq!(values_of("", &[("ETCD_CONFIG_FILE", "c.yml")]).text("name"), "from-file");
    }

    #[test]
    fn missing_config_file_gives_the_same_error_as_etcd() {
        match read_line("--config-file=/nonexistent", &[]) {
            Outcome::Failed(failure) => {
                assert_eq!(failure.error(), "open /nonexistent: no such file or directory");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn positional_argument_is_rejected() {
        for (line, arg) in
            [("foo", "foo"), ("--pre-vote false", "false"), ("-- --name", "--name"), ("-", "-")]
        {
            match read_line(line, &[]) {
                Outcome::Failed(failure) => {
                    assert_eq!(failure.error(), format!("{arg:?} is not a valid flag"))
                }
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn version_flag_is_handled_before_the_environment_is_read() {
        match read_line("--version", &[("ETCD_HEARTBEAT_INTERVAL", "abc")]) {
            Outcome::EarlyExit(exit) => {
                assert!(exit.stdout.starts_with("etcd Version: 3.7.5\n"));
                assert_eq!((exit.stdout.lines().count(), exit.code), (4, 0));
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn version_flag_prints_the_selected_etcd_version() {
        for (line, variable, expected) in [
            ("--version --kontiki-etcd-version=3.6", "", "3.6.18"),
            ("--version", "3.6", "3.6.18"),
            ("--version --kontiki-etcd-version=3.7", "3.6", "3.7.5"),
            ("--version", "other", "3.7.5"),
        ] {
            let outcome = read_line(line, &[("ETCD_KONTIKI_ETCD_VERSION", variable)]);
            let Outcome::EarlyExit(exit) = outcome else { panic!("{outcome:?}") };
            assert!(exit.stdout.starts_with(&format!("etcd Version: {expected}\n")), "{line}: {exit:?}");
        }
    }

    #[test]
    fn is_changed_compares_parsed_values() {
        let values =
            values_of("--pre-vote=T --election-timeout=0x3e8 --corrupt-check-time=0m --auto-tls", &[]);
        for (name, changed) in [
            ("pre-vote", false),
            ("election-timeout", false),
            ("corrupt-check-time", false),
            ("auto-tls", true),
            ("cert-file", false),
        ] {
            assert_eq!(values.is_changed(table::find(name).unwrap()), changed, "{name}");
        }
    }
}
