//! The interface through which the service layer reads a member, on the replica thread or on a frontend
//! thread.

use std::time::Instant;

use storage::pager;
use storage::pager::page::ReadPages;
use storage::sched::Scheduler;

use crate::auth::Auth;
use crate::auth::tokens::TokenLookup;
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::view::View;
use crate::replica::{CallId, Fatal, ReadStart, Replica, StuckCause};
use crate::types::{MemberId, Revision};

use super::{ReadGuard, ReadView};

/// How far a member has come since its process started. This decides what happens to the calls of its clients.
///
/// Until a member has caught up, its data can be as old as its last checkpoint, so it serves no keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StartupPhase {
    /// The member expects to catch up soon, and requests wait for that.
    Starting,
    /// The member has been without a leader for too long. It refuses calls, except those that report on it.
    Waiting,
    /// The member has caught up. A replica is in this phase unless its driver sets another.
    #[default]
    Serving,
}

/// The identity and current role of a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MemberStatus {
    /// The cluster ID.
    pub cluster: u64,
    /// The ID of this member.
    pub member: MemberId,
    /// The Raft term of the last entry in the version that [`ReadStore::view`] reads. Raft's current term may be
    /// higher.
    pub applied_term: u64,
    /// The ID of the leader, if one is known.
    pub leader: Option<MemberId>,
    /// Whether this member is a learner.
    pub is_learner: bool,
    /// Whether the member's data is damaged, or has been repaired and is not verified yet. If so, every
    /// client request must be rejected.
    pub is_repairing: bool,
    /// Whether the member's data was imported from etcd and is not verified yet. If so, every client request
    /// must be rejected.
    pub is_unverified: bool,
    /// Whether the member has lost a part of its log, or has started without data and received nothing yet.
    pub lacks_data: bool,
    /// The member that disputes the founding; see [`PeersView::claimant`](crate::replica::PeersView::claimant).
    pub claimant: Option<MemberId>,
    /// The phase that the driver has set with [`Replica::set_startup_phase`].
    pub startup: StartupPhase,
    /// Whether the member's log holds a change of users or roles that it has not applied. Another member may have
    /// acknowledged that change already, so a decision that depends on them needs a read index.
    pub is_auth_changing: bool,
    /// The reason for which the member sheds its clients; see [`Health::shedding`](crate::replica::Health::shedding).
    pub shedding: Option<StuckCause>,
    /// Whether the member has stepped down because of its links, which carry only the heartbeats of `leader`.
    pub is_cut_off_from_successor: bool,
    /// Whether another member is stuck or the leader has gone, so that its clients may be moving to this one.
    pub is_failing_over: bool,
    /// Whether a majority of the voters makes progress without this member, according to the peers' reports.
    pub is_replaceable: bool,
    /// The newest compaction whose reclaim is urgent; see [`expedite_reclaim`](crate::replica::RetentionHandle::expedite_reclaim). Clients that
    /// have stopped reading must not keep older revisions pinned.
    pub urgent_compaction: Option<Revision>,
}

impl MemberStatus {
    /// Returns whether the member has a leader for the watches that require one. In etcd, a member that is
    /// [cut off from its successor](Self::is_cut_off_from_successor) gets no heartbeats either, and ends those watches.
    #[inline]
    pub fn has_leader_for_watches(&self) -> bool {
        self.leader.is_some() && !self.is_cut_off_from_successor
    }

    /// Returns whether the member neither sheds its clients nor belongs to a disputed founding.
    pub fn takes_clients(&self) -> bool {
        self.shedding.is_none() && self.claimant.is_none()
    }

    /// Returns the error with which the member must reject every request, if it cannot serve from its store.
    pub fn rejection(&self) -> Option<ApiError> {
        if self.is_unverified {
            return Some(ApiError::Switching);
        }
        self.is_repairing.then_some(ApiError::Repairing)
    }

    /// Returns whether the member reports on itself although it has not caught up, provided that the caller also passes
    /// the usual checks. `common_name` is the user of the caller's certificate.
    ///
    /// A member that has found a leader does not, because it would look like one that serves. A member that cannot trust
    /// its copy of the users may not know that authentication is enabled. Such a member reports only to the user `root`,
    /// because that user has the permission in any case.
    pub fn reports_while_waiting(&self, common_name: Option<&str>) -> bool {
        let knows_users = !(self.is_repairing || self.lacks_data || self.is_auth_changing);
        self.startup == StartupPhase::Waiting
            && self.leader.is_none()
            && (knows_users || common_name == Some("root"))
    }
}

