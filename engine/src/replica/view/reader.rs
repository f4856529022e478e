//! The frontend thread's side of a read view. The [parent module](super) explains the protocol.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use storage::pager::{Reader, VersionGuard};
use storage::sched::{Policy, Scheduler};

use super::mailbox::{Inbox, Mailbox, ViewReply, ViewRequest};
use super::recent_auth::RecentAuth;
use super::{MemberStatus, ReadStore};
use crate::auth::Auth;
use crate::auth::tokens::{TokenLookup, Tokens};
use crate::error::ApiError;
use crate::mvcc::CacheMiss;
use crate::mvcc::history::Records;
use crate::mvcc::index::IndexView;
use crate::mvcc::published::Published;
use crate::mvcc::view::View;
use crate::replica::{CallId, Event, Fatal, ReadStart, Replica, StuckCause};
use crate::types::Revision;
use crate::watch::Interest;

/// A frontend thread's read-only access to the published state of the member.
///
/// After any input, and whenever it is woken, the thread calls [`ReadView::pin`] and serves its calls from
/// the guard. It then calls [`ReadView::set_watermark`] with the oldest revision that it still needs, and
/// wakes the replica thread if [`ReadView::flush_requests`] returns true.
#[derive(Debug)]
pub struct ReadView {
    reader: Reader,
    records: Records,
    mailbox: Arc<Mailbox>,
    status: MemberStatus,
    is_replica_blocked: bool,
    auth: RecentAuth,
    tokens: Tokens,
    requests: Vec<ViewRequest>,
    replies: VecDeque<ViewReply>,
    /// The watermark that was last stored in the mailbox.
    watermark: Option<Revision>,
    /// The interest that was last stored in the mailbox.
    interest: Interest,
    scheduler: Scheduler,
}

impl ReadView {
    pub(super) fn new(
        reader: Reader,
        mailbox: Arc<Mailbox>,
        auth: RecentAuth,
        tokens: Tokens,
        policy: Policy,
    ) -> ReadView {
        ReadView {
            reader,
            records: Records::default(),
            mailbox,
            status: MemberStatus::default(),
            is_replica_blocked: false,
            auth,
            tokens,
            requests: Vec::new(),
            replies: VecDeque::new(),
            watermark: None,
            interest: Interest::default(),
            scheduler: Scheduler::new(policy),
        }
    }

    /// Returns the scheduler of this thread's event loop.
    pub fn scheduler(&mut self) -> &mut Scheduler {
        &mut self.scheduler
    }

    /// Sets whether the replica thread is blocked in the kernel, and so cannot say that the member is stuck. The
    /// view then says so in its place, provided that the member was replaceable when that thread last ran.
    ///
    /// Returns the previous setting.
    pub fn set_replica_blocked(&mut self, is_blocked: bool) -> bool {
        std::mem::replace(&mut self.is_replica_blocked, is_blocked)
    }

    /// Pins the newest published version. The guard must be held for one synchronous slice of work, never
    /// across an await.
    ///
    /// The guard returns only the replies that had arrived before this call. Replies that arrive with it may
    /// refer to a newer version, and wait for the next guard.
    pub fn pin(&mut self) -> ReadGuard<'_> {
        let (ready_replies, is_replica_blocked) = (self.replies.len(), self.is_replica_blocked);
        let compacted = Published::of(&self.reader.newest()).state.compacted;
        if self.watermark.is_none_or(|watermark| compacted < watermark) {
            self.watermark = Some(compacted);
            self.mailbox.watermark.set(Some(compacted.0));
        }
        let ReadView { reader, records, mailbox, status, auth, tokens, requests, replies, scheduler, .. } =
            self;
        let (guard, published) = loop {
            let guard = reader.pin();
            if let Some(inbox) = mailbox.take_inbox() {
                apply_updates(inbox, records, status, auth, replies);
            }
            let published = Published::of(&guard.version());
            // If users or roles have changed twice since the pin, a newer version has been published.
            if auth.get(published.auth_generation).is_some() {
                break (guard, published);
            }
        };
        // The status may already belong to a version with newer users and roles than the pinned one.
        let is_auth_changing = status.is_auth_changing || auth.generation() != published.auth_generation;
        let auth = auth.get(published.auth_generation).expect("the generation was just found");
        assert!(
            published.state.compacted >= compacted,
            "version {published:?} is pinned after one that is compacted at {compacted}"
        );
        let last_seq = records.last_seq();
        assert!(
            last_seq.0 + 1 >= published.next_seq.0,
            "version {published:?} is ahead of the view's records, which end at {last_seq}"
        );
        let mut status = MemberStatus { applied_term: published.term, is_auth_changing, ..*status };
        if is_replica_blocked && status.is_replaceable {
            status.shedding.get_or_insert(StuckCause::DiskReads);
        }
        ReadGuard {
            guard,
            records,
            mailbox,
            status,
            auth,
            tokens,
            requests,
            replies,
            ready_replies,
            scheduler,
            published,
        }
    }

    /// Sets the oldest revision that this thread still reads, which reclaim must keep. `None` means that it
    /// reads nothing.
    pub fn set_watermark(&mut self, oldest: Option<Revision>) {
        if self.watermark != oldest {
            self.watermark = oldest;
            self.mailbox.watermark.set(oldest.map(|oldest| oldest.0));
        }
    }

    /// Sets the writes that should wake this thread. Unless that is none, so do compactions and changes of permissions.
    ///
    /// Returns true if such a write may just have been missed, in which case the caller must pin the view again.
    pub fn set_interest(&mut self, interest: Interest) -> bool {
        if interest.is_same(&self.interest) {
            return false;
        }
        *self.mailbox.interest() = interest.clone();
        self.interest = interest;
        !self.interest.is_empty()
    }

    /// Sends the queued requests to the replica thread. Returns true if there were any, in which case the
    /// caller must wake that thread.
    pub fn flush_requests(&mut self) -> bool {
        let has_requests = !self.requests.is_empty();
        if has_requests {
            self.mailbox.send_requests(&mut self.requests);
        }
        has_requests
    }

    /// Returns whether replies are waiting for the next guard.
    pub fn has_events(&self) -> bool {
        !self.replies.is_empty()
    }
}

