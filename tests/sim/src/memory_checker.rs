//! Checks that the memory held for clients stays within its limit, and is released when they have gone.
//!
//! Each thread enforces the limit by itself, from figures that the other threads report late. The limit
//! therefore has some slack, which [`check_limit`] states exactly.

use service::stats::Usage;

use crate::service_thread::ServiceThread;

/// A thread reports its total whenever that has changed by the limit divided by this number.
const REPORT_STEPS: usize = 256;

/// Checks the memory of a process after an iteration of the thread with the index `current`.
///
/// - The connections of that thread hold at most the limit.
/// - The connections of all threads hold at most the limit plus one *step* for each other thread. A step is
///   1/256 of the limit, and is the amount that a thread may hold without having reported it.
/// - The second rule is waived if another thread has a connection that is at least as large as this thread's
///   largest, less one step. That thread must then free memory, which is checked after its own next iteration.
///
/// # Errors
///
/// Returns a violation if one of these rules is broken.
pub fn check_limit(threads: &[ServiceThread], current: usize) -> Result<(), String> {
    let limit = threads[current].dispatcher.config().client_memory.limit_bytes();
    let step = limit / REPORT_STEPS;
    let (mut total, mut own, mut own_largest, mut other_largest) = (0, 0, 0, None);
    for (index, thread) in threads.iter().enumerate() {
        for socket in thread.sockets.values() {
            let bytes = thread.dispatcher.connections().held_bytes(socket.conn);
            total += bytes;
            if index == current {
                (own, own_largest) = (own + bytes, own_largest.max(bytes));
            } else {
                other_largest = other_largest.max(Some(bytes));
            }
        }
    }
    let other_must_free = other_largest.is_some_and(|largest| largest + step >= own_largest);
    if own <= limit && (total <= limit + step * (threads.len() - 1) || other_must_free) {
        return Ok(());
    }
    Err(format!(
        "client memory exceeds its limit of {limit} bytes: all threads hold {total} and thread {current} holds \
         {own}; its largest connection holds {own_largest}, and that of the other threads {other_largest:?}"
    ))
}

/// Checks that the threads of a process, which have no connections left, hold nothing for clients.
///
/// # Errors
///
/// Returns a violation that says what is still held.
pub fn check_released(threads: &[ServiceThread]) -> Result<(), String> {
    for (index, thread) in threads.iter().enumerate() {
        let usage = thread.dispatcher.usage();
        if usage != Usage::default() {
            return Err(format!("all clients have gone, but thread {index} still holds {usage:?}"));
        }
    }
    Ok(())
}
