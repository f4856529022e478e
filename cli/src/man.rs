//! `kontiki man`, which writes the manual pages that the release packages contain.
//!
//! The pages are generated from the same definitions as `--help`. There is one for each command, and
//! `kontiki.1` also lists the server flags.

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;
use std::{fs, io};

use clap::{Args, Command};
use clap_mangen::Man;
use clap_mangen::roff::{Roff, bold, roman};
use server::config::flags;

use crate::exit;
use crate::new_file::{NewFile, NewFileError};

pub(crate) const EXAMPLES: &str = "\
Example:
  kontiki man /usr/local/share/man/man1";

/// The permissions of a page, before the umask is applied.
const PAGE_MODE: u32 = 0o666;

/// The arguments of `kontiki man`.
#[derive(Debug, Args)]
pub(crate) struct ManArgs {
    /// The directory for the pages. It is created if it does not exist.
    #[arg(value_name = "DIR")]
    dir: PathBuf,

    /// Replace pages that already exist
    #[arg(long)]
    overwrite: bool,
}

/// Writes the pages of `program` and of all its subcommands.
pub(crate) fn run(args: ManArgs, program: Command) -> Result<ExitCode, NewFileError> {
    let mut program = program.disable_help_subcommand(true);
    program.build();
    let mut pages = Vec::new();
    render_pages(&program, &main_appendix(), &mut pages)
        .and_then(|()| fs::create_dir_all(&args.dir))
        .map_err(|error| NewFileError::Write(args.dir.clone(), error))?;
    pages.iter().try_for_each(|(name, _)| NewFile::check(&args.dir.join(name), args.overwrite))?;
    for (name, page) in pages {
        let new = NewFile::with_mode(&args.dir.join(name), args.overwrite, PAGE_MODE)?;
        new.file().write_all(&page).map_err(|error| new.error(error))?;
        new.finish()?;
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds the file name and the text of the page of `command`, which ends with `appendix`, to `pages`. The pages of
/// its subcommands follow.
fn render_pages(command: &Command, appendix: &Roff, pages: &mut Vec<(String, Vec<u8>)>) -> io::Result<()> {
    // clap_mangen would join the lines of the examples into one paragraph.
    let man = Man::new(command.clone().after_help(None::<&str>))
        .date(server::version::KONTIKI)
        .source("Kontiki")
        .manual("Kontiki Manual");
    let mut examples = Roff::new();
    examples.control("SH", ["EXAMPLES"]).control("nf", []);
    let text = command.get_after_help().map(ToString::to_string).unwrap_or_default();
    for line in text.lines().filter(|line| !matches!(*line, "Example:" | "Examples:")) {
        examples.text([roman(line.strip_prefix("  ").unwrap_or(line))]);
    }
    examples.control("fi", []);

    let mut page = Vec::new();
    man.render(&mut page)?;
    examples.to_writer(&mut page)?;
    appendix.to_writer(&mut page)?;
    pages.push((man.get_filename(), page));
    let mut subcommands = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
    subcommands.try_for_each(|subcommand| render_pages(subcommand, &Roff::new(), pages))
}

/// Returns the sections about the exit status and the server flags. It relies on the layout of the flags' help,
/// which is etcd's: a title ends with a colon, a flag is indented by two spaces, and its description by more.
fn main_appendix() -> Roff {
    let mut roff = Roff::new();
    roff.control("SH", ["EXIT STATUS"]).control("nf", []);
    for line in exit::HELP.lines() {
        roff.text([roman(line)]);
    }
    roff.control("fi", []);
    roff.control("SH", ["SERVER FLAGS"]);
    let help = flags::help_text();
    for paragraph in help.split("\n\n").skip(1) {
        let mut lines = paragraph.lines().peekable();
        match lines.next_if(|line| line.ends_with(':')) {
            Some(title) => roff.control("SS", [title.trim_end_matches(':')]),
            None => roff.control("PP", []),
        };
        for line in lines {
            match line.strip_prefix("  --").and_then(|flag| flag.split_once(' ')) {
                Some((name, default)) => {
                    roff.control("TP", []).text([bold(format!("--{name} ")), roman(default)])
                }
                None => roff.text([roman(line.trim_start())]),
            };
        }
    }
    roff
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_existing_page_stops_the_command_before_it_writes_any() {
        let dir = tempfile::tempdir().unwrap();
        let (page, args) =
            (dir.path().join("kontiki-man.1"), ["kontiki", "man", dir.path().to_str().unwrap()]);
        fs::write(&page, "mine").unwrap();
        assert_eq!(crate::run(args), ExitCode::FAILURE);
        assert_eq!((fs::read(&page).unwrap(), fs::read_dir(&dir).unwrap().count()), (b"mine".into(), 1));
        assert_eq!(crate::run(args.into_iter().chain(["--overwrite"])), ExitCode::SUCCESS);
        assert_ne!(fs::read(&page).unwrap(), b"mine");
    }

    #[test]
    fn pages_cover_nested_commands_and_every_server_flag() {
        let dir = tempfile::tempdir().unwrap();
        let pages = dir.path().join("man1");
        assert_eq!(crate::run(["kontiki", "man", pages.to_str().unwrap()]), ExitCode::SUCCESS);
        let read = |name: &str| fs::read_to_string(pages.join(name)).unwrap().replace("\\-", "-");

        let restore = read("kontiki-utl-snapshot-restore.1");
        assert!(restore.contains("--data-dir") && restore.contains(".SH EXAMPLES\n.nf\n"), "{restore}");
        assert!(!restore.contains("SERVER FLAGS"));

        let (main, help) = (read("kontiki.1"), flags::help_text());
        let documented = flags::all_flags().filter(|flag| help.contains(&format!("\n  --{} ", flag.name)));
        let names: Vec<&str> = documented.map(|flag| flag.name).collect();
        assert!(names.contains(&"listen-client-urls"));
        for name in names {
            assert!(main.contains(&format!(".TP\n\\fB--{name} ")), "kontiki.1 does not list --{name}");
        }
    }
}
