//! The origins of a request: the driver, a read view, or the replica itself.

/// Identifies a call that the driver has made, so that the driver can match an
/// [`Event`](crate::replica::Event) to it.
///
/// The driver chooses the number and the replica does not interpret it. Every value except
/// [`CallId::DETACHED`] is available.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct CallId(pub u64);

impl CallId {
    /// Marks a call whose outcome the driver does not need, such as a prefetch. [`Replica::poll_event`]
    /// returns no event for it.
    ///
    /// [`Replica::poll_event`]: crate::replica::Replica::poll_event
    pub const DETACHED: CallId = CallId(u64::MAX);
}

/// The origin of a request inside the replica, which determines where its outcome is delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Caller {
    /// A call from the driver. The outcome is returned as an [`Event`](crate::replica::Event).
    Client(CallId),
    /// A request from a read view, with the number that the view publisher assigned to it. The outcome goes
    /// to the view's mailbox.
    View(u64),
    /// A request that the replica made itself.
    Internal(InternalCall),
}

// One `Caller` is stored for every pending request, so it must stay small.
const _: () = assert!(size_of::<Caller>() <= 16);

/// The purpose of a request that the replica made itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum InternalCall {
    /// A request whose outcome is ignored.
    Detached,
    /// The revocation of an expired lease.
    LeaseRevoke,
    /// A lease checkpoint, which records the remaining TTL of leases.
    LeaseCheckpoint,
    /// The activation of this member's NOSPACE alarm.
    NoSpaceAlarm,
    /// A read index that precedes the decision that the quota is exceeded.
    Quota,
    /// A read index for the verification of an imported or repaired store.
    Verification,
    /// A read index for the comparison of the store with those of the peers after a start.
    StartupCheck,
    /// A peer's lease request that has to wait, or a leadership check, numbered by the lease forwarder.
    LeaseForwarder(u64),
}

impl From<CallId> for Caller {
    fn from(call: CallId) -> Caller {
        if call == CallId::DETACHED { Caller::Internal(InternalCall::Detached) } else { Caller::Client(call) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_call_id_except_the_detached_one_belongs_to_a_client() {
        for number in [0, 1 << 63, 3 << 62, u64::MAX - 1] {
            assert_eq!(Caller::from(CallId(number)), Caller::Client(CallId(number)));
        }
        assert_eq!(Caller::from(CallId::DETACHED), Caller::Internal(InternalCall::Detached));
    }
}
