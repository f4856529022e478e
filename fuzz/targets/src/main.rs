//! Regenerates the seed files in `fuzz/corpus`.
//!
//! Run `cargo run -p kontiki-fuzz-targets` after changing a target or a format. The program takes no
//! arguments. It leaves files with other names in place, such as inputs that once revealed a bug.
#![allow(clippy::disallowed_methods, reason = "this tool writes the corpus files")]

use std::path::Path;

use targets::{TARGETS, corpus};

fn main() -> std::io::Result<()> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../corpus");
    for target in &TARGETS {
        let folder = root.join(target.name);
        std::fs::create_dir_all(&folder)?;
        for (name, bytes) in corpus(target) {
            std::fs::write(folder.join(name), bytes)?;
        }
    }
    Ok(())
}
