//! Public methods of [`Replica`] that read its state or delegate to one component.
//!
//! The *driver* is the event loop that calls the replica and performs its I/O: the server's replica thread,
//! or the simulator. *Reclaim* is the background work that frees space after a compaction.

use std::time::Instant;

use raft::{MemberId, Raft};

use super::lease::Authority;
use super::view::MemberStatus;
use super::{
    CallId, CatchUpStats, EndedTransfer, Event, NoOtherVoter, Notice, Replica, ScrubStatus, TokenLookup,
    TransferProgress, Urgency,
};
use crate::auth::Auth;
use crate::error::ApiError;
use crate::lease::lessor::{Lessor, Renewal, RenewalBlocker};
use crate::membership::ClusterMembers;
use crate::mvcc::hash::KvHash;
use crate::mvcc::store::Store;
use crate::mvcc::view::View;
use crate::pager;
use crate::request::LeaseGrant;
use crate::types::{LeaseId, Revision};
use crate::wal::EntryId;

/// State and statistics.
impl Replica {
    /// Returns a view of the published version of the store.
    pub fn view(&self) -> View<'_, pager::Writer> {
        self.store.view()
    }

    /// Returns the store, for example to read its counters.
    pub fn store(&self) -> &Store<pager::Writer> {
        &self.store
    }

    /// Returns this member's Raft state machine.
    pub fn raft(&self) -> &Raft {
        &self.raft
    }

    /// Returns the last entry whose effect is visible to readers.
    pub fn published(&self) -> EntryId {
        self.applies.published()
    }

    /// Returns the ID of this member.
    pub fn member(&self) -> MemberId {
        self.config.member
    }

    /// Returns the cluster ID.
    pub fn cluster(&self) -> u64 {
        self.config.cluster
    }

    /// Returns the member's IDs, term, leader and role.
    #[inline]
    pub fn status(&self) -> MemberStatus {
        MemberStatus {
            cluster: self.config.cluster,
            member: self.config.member,
            term: self.raft.term().0,
            leader: self.raft.leader(),
            is_learner: self.is_learner(),
            is_repairing: self.is_quarantined() || (self.is_verifying_repair() && !self.raft.is_recovering()),
            is_unverified: self.is_unverified(),
            urgent_compaction: self.maintenance.reclaim.urgent_compaction(),
        }
    }

    /// Returns the number of writes that this member has accepted for proposal to Raft and that have no
    /// response yet.
    pub fn pending_proposals(&self) -> usize {
        self.proposals.pending_count()
    }

    /// Returns how many writes were accepted for proposal but timed out or were rejected before they were
    /// applied.
    pub fn failed_proposals(&self) -> u64 {
        self.proposals.failed_count()
    }

    /// Returns how many linearizable reads waited more than 500 ms for their read index, and how many timed
    /// out waiting for it.
    pub fn slow_and_failed_reads(&self) -> (u64, u64) {
        self.reads.slow_and_failed()
    }

    /// Returns how many heartbeats this member has sent late as leader, counting one per peer as etcd does.
    pub fn late_heartbeats(&self) -> u64 {
        self.cluster.leader.late_heartbeat_count()
    }

    /// Returns etcd's `dbSize`: the bytes of live index pages and of history that has not been reclaimed. The
    /// WAL and preallocated files are not included.
    pub fn db_size(&self) -> u64 {
        self.store.pages().live_bytes() + self.store.history().size()
    }

    /// Returns etcd's `dbSizeInUse`: [`Replica::db_size`] minus the bytes of records known to be obsolete.
    pub fn db_size_in_use(&self) -> u64 {
        self.db_size() - self.store.history().obsolete_bytes()
    }

    /// Returns the published users and roles, and whether authentication is enabled.
    pub fn auth(&self) -> &Auth {
        self.store.published_auth()
    }

    /// Looks up the user that a simple auth token belongs to.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the token is unknown, expired or invalidated.
    pub fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError> {
        self.tokens.lookup(now, text, self.auth().revision)
    }

    /// Returns the number of the next read view whose thread must be woken.
    ///
    /// A *read view* gives another thread read-only access to the published store. Views are numbered from
    /// zero in the order in which they were added.
    pub fn poll_view_wakeup(&mut self) -> Option<usize> {
        self.views.poll_wakeup()
    }

    /// Returns whether the index and the history are [quarantined](crate::quarantine). The store is then
    /// empty, and the driver must not serve anything from it.
    pub fn is_quarantined(&self) -> bool {
        self.raft.has_lost_state()
    }

    /// Returns whether another member is a voter, and could therefore repair damage to this member's data.
    pub fn has_other_voters(&self) -> bool {
        self.raft.conf_state().voters.iter().any(|voter| *voter != self.config.member)
    }

    /// Returns how many passes of the scrub have completed since the process started.
    pub fn scrub_passes(&self) -> u64 {
        self.maintenance.scrubber.passes()
    }

    /// Returns the progress of the scrub.
    pub fn scrub_status(&self) -> ScrubStatus {
        self.maintenance.scrubber.status(&self.store)
    }

    /// Returns whether a snapshot from the leader is ready to be installed. The driver must then let the
    /// operations in flight complete, drop this replica, and open the data directory again.
    pub fn needs_reopen(&self) -> bool {
        self.snapshot_receiver.is_committed()
    }

    /// Returns whether this member has accepted a Raft snapshot that its store does not contain yet.
    pub fn is_installing_snapshot(&self) -> bool {
        self.snapshot_receiver.is_installing()
    }

    /// Reports the free space on the disk of the history and the index, in bytes. A snapshot that needs more
    /// is refused. `None` means that the space is unknown or unlimited. The driver calls this regularly.
    pub fn report_free_space(&mut self, free_bytes: Option<u64>) {
        self.snapshot_receiver.set_free_bytes(free_bytes);
    }

    /// Reports the free space on the disk of the WAL, in bytes. It limits how much of the WAL is kept for
    /// lagging followers. `None` means that the space is unknown or unlimited. The driver calls this regularly.
    pub fn report_free_wal_space(&mut self, free_bytes: Option<u64>) {
        self.wal_retention.set_free_bytes(free_bytes);
    }

    /// Returns how much of the Raft log is in memory, and how much WAL is kept and read for followers.
    pub fn catch_up_stats(&self) -> CatchUpStats {
        self.wal_reader.stats(&self.raft, self.log.wal())
    }

    /// Returns the state of each snapshot transfer in progress.
    pub fn snapshot_transfers(&self, now: Instant) -> impl Iterator<Item = TransferProgress> {
        self.snapshot_sender.progress(now).chain(self.snapshot_receiver.progress(now))
    }

    /// Returns the next snapshot transfer that has ended. Only a limited number is kept, so a driver that
    /// counts them calls this in every iteration.
    pub fn poll_ended_transfer(&mut self) -> Option<EndedTransfer> {
        self.snapshot_sender.poll_ended().or_else(|| self.snapshot_receiver.poll_ended())
    }

    /// Takes over the simple auth tokens of the replica that this one replaces, so that clients stay logged
    /// in. It takes none if the auth revision differs, because an entry that this member has skipped may
    /// have invalidated them.
    pub fn inherit_tokens(&self, old: &Replica) {
        if (self.auth().enabled, self.auth().revision) == (old.auth().enabled, old.auth().revision) {
            self.tokens.inherit(&old.tokens);
        }
    }
}

