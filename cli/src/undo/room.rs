//! Decides how much a restore may write without reaching the quota. It does no I/O.
//!
//! The growth of a database is only estimated, and other clients write too. The rest of the restore must therefore
//! fit again before each transaction, by the sizes that the members report then.

use std::time::{Duration, Instant};

use net::pb::etcdserverpb::StatusResponse;

use super::plan::Step;
use crate::cluster::quota_bytes;
use crate::output::size;

/// The percentage of the quota that a database may be expected to reach. The rest is left to other clients.
const START_PERCENT: u64 = 95;
/// The percentage that applies once keys have been written. It is higher, so that a small error of the estimate
/// stops nothing.
const CONTINUE_PERCENT: u64 = 97;
/// The time after which the size of a database includes a write. etcd commits its backend every 100 ms.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// The writes that a size may not include yet take at most the free space divided by this.
const UNREPORTED_DIVISOR: u64 = 4;

/// The way in which a server stores its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    Kontiki,
    Etcd,
}

impl Layout {
    /// Returns the estimated number of bytes that `step` adds to a database. A deletion adds a version too.
    fn growth_bytes(self, step: &Step) -> u64 {
        const PAGE_BYTES: u64 = 4096;
        let (key, value) = (step.key.len() as u64, step.saved.map_or(0, |saved| saved.value_bytes) as u64);
        match self {
            // The key is in the history and in the index, whose pages may be half empty. Chunks are padded.
            Layout::Kontiki => 3 * key + value + value / 32 + 100,
            // bbolt fills a leaf to 90% of a page, but with at least two rows, and rounds it up to whole pages.
            Layout::Etcd => {
                let row = key + value + 64;
                let rows = (PAGE_BYTES * 9 / 10 / row).max(2);
                (rows * row).next_multiple_of(PAGE_BYTES) / rows
            }
        }
    }
}

/// A restore does not fit in the database of a member.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the keys would add about {} to the database of member {name}, which has {} of a quota of {}. That is too \
     close to the quota, at which writes are refused. They fit with --quota-backend-bytes={}.{}",
    size(*growth_bytes),
    size(*size_bytes),
    size(*quota_bytes),
    sufficient_quota_bytes(size_bytes + growth_bytes),
    if *is_assumed { " This member does not report its quota. If it has a larger one, add --ignore-quota." } else { "" }
)]
pub(crate) struct NoRoom {
    name: String,
    growth_bytes: u64,
    size_bytes: u64,
    quota_bytes: u64,
    /// Whether the quota is etcd's default, because the member reports none.
    is_assumed: bool,
}

/// Returns a quota of which a database of `size_bytes` leaves a fifth to other clients.
fn sufficient_quota_bytes(size_bytes: u64) -> u64 {
    (size_bytes + size_bytes / 4).next_multiple_of(1 << 20)
}

/// A transaction that the restore has written.
#[derive(Clone, Copy, Debug)]
struct Written {
    revision: i64,
    at: Instant,
    /// The estimated growth from all earlier transactions.
    earlier_bytes: u64,
}

/// The last known status of each member, and the writes of the restore that it may not include.
#[derive(Debug)]
pub(super) struct Room {
    layout: Layout,
    /// The name and the status of each member.
    members: Vec<(String, StatusResponse)>,
    written: Vec<Written>,
    written_bytes: u64,
    rest_bytes: u64,
}

impl Room {
    /// Prepares to write `steps`. Without members, there is no limit.
    pub(super) fn new(layout: Layout, members: Vec<(String, StatusResponse)>, steps: &[Step]) -> Room {
        let rest_bytes = steps.iter().map(|step| layout.growth_bytes(step)).sum();
        Room { layout, members, written: Vec::new(), written_bytes: 0, rest_bytes }
    }

    /// Returns the estimated growth from the steps that remain.
    pub(super) fn rest_bytes(&self) -> u64 {
        self.rest_bytes
    }

    /// Returns whether a member has reported an active NOSPACE alarm.
    pub(super) fn has_alarm(&self) -> bool {
        self.members.iter().flat_map(|(_, status)| &status.errors).any(|error| error.contains("NOSPACE"))
    }

    pub(super) fn on_status(&mut self, status: StatusResponse) {
        let id = |status: &StatusResponse| status.header.map(|header| header.member_id);
        if let Some((_, known)) = self.members.iter_mut().find(|(_, known)| id(known) == id(&status)) {
            *known = status;
        }
    }

    pub(super) fn on_written(&mut self, now: Instant, batch: &[Step], revision: i64) {
        let bytes: u64 = batch.iter().map(|step| self.layout.growth_bytes(step)).sum();
        self.written.push(Written { revision, at: now, earlier_bytes: self.written_bytes });
        self.written_bytes += bytes;
        self.rest_bytes -= bytes;
    }

    pub(super) fn on_left_out(&mut self, step: &Step) {
        self.rest_bytes -= self.layout.growth_bytes(step);
    }

