//! Checks the repository's own rules, which the compiler and clippy do not know.
//!
//! This module walks the files and prints the findings. Each submodule implements one group of rules, and
//! each finding says how to fix the problem.

mod cycles;
mod layers;
mod links;
mod text;
mod vocabulary;

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use crate::root;

/// Names of files and directories that are skipped at any depth, because other tools generate them.
const SKIPPED: [&str; 5] = ["target", ".git", "node_modules", "Cargo.lock", "go.sum"];
/// Directories, relative to the root, that hold downloaded third-party programs.
const BORROWED: [&str; 1] = ["tests/borrowed/bin"];
/// Extensions of the files that are checked. The empty one stands for files such as `.ci/run` and `Dockerfile`.
const EXTENSIONS: &[&str] = &[
    "", "conf", "env", "fbs", "go", "html", "js", "json", "md", "mjs", "pml", "proto", "py", "rs", "service",
    "sh", "timer", "toml", "tpl", "txt", "yaml", "yml",
];
/// Larger files are data, such as the segments in a data directory that a server has left in the checkout.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A text file of the repository.
struct File {
    /// The path relative to the root of the repository.
    path: String,
    text: String,
}

impl File {
    fn is_rust(&self) -> bool {
        self.path.ends_with(".rs")
    }
}

/// A violation of a rule.
#[derive(Debug, PartialEq, Eq)]
struct Finding {
    path: String,
    /// The line number, starting at 1, or 0 if the finding concerns the whole file.
    line: usize,
    message: String,
}

/// Checks the whole repository, prints the findings, and returns whether there were none.
pub(crate) fn run() -> bool {
    let start = Instant::now();
    let mut paths = Vec::new();
    collect(&root(), &mut paths);
    paths.sort();
    let mut findings = Vec::new();
    let mut files = Vec::new();
    for path in &paths {
        let Some(text) = read_text(&root().join(path)) else { continue };
        let file = File { path: path.clone(), text };
        findings.extend(text::check(&file));
        findings.extend(vocabulary::check(&file));
        findings.extend(layers::check(&file));
        files.push(file);
    }
    findings.extend(cycles::check(&files));
    findings.extend(links::check(&files, &paths));
    let count = files.len();
    for Finding { path, line, message } in &findings {
        println!("{path}:{line}: {message}");
    }
    let seconds = start.elapsed().as_secs_f64();
    println!("xtask: {seconds:7.1} s  tidy: {count} files, {} findings", findings.len());
    findings.is_empty()
}

/// Appends the root-relative path of every file below `folder` to `paths`.
fn collect(folder: &Path, paths: &mut Vec<String>) {
    let Ok(entries) = fs::read_dir(folder) else { return };
    for path in entries.flatten().map(|entry| entry.path()) {
        let relative = relative(&path);
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        if SKIPPED.contains(&name.as_str()) || BORROWED.contains(&relative.as_str()) || path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            collect(&path, paths);
        } else if path.is_file() {
            paths.push(relative);
        }
    }
}

fn relative(path: &Path) -> String {
    let path: PathBuf = path.strip_prefix(root()).unwrap_or(path).to_path_buf();
    path.to_string_lossy().replace('\\', "/")
}

/// Returns the contents of the file at `path`, if it is a text file to which the rules apply.
fn read_text(path: &Path) -> Option<String> {
    let extension = path.extension().unwrap_or_default().to_string_lossy();
    let is_checked =
        EXTENSIONS.contains(&extension.as_ref()) && path.metadata().ok()?.len() <= FILE_BYTES_MAX;
    is_checked.then(|| fs::read_to_string(path).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_repository_is_tidy() {
        assert!(run(), "see the findings above");
    }
}
