//! `kontiki tune`: what a host and its disk are good for, before a server runs there.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use tuning::check;
use tuning::disk::{self, Grade};

const USAGE: &str = "\
Usage:
  kontiki tune check DIR
      Lists what on this host costs latency for a server whose data lie in DIR, and the cure. Ends with 1 if there is
      anything.
  kontiki tune disk DIR
      Writes to DIR for ten seconds as the log does, and says whether the disk is good enough for a cluster. Ends with 1 if
      it is not.
";

/// How long the disk is written to.
const DISK_TIME: Duration = Duration::from_secs(10);

/// Runs the tool with the arguments behind `tune`.
pub fn run(arguments: &[String]) -> ExitCode {
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let is_well = match arguments[..] {
        ["check", dir] => Ok(check(Path::new(dir))),
        ["disk", dir] => time_disk(Path::new(dir)),
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match is_well {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn check(dir: &Path) -> bool {
    let findings = check::findings(dir);
    findings.iter().for_each(|finding| print!("{finding}"));
    match findings.len() {
        0 => println!("nothing found that costs latency; `kontiki tune disk` times the disk"),
        1 => println!("1 thing costs latency"),
        count => println!("{count} things cost latency"),
    }
    findings.is_empty()
}

fn time_disk(dir: &Path) -> Result<bool, String> {
    println!("writing to {} for {} s", dir.display(), DISK_TIME.as_secs());
    let report = disk::measure(dir, DISK_TIME).map_err(|error| {
        format!("{} cannot be timed: {error}; name a directory on a local disk", dir.display())
    })?;
    print!("{report}");
    Ok(report.grade() != Grade::Poor)
}