    /// Returns how many steps from the start of `batch` may be written. If it is 0, the caller must wait until the
    /// sizes include the recent writes. `asked_at` is the time at which the members were last asked.
    ///
    /// # Errors
    ///
    /// Fails if the steps that remain do not fit.
    pub(super) fn permit(&self, asked_at: Instant, batch: &[Step]) -> Result<usize, NoRoom> {
        let percent = if self.written.is_empty() { START_PERCENT } else { CONTINUE_PERCENT };
        let first_bytes = batch.first().map_or(0, |step| self.layout.growth_bytes(step));
        let recent_bytes = self.bytes_after(|written| written.at + REPORT_DELAY <= asked_at);
        let mut allowed_bytes = u64::MAX;
        for (name, status) in &self.members {
            let Some(quota_bytes) = quota_bytes(status) else { continue };
            // A member that lags, or that no longer responds, has yet to grow by these bytes.
            let revision = status.header.map_or(0, |header| header.revision);
            let unapplied_bytes = self.bytes_after(|written| written.revision <= revision);
            let [size_bytes, in_use_bytes] =
                [status.db_size, status.db_size_in_use].map(|bytes| bytes.max(0) as u64 + unapplied_bytes);
            // The space that is not in use is reused or freed, but the quota applies to the whole size.
            if (in_use_bytes + self.rest_bytes).max(size_bytes + first_bytes) > quota_bytes / 100 * percent {
                let (name, is_assumed) = (name.clone(), status.db_size_quota == 0);
                return Err(NoRoom {
                    name,
                    growth_bytes: self.rest_bytes,
                    size_bytes,
                    quota_bytes,
                    is_assumed,
                });
            }
            allowed_bytes = allowed_bytes.min((quota_bytes - size_bytes) / UNREPORTED_DIVISOR);
        }
        let mut bytes = recent_bytes;
        let fits = |step: &&Step| {
            bytes += self.layout.growth_bytes(step);
            bytes <= allowed_bytes
        };
        Ok(batch.iter().take_while(fits).count().max(usize::from(recent_bytes == 0)))
    }

    /// Returns the estimated growth from the transactions after the last one that `is_included`.
    fn bytes_after(&self, is_included: impl Fn(&Written) -> bool) -> u64 {
        let first = self.written.get(self.written.partition_point(is_included));
        first.map_or(0, |first| self.written_bytes - first.earlier_bytes)
    }
}

#[cfg(test)]
mod tests {
    use ::backup::SavedKey;
    use net::pb::etcdserverpb::ResponseHeader;

    use super::super::plan::Action;
    use super::*;

    const QUOTA: i64 = 1_000_000;

    /// Returns steps that each add 1% of [`QUOTA`].
    fn steps(count: usize) -> Vec<Step> {
        let mut saved = SavedKey::default();
        saved.value_bytes = 9_598;
        vec![Step { action: Action::Create, key: "k".into(), saved: Some(saved), mod_revision: 0 }; count]
    }

    fn status(member_id: u64, revision: i64, db_size: i64, db_size_quota: i64) -> StatusResponse {
        let header = Some(ResponseHeader { member_id, revision, ..Default::default() });
        StatusResponse { header, db_size, db_size_in_use: db_size, db_size_quota, ..Default::default() }
    }

    fn room(statuses: &[StatusResponse], steps: &[Step]) -> Room {
        let members = statuses.iter().enumerate().map(|(index, status)| (index.to_string(), status.clone()));
        Room::new(Layout::Kontiki, members.collect(), steps)
    }

    #[test]
    fn restore_must_fit_on_every_member_that_has_a_quota() {
        let steps = steps(40);
        let check = |other| {
            let result = room(&[status(0, 1, 0, QUOTA), other], &steps).permit(Instant::now(), &steps);
            result.err().map(|error| (error.name, error.is_assumed))
        };
        assert_eq!(check(status(1, 1, 550_000, QUOTA)), None);
        assert_eq!(check(status(1, 1, 550_001, QUOTA)), Some(("1".into(), false)));
        assert_eq!(check(status(1, 1, 0, QUOTA / 3)), Some(("1".into(), false)));
        assert_eq!(check(status(1, 1, 2 << 30, 0)), Some(("1".into(), true)));
        assert_eq!(check(status(1, 1, i64::MAX, -1)), None);
        let mostly_free = |db_size| StatusResponse { db_size_in_use: 0, ..status(1, 1, db_size, QUOTA) };
        assert_eq!(check(mostly_free(900_000)), None);
        assert!(check(mostly_free(945_000)).is_some());
    }

    #[test]
    fn quota_is_not_reached_despite_late_sizes_a_low_estimate_and_other_writers() {
        // The growth for each key, the growth from others for each attempt, and whether the member responds.
        for (key_bytes, other_bytes, responds, is_completed) in [
            (10_000, 0, true, true),
            (10_200, 0, true, true),
            (10_000, 0, false, true),
            (20_000, 0, true, false),
            (10_000, 5_000, true, false),
        ] {
            let (steps, mut now) = (steps(65), Instant::now());
            let (mut rest, mut sizes) = (&steps[..], vec![300_000; 4]);
            let mut room = room(&[status(0, 0, sizes[0], QUOTA)], rest);
            while let (Ok(count), false) = (room.permit(now, rest), rest.is_empty()) {
                let (batch, revision) = (rest.split_off(..count).unwrap(), sizes.len() as i64);
                if count > 0 {
                    room.on_written(now, batch, revision);
                }
                let size = sizes[sizes.len() - 1] + count as i64 * key_bytes + other_bytes;
                assert!(size < QUOTA, "{key_bytes} {other_bytes} {responds}");
                sizes.push(size);
                now += REPORT_DELAY / 4;
                if responds {
                    room.on_status(status(0, revision, sizes[sizes.len() - 4], QUOTA));
                }
            }
            assert_eq!(rest.is_empty(), is_completed, "{key_bytes} {other_bytes} {responds}");
        }
    }
}
