//! Directed scenarios for leases during a leader transfer.
//!
//! A transfer needs no election timeout, so the new leader is active while the old one still has every reason
//! to believe that it leads.

use std::time::Duration;

use raft::Payload;

use super::Scenario;
use super::script::{Script, Step, id, put_with_lease};
use crate::call::Request;

/// The ID of the only lease.
const LEASE: i64 = 1;

/// A lease expires while the leader is transferring its leadership and so cannot propose the revocation. The
/// new leader extends the lease, and a client renews it there.
pub const EXPIRY_DURING_TRANSFER: Scenario =
    Scenario { name: "expiry-during-transfer", steps: expiry_during_transfer };

fn expiry_during_transfer(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    script.call(old, Request::Grant { id: LEASE, ttl: 2 })?;
    script.call(old, put_with_lease(1, LEASE))?;
    // The transfer lasts for one second, and the leader notices an expiry within half a second.
    script.world.wait(Duration::from_millis(1_750))?;
    let handover = script.hold(|message| message.payload == Payload::TimeoutNow);
    script.move_leader(old, new)?;
    script.until_on(old, "the revocation waits for the transfer", |replica| {
        replica.writes().pending_count() > 0 && replica.raft().status().transferring_to.is_some()
    })?;

    let forwarded = script.hold(|message| matches!(message.payload, Payload::Propose { .. }));
    script.world.release(handover);
    script.until_on(new, "the new leader takes over the leases", |replica| {
        replica.leases().lessor().is_primary()
    })?;
    script.call(new, Request::Renew(LEASE))?;
    script.world.release(forwarded);
    script.settle()
}

/// A client renews a lease at the new leader, and the deadline that the old leader knew passes while the old leader
/// is a follower that can forward writes.
pub const DEADLINE_OF_OLD_LEADER: Scenario =
    Scenario { name: "deadline-of-old-leader", steps: deadline_of_old_leader };

fn deadline_of_old_leader(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    script.call(old, Request::Grant { id: LEASE, ttl: 8 })?;
    script.call(old, put_with_lease(1, LEASE))?;
    script.move_leader(old, new)?;
    script.until_on(new, "the new leader takes over the leases", |replica| {
        replica.leases().lessor().is_primary()
    })?;
    script.world.wait(Duration::from_secs(5))?;
    script.call(new, Request::Renew(LEASE))?;
    Ok(script.world.wait(Duration::from_secs(6))?)
}

/// A new leader grants a lease, and a client renews it at the old leader, which knows of neither.
pub const RENEWAL_AT_OLD_LEADER: Scenario =
    Scenario { name: "renewal-at-old-leader", steps: renewal_at_old_leader };

fn renewal_at_old_leader(script: &mut Script<'_>) -> Step {
    let [old, new, _] = script.start()?;
    script.hold(move |message| message.to == id(old));
    script.move_leader(old, new)?;
    script.until_on(new, "the transfer succeeds", |replica| replica.raft().is_leader())?;
    script.call(new, Request::Grant { id: LEASE, ttl: 60 })?;
    script.send(old, Request::Renew(LEASE))?;
    script.settle()?;
    script.until_on(old, "the old leader has not stepped down", |replica| replica.raft().is_leader())
}

/// A client renews a lease after a checkpoint has stored a short remaining TTL, and the leader then changes. The
/// new leader starts the lease from what is stored.
pub const RENEWAL_AFTER_CHECKPOINT: Scenario =
    Scenario { name: "renewal-after-checkpoint", steps: renewal_after_checkpoint };

fn renewal_after_checkpoint(script: &mut Script<'_>) -> Step {
    script.world.settings_mut().use_lease_checkpoints();
    let [old, new, _] = script.start()?;
    script.call(old, Request::Grant { id: LEASE, ttl: 8 })?;
    script.call(old, put_with_lease(1, LEASE))?;
    script.world.wait(Duration::from_millis(5_500))?;
    script.call(old, Request::Renew(LEASE))?;
    script.move_leader(old, new)?;
    script.until_on(new, "the new leader takes over the leases", |replica| {
        replica.leases().lessor().is_primary()
    })?;
    Ok(script.world.wait(Duration::from_secs(7))?)
}
