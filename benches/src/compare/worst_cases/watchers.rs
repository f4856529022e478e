//! The costs that open watches add to a lightly loaded member, and to its graceful stop.

use std::error::Error;
use std::io;
use std::thread;
use std::time::{Duration, Instant};

use kontiki_tests::harness::client::{Client, expect_ok};
use kontiki_tests::harness::server::Server;
use kontiki_tests::harness::watch::{Watch, watch_key};
use load::random_value;

use super::{WATCH_TIMEOUT, check, measure_cpu_ms, settle};
use crate::compare::contender::Contender;
use crate::compare::restart::terminate;

/// The names of the measurements of [`cpu_us_per_put`] in reports, each with the number of the server's threads.
pub(super) const WATCHED_PUTS: [(&str, usize); 2] =
    [("puts at 300/s beside 70 watchers, 1 thread", 1), ("puts at 300/s beside 70 watchers, 8 threads", 8)];
/// The names of the measurements of [`stop_ms`] in reports, each with the number of watchers.
pub(super) const STOPS: [(&str, usize); 2] =
    [("graceful stop without a client", 0), ("graceful stop with a watch open", 1)];

/// Each watcher has its own key and connection, as each resource has in kube-apiserver.
const WATCHERS: usize = 70;
const PUTS_PER_SECOND: u32 = 300;
const VALUE_LEN: usize = 400;

/// Sends puts for `duration`, each of which concerns one of the watchers, and returns the server's CPU time for one of them.
pub(super) fn cpu_us_per_put(server: &Server, duration: Duration) -> io::Result<f64> {
    let mut watches = open_watches(server, WATCHERS)?;
    let mut client = Client::open(server.client())?;
    let puts = PUTS_PER_SECOND * duration.as_secs() as u32;
    let cpu_ms = measure_cpu_ms(server, || {
        let started = Instant::now();
        for number in 0..puts {
            let due = started + Duration::from_secs(number.into()) / PUTS_PER_SECOND;
            thread::sleep(due.saturating_duration_since(Instant::now()));
            let watcher = number as usize % WATCHERS;
            expect_ok(client.put(key(watcher).as_bytes(), random_value(number.into(), VALUE_LEN)))?;
            let response = watches[watcher].recv(WATCH_TIMEOUT)?;
            check(response.is_some_and(|response| response.events.len() == 1), "an event is missing")?;
        }
        Ok(())
    })?;
    Ok(cpu_ms * 1e3 / f64::from(puts))
}

/// Returns the time from SIGTERM until an empty member has exited, while `watchers` keep reading their streams.
pub(super) fn stop_ms(contender: &Contender, watchers: usize) -> Result<f64, Box<dyn Error>> {
    let server = contender.start()?.server;
    let watches = open_watches(&server, watchers)?;
    settle(&[server.id()])?;
    thread::scope(|scope| {
        for mut watch in watches {
            // The stream ends with the server, with a status or with its connection.
            scope.spawn(move || while let Ok(Some(_)) = watch.recv(WATCH_TIMEOUT) {});
        }
        let started = Instant::now();
        terminate(&contender.binary, server)?;
        Ok(started.elapsed().as_secs_f64() * 1e3)
    })
}

fn open_watches(server: &Server, count: usize) -> io::Result<Vec<Watch>> {
    let open = |watcher| {
        let mut watch = Watch::open(server.client())?;
        watch.create(watch_key(key(watcher)))?;
        let response = watch.recv(WATCH_TIMEOUT)?;
        check(response.is_some_and(|response| response.created), "a watch was not created")?;
        Ok(watch)
    };
    (0..count).map(open).collect()
}

fn key(watcher: usize) -> String {
    format!("resources/{watcher}")
}
