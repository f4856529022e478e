//! Checks that the server's connection limits protect well-behaved clients from abusive ones.
//!
//! While a flood exceeds one limit, a well-behaved client puts and gets continuously, and other connections
//! stay open and idle. No well-behaved connection may be closed, memory growth must stay within
//! `GROWTH_BYTES_MAX`, and the log must name each limit at most once a minute.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kontiki_tests::harness::background::run_during;
use kontiki_tests::harness::client::expect_ok;
use kontiki_tests::harness::memory::resident_bytes;
use kontiki_tests::harness::requests::get;
use kontiki_tests::harness::wait::HANG_TIMEOUT;
use kontiki_tests::scenarios::floods::{FLOODS, Flood, FloodedServer};

use crate::subject;

/// The maximum memory growth under any one flood. The limit on client memory is 64 MiB.
const GROWTH_BYTES_MAX: u64 = 128 << 20;
/// The message that the server logs when a client exceeds a limit.
const LIMIT_MESSAGE: &str = "rejected a client";
/// The minimum interval between log messages about the same limit.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Defines a test for each flood, which is selected by its name.
macro_rules! flood_tests {
    ($($test:ident: $name:literal,)+) => {$(
        #[test]
        #[ignore = "must exceed a rate limit in real time"]
        fn $test() -> Result<()> {
            let flood = FLOODS.iter().find(|flood| flood.name == $name).expect("the flood exists");
            assert_withstands(std::slice::from_ref(flood))
        }
    )+};
}

flood_tests! {
    client_resets_are_limited: "client resets",
    server_resets_are_limited: "server resets",
    continuation_frames_are_limited: "CONTINUATION frames",
    settings_frames_are_limited: "SETTINGS frames",
    ping_frames_are_limited: "PING frames",
    idle_frames_are_limited: "idle frames",
    window_updates_are_limited: "WINDOW_UPDATE frames",
    header_list_size_is_limited: "header list size",
    message_size_is_limited: "message size",
    queued_responses_are_limited: "queued responses",
    unsent_output_is_limited: "unsent output",
    partial_messages_are_limited: "partial messages",
    unfinished_handshakes_do_not_block_other_clients: "handshake timeout",
    unknown_protocols_are_rejected: "protocol detection",
}

/// The limits on memory growth and on log messages also hold for all floods together.
#[test]
#[ignore = "must exceed rate limits in real time"]
fn consecutive_floods_do_not_accumulate_memory_or_log_messages() -> Result<()> {
    assert_withstands(FLOODS)
}

/// Sends `floods` to one server, one after the other.
fn assert_withstands(floods: &[Flood]) -> Result<()> {
    let mut flooded = FloodedServer::start(&subject::kontiki()?)?;
    let process = flooded.server.id();
    let resident_empty = resident_bytes(process)?;
    use_normally(&flooded)?;
    let resident_before = resident_bytes(process)?;
    // The well-behaved client's own writes use memory in every phase, so subtract that amount per flood.
    let written = resident_before.saturating_sub(resident_empty);

    let started = Instant::now();
    for (count, flood) in (1..).zip(floods) {
        let observe = || {
            use_normally(&flooded)?;
            // On a slow machine, the flood needs longer to reach its limit.
            Ok(flood.reason.map(|reason| flooded.server.wait_for_line(reason, HANG_TIMEOUT)))
        };
        run_during(|done| flooded.send(flood, done), observe).context(flood.name)?;
        assert!(flooded.server.is_running(), "{}: the server exited", flood.name);
        let growth = resident_bytes(process)?.saturating_sub(resident_before + count * written);
        assert!(growth <= GROWTH_BYTES_MAX, "{}: memory grew by {} MiB", flood.name, growth >> 20);
    }
    for client in &mut flooded.idle_clients {
        expect_ok(client.range(&get("a"))).context("an idle connection is no longer usable")?;
    }
    check_log(&flooded.server.log(), floods, started.elapsed())
}

/// Runs the well-behaved client for the duration of one flood. Every call must succeed.
fn use_normally(flooded: &FloodedServer) -> Result<()> {
    let mut call = flooded.well_behaved_client()?;
    let end = Instant::now() + Duration::from_secs(subject::size(2, 30));
    call()?;
    while Instant::now() < end {
        call()?;
    }
    Ok(())
}

/// Checks that each exceeded limit is logged with the client's address and a remedy, and at most once a
/// minute.
fn check_log(log: &[String], floods: &[Flood], time: Duration) -> Result<()> {
    let mut counts = BTreeMap::new();
    for line in log.iter().filter(|line| line.contains(LIMIT_MESSAGE)) {
        let line: serde_json::Value = serde_json::from_str(line)?;
        let text = |key: &str| line[key].as_str().unwrap_or_default().to_owned();
        assert!(text("remote-addr").starts_with("127.0.0.1:"), "{line}");
        assert!(!text("remedy").is_empty(), "{line}");
        *counts.entry(text("reason")).or_insert(0) += 1;
    }
    let max = 1 + (time.as_secs() / LOG_INTERVAL.as_secs()) as usize;
    for (reason, count) in &counts {
        assert!(*count <= max, "{reason} was logged {count} times within {time:?}");
    }
    for reason in floods.iter().filter_map(|flood| flood.reason) {
        assert!(counts.contains_key(reason), "{reason} was never logged: {counts:?}");
    }
    Ok(())
}
