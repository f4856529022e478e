//! Parses the command line with the syntax of Go's `flag` package.
//!
//! `-x v`, `-x=v`, `--x v` and `--x=v` are equivalent, except that a boolean flag takes a value only after
//! `=`. Flag parsing stops at `--` or at the first argument that does not begin with a dash. If a flag is
//! repeated, the last value wins.

use super::error::UsageError;
use super::kind::ValueKind;
use super::secrets::redact_args;
use super::table;
use super::values::FlagValues;

/// The result of parsing a command line that has no invalid flag.
pub(super) enum Parsed {
    /// The command line consists only of flags.
    Flags,
    /// `-h` or `--help` was found. The arguments after it were not parsed.
    Help,
    /// The flags are followed by this positional argument.
    Positional(String),
}

/// Parses `args` and stores the flag values in `values`.
pub(super) fn parse(args: &[String], values: &mut FlagValues) -> Result<Parsed, UsageError> {
    let mut rest = args.iter();
    while let Some(arg) = rest.next() {
        let Some(name) = arg.strip_prefix('-').filter(|name| !name.is_empty()) else {
            return Ok(Parsed::Positional(arg.clone()));
        };
        let name = match name.strip_prefix('-') {
            Some("") => return Ok(rest.next().cloned().map_or(Parsed::Flags, Parsed::Positional)),
            Some(name) => name,
            None => name,
        };
        if name.starts_with(['-', '=']) {
            return Err(UsageError::BadSyntax(redact_args([arg.clone()]).concat()));
        }
        let (name, value) = name.split_once('=').map_or((name, None), |(name, value)| (name, Some(value)));
        let Some(flag) = table::find(name) else {
            if name == "help" || name == "h" {
                return Ok(Parsed::Help);
            }
            return Err(UsageError::UnknownFlag(name.to_owned()));
        };
        let value = match value {
            Some(value) => value,
            None if flag.kind.is_bool() => "true",
            None => rest.next().ok_or(UsageError::MissingValue(flag.name))?,
        };
        values.set(flag, value).map_err(|error| match flag.kind {
            ValueKind::Bool => UsageError::InvalidBool { flag: flag.name, value: value.to_owned(), error },
            _ => UsageError::InvalidValue { flag: flag.name, value: value.to_owned(), error },
        })?;
    }
    Ok(Parsed::Flags)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::flags::tests::read_line;
    use crate::config::flags::{Outcome, help};

    #[test]
    fn all_spellings_of_a_flag_are_equal() {
        for line in ["--name a", "--name=a", "-name a", "-name=a", "--name b --name a"] {
            let mut values = FlagValues::default();
            let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
            assert!(matches!(parse(&args, &mut values), Ok(Parsed::Flags)));
            assert_eq!(values.text("name"), "a", "{line}");
        }
    }

    #[test]
    fn boolean_flag_takes_an_optional_value() {
        for (line, value) in [("--auto-tls", true), ("--auto-tls=false", false), ("-auto-tls=1", true)] {
            let mut values = FlagValues::default();
            assert!(parse(&[line.to_owned()], &mut values).is_ok());
            assert_eq!(values.bool("auto-tls"), value, "{line}");
        }
    }

    #[test]
    fn obsolete_flags_are_accepted() {
        let args = ["--vv=3", "--snapshot", "--test.coverprofile=x"].map(str::to_owned);
        assert!(matches!(parse(&args, &mut FlagValues::default()), Ok(Parsed::Flags)));
    }

    /// The expected messages were recorded from etcd 3.6.16.
    #[test]
    fn syntax_errors_match_etcd() {
        for (line, expected) in [
            ("--heartbeat-interval=abc", r#"invalid value "abc" for flag -heartbeat-interval: parse error"#),
            ("--heartbeat-interval -5", r#"invalid value "-5" for flag -heartbeat-interval: parse error"#),
            ("--pre-vote=maybe", r#"invalid boolean value "maybe" for -pre-vote: parse error"#),
            (
                "--max-concurrent-streams=abc",
                concat!(
                    r#"invalid value "abc" for flag -max-concurrent-streams: "#,
                    r#"strconv.ParseUint: parsing "abc": invalid syntax"#
                ),
            ),
            (
                "--grpc-keepalive-min-time=5",
                r#"invalid value "5" for flag -grpc-keepalive-min-time: parse error"#,
            ),
            ("--name", "flag needs an argument: -name"),
            ("--=x", "bad flag syntax: --=x"),
            ("---x", "bad flag syntax: ---x"),
            ("---discovery-password=x", "bad flag syntax: ---discovery-password=[redacted]"),
            ("--enable-v2", "flag provided but not defined: -enable-v2"),
            ("--proxy on", "flag provided but not defined: -proxy"),
            (
                "--listen-client-urls=foo",
                concat!(
                    r#"invalid value "foo" for flag -listen-client-urls: "#,
                    "URL scheme must be http, https, unix, or unixs: foo"
                ),
            ),
            (
                "--initial-cluster-state=foo",
                r#"invalid value "foo" for flag -initial-cluster-state: invalid value; use one of new, existing"#,
            ),
            (
                "--feature-gates=Foo=true",
                r#"invalid value "Foo=true" for flag -feature-gates: unrecognized feature gate: Foo"#,
            ),
            (
                "--v2-deprecation=not-yet",
                r#"invalid value "not-yet" for flag -v2-deprecation: invalid value "not-yet""#,
            ),
        ] {
            match read_line(line, &[]) {
                Outcome::EarlyExit(exit) => assert_eq!(exit, help::usage_error(expected), "{line}"),
                other => panic!("{line}: {other:?}"),
            }
        }
    }

    #[test]
    fn misspelt_flag_gets_a_suggestion_after_the_text_of_etcd() {
        for line in ["--data-dri=x", "--data_dir x", "-datadir"] {
            let Outcome::EarlyExit(exit) = read_line(line, &[]) else { panic!("{line} was accepted") };
            assert!(exit.stderr.starts_with("flag provided but not defined: -data"), "{}", exit.stderr);
            assert!(exit.stderr.ends_with("\nDid you mean --data-dir?\n"), "{}", exit.stderr);
        }
    }

    #[test]
    fn help_flag_is_honoured_unless_an_invalid_flag_precedes_it() {
        assert!(matches!(read_line("--name a -h --nope", &[]), Outcome::Help));
        assert!(matches!(read_line("--nope --help", &[]), Outcome::EarlyExit(exit) if exit.code == 2));
    }
}