fn apply_updates(
    inbox: Inbox,
    records: &mut Records,
    status: &mut MemberStatus,
    auth: &mut RecentAuth,
    replies: &mut VecDeque<ViewReply>,
) {
    if let Some(copy) = inbox.records {
        *records = *copy;
    }
    inbox.deltas.into_iter().for_each(|delta| records.apply_delta(delta));
    if let Some(recent) = inbox.auth {
        *auth = recent;
    }
    *status = inbox.status;
    replies.extend(inbox.replies);
}

/// A pinned version of the store. Its index pages stay valid until the guard is dropped.
#[derive(Debug)]
pub struct ReadGuard<'a> {
    guard: VersionGuard<'a>,
    records: &'a mut Records,
    mailbox: &'a Mailbox,
    status: MemberStatus,
    auth: &'a Auth,
    tokens: &'a Tokens,
    requests: &'a mut Vec<ViewRequest>,
    replies: &'a mut VecDeque<ViewReply>,
    /// The number of replies at the front of the queue that this guard may return.
    ready_replies: usize,
    published: Published,
    scheduler: &'a mut Scheduler,
}

impl ReadGuard<'_> {
    /// Returns the next event for one of this thread's calls.
    pub fn poll_event(&mut self) -> Option<Event> {
        loop {
            assert!(
                self.ready_replies <= self.replies.len(),
                "{} of {} replies are ready",
                self.ready_replies,
                self.replies.len()
            );
            self.ready_replies = self.ready_replies.checked_sub(1)?;
            let ViewReply { call, outcome } =
                self.replies.pop_front().expect("ready replies are in the queue");
            match outcome {
                Ok(loaded) => {
                    self.records.install_loaded(loaded);
                    if call != CallId::DETACHED {
                        return Some(Event::Resume { call });
                    }
                }
                Err(error) => return Some(Event::Failed { call, error }),
            }
        }
    }
}

impl<'a> ReadStore for ReadGuard<'a> {
    type Pages = VersionGuard<'a>;

    fn view(&self) -> View<'_, VersionGuard<'a>> {
        View {
            index: IndexView::new(&self.guard, self.published.root),
            history: self.records,
            revision: self.published.state.revision,
            compacted: self.published.state.compacted,
        }
    }

    fn status(&self) -> MemberStatus {
        self.status
    }

    fn auth(&self) -> &Auth {
        self.auth
    }

    fn lookup_token(&self, now: Instant, text: &str) -> Result<TokenLookup, ApiError> {
        self.tokens.lookup(now, text, self.auth.revision)
    }

    fn fetch(&mut self, miss: &CacheMiss, call: CallId) -> Result<(), Fatal> {
        self.requests.push(ViewRequest::Load(miss.clone(), call));
        Ok(())
    }

    fn read_index(&mut self, _: Instant, call: CallId) -> ReadStart {
        // The flag must be read after the version was pinned.
        if self.mailbox.local_reads_linearizable() {
            return ReadStart::Ready;
        }
        self.requests.push(ViewRequest::ReadIndex(call));
        ReadStart::Waiting
    }

    fn scheduler(&mut self) -> &mut Scheduler {
        self.scheduler
    }

    fn as_replica(&mut self) -> Option<&mut Replica> {
        None
    }
}
