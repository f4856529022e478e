//! Tests of the whole command tree: its help, its usage errors and its reference page.

use std::fs;

use super::*;

/// Parses `line`, which holds the arguments after the program name.
pub(crate) fn parse_line(line: &str) -> Result<Command, clap::Error> {
    parse(["kontiki"].into_iter().chain(line.split_whitespace()))
}

/// Returns every command, parents first, with the words that select it. The path of the root is empty.
fn all_commands() -> Vec<(String, clap::Command)> {
    fn visit(path: &str, command: &clap::Command, all: &mut Vec<(String, clap::Command)>) {
        all.push((path.to_owned(), command.clone()));
        for child in command.get_subcommands() {
            visit(format!("{path} {}", child.get_name()).trim_start(), child, all);
        }
    }
    let mut all = Vec::new();
    visit("", &Cli::command(), &mut all);
    all
}

/// Returns the help that `line` requests, after checking that it goes to standard output with status 0.
fn help(line: &str) -> String {
    let help = parse_line(line).expect_err(line);
    assert_eq!(
        (help.kind(), help.use_stderr(), help.exit_code()),
        (ErrorKind::DisplayHelp, false, 0),
        "{line}"
    );
    help.to_string()
}

#[test]
fn command_definitions_are_consistent() {
    Cli::command().debug_assert();
}

#[test]
fn every_command_has_help_with_an_example() {
    let commands = all_commands();
    assert!(commands.iter().any(|(path, _)| path == "utl snapshot restore"));
    for (path, command) in commands {
        assert!(command.get_about().is_some(), "`kontiki {path}` has no description");
        for arg in command.get_arguments() {
            assert!(arg.get_help().is_some(), "argument {} of `kontiki {path}` has no help", arg.get_id());
        }
        for line in [format!("{path} --help"), format!("{path} -h"), format!("help {path}")] {
            let help = help(&line);
            let examples = help.split_once("\nExample").map_or("", |(_, examples)| examples);
            assert!(
                examples.contains(&format!("kontiki {path}")),
                "`kontiki {line}` has no example:\n{help}"
            );
        }
    }
}

#[test]
fn examples_of_subcommands_are_valid_command_lines() {
    for (path, command) in all_commands().into_iter().skip(1) {
        let examples = command.get_after_help().expect(&path).to_string().replace("\\\n", "");
        for example in examples.lines().filter_map(|line| line.trim_start().strip_prefix("kontiki ")) {
            let before_operator = example.split(['<', '>', '|', '&']).next().unwrap();
            parse_line(before_operator).expect(example);
        }
    }
}

#[test]
fn main_help_lists_the_commands_before_the_server_flags() {
    for line in ["--help", "help"] {
        let help = help(line);
        let parts =
            ["\n  utl ", "\n  tune ", "\n  bench ", exit::HELP, "\n  --name ", "\n  --unsafe-no-fsync "];
        assert!(parts.map(|part| help.find(part).expect(part)).is_sorted(), "{help}");
    }
}

#[test]
fn main_help_lists_every_command_once_except_those_for_pods_and_packagers() {
    for help in ["-h", "--help", "help"].map(help) {
        for command in Cli::command().get_subcommands() {
            let (name, summary) = (command.get_name(), command.get_about().unwrap().to_string());
            let is_entry = |line: &&str| line.starts_with(&format!("  {name} ")) && line.ends_with(&summary);
            let expected = usize::from(!["chart", "man"].contains(&name));
            assert_eq!(
                help.lines().filter(is_entry).count(),
                expected,
                "check {name} in the groups of help.rs"
            );
        }
    }
}

#[test]
fn short_help_fits_on_two_screens() {
    let help = help("-h");
    assert!(help.lines().count() <= 48 && help.lines().all(|line| line.len() <= 100), "{help}");
    for line in help.lines().filter_map(|line| line.strip_prefix("  --")) {
        let name = line.split(' ').next().unwrap();
        assert!(server::config::flags::all_flags().any(|flag| flag.name == name), "{line}");
    }
    assert!(help.contains("kontiki --help"), "{help}");
}