/// Membership and leadership.
impl Replica {
    /// Returns the members of the cluster as of the last applied entry.
    pub fn members(&self) -> &ClusterMembers {
        self.store.members()
    }

    /// Returns the index of the newest configuration change that is in effect.
    pub fn conf_index(&self) -> u64 {
        self.cluster.active_conf.index()
    }

    /// Returns how many membership changes have been applied since the process started.
    ///
    /// The count includes changes that are replayed from the WAL after a restart. Such a change updates
    /// [`Replica::members`] even if Raft's configuration already includes it.
    pub fn membership_change_count(&self) -> u64 {
        self.cluster.active_conf.applied_count()
    }

    /// Returns whether this member has been removed from the cluster.
    ///
    /// A removed member rejects client requests. It still responds to peers, which may need it in order to
    /// make progress. As in etcd, the driver allows one second for that and then exits.
    pub fn is_removed(&self) -> bool {
        self.cluster.local_member.is_removed()
    }

    /// Reports that a peer has rejected this member's connection because this member was removed.
    pub fn mark_removed(&mut self) {
        self.cluster.local_member.mark_removed();
    }

    /// Reports evidence from a peer that this member has lost data, for example because its data directory
    /// was rolled back. The member steps down if it is the leader, and recovers as described for
    /// [`Config::has_lost_data`](super::Config::has_lost_data). Repeated calls have no further effect until
    /// it has recovered.
    ///
    /// # Errors
    ///
    /// Returns [`NoOtherVoter`] if this member is the only voter that it knows. It may then have committed
    /// entries on its own that conflict with the cluster's, so the driver must exit.
    pub fn report_data_loss(&mut self) -> Result<(), NoOtherVoter> {
        if !self.raft.has_unknown_loss() && self.raft.conf_state().voters == [self.config.member] {
            return Err(NoOtherVoter);
        }
        self.raft.report_data_loss();
        Ok(())
    }

