//! Counts instructions by running the in-process member under callgrind.

use std::error::Error;
use std::fs;
use std::process::Command;

use kontiki_tests::harness::scratch::Scratch;

use crate::request::Request;

/// Returns the instructions that the member executes for one request.
pub(crate) fn measure(request: Request) -> Result<f64, Box<dyn Error>> {
    let scratch = Scratch::new("callgrind")?;
    let profile = scratch.path().join("profile");
    let output = Command::new("valgrind")
        .args(["--quiet", "--tool=callgrind", "--toggle-collect=*::run_counted"])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(std::env::current_exe()?)
        .args(["--serve", &request.name()])
        .output()
        .map_err(|error| format!("cannot run valgrind (Debian: apt-get install valgrind): {error}"))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(format!("valgrind failed with {}: {text}", output.status).into());
    }
    let profile = fs::read_to_string(profile)?;
    let total = profile.lines().find_map(|line| line.strip_prefix("totals:")?.trim().parse::<u64>().ok());
    let total = total.filter(|total| *total > 0).ok_or("callgrind counted nothing in `run_counted`")?;
    let (in_flight, batches) = request.batches();
    Ok(total as f64 / (in_flight * batches) as f64)
}
