//! Damages each kind of file in a member's directory in each way, and checks what the member does.
//!
//! A damaged member must serve everything that was acknowledged, repair itself from its peers, or exit with
//! a message that names the file and the next command. It must never return wrong data, crash or hang.
//!
//! `table` states the outcome of each *cell*: a part of the directory, a kind of damage, a role and a moment.
//! `template` builds a single member and a cluster of three once, and `experiment` runs one cell on a copy.
//! Cells run concurrently, because they spend most of their time waiting.
//!
//! The check only ever damages the files of a Kontiki server that it has started itself.

mod data;
mod experiment;
mod files;
mod image;
mod members;
mod table;
mod template;

use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use kontiki_tests::harness::server::Binary;

use super::{CheckResult, Failure, ensure, require_kontiki};
use experiment::{Experiment, Verdict};
use members::Members;
use table::{Cell, Outcome, Role};
use template::Template;

/// The time after which a member that should have served, logged or exited is considered to hang. It is
/// longer than in other checks, because many servers share the machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of cells that run at the same time.
const CONCURRENT_CELLS: usize = 6;
/// The maximum number of times that a cell is run because it did not reach the state that it describes. A
/// cell that fails is never repeated.
const ATTEMPTS_MAX: usize = 8;

/// Runs the cells that `filter` selects, or all of them, and prints the outcome of each.
///
/// A cell has a name such as `wal-active/flipped/leader/stopped`. The filter `wal/leader,identity` selects
/// the cells for a leader's WAL files, and those for the identity file.
pub fn run(binary: &Binary, filter: Option<&str>) -> CheckResult {
    require_kontiki(binary, "damage")?;
    let mut cells = table::cells();
    for alternative in filter.iter().flat_map(|filter| filter.split(',')) {
        assert!(
            cells.iter().any(|cell| cell.matches(alternative)),
            "{alternative:?} selects no cell; cells have names such as {}",
            cells[0]
        );
    }
    cells.retain(|cell| filter.is_none_or(|filter| cell.matches(filter)));
    let (single, cluster) = thread::scope(|scope| {
        let single = scope.spawn(|| Template::build(binary, 1));
        let cluster = Template::build(binary, 3);
        (single.join().expect("building a template does not panic"), cluster)
    });
    let (single, cluster) = (single?, cluster?);

    let (queue, failed) = (Mutex::new(cells.iter()), Mutex::new(Vec::new()));
    let next = || queue.lock().expect("the lock should not be poisoned").next();
    let work = || {
        while let Some(&cell) = next() {
            match run_cell(binary, cell, if cell.role == Role::Single { &single } else { &cluster }) {
                Ok(None) => println!("{cell}: {}", cell.expected),
                Ok(Some(message)) => println!("{cell}: {}: {message}", cell.expected),
                Err(failure) => {
                    println!("{cell}: FAILED: {failure}");
                    failed.lock().expect("the lock should not be poisoned").push(cell.to_string());
                }
            }
        }
    };
    thread::scope(|scope| (0..CONCURRENT_CELLS).for_each(|_| drop(scope.spawn(work))));
    let failed = failed.into_inner().expect("the lock should not be poisoned");
    assert!(failed.is_empty(), "{} of {} cells: {}", failed.len(), cells.len(), failed.join(","));

    let counts = [Outcome::Serves, Outcome::Repairs, Outcome::Refuses, Outcome::Undetected]
        .map(|outcome| format!("{outcome} {}", cells.iter().filter(|cell| cell.expected == outcome).count()));
    Ok(format!("{} cells: {}", cells.len(), counts.join(", ")))
}

/// Runs one cell, and returns the member's error message if it refused to run.
fn run_cell(binary: &Binary, cell: Cell, shared: &Template) -> Result<Option<String>> {
    for attempt in 0..ATTEMPTS_MAX {
        // The sizes of a template's WAL files depend on timing, and can rule out the state that a cell needs.
        let fresh = (attempt >= 2).then(|| Template::build(binary, shared.images.len())).transpose()?;
        let template = fresh.as_ref().unwrap_or(shared);
        let mut members = Members::new(binary, template.images.len())?;
        match Experiment::start(cell, template, &mut members).and_then(Experiment::run) {
            Ok(Verdict::Passed(message)) => return Ok(message),
            Ok(Verdict::Disturbed(reason)) => println!("{cell}: starting again, because {reason}"),
            Err(failure) => {
                return Err(Failure::Violation(format!("{failure} (kept {})", members.keep()?.display())));
            }
        }
    }
    Err(std::io::Error::other(format!("all {ATTEMPTS_MAX} attempts were disturbed")).into())
}