    /// Returns the next event that the driver should log. The driver drains this after
    /// [`Replica::handle_timeout`].
    pub fn poll_notice(&mut self) -> Option<Notice> {
        (self.cluster.recovery.poll_notice())
            .or_else(|| self.wal_reader.poll_notice())
            .or_else(|| self.wal_retention.poll_notice())
            .or_else(|| self.markers.poll_notice())
    }

    /// Returns how many followers are recovering from data loss. It is zero unless this member is the leader.
    pub fn recovering_followers(&self) -> usize {
        self.cluster.recovery.recovering_follower_count()
    }

    /// Returns the followers that have been silent for an election timeout, or that are repairing their data. The
    /// list is empty unless this member is the leader, because followers do not send messages to each other.
    pub fn inactive_followers(&self, now: Instant) -> Vec<MemberId> {
        let peers = self.raft.conf_state().members().filter(|id| *id != self.config.member);
        peers.filter(|peer| self.raft.is_leader() && self.cluster.liveness.is_down(now, *peer)).collect()
    }

    /// Returns how many peer messages were rejected because their term was too far ahead.
    pub fn rejected_terms(&self) -> u64 {
        self.cluster.recovery.rejected_term_count()
    }

    /// Returns whether this member is a learner as of the last applied entry.
    pub fn is_learner(&self) -> bool {
        self.store.members().get(self.config.member).is_some_and(|local| local.is_learner)
    }

    /// Returns whether the cluster's membership records this member's current name and client URLs.
    pub fn is_registered(&self) -> bool {
        self.cluster.local_member.is_registered(self.store.members())
    }

    /// Transfers leadership to the member `to`. Writes wait during the transfer, for at most one election
    /// timeout.
    ///
    /// `call` receives [`Event::Resume`] when `to` has become the leader, or [`Event::Failed`] if it has not.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::NotLeader`], [`ApiError::BadLeaderTransferee`] if `to` is not a voter or is
    /// recovering, or [`ApiError::TooManyRequests`]. No transfer is started in these cases.
    pub fn move_leader(&mut self, now: Instant, call: CallId, to: MemberId) -> Result<(), ApiError> {
        let deadline = now + self.config.request_timeout;
        self.cluster.leader_transfers.begin(call.into(), to, deadline, &mut self.raft)
    }

    /// Makes this member decline leader transfers from now on, because it is about to shut down.
    pub fn decline_leadership(&mut self) {
        self.cluster.shutdown.get_or_insert_default();
    }

    /// Advances the leader transfer that precedes a graceful shutdown, and returns the ID of the current
    /// transferee. Returns `None` if this member is not the leader or no suitable voter is left.
    ///
    /// The driver calls this repeatedly until it returns `None`, and later calls [`Replica::stop`]. If a
    /// transferee declines, disconnects or takes too long, the next call tries another voter.
    pub fn transfer_before_shutdown(&mut self, now: Instant) -> Option<MemberId> {
        let shutdown = self.cluster.shutdown.get_or_insert_default();
        shutdown.poll(now, self.config.retry_interval(), &mut self.raft, &self.cluster.liveness)
    }
}

/// Leases.
impl Replica {
    /// Builds the grant to propose for a client's request. If `id` is zero, an unused ID is chosen. A `ttl`
    /// below the minimum of one and a half election timeouts is raised to it. TTLs are in seconds.
    pub fn prepare_lease_grant(&mut self, id: LeaseId, ttl: i64) -> LeaseGrant {
        self.leases.prepare_grant(id, ttl)
    }

    /// Tries to renew a lease to its full TTL. If the result is that the renewal has to wait, the driver
    /// calls [`Replica::lease_wait`].
    pub fn lease_renew(&mut self, now: Instant, id: LeaseId) -> Renewal {
        self.leases.renew(now, id, self.lease_authority(now))
    }

    /// Returns why this member cannot report the remaining TTL of leases, or `None` if it can.
    pub fn lease_ttl_blocker(&self) -> Option<RenewalBlocker> {
        let blocker =
            if self.raft.is_leader() { RenewalBlocker::Promotion } else { RenewalBlocker::ForwardToLeader };
        (!self.lessor().is_primary()).then_some(blocker)
    }

    /// Requests the remaining TTL of a lease from the leader, without renewing the lease. `call` receives the
    /// same events as for [`Replica::lease_wait`].
    pub fn lease_query_leader(&mut self, now: Instant, id: LeaseId, call: CallId) {
        self.lease_forwarder.forward(now, call.into(), id, false);
    }

