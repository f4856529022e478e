//! Counts the instructions of trials in a second process, which runs under callgrind.
//!
//! That process is about fifty times slower, so it does nothing but serve the bytes that it is sent. A trial consists
//! of a byte that says whether authentication is enabled, a length of four bytes, and the client's input. The reply is
//! a line with the instructions and the charged units.

use std::error::Error;
use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use tempfile::TempDir;

use crate::member::Members;

/// The length of the end of a profile that contains its total, in bytes.
const PROFILE_TAIL_BYTES: i64 = 64;

/// The functions whose instructions callgrind adds to those of their callers. Only the total is needed, and a profile
/// of all functions takes longer to write than a trial takes to run.
const SKIPPED_PREFIXES: [&str; 10] =
    ["<", "core::", "alloc::", "std::", "bytes::", "raft::", "storage::", "engine::", "net::", "service::"];

/// The second process. It ends when this value is dropped.
pub(crate) struct Callgrind {
    child: Child,
    _profiles: TempDir,
}

impl Callgrind {
    pub(crate) fn start(has_frontend: bool) -> Result<Callgrind, Box<dyn Error>> {
        let profiles = tempfile::tempdir()?;
        let profile = profiles.path().join("profile");
        let child = Command::new("valgrind")
            .args(["--quiet", "--tool=callgrind", "--separate-recs=1"])
            .args(SKIPPED_PREFIXES.map(|prefix| format!("--fn-skip={prefix}*")))
            .args(["--toggle-collect=*::run_counted", "--dump-before=*::write_profile"])
            .arg(format!("--callgrind-out-file={}", profile.display()))
            .arg(std::env::current_exe()?)
            .arg("--profile")
            .arg(profile)
            .args(has_frontend.then_some("--frontend"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot run valgrind (Debian: apt-get install valgrind): {error}"))?;
        Ok(Callgrind { child, _profiles: profiles })
    }

    /// Serves a connection on which `input` arrives. Returns the instructions, and the units that they were charged.
    pub(crate) fn count(&mut self, has_auth: bool, input: &[u8]) -> Result<(u64, u64), Box<dyn Error>> {
        let trial = [&[u8::from(has_auth)][..], &(input.len() as u32).to_le_bytes(), input].concat();
        self.child.stdin.as_mut().expect("the input is a pipe").write_all(&trial)?;
        let mut line = String::new();
        BufReader::new(self.child.stdout.as_mut().expect("the output is a pipe")).read_line(&mut line)?;
        let (instructions, units) =
            line.trim().split_once(' ').ok_or("the process under callgrind has failed")?;
        Ok((instructions.parse()?, units.parse()?))
    }
}

impl Drop for Callgrind {
    fn drop(&mut self) {
        // This closes the input first. A failure has already been reported by `count`.
        _ = self.child.wait();
    }
}

/// Serves the trials on the standard input until it ends. callgrind must write its counts to `profile`.
pub(crate) fn serve(profile: &Path, has_frontend: bool) -> Result<(), Box<dyn Error>> {
    let (mut members, mut head, mut number) = (Members::new(has_frontend), [0; 5], 0);
    while io::stdin().read_exact(&mut head).is_ok() {
        let [has_auth, len @ ..] = head;
        let mut input = vec![0; u32::from_le_bytes(len) as usize];
        io::stdin().read_exact(&mut input)?;
        let member = members.get(has_auth != 0);
        let units_before = member.charged_units();
        member.connect(&input);
        while member.iterate() {}
        member.disconnect();
        write_profile();
        number += 1;
        let instructions = take_total(&profile.with_extension(number.to_string()))?;
        println!("{instructions} {}", member.charged_units() - units_before);
    }
    Ok(())
}

/// callgrind finds this function by its name, writes the next profile, and sets its counts to zero.
#[inline(never)]
fn write_profile() {
    std::hint::black_box(());
}

/// Deletes a profile, and returns its number of instructions.
fn take_total(path: &Path) -> Result<u64, Box<dyn Error>> {
    let mut file =
        File::open(path).map_err(|error| format!("callgrind has not written {}: {error}", path.display()))?;
    let mut tail = String::new();
    file.seek(SeekFrom::End(-PROFILE_TAIL_BYTES))?;
    file.read_to_string(&mut tail)?;
    fs::remove_file(path)?;
    let total = tail.rsplit_once("totals:").and_then(|(_, total)| total.trim().parse().ok());
    Ok(total.filter(|total| *total > 0).ok_or("callgrind counted nothing in `run_counted`")?)
}
