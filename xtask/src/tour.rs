//! `cargo xtask tour`: follows the README's quick start and `docs/tour.md` in a clean clone, as a new user would.
//!
//! The pages are the test. Every `sh` block and every command of a `console` block runs in one shell and must
//! succeed, and the output of a `console` command must match the text below it. The shell has its own network and
//! process namespaces, so the fixed ports are free and no server outlives the run.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::Args;

use crate::root;
use crate::step::Step;

/// The time after which a page counts as hung, in seconds.
const TIMEOUT_SECONDS: &str = "1200";

/// The options of `cargo xtask tour`.
#[derive(Args)]
pub(crate) struct Options {
    /// Use this program instead of building one in the clone
    #[arg(long, value_name = "FILE")]
    server: Option<PathBuf>,
}

/// One command of a page, or one whole `sh` block.
#[derive(Debug, PartialEq, Eq)]
struct Command {
    text: String,
    /// The output that the page shows. It is `None` for an `sh` block.
    output: Option<String>,
}

/// Runs both pages at the last commit, and returns whether they work as written.
pub(crate) fn run(options: &Options) -> bool {
    follow_pages(options).unwrap_or_else(|error| {
        eprintln!("xtask: the tour could not run: {error}");
        false
    })
}

fn follow_pages(options: &Options) -> io::Result<bool> {
    let directory = root().join("target/tour-check");
    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    let clone = directory.join("kontiki");
    // The namespace has no network, so the crates are downloaded first.
    if !Step::new("git", ["clone", "--quiet", ".", &clone.to_string_lossy()]).run()
        || !Step::cargo(["fetch", "--quiet", "--locked"]).run()
    {
        return Ok(false);
    }
    let mut preamble = String::from("export CARGO_NET_OFFLINE=true; unset CARGO_TARGET_DIR ${!ETCD*}\n");
    if let Some(server) = &options.server {
        fs::create_dir_all(clone.join("target/release"))?;
        fs::copy(server, clone.join("target/release/kontiki"))?;
        preamble += "cargo() { [[ $1 != run ]] || exec target/release/kontiki; }\n";
    } else {
        // The pages find this build up to date. It must not count towards their time limit, because the release check
        // gives it only the CPU time that the other checks leave unused.
        let mut build = Step::cargo(["build", "--release"]).command(&["CARGO_TARGET_DIR"]);
        if !build.current_dir(&clone).status()?.success() {
            return Ok(false);
        }
    }

    let readme = fs::read_to_string(clone.join("README.md"))?;
    let mut quick_start = commands(section(&readme, "Quick start"));
    let server = quick_start.first_mut().ok_or_else(|| io::Error::other("the README has no quick start"))?;
    // The reader leaves the server running in the first terminal.
    server.text = format!(
        "{} &\nuntil target/release/kontiki status; do kill -0 $!; sleep 1; done &> /dev/null",
        server.text.trim_end()
    );
    let tour = commands(&fs::read_to_string(clone.join("docs/tour.md"))?);
    Ok(follow(&quick_start, &preamble, &directory.join("quick-start"))?
        && follow(&tour, &preamble, &directory.join("tour"))?)
}

/// Runs `commands` in the clone beside `outputs`, keeps their output in that directory, and checks it.
fn follow(commands: &[Command], preamble: &str, outputs: &Path) -> io::Result<bool> {
    fs::create_dir_all(outputs)?;
    let mut script = format!("set -e\nip link set lo up\noutputs=$1\ncd \"$outputs/../kontiki\"\n{preamble}");
    for (index, command) in commands.iter().enumerate() {
        let _ = writeln!(script, "{{\n{}\n}} &> \"$outputs/{index}\"", command.text);
    }
    let script_file = outputs.join("script.sh");
    fs::write(&script_file, script)?;
    let succeeded = Step::new("timeout", ["--signal=KILL", TIMEOUT_SECONDS, "unshare", "--map-root-user"])
        .args(["--net", "--pid", "--mount-proc", "--fork", "--kill-child", "bash"])
        .args([&*script_file.to_string_lossy(), &*outputs.to_string_lossy()])
        .run();

    let mut all_match = true;
    for (index, command) in commands.iter().enumerate() {
        // A command that did not run has no file, so the last one that is printed is the one that failed.
        let Ok(output) = fs::read_to_string(outputs.join(index.to_string())) else { break };
        print!("$ {}\n{output}", command.text.trim_end());
        if let Some(expected) = command.output.as_ref().filter(|expected| !matches(expected, &output)) {
            print!("xtask: FAILED: the page shows this output instead:\n{expected}");
            all_match = false;
        }
    }
    Ok(succeeded && all_match)
}

/// Returns the text below the second-level heading `title`.
fn section<'a>(page: &'a str, title: &str) -> &'a str {
    page.split("\n## ").find_map(|section| section.strip_prefix(title)).unwrap_or_default()
}

/// Returns the commands in the code blocks of `page`. In a `console` block, a command starts with `$ ` and its
/// further lines with `> `.
fn commands(page: &str) -> Vec<Command> {
    let mut commands = Vec::new();
    for block in page.split("```").skip(1).step_by(2) {
        if let Some(text) = block.strip_prefix("sh\n") {
            commands.push(Command { text: text.to_owned(), output: None });
        }
        for line in block.strip_prefix("console\n").unwrap_or_default().split_inclusive('\n') {
            match (line.split_at_checked(2), commands.last_mut()) {
                (Some(("$ ", text)), _) => {
                    commands.push(Command { text: text.to_owned(), output: Some(String::new()) });
                }
                (Some(("> ", text)), Some(command)) => command.text += text,
                (_, Some(Command { output: Some(output), .. })) => *output += line,
                _ => {}
            }
        }
    }
    commands
}

/// Returns whether `output` has the words of `expected`. Any word with a digit matches any other such word, and
/// `...` matches any number of words.
fn matches(expected: &str, output: &str) -> bool {
    fn words(text: &str) -> Vec<&str> {
        let has_digit = |word: &str| word.contains(|character: char| character.is_ascii_digit());
        text.split_whitespace().map(|word| if has_digit(word) { "0" } else { word }).collect()
    }
    fn match_words(expected: &[&str], output: &[&str]) -> bool {
        match expected.split_first() {
            None => output.is_empty(),
            Some((&"...", rest)) => (0..=output.len()).any(|skipped| match_words(rest, &output[skipped..])),
            Some((word, rest)) => output.first() == Some(word) && match_words(rest, &output[1..]),
        }
    }
    match_words(&words(expected), &words(output))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_and_their_output_are_read_from_code_blocks() {
        let page = "Text\n```sh\na\nb\n```\n```json\n{}\n```\n```console\n$ c\n> d\nout\n\n$ e\n```\n";
        let command = |text: &str, output: Option<&str>| Command {
            text: text.to_owned(),
            output: output.map(str::to_owned),
        };
        let expected =
            [command("a\nb\n", None), command("c\nd\n", Some("out\n\n")), command("e\n", Some(""))];
        assert_eq!(commands(page), expected);
    }

    #[test]
    fn only_numbers_spacing_and_omitted_text_may_differ() {
        assert!(matches("Wrote 1 key\n... done", "Wrote  25 key and more\ndone\n"));
        assert!(!matches("/app/color green", "/app/color blue"));
        assert!(!matches("/app/color green", ""));
        assert!(!matches("", "error"));
    }
}
