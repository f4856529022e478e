//! Accepts connection flags before the name of a command, as in `kontiki --endpoints a:2379 get key`.
//!
//! Users of etcdctl are used to that order, but a command line that starts with a flag normally starts the
//! server. The two cannot be confused, because the server has none of these flags. This module finds the name
//! of the command, and moves the flags behind it, where `clap` expects them.

use std::ffi::OsString;

use clap::{Args, Command};

use crate::connection::ConnectionArgs;
use crate::output::OutputArgs;

/// Returns the index in `args` of the name of the command, or `None` if the arguments are meant for the server.
/// `args[0]` is the program name.
pub(crate) fn command_position(args: &[OsString]) -> Option<usize> {
    let mut position = 1;
    loop {
        let argument = args.get(position)?.to_string_lossy();
        if !argument.starts_with('-') {
            return Some(position);
        }
        position += client_flag_len(&argument)?;
    }
}

/// Returns the number of arguments, 1 or 2, that make up the flag that starts with `argument`. Returns `None` if
/// it is not a connection or output flag.
fn client_flag_len(argument: &str) -> Option<usize> {
    let flags = client_flags();
    // The one hidden flag, `--discovery-srv`, is also a flag of the server.
    let mut flags = flags.get_arguments().filter(|flag| !flag.is_hide_set());
    let (flag, has_value) = match argument.strip_prefix("--") {
        Some(long) => {
            let name = long.split_once('=').map_or(long, |(name, _)| name);
            (flags.find(|flag| flag.get_long() == Some(name))?, name != long)
        }
        None => {
            let short = argument.split_once('=').map_or(argument, |(short, _)| short);
            let is_named = |letter| short == format!("-{letter}");
            (flags.find(|flag| flag.get_short().is_some_and(is_named))?, short != argument)
        }
    };
    Some(if has_value || flag.is_require_equals_set() { 1 } else { 2 })
}

fn client_flags() -> Command {
    OutputArgs::augment_args(ConnectionArgs::augment_args(Command::new("kontiki")))
}

/// Moves the flags that precede the command behind the words that select it in the tree of `root`. If the
/// command is `help`, which takes no flags, they are dropped.
pub(crate) fn command_first(mut args: Vec<OsString>, root: &Command) -> Vec<OsString> {
    let Some(start) = command_position(&args) else { return args };
    if args[start] == "help" {
        args.drain(1..start);
        return args;
    }
    let mut command = root;
    let mut words = 0;
    while let Some(child) = args.get(start + words).and_then(|word| command.find_subcommand(word)) {
        command = child;
        words += 1;
    }
    // An unknown command moves as well, so that the error is about the command and not about the flags.
    args[1..start + words.max(1)].rotate_left(start - 1);
    args
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(line: &str) -> Vec<OsString> {
        ["kontiki"].into_iter().chain(line.split_whitespace()).map(OsString::from).collect()
    }

    #[test]
    fn leading_connection_flags_move_behind_the_command() {
        let root = Command::new("kontiki")
            .subcommand(Command::new("get"))
            .subcommand(Command::new("backup").subcommand(Command::new("run")));
        for (given, expected) in [
            ("get k", "get k"),
            ("--endpoints a:1 get k", "get --endpoints a:1 k"),
            ("--user get -w json --cacert=f get -- -k", "get --user get -w json --cacert=f -- -k"),
            ("--insecure-skip-tls-verify -w=json get k", "get --insecure-skip-tls-verify -w=json k"),
            ("--endpoints=a:1 backup run --to d", "backup run --endpoints=a:1 --to d"),
            ("--endpoints=a:1 member list", "member --endpoints=a:1 list"),
            ("--endpoints a:1 help get", "help get"),
        ] {
            assert_eq!(command_first(words(given), &root), words(expected));
        }
    }

    #[test]
    fn command_lines_of_the_server_are_left_to_the_server() {
        for line in
            ["", "--name get", "--name=a get", "--endpoints", "--endpoints a:1", "--help", "-", "-wal-dir d"]
        {
            assert_eq!(command_position(&words(line)), None, "{line}");
        }
        for flag in server::config::flags::all_flags() {
            for line in [format!("--{} x get", flag.name), format!("-{}=x get", flag.name)] {
                assert_eq!(command_position(&words(&line)), None, "{line}");
            }
        }
    }
}
