//! Reads a directory tree into memory, so that a test can compare it with another state of its files.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

/// Reads all files under `directory`, keyed by their relative paths.
pub(crate) fn read_tree(directory: &Path) -> io::Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if entry.file_type()?.is_dir() {
            let below = read_tree(&entry.path())?;
            files.extend(below.into_iter().map(|(path, bytes)| (format!("{name}/{path}"), bytes)));
        } else {
            files.insert(name, fs::read(entry.path())?);
        }
    }
    Ok(files)
}
