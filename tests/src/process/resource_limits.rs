//! A member whose host gives it too little: nobody takes its log lines, a crowd takes its descriptors, its memory is taken away.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::net::TcpStream;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{CWD, Mode, mkfifoat};

use crate::differential::build::get;
use crate::harness::client::Client;
use crate::harness::scratch::Scratch;
use crate::harness::server::{Binary, START_MAX, Server, Site};

use super::memory::MemoryGroup;
use super::{Failure, Verdict, answered, ensure, wait_until};

/// How long clients write while no line is taken.
const UNHEARD: Duration = Duration::from_secs(2);
/// Files that the member may have open,
const FILES_MAX: usize = 256;
/// and connections at each of its ports: more than that.
const CROWD: usize = 300;
const VALUE_LEN: usize = 1 << 20;
/// What a member is told that it may have,
const MEMORY_BYTES: u64 = 1 << 30;
/// and what it gets once it serves.
const MEMORY_BYTES_LEFT: u64 = 64 << 20;

/// Runs all. Beside the crowd a store of `mib` MiB is read, and a part of it written again.
pub fn run(binary: &Binary, mib: u64) -> Verdict {
    let said = [
        unheard(binary, |pipe| format!("exec \"$0\" \"$@\" 2>'{pipe}'"))?,
        unheard(binary, |pipe| format!("exec \"$0\" \"$@\" --log-outputs='{pipe}'"))?,
    ];
    Ok(format!(
        "{} puts beside a full standard error, {} beside a log file that takes nothing; {}; {}",
        said[0],
        said[1],
        crowded(binary, mib)?,
        out_of_memory(binary)?
    ))
}

/// `binary`, which a shell starts by `script`.
fn by_shell(binary: &Binary, script: String) -> Binary {
    Binary { launcher: vec!["sh".to_owned(), "-c".to_owned(), script], ..binary.clone() }
}

/// Every request is worth a line, and those go into a full pipe, by the `script` for its name. How many puts were answered.
fn unheard(binary: &Binary, script: impl Fn(&str) -> String) -> Result<u64, Failure> {
    let scratch = Scratch::new("unheard")?;
    let path = scratch.path().join("pipe");
    let _pipe = full_pipe(&path)?;
    let binary = by_shell(binary, script(&path.display().to_string()));
    let server = Server::launch(&binary, Site::new("unheard")?, &["--warning-apply-duration=1ns"])?;
    ensure(lets_in(&server), || "it does not start without being heard".to_owned())?;
    let (mut client, begun, mut puts) = (Client::open(server.client())?, Instant::now(), 0);
    while begun.elapsed() < UNHEARD {
        answered(client.put(b"key", b"value"))?;
        puts += 1;
    }
    Ok(puts)
}

/// A named pipe without room, which stays so for as long as this end is open.
fn full_pipe(path: &Path) -> Result<File, Failure> {
    mkfifoat(CWD, path, Mode::RUSR | Mode::WUSR)?;
    let mut pipe = File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(path)?;
    loop {
        match pipe.write(&[b'\n'; 4096]) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(pipe),
            written => written?,
        };
    }
}

/// Crowds at both ports take what they can get. The member still opens every file that it needs, and takes newcomers when they
/// have gone.
fn crowded(binary: &Binary, mib: u64) -> Verdict {
    /// Enough for new files of log and history, and a checkpoint.
    const WRITTEN_MIB: u64 = 160;
    let mut binary = by_shell(binary, format!("ulimit -n {FILES_MAX} && exec \"$0\" \"$@\""));
    binary.flags.push("--quota-backend-bytes=-1".to_owned());
    let mut server = Server::start(&binary, &[])?;
    write(&mut Client::open(server.client())?, mib)?;
    // Nothing is in memory after it, and no file open.
    server.kill_and_restart(&binary)?;
    let mut client = Client::open(server.client())?;
    answered(client.status())?;
    let ports = [server.client(), server.site().peer()];
    // Who says nothing is sent away after ten seconds.
    let crowd = ports.into_iter().flat_map(|port| [port; CROWD]).map(|port| {
        let mut stream = TcpStream::connect(port)?;
        let _ = stream.write_all(b"GET /version HTTP/1.1\r\nHost: a\r\n\r\n");
        Ok(stream)
    });
    let crowd = crowd.collect::<Result<Vec<_>, Failure>>()?;
    let is_told = server.wait_for_line("too many connections", START_MAX);
    ensure(is_told, || format!("nothing is said of the crowd: {:#?}", server.log()))?;
    let worked = read(&mut client, mib).and_then(|()| write(&mut client, WRITTEN_MIB));
    worked
        .map_err(|failure| Failure::Wrong(format!("beside a crowd: {failure}: {:?}", server.log().last())))?;
    let open = std::fs::read_dir(format!("/proc/{}/fd", server.id()))?.count();
    drop(crowd);
    ensure(lets_in(&server), || "nobody is let in after the crowd".to_owned())?;
    Ok(format!(
        "{mib} MiB read and {WRITTEN_MIB} written beside a crowd, with {open} of {FILES_MAX} descriptors"
    ))
}

/// The kernel ends the member amid writes, for its control group has no memory any more. All that was answered is there.
fn out_of_memory(binary: &Binary) -> Verdict {
    let group = match MemoryGroup::new(MEMORY_BYTES) {
        Ok(group) => group,
        Err(why) => return Ok(format!("no memory was taken away: {why}")),
    };
    let mut server = Server::start(&group.around(binary)?, &[])?;
    let (mut client, mut written) = (Client::open(server.client())?, 0);
    group.leave(MEMORY_BYTES_LEFT)?;
    while written < MEMORY_BYTES >> 20 && matches!(client.put(&key(written), &value(written)), Ok(Ok(_))) {
        written += 1;
    }
    let is_killed = wait_until(START_MAX, || group.kills() != Some(0)).is_some();
    ensure(is_killed, || format!("{written} MiB were written, and nobody was killed"))?;
    server.kill_and_restart(binary)?;
    read(&mut Client::open(server.client())?, written)?;
    Ok(format!("{written} MiB outlived a kill for want of memory"))
}

/// Whether a newcomer is served, now or soon.
fn lets_in(server: &Server) -> bool {
    let serves = || Client::open(server.client()).is_ok_and(|mut client| client.status().is_ok());
    wait_until(START_MAX, serves).is_some()
}

fn write(client: &mut Client, count: u64) -> Result<(), Failure> {
    (0..count).try_for_each(|number| {
        answered(client.put(&key(number), &value(number)))?;
        answered(client.put(&mark(number), b"short")).map(drop)
    })
}

fn read(client: &mut Client, count: u64) -> Result<(), Failure> {
    (0..count).try_for_each(|number| {
        answered(client.range(&get(mark(number))))?;
        let found = answered(client.range(&get(key(number))))?.kvs;
        ensure(found.len() == 1 && found[0].value == value(number), || format!("value {number} is wrong"))
    })
}

fn key(number: u64) -> Vec<u8> {
    format!("value/{number}").into_bytes()
}

/// Of a short value beside each long one: those are read in another way, with descriptors of its own.
fn mark(number: u64) -> Vec<u8> {
    format!("mark/{number}").into_bytes()
}

fn value(number: u64) -> Vec<u8> {
    vec![number as u8; VALUE_LEN]
}