    /// Makes a renewal wait for `blocker`, which [`Replica::lease_renew`] returned.
    ///
    /// `call` receives [`Event::Resume`] when it should try again, [`Event::Lease`] with the leader's result,
    /// or [`Event::Failed`].
    pub fn lease_wait(&mut self, now: Instant, id: LeaseId, blocker: RenewalBlocker, call: CallId) {
        let check = self.lease_forwarder.wait(now, id, blocker, call.into(), &mut self.leases);
        self.confirm_leadership(now, check);
    }

    /// Returns the lessor, which holds the leases and their expiry times.
    pub fn lessor(&self) -> &Lessor {
        self.leases.lessor()
    }

    /// Returns the lessor for draining its statistics.
    pub fn lessor_mut(&mut self) -> &mut Lessor {
        self.leases.lessor_mut()
    }

    pub(super) fn lease_authority(&self, now: Instant) -> Authority {
        Authority::assess(now, self.next_tick, self.config.heartbeat, &self.raft, &self.cluster.liveness)
    }
}

/// Maintenance.
impl Replica {
    /// Sets the oldest revision that an unfinished response or a watcher still needs, or `None` if there is
    /// none. Even after a compaction, the data needed to read that revision or a later one is not freed. The
    /// driver calls this before each event-loop iteration.
    pub fn set_oldest_pin(&mut self, oldest: Option<Revision>) {
        self.maintenance.reclaim.set_pin(oldest);
    }

    /// Declares that a client is waiting for the reclaim of the compaction at `revision`. Every thread learns
    /// this from [`MemberStatus::urgent_compaction`]. While a NOSPACE alarm is active, all compactions are
    /// urgent without this call.
    pub fn expedite_reclaim(&mut self, revision: Revision) {
        self.maintenance.reclaim.expedite(revision, &mut self.store);
    }

    /// Returns whether compacted data is waiting to be reclaimed. If not, the driver can skip computing the
    /// argument of [`Replica::set_oldest_pin`].
    pub fn needs_oldest_pin(&self) -> bool {
        !self.store.reclaim_state().is_done(self.store.published_state().compacted)
    }

    /// Returns the reclaim watermark, which is the oldest revision whose data is guaranteed to still be
    /// stored. Data that only older revisions need may have been freed, so no read may begin at an older
    /// revision.
    pub fn reclaim_watermark(&self) -> Revision {
        self.store.reclaim_state().watermark()
    }

    /// Returns whether all pages, records and files that the compactions up to `revision` made obsolete have
    /// been freed.
    pub fn is_reclaimed(&self, revision: Revision) -> bool {
        self.store.reclaim_state().is_done(revision) && !self.store.history().is_releasing()
    }

    /// Returns the hash of the compaction at `revision`, if it has been computed and is still retained.
    pub fn compaction_hash(&self, revision: i64) -> Option<KvHash> {
        self.maintenance.hasher.hash_at(Revision(revision))
    }

    /// Returns whether the hash of the compaction at `revision` is still being computed. If so, `call`
    /// receives [`Event::Resume`] when it is ready.
    pub fn wait_for_hash(&mut self, revision: i64, call: CallId) -> bool {
        self.maintenance.hasher.wait_for(Revision(revision), call.into())
    }

    /// Returns the revision up to which all compactions have been hashed. Records that later compactions made
    /// obsolete must be kept until those are hashed too.
    pub fn hashed_up_to(&self) -> Revision {
        self.maintenance.hasher.hashed_revision(&self.store)
    }

    /// Compares this member's hash of its current revision with the hashes of its peers.
    ///
    /// `call` receives [`Event::Failed`] with [`ApiError::Corrupt`] if they differ. Otherwise it receives
    /// [`Event::Resume`], even if no peer could provide a comparable hash.
    pub fn begin_initial_corruption_check(&mut self, call: CallId) {
        if self.members().members().all(|member| member.id == self.config.member) {
            return self.events.push_back(Event::Resume { call: call.into() });
        }
        let revision = self.store.published_revision();
        self.maintenance.corruption_checker.begin_initial_check(call.into(), revision);
    }

    /// Returns how urgently the running checkpoint should be written.
    pub fn checkpoint_urgency(&self) -> Urgency {
        self.maintenance.checkpointer.urgency(self.stopping, self.write_totals())
    }

    /// Returns whether the WAL, the history or a checkpoint is waiting for disk space, or was within the last
    /// second.
    pub fn is_disk_full(&self) -> bool {
        self.maintenance.disk_space.full_since().is_some()
    }
}
