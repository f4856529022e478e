//! Keeps the small files that describe the state of a member up to date.
//!
//! | File | Meaning |
//! |---|---|
//! | [`FileName::Founding`] | The founding of the member's log. It is known even if the index is lost. |
//! | [`FileName::UnverifiedRepair`] | The member must compare its hash with a peer's before it serves clients. |
//! | [`FileName::Repaired`] | A recent repair, which counts toward [`super::Config::repairs_max`]. |
//! | [`FileName::WalManifestCopy`] | The member has not recovered from a cut of its WAL, which may be undone. |
//!
//! The outcome of an operation is ignored, because the next start brings the files up to date again.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::deletion::{self, Evidence};
use crate::disk::{FileName, Op, Owner, Token};
use crate::membership::attributes::{Founding, FoundingId, Origin};

/// How long a member must run without damage until its earlier repairs are forgotten.
const REPAIR_RECORD_LIFETIME: Duration = Duration::from_secs(3600);

/// The state of the member that the files must reflect.
#[derive(Clone, Copy, Debug, Default)]
pub struct MarkedState {
    /// The founding, if the member knows it.
    pub founding: Option<Founding>,
    pub is_repair_unverified: bool,
    pub is_recovering: bool,
    pub is_quarantined: bool,
}

/// The files as they are once all queued operations have completed.
#[derive(Debug)]
pub struct Markers {
    founding: Option<FileName>,
    has_unverified_repair: bool,
    manifest_copy: Option<FileName>,
    repairs: Vec<FileName>,
    repairs_expire_at: Instant,
    queue: VecDeque<Op>,
    is_busy: bool,
    last_token_id: u64,
}

impl Markers {
    /// Creates the component from the listing of the data directory.
    pub fn new(files: &[(FileName, u64)], now: Instant) -> Markers {
        let files = || files.iter().map(|(file, _)| *file);
        Markers {
            founding: files().find(|file| matches!(file, FileName::Founding { .. })),
            has_unverified_repair: files().any(|file| file == FileName::UnverifiedRepair),
            manifest_copy: files().find(|file| matches!(file, FileName::WalManifestCopy(_))),
            repairs: files().filter(|file| matches!(file, FileName::Repaired(_))).collect(),
            repairs_expire_at: now + REPAIR_RECORD_LIFETIME,
            queue: VecDeque::new(),
            is_busy: false,
            last_token_id: 0,
        }
    }

    /// Returns the recorded founding. The file does not tell a bootstrap from `--force-new-cluster`, so the
    /// origin of both is given as a forced one, which never stops a member.
    pub fn founding(&self) -> Option<Founding> {
        let Some(FileName::Founding { id, is_restored }) = self.founding else { return None };
        let origin = if is_restored {
            Origin::Restore { settled_index: 0 }
        } else {
            Origin::Forced { replaced: None }
        };
        Some(Founding { id: FoundingId::decode(id)?, origin })
    }

    pub fn has_unverified_repair(&self) -> bool {
        self.has_unverified_repair
    }

    /// Queues the operations that make the files reflect `state`.
    pub fn update(&mut self, now: Instant, state: MarkedState) {
        let remove = |file| deletion::remove(file, Evidence::NoUserData);
        if let Some(file) = state.founding.map(Founding::file_name) {
            match self.founding.replace(file) {
                None => self.queue.push_back(Op::Create { file, len: 0 }),
                Some(from) if from != file => self.queue.push_back(Op::Rename { from, to: file }),
                Some(_) => {}
            }
        }
        let file = FileName::UnverifiedRepair;
        match (self.has_unverified_repair, state.is_repair_unverified) {
            (false, true) => self.queue.push_back(Op::Create { file, len: 0 }),
            (true, false) => self.queue.push_back(remove(file)),
            _ => {}
        }
        self.has_unverified_repair = state.is_repair_unverified;
        self.queue.extend(self.manifest_copy.take_if(|_| !state.is_recovering).map(remove));
        if now >= self.repairs_expire_at && !state.is_quarantined {
            self.queue.extend(self.repairs.drain(..).map(remove));
        }
    }

    /// Returns the next operation, unless one is in flight.
    pub fn poll_disk(&mut self) -> Option<(Token, Op)> {
        let op = self.queue.pop_front_if(|_| !self.is_busy)?;
        self.is_busy = true;
        self.last_token_id += 1;
        Some((Token { owner: Owner::Marker, id: self.last_token_id }, op))
    }

    /// Reports that the operation in flight has ended.
    pub fn on_disk(&mut self) {
        debug_assert!(self.is_busy, "operation {} on a marker file ended twice", self.last_token_id);
        self.is_busy = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::tests::fixtures::Clock;

    fn update(markers: &mut Markers, now: Instant, state: MarkedState) -> Vec<Op> {
        markers.update(now, state);
        std::iter::from_fn(|| markers.poll_disk().map(|(_, op)| (markers.on_disk(), op).1)).collect()
    }

    #[test]
    fn records_of_repairs_are_deleted_after_an_hour() {
        let (clock, file) = (Clock::new(), FileName::Repaired(1));
        let mut markers = Markers::new(&[(file, 0)], clock.at(0));
        let ops = [3_599_999, 3_600_000, 3_600_001]
            .map(|at| update(&mut markers, clock.at(at), MarkedState::default()));
        assert_eq!(ops, [vec![], vec![Op::Remove { file }], vec![]]);
    }

    #[test]
    fn founding_is_replaced_atomically_and_outlives_the_store() {
        let (now, from) = (Clock::new().at(0), FileName::Founding { id: 7, is_restored: true });
        let mut markers = Markers::new(&[(from, 0)], now);
        assert_eq!(update(&mut markers, now, MarkedState::default()), []);
        assert_eq!(
            markers.founding(),
            Some(Founding { id: FoundingId::new(7), origin: Origin::Restore { settled_index: 0 } })
        );
        let founding = Some(Founding { id: FoundingId::new(8), origin: Origin::Forced { replaced: None } });
        let to = FileName::Founding { id: 8, is_restored: false };
        let ops = update(&mut markers, now, MarkedState { founding, ..MarkedState::default() });
        assert_eq!((ops, markers.founding()), (vec![Op::Rename { from, to }], founding));
    }
}
