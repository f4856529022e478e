//! Finds the connections that have been granted credit and do not use it.
//!
//! Credit cannot be taken back, but the memory behind it can be promised again. A connection whose granted data
//! arrives too slowly is *stalled*, and its reservations no longer count against the pool or against its client. If it
//! continues later, they must be admitted again, and while memory is short it is not read until then.
//!
//! A host that goes silent may also have many connections that wait for credit. Those that were waiting when one
//! stalled are therefore checked after a much shorter time, which doubles with each check that they pass. So is a
//! connection that continues after it has been too slow for a whole period.

use std::time::{Duration, Instant};

use net::h2::abuse::MESSAGE_PROGRESS_BYTES_MIN;
use storage::sched::Wakeup;

use crate::connections::connection::{Connection, Table, Upload, UploadState};
use crate::ids::ConnId;

/// The time over which the progress of a connection is normally measured.
const PERIOD: Duration = Duration::from_secs(1);

/// The shortest such time.
const PERIOD_MIN: Duration = Duration::from_millis(20);

/// A connection has stalled if, at its current rate, it needs more seconds than this for its granted data.
const UPLOAD_SECONDS_MAX: usize = 16;

/// The connections of one thread whose progress is being measured.
#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// The connections from which granted data is missing. Some of them may have closed or received it.
    receiving: Vec<ConnId>,
    /// The time at which the next of them must be checked.
    due: Option<Instant>,
    /// Whether one of them has a short period, for which the event loop's timer ticks are too rare.
    has_short_period: bool,
    count: u64,
}

impl Stalls {
    /// Returns how often a connection has been too slow for a whole period.
    pub(super) fn count(&self) -> u64 {
        self.count
    }

    /// Returns whether a later [`Stalls::check`] has a connection to check.
    pub(super) fn is_measuring(&self) -> bool {
        self.due.is_some()
    }

    /// Returns when [`Stalls::check`] must be called if that cannot wait for a timer tick.
    pub(super) fn next_wakeup(&self) -> Wakeup {
        self.due.filter(|_| self.has_short_period).map_or(Wakeup::Never, Wakeup::At)
    }

    /// Starts or ends the measurement for a connection whose credit may have changed.
    pub(super) fn update(&mut self, now: Instant, conn: ConnId, connection: &mut Connection) {
        let upload = &mut connection.share.upload;
        match (upload.state, connection.server.credit_use().granted_bytes) {
            (UploadState::Idle, 1..) => self.measure(now, conn, connection),
            (UploadState::Receiving(_), 0) => {
                (upload.state, upload.short_period, upload.is_slow) = (UploadState::Idle, None, false);
            }
            (UploadState::Stalled, 0) => upload.state = UploadState::Idle,
            _ => {}
        }
    }

    /// Returns whether a connection has stalled, and makes progress again with `input_len` more bytes.
    pub(super) fn is_resuming(connection: &Connection, input_len: usize) -> bool {
        connection.share.is_stalled() && progress_of(connection) + input_len >= MESSAGE_PROGRESS_BYTES_MIN
    }

    /// Lets the reservations of a stalled connection count again, because more of its data has arrived.
    pub(super) fn resume(&mut self, now: Instant, conn: ConnId, connection: &mut Connection) {
        // One that has only failed a short check may just have a long round-trip time.
        connection.share.upload.short_period = connection.share.upload.is_slow.then_some(PERIOD_MIN);
        self.measure(now, conn, connection);
    }

    /// Records that a connection has been granted credit after a wait, during which its host may have gone silent.
    pub(super) fn on_granted(&mut self, now: Instant, conn: ConnId, connection: &mut Connection) {
        let share = &mut connection.share;
        if share.is_stalled()
            || share.upload.state == UploadState::Idle && share.stalls_when_queued != self.count
        {
            share.upload.short_period = Some(PERIOD_MIN);
            self.measure(now, conn, connection);
        }
    }

    /// Checks the connections whose period has ended. Returns those that have stalled, which the caller must account.
    #[inline]
    pub(super) fn check(&mut self, now: Instant, table: &mut Table) -> Vec<ConnId> {
        if self.due.is_none_or(|due| now < due) { Vec::new() } else { self.check_all(now, table) }
    }

    fn check_all(&mut self, now: Instant, table: &mut Table) -> Vec<ConnId> {
        (self.due, self.has_short_period) = (None, false);
        let mut stalled = Vec::new();
        for conn in std::mem::take(&mut self.receiving) {
            let Some(connection) = table.get_mut(conn.0) else { continue };
            connection.share.upload.is_listed = false;
            let UploadState::Receiving(since) = connection.share.upload.state else { continue };
            let (elapsed, credit) = (now.saturating_duration_since(since), connection.server.credit_use());
            let rate_min = MESSAGE_PROGRESS_BYTES_MIN.max(credit.granted_bytes / UPLOAD_SECONDS_MAX);
            let is_slow = (progress_of(connection) as u128) * 1000 < rate_min as u128 * elapsed.as_millis();
            // A connection that the server does not read cannot make progress.
            let (is_blocked, upload) = (connection.share.is_blocked(), &mut connection.share.upload);
            if elapsed < upload.short_period.unwrap_or(PERIOD) {
                self.schedule(since, conn, upload);
            } else if is_slow && !is_blocked {
                if upload.short_period.is_none() {
                    (upload.is_slow, self.count) = (true, self.count + 1);
                }
                (upload.state, upload.short_period) = (UploadState::Stalled, Some(PERIOD_MIN));
                upload.received_bytes = credit.received_bytes;
                stalled.push(conn);
            } else {
                upload.short_period =
                    upload.short_period.map(|period| 2 * period).filter(|period| *period < PERIOD);
                self.measure(now, conn, connection);
            }
        }
        // The checks of many connections are combined.
        self.due = self.due.map(|due| due.max(now + PERIOD_MIN));
        stalled
    }

    fn measure(&mut self, now: Instant, conn: ConnId, connection: &mut Connection) {
        let upload = &mut connection.share.upload;
        upload.state = UploadState::Receiving(now);
        upload.received_bytes = connection.server.credit_use().received_bytes;
        self.schedule(now, conn, upload);
    }

    fn schedule(&mut self, since: Instant, conn: ConnId, upload: &mut Upload) {
        if !std::mem::replace(&mut upload.is_listed, true) {
            self.receiving.push(conn);
        }
        let due = since + upload.short_period.unwrap_or(PERIOD);
        self.due = Some(self.due.map_or(due, |other| other.min(due)));
        self.has_short_period |= upload.short_period.is_some();
    }
}

/// Returns the granted bytes that have arrived since the state of a connection's upload was last set.
fn progress_of(connection: &Connection) -> usize {
    (connection.server.credit_use().received_bytes - connection.share.upload.received_bytes) as usize
}
