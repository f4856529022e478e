//! Damages two of three members at once, and members of a cluster that has just been restored from a
//! snapshot.
//!
//! All members are killed, some are damaged in the same way, and all are started again. The cluster must
//! either serve every acknowledged write from every member, or keep its files and wait for an operator. In
//! the second case, the test follows the advice in the log.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result};

use kontiki_tests::harness::wait::wait_until;

use super::WAIT_TIMEOUT;
use super::data::{Data, Phase, ReadError};
use super::files;
use super::image::Image;
use super::members::Members;
use super::table::{Damage, Part};
use super::template::Template;
use crate::subject;
use Outcome::{Repairs, Waits};

/// The advice of a member that cannot be repaired because there is no leader.
const NO_LEADER_ADVICE: &str = "or is gone for good, follow";

/// The history of the cluster, and the number of members that are damaged.
#[derive(Clone, Copy, Debug)]
struct Setting {
    is_restored: bool,
    damaged: usize,
}

const SETTINGS: [Setting; 3] = [
    Setting { is_restored: false, damaged: 2 },
    Setting { is_restored: true, damaged: 1 },
    Setting { is_restored: true, damaged: 2 },
];

/// The reaction of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Every member serves every acknowledged write.
    Repairs,
    /// There is no leader until the operator intervenes.
    Waits,
}

/// A member whose WAL is intact still votes.
const KEEPS_VOTES: [Outcome; 3] = [Repairs; 3];
const LOSES_VOTES: [Outcome; 3] = [Waits, Repairs, Waits];

/// The damage, and its outcomes in the order of [`SETTINGS`].
const TABLE: [(Part, Damage, [Outcome; 3]); 8] = [
    (Part::Index, Damage::Missing, KEEPS_VOTES),
    (Part::Index, Damage::Empty, KEEPS_VOTES),
    (Part::Index, Damage::Truncated, KEEPS_VOTES),
    (Part::Index, Damage::Zeroed, KEEPS_VOTES),
    (Part::HistoryDir, Damage::Missing, KEEPS_VOTES),
    (Part::WalNeeded, Damage::Missing, LOSES_VOTES),
    (Part::WalDir, Damage::Empty, LOSES_VOTES),
    (Part::MemberDir, Damage::Missing, LOSES_VOTES),
];

#[test]
#[ignore = "starts and damages a cluster for each kind of damage"]
fn two_members_are_damaged() -> Result<()> {
    run_column(0)
}

#[test]
#[ignore = "starts and damages a cluster for each kind of damage"]
fn one_member_of_a_restored_cluster_is_damaged() -> Result<()> {
    run_column(1)
}

#[test]
#[ignore = "starts and damages a cluster for each kind of damage"]
fn two_members_of_a_restored_cluster_are_damaged() -> Result<()> {
    run_column(2)
}

#[test]
fn restored_cluster_survives_two_empty_indexes_or_a_wiped_member() -> Result<()> {
    let template = Template::build(&subject::kontiki()?, 1)?;
    run_cell(&template, SETTINGS[2], Part::Index, Damage::Empty, Repairs)?;
    run_cell(&template, SETTINGS[1], Part::MemberDir, Damage::Missing, Repairs)
}

/// The graceful stop gives the damaged members checkpoints that include the entries which the third one lacks.
#[test]
fn two_damaged_members_are_repaired_from_an_intact_member_that_is_behind() -> Result<()> {
    let (mut members, mut data) = (Members::new(&subject::kontiki()?, 3)?, Data::default());
    members.start_all(&[])?;
    data.write_initial(members.client(0))?;
    data.hash(members.client(2))?;
    members.stop(2)?;
    data.write_versions(members.client(0), Phase::Checkpointed, 10)?;
    let hash = data.hash(members.client(0))?;
    data.hash(members.client(1))?;
    for member in 0..2 {
        members.stop(member)?;
        std::fs::remove_dir_all(members.member_dir(member).join("history"))?;
    }
    (0..3).try_for_each(|member| members.launch(member, &[]))?;
    (0..3).for_each(|member| assert_serves(&members, member, &data, hash));
    data.write_versions(members.client(0), Phase::AfterDamage, 1)
}

#[test]
fn damage_reference_shows_the_outcomes_of_clusters() {
    let mut table = "| File | Damage | Two members | One member, restored | Two members, restored |\n\
                     |---|---|---|---|---|\n"
        .to_owned();
    for (part, damage, outcomes) in TABLE {
        let outcomes = outcomes.map(|outcome| format!("{outcome:?}").to_lowercase()).join(" | ");
        table += &format!("| {} | {} | {outcomes} |\n", part.names().1, damage.name());
    }
    super::table::check_reference(&[("clusters", table)]);
}

