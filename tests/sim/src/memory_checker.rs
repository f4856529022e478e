//! Checks that the memory held for clients stays within its limit, and is released when they have gone.
//!
//! Each thread enforces the limit by itself, from figures that the other threads report late. The limit
//! therefore has some slack, which [`check_limit`] states exactly.

use std::collections::BTreeMap;

use service::ClientId;
use service::stats::Usage;

use crate::service_thread::ServiceThread;

/// A thread reports its total whenever that has changed by the limit divided by this number.
const REPORT_STEPS: usize = 256;

/// Checks the memory of a process after an iteration of the thread with the index `current`.
///
/// - The connections and local calls of that thread hold at most the limit.
/// - Those of all threads hold at most the limit plus one *step* for each other thread. A step is 1/256 of
///   the limit, and is the amount that a thread may hold without having reported it. The silent uploads of the other
///   threads are left out, because those threads end them in their next iteration.
/// - The second rule is waived if it is up to another thread to free memory. That thread must serve a client
///   that is, within two steps for each thread, as large as any other client of which this thread holds its
///   even part. It is checked after its own next iteration.
///
/// # Errors
///
/// Returns a violation if one of these rules is broken.
pub fn check_limit(threads: &[ServiceThread], current: usize) -> Result<(), String> {
    let limit = threads[current].dispatcher.config().client_memory.limit_bytes();
    let step = limit / REPORT_STEPS;
    let holdings = |index: usize| threads[index].dispatcher.connections().holdings();
    let held = |index| holdings(index).map(|(_, bytes)| bytes).sum::<usize>();
    let (own, total) = (held(current), (0..threads.len()).map(held).sum::<usize>());
    let others = (0..threads.len()).filter(|&index| index != current);
    let silent: usize =
        others.map(|index| threads[index].dispatcher.connections().silent_upload_bytes()).sum();
    if own <= limit && total <= limit + silent + step * (threads.len() - 1) {
        return Ok(());
    }
    // The bytes of each client on this thread, and on all threads.
    let mut clients = BTreeMap::<ClientId, (usize, usize)>::new();
    for index in 0..threads.len() {
        for (client, bytes) in holdings(index) {
            let (here, all) = clients.entry(client).or_default();
            *here += if index == current { bytes } else { 0 };
            *all += bytes;
        }
    }
    let served_here = clients.iter().filter(|(_, (here, all))| here * threads.len() >= *all);
    let (largest_bytes, largest) =
        served_here.map(|(id, (_, all))| (*all, Some(id))).max().unwrap_or_default();
    let other_must_free = clients.iter().any(|(id, (here, all))| {
        here < all && Some(id) != largest && all + 2 * step * threads.len() >= largest_bytes
    });
    if own <= limit && other_must_free {
        return Ok(());
    }
    Err(format!(
        "client memory exceeds its limit of {limit} bytes: all threads hold {total} and thread {current} holds \
         {own}; the clients hold these bytes on that thread and in total: {clients:?}"
    ))
}

/// Checks that the threads of a process, which have no connections left, hold nothing for clients.
///
/// # Errors
///
/// Returns a violation that says what is still held.
pub fn check_released(threads: &[ServiceThread]) -> Result<(), String> {
    for (index, thread) in threads.iter().enumerate() {
        let (usage, tasks) = (thread.dispatcher.usage(), thread.tasks.count());
        if usage != Usage::default() || tasks > 0 {
            return Err(format!(
                "all clients have gone, but thread {index} still has {tasks} tasks and {usage:?}"
            ));
        }
    }
    Ok(())
}