/// Read access to a member. [`Replica`] implements it on the replica thread, and [`ReadGuard`] on frontend
/// threads.
pub trait ReadStore {
    /// The type through which index pages are read.
    type Pages: ReadPages;

    /// Returns a view of the published version of the store.
    fn view(&self) -> View<'_, Self::Pages>;

    /// Returns the identity and current role of the member.
    fn status(&self) -> MemberStatus;

    /// Returns [`MemberStatus::claimant`], which may take less work than the whole status.
    #[inline]
    fn claimant(&self) -> Option<MemberId> {
        self.status().claimant
    }

    /// Returns the users and roles of the version that [`ReadStore::view`] reads.
    fn auth(&self) -> &Auth;

    /// Looks up the user that a simple auth token belongs to, and restarts the token's TTL.
    ///
    /// # Errors
    ///
    /// Returns [`ApiError::InvalidAuthToken`] if the token is unknown, expired or invalidated.
    fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError>;

    /// Starts loading the page or record that a read missed. Emits
    /// [`Event::Resume`](crate::replica::Event::Resume) for `call` when the read should be retried.
    ///
    /// # Errors
    ///
    /// Returns [`Fatal::Corrupt`] if the data is corrupt.
    fn fetch(&mut self, miss: &CacheMiss, call: CallId) -> Result<(), Fatal>;

    /// Begins a linearizable read; see [`Replica::read_index`].
    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart;

    /// Returns the scheduler of the current thread's event loop.
    fn scheduler(&mut self) -> &mut Scheduler;

    /// Returns the replica, for the calls that only the replica thread can serve. Returns `None` on a
    /// frontend thread, which must forward such calls instead.
    fn as_replica(&mut self) -> Option<&mut Replica>;
}

impl ReadStore for Replica {
    type Pages = pager::Writer;

    fn view(&self) -> View<'_, pager::Writer> {
        Replica::view(self)
    }

    #[inline]
    fn status(&self) -> MemberStatus {
        Replica::status(self)
    }

    #[inline]
    fn claimant(&self) -> Option<MemberId> {
        self.peers().claimant()
    }

    fn auth(&self) -> &Auth {
        Replica::auth(self)
    }

    fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError> {
        Replica::lookup_token(self, now, text)
    }

    fn fetch(&mut self, miss: &CacheMiss, call: CallId) -> Result<(), Fatal> {
        Replica::fetch(self, miss, call)
    }

    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart {
        Replica::read_index(self, now, call)
    }

    fn scheduler(&mut self) -> &mut Scheduler {
        Replica::scheduler(self)
    }

    fn as_replica(&mut self) -> Option<&mut Replica> {
        Some(self)
    }
}

impl<B: ReadStore> ReadStore for &mut B {
    type Pages = B::Pages;

    fn view(&self) -> View<'_, B::Pages> {
        (**self).view()
    }

    fn status(&self) -> MemberStatus {
        (**self).status()
    }

    fn claimant(&self) -> Option<MemberId> {
        (**self).claimant()
    }

    fn auth(&self) -> &Auth {
        (**self).auth()
    }

    fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError> {
        (**self).lookup_token(now, text)
    }

    fn fetch(&mut self, miss: &CacheMiss, call: CallId) -> Result<(), Fatal> {
        (**self).fetch(miss, call)
    }

    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart {
        (**self).read_index(now, call)
    }

    fn scheduler(&mut self) -> &mut Scheduler {
        (**self).scheduler()
    }

    fn as_replica(&mut self) -> Option<&mut Replica> {
        (**self).as_replica()
    }
}

/// A thread's long-lived handle to the member: the [`Replica`] itself, or a [`ReadView`].
pub trait StoreHandle: 'static {
    /// Access to the member for one synchronous slice of work.
    type Guard<'a>: ReadStore;

    /// Begins a slice of work. On a frontend thread this pins the newest published version.
    fn pin(&mut self) -> Self::Guard<'_>;
}

impl StoreHandle for Replica {
    type Guard<'a> = &'a mut Replica;

    fn pin(&mut self) -> &mut Replica {
        self
    }
}

impl StoreHandle for ReadView {
    type Guard<'a> = ReadGuard<'a>;

    fn pin(&mut self) -> ReadGuard<'_> {
        ReadView::pin(self)
    }
}
