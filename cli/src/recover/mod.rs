//! `kontiki recover`: restores a cluster that is down from the newest data that is left.
//!
//! The three commands pass files to each other, which the operator copies between the hosts. None of them contacts a
//! member. `docs/reference/recovery.md` has the rules and the formats.
//!
//! | Command | Reads | Writes | Modules |
//! |---|---|---|---|
//! | `summarize` | A stopped member | Its summary and its export | `summarize`, `settings`, `old_data` |
//! | `plan` | Summaries, snapshot files, backups | The plan and its snapshot | `plan`, `gather`, `report` |
//! | `restore` | The plan and its snapshot | The member's directories | `restore`, `settings`, `old_data`, `set_aside` |
//!
//! The decisions are not made here, but in [`recovery::source`] and [`recovery::plan`], where the simulator tests them. The
//! export and the restore themselves are those of `kontiki utl`. The module `snapshot` reads the file of a source, and
//! `earlier` lists the data that earlier runs have set aside.

mod earlier;
mod error;
mod files;
mod gather;
mod old_data;
mod plan;
mod report;
mod restore;
mod set_aside;
mod settings;
mod snapshot;
mod summarize;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::Subcommand;

use crate::exit;
use crate::output::print_report;
use error::RecoverError;

pub(crate) const ROUTE: &str = "\
Example, as root, in which the host m1 collects the files:
  1. On every host, stop the member and summarize it:
       systemctl disable --now kontiki
       kontiki recover summarize --env-file /etc/default/kontiki --out /var/lib/kontiki/recovery
       rsync -a /var/lib/kontiki/recovery m1:/var/lib/kontiki/
  2. On m1, compare the summaries with your backups and snapshot files, and confirm the plan:
       kontiki recover plan /var/lib/kontiki/recovery/*.summary /mnt/backups/kontiki \\
         --out /var/lib/kontiki/recovery/plan
  3. On every host, restore the plan and start the member:
       rsync -a m1:/var/lib/kontiki/recovery/plan /var/lib/kontiki/recovery/
       kontiki recover restore /var/lib/kontiki/recovery/plan --env-file /etc/default/kontiki
       systemctl enable --now --no-block kontiki";

const SUMMARIZE_EXAMPLES: &str = "\
Examples:
  kontiki recover summarize --env-file /etc/default/kontiki --out /var/lib/kontiki/recovery
  kontiki recover summarize --config-file /etc/kontiki/kontiki.yaml --out recovery
  kontiki recover summarize --out recovery -- --name m1 --data-dir /var/lib/etcd \\
    --initial-advertise-peer-urls https://10.0.0.1:2380";

const PLAN_EXAMPLES: &str = "\
Examples:
  Restore the newest state, without a host that is lost:
    kontiki recover plan m1.summary m2.summary nightly.db s3://backups/kontiki --gone m3 --out plan

  Go back in time:
    kontiki recover plan m1.summary m2.summary m3.summary /mnt/backups/kontiki \\
      --to-time 2026-03-01T14:29:59Z --out plan";

const RESTORE_EXAMPLES: &str = "\
Example:
  kontiki recover restore /var/lib/kontiki/recovery/plan --env-file /etc/default/kontiki";

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Save what is left of the stopped member on this host.
    ///
    /// The command writes NAME.summary, which describes the member, and NAME.db, which is a snapshot
    /// of all its data that can be read. Run it also if the data is damaged or gone, because the
    /// summary tells the plan about the host. It does not modify the member. The directory of --out
    /// needs room for one copy of the data, or for two if the member is damaged.
    #[command(verbatim_doc_comment, after_help = SUMMARIZE_EXAMPLES)]
    #[command(override_usage = "kontiki recover summarize [OPTIONS] --out <DIR> [-- <SERVER FLAGS>...]")]
    Summarize(summarize::SummarizeArgs),

    /// Choose the newest source, and write the plan that every host restores.
    ///
    /// The command prints a table of the sources, the one that it recommends, why, and what that
    /// loses, and then asks for confirmation. If the sources belong to several foundings, which are
    /// separate histories, it describes each of them and needs --founding.
    ///
    /// The plan has a copy of the source, its hash, a new cluster token, the members, and a starting
    /// revision far above those of all sources. TMPDIR needs room for one snapshot of each founding
    /// in a backup, and for one more.
    #[command(verbatim_doc_comment, after_help = PLAN_EXAMPLES)]
    Plan(plan::PlanArgs),

    /// Replace the data of the stopped member on this host with that of a plan.
    ///
    /// The command verifies the plan's snapshot first. It refuses a member that is running, or that
    /// has a later write than the plan's sources. It moves the old data to member/before-restore.N in
    /// the data directory, and gives the new files the owner of the directory. If the command is
    /// interrupted, run it again.
    #[command(verbatim_doc_comment, after_help = RESTORE_EXAMPLES)]
    #[command(override_usage = "kontiki recover restore [OPTIONS] <PLAN> [-- <SERVER FLAGS>...]")]
    Restore(restore::RestoreArgs),
}

pub(crate) fn run(command: Command) -> Result<ExitCode, RecoverError> {
    let report = match command {
        Command::Summarize(args) => summarize::run(&args)?,
        Command::Plan(args) => plan::run(&args)?,
        Command::Restore(args) => restore::run(&args)?,
    };
    Ok(exit::complete_if(print_report(report)))
}
