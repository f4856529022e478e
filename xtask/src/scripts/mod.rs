//! `cargo xtask lint-scripts`: lints the files in shell, Python, Go and JavaScript, except those in `exempt.txt`.
//!
//! This module finds the files, including those that are not committed yet, and runs the linters on them. `linter` says
//! which linter applies to a file, and how it is called. `.ci/install-linters` installs the pinned versions.

mod linter;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use clap::Args;

use crate::root;
use linter::Linter;

const EXEMPT: &str = include_str!("exempt.txt");

/// The length up to which Linux reads the line that names the interpreter of a script.
const FIRST_LINE_BYTES_MAX: u64 = 256;

/// The options of `cargo xtask lint-scripts`.
#[derive(Args)]
pub(crate) struct Options {
    /// Print the programs that the files need, instead of running them
    #[arg(long)]
    list_tools: bool,
}

/// The reason why the files could not be linted.
#[derive(Debug, thiserror::Error)]
enum Error {
    #[error("cannot list the files with `git ls-files`: {0}")]
    Git(String),
    #[error("cannot read {path}: {source}")]
    Read { path: String, source: io::Error },
    #[error("cannot run {} on {path}: {source}. {}", .linter.program(), .linter.how_to_install())]
    Start { linter: Linter, path: String, source: io::Error },
}

/// The files of a working tree, relative to its root.
struct Tree<'a> {
    root: &'a Path,
    paths: BTreeSet<String>,
    exempt: BTreeSet<&'a str>,
}

/// Lints the repository, prints the findings, and returns whether there were none.
pub(crate) fn run(options: &Options) -> bool {
    lint_repository(options).unwrap_or_else(|error| {
        eprintln!("lint-scripts: {error}");
        false
    })
}

fn lint_repository(options: &Options) -> Result<bool, Error> {
    let start = Instant::now();
    let root = root();
    let tree = Tree::list(&root, EXEMPT)?;
    let jobs = tree.jobs()?;
    if options.list_tools {
        let programs: BTreeSet<&str> = jobs.iter().map(|(linter, _)| linter.program()).collect();
        programs.iter().for_each(|program| println!("{program}"));
        return Ok(true);
    }
    let mut failures = 0;
    for &(linter, path) in &jobs {
        if let Some(findings) = tree.lint(linter, path)? {
            println!("{path}: {} failed:\n{findings}", linter.program());
            failures += 1;
        }
    }
    let seconds = start.elapsed().as_secs_f64();
    println!("xtask: {seconds:7.1} s  lint-scripts: {} checks, {failures} failed", jobs.len());
    Ok(failures == 0)
}

impl<'a> Tree<'a> {
    /// Lists the files below `root` that Git does not ignore. `exempt` has one path on each line.
    fn list(root: &'a Path, exempt: &'a str) -> Result<Tree<'a>, Error> {
        let output = Command::new("git")
            .args(["ls-files", "-z", "--cached", "--others", "--exclude-standard"])
            .current_dir(root)
            .output()
            .map_err(|error| Error::Git(error.to_string()))?;
        if !output.status.success() {
            return Err(Error::Git(String::from_utf8_lossy(&output.stderr).trim_end().to_owned()));
        }
        // Git also lists a file whose deletion is not staged yet.
        let paths = String::from_utf8_lossy(&output.stdout)
            .split('\0')
            .filter(|path| root.join(path).symlink_metadata().is_ok_and(|metadata| metadata.is_file()))
            .map(str::to_owned)
            .collect();
        Ok(Tree { root, paths, exempt: exempt.lines().collect() })
    }

    /// Returns each file that is not exempt, once for each linter that applies to it.
    fn jobs(&self) -> Result<Vec<(Linter, &str)>, Error> {
        let mut jobs = Vec::new();
        for path in self.paths.iter().filter(|path| !self.exempt.contains(path.as_str())) {
            let first_line = read_first_line(&self.root.join(path))
                .map_err(|source| Error::Read { path: path.clone(), source })?;
            jobs.extend(Linter::for_file(path, &first_line).iter().map(|&linter| (linter, path.as_str())));
        }
        Ok(jobs)
    }

    /// Runs `linter` on the file at `path`, and returns its findings if it fails.
    fn lint(&self, linter: Linter, path: &str) -> Result<Option<String>, Error> {
        if linter == Linter::Tsc && Path::new(path).extension().is_none() {
            return Ok(Some(
                "tsc cannot read a file without an extension. Add `.js` to its name.".to_owned(),
            ));
        }
        let folder = Path::new(path).parent();
        let siblings =
            self.paths.iter().map(String::as_str).filter(|other| Path::new(other).parent() == folder);
        let mut command = linter.command(self.root, path, siblings);
        let output =
            command.output().map_err(|source| Error::Start { linter, path: path.to_owned(), source })?;
        if output.status.success() {
            return Ok(None);
        }
        let directory = command.get_current_dir().unwrap_or(self.root);
        let is_exempt = |name: &str| {
            let path = directory.join(name.trim_start_matches("./"));
            path.strip_prefix(self.root)
                .ok()
                .and_then(Path::to_str)
                .is_some_and(|path| self.exempt.contains(path))
        };
        let text = [output.stdout, output.stderr].concat();
        Ok(findings(&String::from_utf8_lossy(&text), is_exempt))
    }
}

