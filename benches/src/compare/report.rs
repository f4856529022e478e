//! A report: where the numbers come from, the goals, pictures, and tables of medians; beside it every number of every round.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use super::contender::{Contender, FLAGS, Kind};
use super::results::{Figure, Results};
use super::scenario::Options;
use super::{goals, host, picture};

/// Writes `<date>-<host>.md`, `.csv` and pictures into `folder`, with the label before the dot if there is one; gives the
/// first one's path.
pub fn write_report(
    folder: &Path,
    data: &Path,
    contenders: &[Contender],
    options: &Options,
    label: Option<&str>,
    results: &Results,
) -> Result<PathBuf, Box<dyn Error>> {
    fs::create_dir_all(folder)?;
    let label = label.map(|label| format!("-{label}")).unwrap_or_default();
    let stem = folder.join(format!("{}-{}{label}", host::date(), host::name()));
    let pictures = picture::draw(&stem, results)?;
    let path = PathBuf::from(format!("{}.md", stem.display()));
    fs::write(&path, page(data, contenders, options, &pictures, results))?;
    fs::write(format!("{}.csv", stem.display()), results.csv())?;
    Ok(path)
}

fn page(
    data: &Path,
    contenders: &[Contender],
    options: &Options,
    pictures: &[String],
    results: &Results,
) -> String {
    let mut text = format!("# Servers by turns on one disk, {}\n\n", host::date());
    for (name, value) in host::facts(data) {
        text += &format!("- {name}: {value}\n");
    }
    for Contender { binary, kind, .. } in contenders {
        let version =
            if *kind == Kind::ZooKeeper { "as installed".to_owned() } else { host::version(&binary.path) };
        text += &format!("- {}: {version} {}\n", binary.name, binary.flags.join(" "));
    }
    text += &format!("- flags of all that speak etcd's API: {}\n", FLAGS.join(" "));
    let arguments = std::env::args().skip(1).collect::<Vec<_>>();
    text += &format!("- command: `cargo xtask bench {}`\n", arguments.join(" "));
    text += &format!(
        "- {} rounds, {} s a scenario, {} random keys of 16 bytes, values of {} bytes; medians over the rounds, \
         in brackets the least and the greatest\n",
        options.rounds,
        options.duration.as_secs_f64(),
        options.keys,
        options.value_len
    );
    for picture in pictures {
        text += &format!("\n![{picture}]({picture})\n");
    }
    let goals = goals::table(results, options.keys);
    if !goals.is_empty() {
        text += &format!("\n## Goals\n\n{goals}");
    }
    text += &(samples(results) + &numbers(results));
    if !results.left_out.is_empty() {
        text += "\n## Left out\n\n";
        text.extend(results.left_out.iter().map(|(what, rounds)| format!("- {what} (rounds: {rounds})\n")));
    }
    text
}

/// A line for each kind of work and each server, with all its figures.
fn samples(results: &Results) -> String {
    let works = results.works(|figure| figure == Figure::Rate);
    if works.is_empty() {
        return String::new();
    }
    let mut text = "\n## Work\n\n| work | server |".to_owned();
    text.extend(Figure::OF_SAMPLE.map(|figure| format!(" {} |", figure.name())));
    text += &format!("\n|---|---|{}\n", "---:|".repeat(Figure::OF_SAMPLE.len()));
    for work in works {
        for server in results.servers() {
            if results.median(server, work, Figure::Rate).is_none() {
                continue;
            }
            text += &format!("| {work} | {server} |");
            text.extend(
                Figure::OF_SAMPLE.map(|figure| format!(" {} |", cell(results, server, work, figure))),
            );
            text.push('\n');
        }
    }
    text
}

/// A line for each number of its own, and a column for each server.
fn numbers(results: &Results) -> String {
    let works = results.works(|figure| matches!(figure, Figure::Alone(_)));
    if works.is_empty() {
        return String::new();
    }
    let has_any = |server: &&str| {
        works
            .iter()
            .any(|work| results.unit(work).is_some_and(|unit| results.median(server, work, unit).is_some()))
    };
    let servers = results.servers().into_iter().filter(has_any).collect::<Vec<_>>();
    let mut text = format!("\n## Restart, memory, upkeep\n\n| | | {} |\n", servers.join(" | "));
    text += &format!("|---|---|{}\n", "---:|".repeat(servers.len()));
    for work in works {
        let Some(unit) = results.unit(work) else { continue };
        let cells = servers.iter().map(|server| cell(results, server, work, unit)).collect::<Vec<_>>();
        text += &format!("| {work} | {} | {} |\n", unit.name(), cells.join(" | "));
    }
    text
}

/// A median, with its spread where people look first.
fn cell(results: &Results, server: &str, work: &str, figure: Figure) -> String {
    let Some(median) = results.median(server, work, figure) else { return "-".to_owned() };
    match (figure, results.spread(server, work, figure)) {
        (Figure::Rate | Figure::P99 | Figure::Alone(_), Some(spread)) => {
            format!("{} ({spread})", figure.text(median))
        }
        _ => figure.text(median),
    }
}