#[test]
fn usage_errors_go_to_standard_error_with_status_2() {
    for line in ["nope", "utl", "utl snapshot", "utl verify", "tune disk", "tune disk a b", "help nope"] {
        let error = parse_line(line).expect_err(line);
        assert_eq!((error.use_stderr(), error.exit_code()), (true, 2), "{line}");
    }
}

const UPDATE_COMMAND: &str = "UPDATE_DOCS=1 cargo test -p kontiki-cli command_reference";

/// Returns the long help of the command at `path`, without trailing spaces and without the entry for `--help`.
fn reference_help(path: &str) -> String {
    let help = help(&format!("{path} --help"))
        .replace("  -h, --help\n          Print help (see a summary with '-h')\n\n", "")
        .replace("Options:\nExample", "Example");
    let lines = help.trim_end().lines().map(str::trim_end).filter(|line| !line.starts_with("  -h, --help"));
    lines.collect::<Vec<_>>().join("\n")
}

/// Returns the part of `text` that begins with `start` and is followed by `end`.
fn excerpt<'a>(text: &'a str, start: &str, end: &str) -> Option<&'a str> {
    let rest = &text[text.find(start)?..];
    Some(&rest[..rest.find(end)?])
}

/// Returns the reference page. It lists the flags that many commands share only once, as `kontiki put` has them.
fn command_reference() -> String {
    let put = reference_help("put");
    let connection = excerpt(&put, "Connection:\n", "Example").unwrap();
    let write_out = excerpt(&put, "  -w, --write-out", "Connection:\n").unwrap();
    let mut page = format!(
        "# Commands\n\n<!-- This page is generated. To update it, run: {UPDATE_COMMAND} -->\n\n\
         Without a command, `kontiki` starts the server; see [Server flags](flags.md). Every command accepts \
         `--help`.\n\n```text\n{}\n```\n\n\
         ## Connection flags\n\n```text\n{}\n```\n\n## Output format\n\n```text\n{}\n```\n",
        exit::HELP,
        connection.trim_start_matches("Connection:\n").trim_end(),
        write_out.trim_end()
    );
    for (path, command) in all_commands().into_iter().skip(1) {
        page += &format!("\n## kontiki {path}\n\n");
        if command.has_subcommands() {
            page += &format!("{}\n", command.get_long_about().or(command.get_about()).unwrap());
            continue;
        }
        let mut help = reference_help(&path);
        let mut shared = Vec::new();
        if let Some(own) = excerpt(&help, "Connection:\n", "Example") {
            // A command whose `--endpoints` has another meaning lists that among its own flags.
            let first = if own.contains("--endpoints") { "--endpoints" } else { "--cacert" };
            let [found, expected] =
                [own, connection].map(|text| text[text.find(first).unwrap()..].split_whitespace());
            assert!(found.eq(expected), "`kontiki {path}` has {own}");
            help = help.replace(own, "");
            shared.push("the [connection flags](#connection-flags)");
        }
        if help.contains(write_out) {
            help = help.replace(write_out, "");
            shared.push("[`--write-out`](#output-format)");
        }
        page += &format!("```text\n{help}\n```\n");
        if !shared.is_empty() {
            page += &format!("\nIt also takes {}.\n", shared.join(" and "));
        }
    }
    page
}

#[test]
fn command_reference_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/cli.md");
    if std::env::var_os("UPDATE_DOCS").is_some_and(|value| value == "1") {
        fs::write(path, command_reference()).unwrap();
    }
    let is_current = fs::read_to_string(path).is_ok_and(|page| page == command_reference());
    assert!(is_current, "docs/reference/cli.md is out of date; run `{UPDATE_COMMAND}`");
}
