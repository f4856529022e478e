//! The catch-up scenario: a member returns to a busy cluster over a slow or distant link.
//!
//! A follower is stopped until the leader no longer has the entries that it needs. It then returns over a
//! link with a random bandwidth and delay, while a client keeps writing at a part of that bandwidth. In half
//! of the runs it is also paused once during the transfer. The member must catch up with one snapshot, in a
//! time that follows from the link, and almost nothing may be sent to it twice. In half of the runs the
//! leader holds no applied entries in memory, so it must keep and read its WAL.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;

use crate::call::{Op, Request};
use crate::directed::script::{Script, ScriptError, Step};
use crate::network::{Link, Traffic};
use crate::outcome::Outcome;
use crate::seeds::RunReport;
use crate::world::{RunError, World};

/// The possible bandwidths of the link, in bytes per second.
const BANDWIDTHS: [u64; 4] = [32_000, 100_000, 500_000, 8_000_000];

/// The possible delays of the link in each direction, in milliseconds.
const DELAYS_MS: [u64; 4] = [0, 20, 100, 300];

/// The highest rate of writes, in bytes per second. It keeps the runs on fast links short.
const WRITE_BYTES_PER_SECOND_MAX: u64 = 100_000;

/// The size of each value.
const VALUE_BYTES: u64 = 4_000;

/// The number of values that are written while the member is stopped.
const MISSED_WRITES: u64 = 200;

/// The time for which the member stays away after those writes. The leader stops keeping its entries by then.
const ABSENCE: Duration = Duration::from_secs(5);

/// The limit on the entries in one `Append`, in bytes. It is scaled down like the store.
const APPEND_BYTES_MAX: u64 = 32 << 10;

/// The member has caught up when it has applied what the leader had committed this long ago.
const LAG_MAX: Duration = Duration::from_secs(1);

/// The time that a run gets beyond what the bandwidth requires. It covers the pause and the round trips.
const EXTRA_TIME: Duration = Duration::from_secs(25);

/// Creates the three members for `seed` without starting them.
pub fn world(seed: u64) -> World {
    let mut world = crate::directed::world(seed);
    world.settings_mut().use_for_catch_up(APPEND_BYTES_MAX);
    world
}

/// Runs the catch-up scenario for `seed`.
///
/// # Errors
///
/// Returns the failure message if a check fails, a replica reports an error, or the code panics.
pub fn run(seed: u64) -> Result<RunReport, String> {
    let mut world = world(seed);
    Outcome::run_strict(|| run_in(&mut world)).into_result()?;
    Ok(RunReport::from_world(&world))
}

/// Runs the catch-up scenario in `world`, so that the caller can examine the trace afterwards.
///
/// # Errors
///
/// Returns the first violation or replica error.
pub fn run_in(world: &mut World) -> Result<(), RunError> {
    let mut script = Script { world };
    let outcome =
        leave_behind(&mut script).and_then(|(leader, member)| catch_up(&mut script, leader, member));
    outcome.map_err(|error| match error {
        ScriptError::Run(error) => error,
        missed @ ScriptError::Missed(_) => RunError::Violation(missed.to_string()),
    })?;
    world.heal_all()?;
    world.inspect_all()
}

/// Stops a follower, and writes until it needs a snapshot. Returns the leader and that follower.
fn leave_behind(script: &mut Script<'_>) -> Step<(usize, usize)> {
    let [leader, _, member] = script.start()?;
    script.on(member).kill();
    (0..MISSED_WRITES).try_for_each(|number| script.call(leader, put(number)))?;
    script.world.wait(ABSENCE)?;
    Ok((leader, member))
}

/// Starts `member` behind a random link, and writes to `leader` until the member has caught up.
fn catch_up(script: &mut Script<'_>, leader: usize, member: usize) -> Step {
    let rng = &mut script.world.rng;
    let link = Link {
        bytes_per_second: BANDWIDTHS[rng.below(BANDWIDTHS.len() as u64) as usize],
        delay: Duration::from_millis(DELAYS_MS[rng.below(DELAYS_MS.len() as u64) as usize]),
    };
    let write_rate = WRITE_BYTES_PER_SECOND_MAX.min(link.bytes_per_second * (10 + rng.below(60)) / 100);
    let pause_at_bytes = rng.below(MISSED_WRITES * VALUE_BYTES);
    let mut pause = rng.one_in(2).then(|| Duration::from_millis(500 + rng.below(5_000)));
    let run = format!("{link:?}, writes of {write_rate} B/s, a pause of {pause:?}");
    for node in (0..script.world.nodes()).filter(|node| *node != member) {
        script.world.network.set_link(node, member, link);
        script.world.network.set_link(member, node, link);
    }
    script.on(member).open()?;

    // The writes of the extra time also have to pass through the bandwidth that later writes leave.
    let backlog_bytes = MISSED_WRITES * VALUE_BYTES + EXTRA_TIME.as_secs() * write_rate;
    let time_max = EXTRA_TIME + Duration::from_secs(2 * backlog_bytes / (link.bytes_per_second - write_rate));
    let (started, mut commits) = (script.world.elapsed(), VecDeque::new());
    for number in 0.. {
        let (now, traffic) = (script.world.elapsed(), script.world.network.traffic(leader, member));
        check_traffic(&traffic).map_err(|problem| RunError::Violation(format!("{problem} ({run})")))?;
        if now > started + time_max {
            let problem = format!("the member did not catch up within {time_max:?}: {traffic:?} ({run})");
            return Err(RunError::Violation(problem).into());
        }
        commits.push_back((now, script.raft(leader).commit_index()));
        while commits.pop_front_if(|(at, _)| *at + LAG_MAX < now).is_some() {}
        if script.raft(member).applied_index() >= commits[0].1 {
            break;
        }
        if let Some(time) = pause.take_if(|_| traffic.snapshot.sent_bytes > pause_at_bytes) {
            script.on(member).pause(time);
        }
        script.call(leader, put(MISSED_WRITES + number))?;
        let due = started + Duration::from_micros((number + 1) * VALUE_BYTES * 1_000_000 / write_rate);
        let time = due.saturating_sub(script.world.elapsed());
        script.world.schedule_wakeup(time);
        script.world.wait(time)?;
    }
    match script.world.network.traffic(leader, member).transfers {
        0 => Err(ScriptError::Missed("the member needs a snapshot")),
        _ => Ok(()),
    }
}

/// Checks what the leader has sent to the returning member so far.
fn check_traffic(Traffic { transfers, snapshot, entries }: &Traffic) -> Result<(), String> {
    if *transfers > 1 {
        return Err(format!("the member did not catch up with one snapshot, but was sent {transfers}"));
    }
    // Until the transfer has ended, its size is known only to be that of the missed writes or more.
    if 10 * snapshot.sent_bytes > 11 * snapshot.distinct_bytes.max(MISSED_WRITES * VALUE_BYTES) {
        return Err(format!("too much of the snapshot was sent twice: {snapshot:?}"));
    }
    // The probes before and after the snapshot may each be wasted.
    if 10 * entries.sent_bytes > 11 * (entries.distinct_bytes + 2 * APPEND_BYTES_MAX) {
        return Err(format!("too much of the log was sent twice: {entries:?}"));
    }
    Ok(())
}

/// Returns the put with this `number`. Each has its own value, as the checker requires.
fn put(number: u64) -> Request {
    let mut value = format!("v{number}.").into_bytes();
    value.resize(VALUE_BYTES as usize, b'a');
    let key = Bytes::from(format!("k{:03}", number % 50));
    Request::Op(Op::Put { key, value: value.into(), prev_kv: false, ignore_value: false, lease: 0 })
}
