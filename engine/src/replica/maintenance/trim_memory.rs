//! Memory that a busy time needed goes back to the system, a little at a time.

use std::time::Instant;

use crate::mvcc::history::buffer_pool::Spare;
use crate::replica::Replica;

impl Replica {
    /// Buffers for the history, which a driver with background threads may prepare.
    pub fn spare_mut(&mut self) -> &mut Spare {
        self.store.history_mut().spare_mut()
    }

    /// Takes the next step, if it is due and no command is half applied.
    pub(crate) fn sweep(&mut self, now: Instant) {
        if now < self.next_sweep || !self.applies.is_settled() {
            return;
        }
        self.next_sweep = (self.next_sweep + self.config.sweep_interval).max(now);
        self.store.pages_mut().sweep();
        // A store in use keeps what its budget allows: the next list would have to bring it all back.
        if self.is_at_rest(now) {
            self.store.history_mut().sweep();
        }
        if self.store.history().has_news() {
            // Other cores would not hear of it until something is written.
            self.outposts.tell(self.store.history_mut());
        }
    }
}
