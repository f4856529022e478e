//! Logs the start, the progress and the end of the Raft snapshots that this member sends and receives.

use std::time::{Duration, Instant};

use engine::replica::{Direction, EndedTransfer, TransferProgress};
use engine::types::MemberId;

use super::logging::{Logger, Value};

/// The time between two messages about a transfer that is making progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two warnings about a transfer that has stalled.
const STALL_INTERVAL: Duration = Duration::from_secs(30);

const STALL_ADVICE: &str =
    "Check that the other member is running, the network between the two, and the recipient's disk";

/// The last message about a transfer in progress.
#[derive(Clone, Copy, Debug)]
struct Logged {
    direction: Direction,
    peer: MemberId,
    at: Instant,
    was_stalled: bool,
}

/// The kind of message about a transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    Started,
    Progress,
    Stalled,
}

/// The transfers in progress that have been logged.
#[derive(Debug, Default)]
pub(crate) struct TransferLog(Vec<Logged>);

impl TransferLog {
    /// Logs the state of `transfer` if that is due.
    pub(crate) fn observe(&mut self, now: Instant, transfer: &TransferProgress, log: &Logger) {
        let Some(report) = self.poll(now, transfer) else { return };
        let (peer, took) =
            (format!("{:x}", transfer.peer), now.saturating_duration_since(transfer.started_at));
        let fields: &[(&str, &dyn Value)] = &[
            ("remote-peer-id", &peer),
            ("bytes", &transfer.bytes),
            ("estimated-total-bytes", &transfer.size_bytes),
            ("took", &took),
            ("advice", &STALL_ADVICE),
        ];
        let (verb, without_advice) = (verb(transfer.direction), &fields[..fields.len() - 1]);
        match report {
            Report::Started => log.info(&format!("{verb} database snapshot"), without_advice),
            Report::Progress => log.info(&format!("still {verb} database snapshot"), without_advice),
            Report::Stalled => log.warn(&format!("no progress in {verb} database snapshot"), fields),
        }
    }

    /// Logs the outcome of `transfer`, unless it has failed for lack of space, which has its own warning.
    pub(crate) fn on_ended(&mut self, now: Instant, transfer: &EndedTransfer, log: &Logger) {
        self.0.retain(|logged| (logged.direction, logged.peer) != (transfer.direction, transfer.peer));
        let (peer, took) =
            (format!("{:x}", transfer.peer), now.saturating_duration_since(transfer.started_at));
        let fields: &[(&str, &dyn Value)] =
            &[("remote-peer-id", &peer), ("bytes", &transfer.bytes), ("took", &took)];
        let verb = verb(transfer.direction);
        if transfer.is_success {
            log.info(&format!("finished {verb} database snapshot"), fields);
        } else if transfer.shortage.is_none() {
            log.warn(
                &format!("gave up {verb} database snapshot; the leader sends another if needed"),
                fields,
            );
        }
    }

    fn poll(&mut self, now: Instant, transfer: &TransferProgress) -> Option<Report> {
        let TransferProgress { direction, peer, is_stalled, .. } = *transfer;
        let current = Logged { direction, peer, at: now, was_stalled: is_stalled };
        let report = match self.0.iter_mut().find(|last| (last.direction, last.peer) == (direction, peer)) {
            // A snapshot that is refused for lack of space is offered again and again, and never starts.
            None if transfer.bytes == 0 && !is_stalled => return None,
            None => {
                self.0.push(current);
                Report::Started
            }
            Some(last) => {
                let interval = if is_stalled { STALL_INTERVAL } else { PROGRESS_INTERVAL };
                if is_stalled == last.was_stalled && now < last.at + interval {
                    return None;
                }
                *last = current;
                Report::Progress
            }
        };
        Some(if is_stalled { Report::Stalled } else { report })
    }
}

fn verb(direction: Direction) -> &'static str {
    match direction {
        Direction::Send => "sending",
        Direction::Receive => "receiving",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_logged_regularly_and_a_stall_at_once() {
        let (started_at, mut log) = (Instant::now(), TransferLog::default());
        let report = |seconds: u64| {
            let transfer = TransferProgress {
                direction: Direction::Send,
                peer: MemberId(2),
                started_at,
                bytes: seconds,
                size_bytes: 100,
                is_stalled: (8..40).contains(&seconds),
            };
            Some((seconds, log.poll(started_at + Duration::from_secs(seconds), &transfer)?))
        };
        let reports: Vec<_> = (0..44).filter_map(report).collect();
        use Report::{Progress, Stalled, Started};
        assert_eq!(reports, [(1, Started), (6, Progress), (8, Stalled), (38, Stalled), (40, Progress)]);
    }
}
