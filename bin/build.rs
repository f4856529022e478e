//! Records the Git commit that the program is built from in `KONTIKI_GIT_SHA`, for `--version`.
//!
//! This is done in the smallest crate, so that a new commit does not recompile the others. A value that is
//! already in the environment is kept, which serves builds from a source archive.

use std::path::Path;
use std::process::Command;

const VARIABLE: &str = "KONTIKI_GIT_SHA";

fn main() {
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    // A source archive may have been unpacked inside the checkout of another project.
    if std::env::var_os(VARIABLE).is_some() || !Path::new("../.git").exists() {
        return;
    }
    if let Some(commit) = rev_parse(&["--short=8", "HEAD"]) {
        println!("cargo::rustc-env={VARIABLE}={commit}");
    }
    // Cargo would run this script in every build if it had to watch a path that does not exist.
    let paths = ["HEAD", "refs/heads", "reftable"].map(|name| rev_parse(&["--git-path", name]));
    for path in paths.into_iter().flatten().filter(|path| Path::new(path).exists()) {
        println!("cargo::rerun-if-changed={path}");
    }
}

/// Returns the output of `git rev-parse`, or `None` if Git is not installed or fails.
fn rev_parse(args: &[&str]) -> Option<String> {
    let output = Command::new("git").arg("rev-parse").args(args).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}
