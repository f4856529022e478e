//! Generates positive lease IDs for grants in which the client does not choose one.
//!
//! The layout follows etcd's `pkg/idutil`: 16 bits of the member ID, 40 bits that differ between process
//! runs, and an 8-bit counter that carries into them. etcd uses the start time for the 40 bits; Kontiki uses
//! a random number. The sign bit is cleared.

use crate::types::{LeaseId, MemberId};

/// A generator of lease IDs for one process run of one member.
#[derive(Clone, Debug)]
pub(crate) struct LeaseIds {
    next: u64,
}

impl LeaseIds {
    /// Creates a generator for `member`. `nonce` is a random number chosen for this process run.
    pub(crate) fn new(member: MemberId, nonce: u64) -> LeaseIds {
        let start = nonce & ((1 << 40) - 1);
        LeaseIds { next: (member.0 & 0xffff) << 48 | start << 8 }
    }

    /// Returns the next ID, which is always positive.
    ///
    /// It can collide by chance with an ID from another member or an earlier run, so the caller must check
    /// that it is not in use.
    pub(crate) fn next_id(&mut self) -> LeaseId {
        loop {
            self.next = self.next.wrapping_add(1);
            let id = LeaseId((self.next & i64::MAX as u64) as i64);
            if id != LeaseId::NONE {
                return id;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_positive_and_count_up() {
        let mut ids = LeaseIds::new(MemberId(0xffff_1234_8765), 0xab_cdef_0123_4567);
        assert_eq!(ids.next_id(), LeaseId(0x0765_ef01_2345_6701));
        let mut last = ids.next_id();
        for _ in 0..600 {
            let next = ids.next_id();
            assert!(next.0 > 0 && next != last, "{next:?} after {last:?}");
            last = next;
        }
        let mut wrapping = LeaseIds { next: i64::MAX as u64 };
        assert_eq!((wrapping.next_id(), wrapping.next_id()), (LeaseId(1), LeaseId(2)));
    }
}
