//! The help text of the server's flags, and the output for a usage error.
//!
//! The layout is etcd's, because tools parse it: each flag is on its own line as `  --name 'default'`,
//! followed by its indented description. The descriptions are Kontiki's own. The `cli` crate prints the list
//! of subcommands before this text.

use std::fmt::Display;

use super::gates::GATES;
use super::outcome::EarlyExit;
use super::table::{Flag, SECTIONS, Support};

/// The maximum length of a line in a flag's description.
const LINE_LEN_MAX: usize = 100;

const USAGE: &str = "\
Usage:
  kontiki [SERVER FLAGS]
  kontiki <COMMAND>

Run 'kontiki --help' to list the commands and the server flags.
";

const INTRODUCTION: &str = "\
Each flag is shown with its default value. Write `--flag=value` or `--flag value`; a boolean flag
takes a value only after `=`. A duration has a unit, as in `500ms`, `10s` or `1h30m`.

A flag can also be set by an environment variable: `ETCD_`, followed by the name in upper case with
underscores, such as `ETCD_DATA_DIR`. Setting both a flag and its variable is an error.
";

/// Returns the part of `kontiki --help` that describes the server's flags.
pub fn help_text() -> String {
    let mut text = format!("Server flags:\n\n{INTRODUCTION}");
    for (title, flags) in documented_sections() {
        text += &format!("\n{title}:\n");
        for (flag, description) in flags {
            text += &format!("  --{} '{}'\n{}", flag.name, flag.default, wrap(&description));
            if flag.name == "feature-gates" {
                text.extend(gate_options().map(|option| format!("    {option}\n")));
            }
        }
    }
    text
}

/// Returns the output for a command line that cannot be parsed. As in etcd, the exit status is 2.
pub(super) fn usage_error(error: impl Display) -> EarlyExit {
    EarlyExit { stdout: String::new(), stderr: format!("{error}\n{USAGE}"), code: 2 }
}

/// Returns the documented flag that was probably meant by the unknown flag `name`.
pub(super) fn suggest_flag(name: &str) -> Option<&'static str> {
    let flags = documented_sections().flat_map(|(_, flags)| flags);
    nearest(&name.replace('_', "-"), flags.map(|(flag, _)| flag.name))
}

/// Returns the name in `known` whose spelling is nearest to `unknown`, if any is near.
pub(super) fn nearest(unknown: &str, known: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    /// The greatest edit distance at which a name is suggested.
    const DISTANCE_MAX: usize = 2;
    let near = known
        .filter(|name| name.len().abs_diff(unknown.len()) <= DISTANCE_MAX)
        .map(|name| (strsim::osa_distance(name, unknown), name))
        .filter(|(distance, _)| *distance <= DISTANCE_MAX);
    near.min().map(|(_, name)| name)
}

/// Returns each section that has documented flags, with those flags and their descriptions.
fn documented_sections() -> impl Iterator<Item = (&'static str, Vec<(&'static Flag, String)>)> {
    SECTIONS.iter().filter_map(|&(title, flags)| {
        let flags: Vec<_> = flags.iter().filter_map(|flag| Some((flag, describe(flag)?))).collect();
        (!flags.is_empty()).then_some((title, flags))
    })
}

/// Returns the help of `flag` followed by its level of support, or `None` if the flag is hidden.
fn describe(flag: &Flag) -> Option<String> {
    let status = match flag.support {
        Support::Obsolete | Support::TestOnly => return None,
        Support::Supported => String::new(),
        Support::NoEffect(reason) => format!(" This flag has no effect: {reason}."),
        Support::NotImplemented(consequence) => format!(" This flag is not implemented yet: {consequence}."),
        Support::RenamedTo(new) => format!(" Use --{new} instead."),
        Support::ReplacedByGate(gate) => format!(" Use --feature-gates={gate}=true or =false instead."),
    };
    Some(format!("{}{status}", flag.help))
}

fn gate_options() -> impl Iterator<Item = String> {
    GATES
        .iter()
        .map(|gate| format!("{}=true|false ({} - default={})", gate.name, gate.stage.name(), gate.default))
}

/// Breaks `text` into indented lines. No line begins with a dash, because tools would take it for a flag.
fn wrap(text: &str) -> String {
    const INDENT: &str = "   ";
    let (mut wrapped, mut line) = (String::new(), INDENT.to_owned());
    for word in text.split(' ') {
        if line.len() + 1 + word.len() > LINE_LEN_MAX && !word.starts_with('-') {
            wrapped += &format!("{line}\n");
            INDENT.clone_into(&mut line);
        }
        line += &format!(" {word}");
    }
    format!("{wrapped}{line}\n")
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::config::flags::table;

    #[test]
    fn every_documented_flag_has_its_own_line() {
        let help = help_text();
        let flag_lines: Vec<&str> = help.lines().filter(|line| line.trim_start().starts_with('-')).collect();
        let expected: Vec<String> = table::all_flags()
            .filter(|flag| !matches!(flag.support, Support::Obsolete | Support::TestOnly))
            .map(|flag| format!("  --{} '{}'", flag.name, flag.default))
            .collect();
        assert_eq!(flag_lines, expected);
        // Kubernetes' envtest searches for this line.
        assert!(help.lines().any(|line| line.trim_start().starts_with("--unsafe-no-fsync ")));
    }

    #[test]
    fn usage_error_prints_the_message_and_the_usage() {
        let exit = usage_error("flag provided but not defined: -x");
        assert!(exit.stderr.starts_with("flag provided but not defined: -x\nUsage:\n"));
        assert_eq!((exit.stdout.as_str(), exit.code), ("", 2));
    }

    const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test -p kontiki-server flag_reference";

    fn flag_reference() -> String {
        let mut page = format!(
            "# Server flags\n\n<!-- This page is generated. To update it, run: {UPDATE_COMMAND} -->\n\n\
             `kontiki` accepts the flags of etcd 3.6 and 3.7, plus a few of its own that begin with `--kontiki-`.\n\
             For the subcommands, see [Commands](cli.md).\n\n{INTRODUCTION}"
        );
        for (title, flags) in documented_sections() {
            page += &format!("\n## {title}\n\n| Flag | Default | Description |\n|---|---|---|\n");
            for (flag, description) in flags {
                let default =
                    if flag.default.is_empty() { "none".to_owned() } else { format!("`{}`", flag.default) };
                page += &format!("| `--{}` | {default} | {} |\n", flag.name, description.replace('*', "\\*"));
            }
        }
        page += "\n## Feature gates\n\nThese are the values that `--feature-gates` accepts.\n\n";
        page.extend(gate_options().map(|option| format!("- `{option}`\n")));
        page
    }

    #[test]
    fn flag_reference_is_up_to_date() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/flags.md");
        if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
            fs::write(path, flag_reference()).unwrap();
        }
        let is_current = fs::read_to_string(path).is_ok_and(|page| page == flag_reference());
        assert!(is_current, "docs/reference/flags.md is out of date; run `{UPDATE_COMMAND}`");
    }
}
