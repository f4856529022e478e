//! Counts instructions by running the in-process member under callgrind.

use std::error::Error;
use std::fs;
use std::path::Path;
use std::process::Command;

use kontiki_tests::harness::scratch::Scratch;

use crate::request::Request;

/// Returns the instructions that the member executes for one request.
pub(crate) fn measure(request: Request) -> Result<f64, Box<dyn Error>> {
    let total = count_sections(&["--serve", &request.name()], 1)?[0];
    let (in_flight, batches) = request.batches();
    Ok(total as f64 / (in_flight * batches) as f64)
}

/// Ends a section of the run. callgrind finds this function by its name, writes a profile, and sets its counts to zero.
#[inline(never)]
pub(crate) fn end_section() {
    std::hint::black_box(());
}

/// Runs this program with `args`, and returns the counted instructions of its first `count` sections.
pub(crate) fn count_sections(args: &[&str], count: usize) -> Result<Vec<u64>, Box<dyn Error>> {
    let scratch = Scratch::new("callgrind")?;
    let profile = scratch.path().join("profile");
    let output = Command::new("valgrind")
        .args([
            "--quiet",
            "--tool=callgrind",
            "--toggle-collect=*::run_counted",
            "--dump-before=*::end_section",
        ])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(std::env::current_exe()?)
        .args(args)
        .output()
        .map_err(|error| format!("cannot run valgrind (Debian: apt-get install valgrind): {error}"))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(format!("valgrind failed with {}: {text}", output.status).into());
    }
    (1..=count).map(|number| read_total(&profile.with_extension(number.to_string()))).collect()
}

fn read_total(profile: &Path) -> Result<u64, Box<dyn Error>> {
    let profile = fs::read_to_string(profile)?;
    let total = profile.lines().find_map(|line| line.strip_prefix("totals:")?.trim().parse::<u64>().ok());
    Ok(total.filter(|total| *total > 0).ok_or("callgrind counted nothing in `run_counted`")?)
}