fn read_first_line(path: &Path) -> io::Result<String> {
    let mut start = Vec::new();
    File::open(path)?.take(FIRST_LINE_BYTES_MAX).read_to_end(&mut start)?;
    Ok(String::from_utf8_lossy(&start).lines().next().unwrap_or_default().to_owned())
}

/// Returns the output of a linter that has failed, or `None` if all that it reports concerns exempt files.
///
/// `go vet` and `tsc` also report on the files that they read for context. A finding begins with the name of its file,
/// and its further lines are indented. Any other output counts, so that a linter that cannot work does not pass.
fn findings(output: &str, is_exempt: impl Fn(&str) -> bool) -> Option<String> {
    let mut kept = String::new();
    let mut has_skipped = false;
    let mut is_skipping = false;
    // Go also names the package, and the modules that it fetches.
    for line in output.lines().filter(|line| !line.starts_with("# ") && !line.starts_with("go: downloading "))
    {
        if !line.starts_with(char::is_whitespace) {
            is_skipping = line.split_once([':', '(']).is_some_and(|(name, _)| is_exempt(name));
            has_skipped |= is_skipping;
        }
        if !is_skipping {
            kept.extend([line, "\n"]);
        }
    }
    (!has_skipped || !kept.trim().is_empty()).then_some(kept)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use tempfile::TempDir;

    use super::*;

    /// Returns a repository that has `files` in its working tree, and no commit.
    fn repository(files: &[(&str, &str)]) -> TempDir {
        let dir = tempfile::tempdir().unwrap();
        git(&dir, &["init", "--quiet"]);
        files.iter().for_each(|(path, text)| fs::write(dir.path().join(path), text).unwrap());
        dir
    }

    fn git(dir: &TempDir, args: &[&str]) {
        assert!(Command::new("git").args(args).current_dir(dir).status().unwrap().success());
    }

    #[test]
    fn staged_and_untracked_scripts_are_found_without_any_history() {
        let dir = repository(&[
            ("staged.sh", ""),
            ("no extension", "#!/bin/sh\n"),
            ("deleted.sh", ""),
            ("exempt.sh", ""),
            ("ignored.sh", ""),
            (".gitignore", "ignored.sh\n"),
        ]);
        git(&dir, &["add", "staged.sh", "deleted.sh"]);
        fs::remove_file(dir.path().join("deleted.sh")).unwrap();
        let tree = Tree::list(dir.path(), "exempt.sh\n").unwrap();
        assert_eq!(
            tree.jobs().unwrap(),
            [(Linter::ShellCheck, "no extension"), (Linter::ShellCheck, "staged.sh")]
        );
    }

    #[test]
    fn exit_status_of_the_installed_linter_decides() {
        for (program, passes) in [("/bin/true", true), ("/bin/false", false)] {
            let dir = repository(&[("a.sh", "")]);
            let tools = dir.path().join(linter::TOOLS).join("bin");
            fs::create_dir_all(&tools).unwrap();
            symlink(program, tools.join("shellcheck")).unwrap();
            let tree = Tree::list(dir.path(), "").unwrap();
            assert_eq!(tree.lint(Linter::ShellCheck, "a.sh").unwrap().is_none(), passes);
        }
    }

    #[test]
    fn missing_linter_is_an_error_that_names_the_installer() {
        let dir = repository(&[("a.sh", "")]);
        let error = Tree::list(dir.path(), "").unwrap().lint(Linter::ShellCheck, "a.sh").unwrap_err();
        assert!(error.to_string().contains(".ci/install-linters"), "{error}");
    }

    #[test]
    fn only_findings_in_exempt_files_are_dropped() {
        let findings = |output: &str| findings(output, |name| name.starts_with("old."));
        assert_eq!(
            findings(
                "go: downloading a v1\n# package\nold.go:1:2: unreachable code\nold.js(1,2): error\n  detail\n"
            ),
            None
        );
        assert_eq!(
            findings("old.go:1:2: a\nnew.go:1:2: b\n\tdetail\n").unwrap(),
            "new.go:1:2: b\n\tdetail\n"
        );
        assert!(findings("old.go:1:2: a\nvet: old.go:3:4: undefined: x\n").is_some());
        assert!(findings("").is_some());
    }
}
