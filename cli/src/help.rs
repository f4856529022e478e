//! The top-level help, which lists the commands by task.
//!
//! `clap` can print only one list of commands, so this module writes the list itself. It takes the summaries from the
//! definitions of the commands. The help of each command is `clap`'s own.

use clap::Command;

use crate::exit;

/// The headings of the help, each with the names of its commands. A test fails if a command is in no group, except for
/// those that only pods and packagers run. The command reference and the manual pages describe those too.
const GROUPS: [(&str, &[&str]); 4] = [
    ("Read and write keys", &["put", "get", "del", "watch", "history"]),
    ("Watch a cluster", &["status", "top", "du", "debug"]),
    ("Back up and recover", &["backup", "undo", "recover", "utl"]),
    ("Switch from etcd, or set up a host", &["migrate", "check-config", "tune", "bench", "completion"]),
];

pub(crate) const EXAMPLES: &str = "\
Examples:
  kontiki --data-dir /var/lib/kontiki/data  Start a single-member cluster on localhost:2379.
  kontiki --config-file kontiki.yaml        Start a server with the settings in a file.
  kontiki --version                         Print the version.
  kontiki help utl snapshot restore         Show the help of a command.";

/// The end of `kontiki -h`, whose whole output must fit on two screens of 24 lines.
const COMMON_FLAGS: &str = "\
Common server flags:
  --name NAME                          Name of this member
  --data-dir DIR                       Directory that holds this member's data
  --listen-client-urls URLS            URLs on which to listen for clients
  --advertise-client-urls URLS         URLs at which clients reach this member
  --listen-peer-urls URLS              URLs on which to listen for the other members
  --initial-advertise-peer-urls URLS   URLs at which the other members reach this member
  --initial-cluster NAME=URL,...       Names and peer URLs of all members, for the first start
  --initial-cluster-state STATE        `new` to create a cluster, or `existing` to join one

Run 'kontiki --help' to list all server flags, including those for TLS.";

/// Gives `program`, which is the root of the command tree, the texts for `-h` and `--help`.
pub(crate) fn attach(program: Command) -> Command {
    let start = format!("{}{EXAMPLES}", list_commands(&program));
    program
        .help_template("{about}\n\n{usage-heading} {usage}{after-help}")
        .after_help(format!("{start}\n\n{COMMON_FLAGS}"))
        .after_long_help(format!("{start}\n\n{}\n\n{}", exit::HELP, server::config::flags::help_text()))
}

/// Returns the groups, each followed by an empty line.
fn list_commands(program: &Command) -> String {
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or(0);
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{heading}:\n");
        for name in names {
            let summary = program.find_subcommand(name).and_then(Command::get_about);
            let summary = summary.expect("the groups name only commands, which all have a summary");
            text += &format!("  {name:width$}  {summary}\n");
        }
        text.push('\n');
    }
    text
}
