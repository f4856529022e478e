//! Callers that never finish their greeting, and a thousand that do: neither is felt by others.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::{Failure, Rig, ensure, succeeds};
use crate::harness::certificates;
use crate::harness::client::Client;
use crate::harness::remote_clients::{Away, hearing_at_once};
use crate::harness::secure::{Secure, connect_from};
use crate::harness::server::Binary;
use crate::process::times::Times;

/// Callers that say nothing, or half a word.
const SILENT: usize = 300;
/// The server gives a greeting this long.
const HANDSHAKE_MAX: Duration = Duration::from_secs(10);
/// And may be so much late.
const LATE_MAX: Duration = Duration::from_secs(4);

/// etcd waited for ever for the end of a greeting, and kept what it cost.
pub(super) fn ghsa_6vch_q96h_7gc3(binary: &Binary) -> Result<String, Failure> {
    let rig = Rig::start(binary, |_, _| Vec::new())?;
    let begun = Instant::now();
    let mut silent = Vec::new();
    for n in 0..SILENT {
        let mut stream = connect_from([127, 0, 8, 1].into(), rig.secure)?;
        if n % 2 == 0 {
            // The head of a record of 512 bytes, and the beginning of a ClientHello.
            stream.write_all(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")?;
        }
        silent.push(stream);
    }
    succeeds(rig.etcdctl(None, &["put", "a", "b"])?)?;
    for mut stream in silent {
        stream.set_read_timeout(Some(HANDSHAKE_MAX + LATE_MAX))?;
        let mut nothing = Vec::new();
        let ended = stream.read_to_end(&mut nothing);
        let took = begun.elapsed();
        let waits = ended.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
        ensure(!waits && took < HANDSHAKE_MAX + LATE_MAX, || format!("still waited for after {took:?}"))?;
    }
    ensure(begun.elapsed() >= HANDSHAKE_MAX / 2, || "they had no time at all".to_owned())?;
    ensure(rig.server.wait_for_line("i/o timeout", LATE_MAX), || "the log is silent".to_owned())?;
    let lines = rig.server.log().iter().filter(|line| line.contains("i/o timeout")).count();
    Ok(format!("GHSA-6vch-q96h-7gc3 ({SILENT} silent callers, {lines} lines)"))
}

/// Connects again and again while puts go on at the plain port. A `full` run holds their times against the server.
pub(super) fn reconnects(binary: &Binary, full: bool) -> Result<String, Failure> {
    let (rig, count) = (Rig::start(binary, |_, _| Vec::new())?, if full { 1000 } else { 200 });
    let _away = Away::from(rig.server.id())?;
    let alone = puts_while(&rig, || {
        thread::sleep(Duration::from_secs(2));
        Ok(())
    })?;
    let begun = Instant::now();
    let config = certificates::client(&rig.authority, None, &["http/1.1"]);
    let beside = puts_while(&rig, || {
        for _ in 0..count {
            let (status, _) = Secure::open(rig.secure, &config)?.get("/version")?;
            ensure(status == 200, || format!("/version is {status}"))?;
        }
        Ok(())
    })?;
    let rate = count as f64 / begun.elapsed().as_secs_f64();
    let numbers = format!("puts {alone}, beside {count} new connections at {rate:.0}/s {beside}");
    ensure(!full || beside.p99 <= 2 * alone.p99, || format!("held up: {numbers}"))?;
    Ok(numbers)
}

fn puts_while(rig: &Rig, work: impl FnOnce() -> Result<(), Failure>) -> Result<Times, Failure> {
    let mut client = Client::open(rig.server.client())?;
    let over = AtomicBool::new(false);
    thread::scope(|scope| {
        let put = || -> std::io::Result<Vec<Duration>> {
            let mut times = Vec::new();
            while !over.load(Ordering::Relaxed) || times.is_empty() {
                let begun = Instant::now();
                client
                    .put(b"key", b"value")?
                    .map_err(|status| std::io::Error::other(format!("{status:?}")))?;
                times.push(begun.elapsed());
            }
            Ok(times)
        };
        let puts = scope.spawn(|| hearing_at_once(put));
        let outcome = work();
        over.store(true, Ordering::Relaxed);
        let times = puts.join().expect("puts do not panic")?;
        outcome.map(|()| Times::of(times))
    })
}