/// Runs the cells of one of the [`SETTINGS`], half of them at a time.
fn run_column(column: usize) -> Result<()> {
    let setting = SETTINGS[column];
    let template = &Template::build(&subject::kontiki()?, if setting.is_restored { 1 } else { 3 })?;
    for rows in TABLE.chunks(TABLE.len() / 2) {
        thread::scope(|scope| {
            let start = |&(part, damage, outcomes): &(Part, Damage, [Outcome; 3])| {
                let run = move || run_cell(template, setting, part, damage, outcomes[column]);
                let name = format!("{part:?}/{damage:?}");
                thread::Builder::new().name(name).spawn_scoped(scope, run).expect("a thread should start")
            };
            let cells: Vec<_> = rows.iter().map(start).collect();
            cells.into_iter().try_for_each(|cell| cell.join().expect("the cell should pass"))
        })?;
    }
    Ok(())
}

fn run_cell(
    template: &Template,
    setting: Setting,
    part: Part,
    damage: Damage,
    expected: Outcome,
) -> Result<()> {
    let (mut members, mut data) = (Members::new(&subject::kontiki()?, 3)?, template.data.clone());
    for (member, image) in template.images.iter().enumerate() {
        image.restore(&members.member_dir(member), Path::new(""))?;
    }
    if setting.is_restored {
        members.restore_all_from_first()?;
    }
    members.start_all(&[])?;
    data.write_versions(members.client(0), Phase::Recent, 10)?;
    let hash = data.hash(members.client(0))?;
    (0..3).for_each(|member| assert_serves(&members, member, &data, hash));
    (0..3).try_for_each(|member| members.process(member).kill())?;

    let mut kept = Vec::new();
    for member in 0..setting.damaged {
        let dir = members.member_dir(member);
        let location = files::locate(&Image::capture(&dir)?, part).context("the member has no such part")?;
        files::apply(&dir, &location, damage, &Image::default())?;
        kept.push(data_files(&dir));
    }
    // Two empty members that meet no other one would found a new cluster.
    let intact = 2;
    members.launch(intact, &[])?;
    assert!(members.process(intact).wait_for_line("serving peer traffic", WAIT_TIMEOUT));
    (0..intact).try_for_each(|member| members.launch(member, &[]))?;

    if expected == Repairs {
        (0..3).for_each(|member| assert_serves(&members, member, &data, hash));
        return data.write_versions(members.client(0), Phase::AfterDamage, 1);
    }
    for (member, kept) in kept.iter().enumerate() {
        let process = members.process(member);
        assert!(process.wait_for_line(NO_LEADER_ADVICE, WAIT_TIMEOUT), "no advice: {:#?}", process.lines());
        process.kill()?;
        let remaining = data_files(&members.member_dir(member));
        assert!(kept.is_subset(&remaining), "m{member} had {kept:?}, and has only {remaining:?}");
    }
    members.stop(intact)?;
    members.launch(intact, &["--force-new-cluster"])?;
    assert_serves(&members, intact, &data, hash);
    data.write_versions(members.client(intact), Phase::AfterDamage, 1)
}

/// Returns the paths of the index and of the segments of the WAL and the history in the directory `member`,
/// without those that have never been written.
fn data_files(member: &Path) -> BTreeSet<PathBuf> {
    let image = Image::capture(member).unwrap_or_default();
    let holds_data = |path: &PathBuf| {
        path.extension().is_some_and(|end| end == "db" || end == "walseg" || end == "seg")
            && std::fs::read(member.join(path)).is_ok_and(|bytes| bytes.iter().any(|byte| *byte != 0))
    };
    image.files().map(|(path, _)| path.to_owned()).filter(holds_data).collect()
}

/// Waits until `member` serves `data`. It must never return anything else.
#[track_caller]
fn assert_serves(members: &Members, member: usize, data: &Data, hash: u32) {
    let mut result = Ok(());
    wait_until(WAIT_TIMEOUT, || {
        result = data.check_all(members.client(member), Some(hash));
        !matches!(result, Err(ReadError::Unavailable(_)))
    });
    if let Err(ReadError::Unavailable(text) | ReadError::Wrong(text)) = result {
        panic!("m{member} does not serve the data: {text}; log: {:#?}", members.log(member));
    }
}
