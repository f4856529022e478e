//! The advice for a command that only `etcdctl` or `etcdutl` has, such as `kontiki member list`, or that this program
//! has under another name.
//!
//! `clap` would suggest the command with the most similar spelling, which for `compact` is `completion`. The advice does
//! not repeat the arguments, because they may hold a password.

use std::ffi::OsString;

use clap::Command;

use crate::flag_order;

/// The replacement for a command that this program lacks.
#[derive(Clone, Copy)]
enum Advice {
    /// The command of the same name in `etcdctl`.
    Etcdctl,
    /// The commands in this text.
    Other(&'static str),
}

/// The commands of `etcdctl` and `etcdutl` 3.7 for which this program has none of the same name.
const COMMANDS: [(&str, Advice); 20] = [
    ("alarm", Advice::Etcdctl),
    ("auth", Advice::Etcdctl),
    ("check", Advice::Other(CHECK)),
    ("compaction", Advice::Etcdctl),
    ("defrag", Advice::Other(DEFRAG)),
    ("downgrade", Advice::Other(DOWNGRADE)),
    ("elect", Advice::Etcdctl),
    ("endpoint", Advice::Other(ENDPOINT)),
    ("hashkv", Advice::Other(HASHKV)),
    ("lease", Advice::Etcdctl),
    ("lock", Advice::Etcdctl),
    ("make-mirror", Advice::Etcdctl),
    ("member", Advice::Other(MEMBER)),
    ("move-leader", Advice::Etcdctl),
    ("options", Advice::Other("`kontiki help get` lists the connection flags.")),
    ("role", Advice::Etcdctl),
    ("snapshot", Advice::Other(SNAPSHOT)),
    ("txn", Advice::Etcdctl),
    ("user", Advice::Etcdctl),
    ("version", Advice::Other("Run `kontiki --version`.")),
];

/// The tasks whose command is below another one. Only the whole name selects them.
const NESTED: [(&str, &str); 2] =
    [("restore", RESTORE), ("rollback", "To go back to etcd, see `kontiki help migrate rollback`.")];

/// The names in [`COMMANDS`] that `etcdutl` has and `kontiki utl` lacks.
const ETCDUTL_NAMES: [&str; 3] = ["defrag", "hashkv", "version"];

const CHECK: &str = "\
etcdctl works with Kontiki: run `etcdctl check` with the same arguments.
`kontiki bench put` also measures a server, and `kontiki check-config` checks a server's flags.";

const DEFRAG: &str = "\
Kontiki needs no defragmentation, because a running member frees compacted data by itself.
To wait until it has done so, run `etcdctl defrag`.";

const DOWNGRADE: &str = "\
`etcdctl downgrade` cannot change the version of a Kontiki cluster.
To go back to etcd, see `kontiki help migrate rollback`.";

const ENDPOINT: &str = "\
etcdctl works with Kontiki: run `etcdctl endpoint` with the same arguments.
`kontiki status` also shows the status and the health of every member.";

const HASHKV: &str = "\
For running members, run `etcdctl endpoint hashkv`.
For a snapshot file, make a copy and run `etcdutl hashkv COPY`, which changes the file and invalidates its checksum.
`kontiki utl snapshot export DATA_DIR FILE` writes a snapshot file from a stopped member.";

const MEMBER: &str = "\
etcdctl works with Kontiki: run `etcdctl member` with the same arguments.
`kontiki status` also lists the members.";

const RESTORE: &str = "\
To restore a cluster that is down from its members, backups and snapshot files, see `kontiki help recover`.
To bring deleted keys back into a running cluster, see `kontiki help undo`.";

/// The guard files in existing data directories advise `kontiki utl rollback`.
const UTL_ROLLBACK: &str = "\
kontiki utl has no rollback command.
Run `kontiki migrate rollback` with the same arguments.";

const INTO_CLUSTER: &str = "\
kontiki backup restore has no flag --into-cluster.
Run `kontiki undo` with the other arguments. To set the keys back to the newest state of the backup, add
--to-revision with the last revision that `kontiki backup list` shows.";

const SNAPSHOT: &str = "\
To save a snapshot, run `etcdctl snapshot save FILE`, which works with Kontiki.
To inspect one, run `kontiki utl snapshot status FILE`. To restore one, see `kontiki help utl snapshot restore`.";

/// Returns the message for `args` if they run a command of etcd's tools that `program` lacks, or ask for its help.
/// `args[0]` is the program name.
///
/// Both tools accept any prefix that fits only one command. A prefix of one of our own commands is left to `clap`,
/// which suggests that command.
pub(crate) fn advice(args: &[OsString], program: &Command) -> Option<String> {
    let start = flag_order::command_position(args)?;
    let mut words = args[start..].iter().map_while(|word| word.to_str()).peekable();
    words.next_if_eq(&"help");
    let utl = words.next_if_eq(&"utl").and_then(|name| program.find_subcommand(name));
    let word = words.next()?;

    match (utl, word) {
        (Some(_), "rollback") => return Some(UTL_ROLLBACK.to_owned()),
        (None, "backup") if args.iter().any(|arg| arg == "--into-cluster") => {
            return Some(INTO_CLUSTER.to_owned());
        }
        _ => {}
    }
    if let Some((name, advice)) = NESTED.iter().find(|(name, _)| utl.is_none() && *name == word) {
        return Some(format!("kontiki has no {name} command.\n{advice}"));
    }
    let known = COMMANDS.iter().filter(|(name, _)| utl.is_none() || ETCDUTL_NAMES.contains(name));
    let matches: Vec<_> = known.filter(|(name, _)| name.starts_with(word)).collect();
    let [&(name, advice)] = matches[..] else { return None };
    let mut own_names = utl.unwrap_or(program).get_subcommands().map(Command::get_name);
    if word != name && own_names.any(|own| own.starts_with(word)) {
        return None;
    }
    let advice = match advice {
        Advice::Etcdctl => {
            &format!("etcdctl works with Kontiki: run `etcdctl {name}` with the same arguments.")
        }
        Advice::Other(text) => text,
    };
    Some(format!("kontiki has no {name} command.\n{advice}"))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    use super::*;
    use crate::Cli;
    use crate::tests::parse_line;

    fn advice_for(line: &str) -> Option<String> {
        let args: Vec<_> = ["kontiki"].into_iter().chain(line.split(' ')).map(OsString::from).collect();
        advice(&args, &Cli::command())
    }

    #[test]
    fn command_of_another_tool_is_named_however_it_is_written() {
        for (line, expected) in [
            ("compaction 5", "`etcdctl compaction`"),
            ("compact 5", "`etcdctl compaction`"),
            ("mem list", "`etcdctl member`"),
            ("help member", "`etcdctl member`"),
            ("--endpoints a:1 --user root:secret member list", "`etcdctl member`"),
            ("--endpoints=a:1 help lease grant", "`etcdctl lease`"),
            ("check perf", "`etcdctl check`"),
            ("endpoint status", "`kontiki status`"),
            ("snap restore f", "`kontiki help utl snapshot restore`"),
            ("hashkv f", "`etcdutl hashkv COPY`"),
            ("utl hashkv f", "`etcdutl hashkv COPY`"),
            ("help utl defrag", "needs no defragmentation"),
            ("version", "`kontiki --version`"),
            ("help rollback", "`kontiki help migrate rollback`"),
            ("restore f", "`kontiki help recover`"),
            ("utl rollback --etcd-version 3.6 /var/lib/etcd", "`kontiki migrate rollback`"),
            ("help utl rollback", "`kontiki migrate rollback`"),
            ("--user root:secret backup restore --from b --into-cluster --prefix a", "`kontiki undo`"),
        ] {
            let advice = advice_for(line).expect(line);
            assert!(advice.contains(expected) && !advice.contains("secret"), "{line}: {advice}");
        }
    }

    #[test]
    fn own_commands_and_their_misspellings_are_left_to_the_parser() {
        let program = Cli::command();
        for name in program.get_subcommands().map(Command::get_name).chain(["help"]) {
            assert_eq!(advice_for(name), None, "{name}");
        }
        for name in program.find_subcommand("utl").unwrap().get_subcommands().map(Command::get_name) {
            assert_eq!(advice_for(&format!("utl {name}")), None, "{name}");
        }
        for line in ["get member", "l", "utl check", "migrate rollback", "put k -- --into-cluster"] {
            assert_eq!(advice_for(line), None, "{line}");
        }
        for (line, meant) in [("statsu", "'status'"), ("chec", "'check-config'"), ("utl ver", "'verify'")] {
            assert_eq!(advice_for(line), None, "{line}");
            assert!(parse_line(line).unwrap_err().to_string().contains(meant), "{line}");
        }
    }

    #[test]
    fn advised_commands_of_kontiki_exist() {
        for name in COMMANDS.map(|(name, _)| name).into_iter().chain(NESTED.map(|(name, _)| name)) {
            let advice = advice_for(name).expect(name);
            let quoted = advice.split('`').skip(1).step_by(2);
            // The server handles `--version`.
            for line in quoted.filter_map(|line| line.strip_prefix("kontiki ")).filter(|l| *l != "--version")
            {
                let error = parse_line(line).err().filter(|error| error.kind() != ErrorKind::DisplayHelp);
                assert!(error.is_none(), "{line}: {error:?}");
            }
        }
    }
}
