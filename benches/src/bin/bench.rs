//! The program that `cargo xtask bench` runs.

use std::process::ExitCode;

fn main() -> anyhow::Result<ExitCode> {
    kontiki_benches::run()
}
