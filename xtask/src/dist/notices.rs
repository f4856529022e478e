//! Collects the licences of the libraries in the program. Most of them require that a binary comes with their text.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;
use std::{fs, io};

use serde_json::Value;

use super::{Error, output, read};

/// The name of the file in the packages.
pub(super) const FILE_NAME: &str = "THIRD-PARTY-NOTICES";

const INTRODUCTION: &str = "\
The program kontiki contains the GNU C Library (LGPL-2.1-or-later, https://sourceware.org/glibc/), Rust's standard
library (MIT OR Apache-2.0), and the following crates, whose source is at https://crates.io. To link the program
with another C library, build it from Kontiki's source with `cargo build --release`.
The container image also contains etcdctl and etcdutl (Apache-2.0, https://github.com/etcd-io/etcd).

";

/// Returns the list of the crates that are linked into the program for `target`, and then each distinct licence
/// text that they contain.
pub(super) fn collect(target: &str) -> Result<String, Error> {
    let cargo = |args: &[&str]| output(Command::new("cargo").args(args).args(["--locked", "--quiet"]));
    let edges = "--edges=normal,no-proc-macro";
    let tree = cargo(&["tree", "--package=kontiki", edges, "--prefix=none", "--target", target])?;
    let linked: BTreeSet<&str> = tree.lines().map(|line| line.trim_end_matches(" (*)")).collect();
    let metadata = cargo(&["metadata", "--format-version=1", "--filter-platform", target])?;
    let metadata: Value = serde_json::from_str(&metadata).map_err(io::Error::other)?;

    let mut notices = String::from(INTRODUCTION);
    let mut crates_by_text = BTreeMap::<String, BTreeSet<&str>>::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // The line of a crate in this workspace also has its path, so it does not match.
        let release = format!("{} v{}", field("name"), field("version"));
        if !linked.contains(release.as_str()) {
            continue;
        }
        notices += &format!("{release}: {}\n", field("license"));
        for entry in fs::read_dir(Path::new(field("manifest_path")).with_file_name(""))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().to_uppercase();
            let is_licence =
                ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|start| name.starts_with(start));
            if is_licence && entry.path().is_file() {
                let text = String::from_utf8_lossy(&read(entry.path())?).trim().to_owned();
                crates_by_text.entry(text).or_default().insert(field("name"));
            }
        }
    }
    for (text, crates) in crates_by_text {
        notices += &format!("\n{}\nFrom {}:\n\n{text}\n", "=".repeat(80), Vec::from_iter(crates).join(", "));
    }
    Ok(notices)
}
