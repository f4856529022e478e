//! Damages each kind of file in a member's directory in each way, and checks what the member does.
//!
//! A damaged member must serve everything that was acknowledged, repair itself from its peers, or exit with
//! a message that names the file and the next command. It must never return wrong data, crash or hang.
//!
//! `table` states the outcome of each *cell*: a part of the directory, a kind of damage, a role and a moment.
//! Each test selects some cells of one role, builds one `template` for them, and runs an `experiment` for
//! each on a copy. The cells of a test run concurrently, because they spend most of their time waiting.
//!
//! `clusters` has a smaller table for two damaged members and for restored clusters.
//!
//! Files that exist only during a snapshot transfer, a restore or a repair are not covered. The tests only
//! ever damage the files of a Kontiki server that they have started themselves.

mod clusters;
mod data;
mod experiment;
mod files;
mod image;
mod members;
mod table;
mod template;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use anyhow::{Result, bail};

use kontiki_tests::harness::server::Binary;

use crate::subject;
use experiment::{Experiment, Verdict};
use members::Members;
use table::{Cell, Role};
use template::Template;

/// The time after which a member that should have served, logged or exited is considered to hang. It is
/// longer than in other tests, because many servers share the machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of cells that run at the same time.
const CONCURRENT_CELLS: usize = 6;
/// The maximum number of times that a cell is run because it did not reach the state that it describes. A
/// cell that fails is never repeated.
const ATTEMPTS_MAX: usize = 8;

/// Defines one test for each role and [filter](Cell::matches), and lists them in `SELECTIONS`.
macro_rules! cell_tests {
    ($($(#[$attribute:meta])* $name:ident: $role:ident, $filter:literal;)+) => {
        const SELECTIONS: &[(Role, &str)] = &[$((Role::$role, $filter)),+];
        $(
            #[test]
            $(#[$attribute])*
            fn $name() -> Result<()> {
                run_cells(Role::$role, $filter)
            }
        )+
    };
}

cell_tests! {
    // These samples include each way of finding damage, and each kind of outcome.
    single_member_handles_each_missing_file: Single, "missing";
    follower_recovers_its_active_wal_segment_and_its_index_tree: Follower, "wal-active,index-tree";
    leader_recovers_its_history_and_its_whole_directory: Leader, "flipped/history,member-dir";

    #[ignore = "restarts a member for each damaged file"]
    single_member_handles_damage_to_the_wal: Single, "wal";
    #[ignore = "restarts a member for each damaged file"]
    follower_handles_damage_to_the_wal: Follower, "wal";
    #[ignore = "restarts a member for each damaged file"]
    leader_handles_damage_to_the_wal: Leader, "wal";

    #[ignore = "restarts a member for each damaged file"]
    single_member_handles_damage_to_the_history: Single, "history";
    #[ignore = "restarts a member for each damaged file"]
    follower_handles_damage_to_the_history: Follower, "history";
    #[ignore = "restarts a member for each damaged file"]
    leader_handles_damage_to_the_history: Leader, "history";

    #[ignore = "restarts a member for each damaged file"]
    single_member_handles_damage_to_the_index: Single, "index";
    #[ignore = "restarts a member for each damaged file"]
    follower_handles_damage_to_the_index: Follower, "index";
    #[ignore = "restarts a member for each damaged file"]
    leader_handles_damage_to_the_index: Leader, "index";

    #[ignore = "restarts a member for each damaged file"]
    single_member_handles_damage_to_other_files: Single, "identity,founding,guard,stamp,reserve,member-dir";
    #[ignore = "restarts a member for each damaged file"]
    follower_handles_damage_to_other_files: Follower, "identity,founding,guard,stamp,reserve,member-dir";
    #[ignore = "restarts a member for each damaged file"]
    leader_handles_damage_to_other_files: Leader, "identity,founding,guard,stamp,reserve,member-dir";
}

#[test]
fn every_cell_belongs_to_a_test() {
    for cell in table::cells() {
        let is_selected = SELECTIONS.iter().any(|&(role, filter)| cell.role == role && cell.matches(filter));
        assert!(is_selected, "no test runs {cell}");
    }
}

/// Runs all cells of `role` that `filter` selects, even after one has failed, and prints the outcome of each.
fn run_cells(role: Role, filter: &str) -> Result<()> {
    let mut cells = table::cells();
    cells.retain(|cell| cell.role == role && cell.matches(filter));
    for alternative in filter.split(',') {
        assert!(cells.iter().any(|cell| cell.matches(alternative)), "{alternative:?} selects no cell");
    }
    let binary = &subject::kontiki()?;
    let template = Template::build(binary, if role == Role::Single { 1 } else { 3 })?;

    let (queue, failed) = (Mutex::new(cells.iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().expect("the lock should not be poisoned").next();
    let work = || {
        while let Some(&cell) = next() {
            match run_cell(binary, cell, &template) {
                Ok(None) => println!("{cell}: {}", cell.expected),
                Ok(Some(message)) => println!("{cell}: {}: {message}", cell.expected),
                Err(error) => {
                    failed
                        .lock()
                        .expect("the lock should not be poisoned")
                        .push(format!("{cell}: {error:#}"));
                }
            }
        }
    };
    thread::scope(|scope| (0..CONCURRENT_CELLS).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().expect("the lock should not be poisoned");
    assert!(failed.is_empty(), "{} of {} cells failed:\n{}", failed.len(), cells.len(), failed.join("\n"));
    Ok(())
}

/// Runs one cell, and returns the member's error message if it refused to run.
///
/// A failed assertion is returned as an error, and the members' directories and logs are kept.
fn run_cell(binary: &Binary, cell: Cell, shared: &Template) -> Result<Option<String>> {
    for attempt in 0..ATTEMPTS_MAX {
        // The sizes of a template's WAL files depend on timing, and can rule out the state that a cell needs.
        let fresh = (attempt >= 2).then(|| Template::build(binary, shared.images.len())).transpose()?;
        let template = fresh.as_ref().unwrap_or(shared);
        let mut members = Members::new(binary, template.images.len())?;
        let run = || Experiment::start(cell, template, &mut members).and_then(Experiment::run);
        let verdict = catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|payload| {
            let text = payload.downcast_ref::<String>().map(String::as_str);
            bail!("{}", text.or(payload.downcast_ref::<&str>().copied()).unwrap_or("a panic"))
        });
        match verdict {
            Ok(Verdict::Passed(message)) => return Ok(message),
            Ok(Verdict::Disturbed(reason)) => println!("{cell}: starting again, because {reason}"),
            Err(error) => bail!("{error:#} (kept {})", members.keep()?.display()),
        }
    }
    bail!("all {ATTEMPTS_MAX} attempts were disturbed")
}
