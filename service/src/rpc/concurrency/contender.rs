//! The key with which a `Lock` or `Campaign` call queues, from its creation until the call has won or the key
//! has been withdrawn.
//!
//! A call that fails must not leave its key, which would later hold the lock without any client knowing. But
//! its client may already have repeated the call with the same lease, through any member, and then uses the same
//! key. Three rules make it safe to withdraw a key at any later time:
//!
//! - A call that writes the key while no client can hold the lock with it *owns* it, until the next write of it. The
//!   owner may delete it. That is the call that has created the key, or one that has found it behind an older key.
//! - Before any other call wins, it writes the key again, unless this member knows that a call has won with it.
//! - Any other call deletes the key only while an older one exists, so that no client can hold the lock with it.
//!
//! A call whose write has timed out reads the key afterwards. It owns a key that this member has created without
//! reporting that to any call.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use net::pb::etcdserverpb::request_op::Request;
use net::pb::etcdserverpb::{
    Compare, PutRequest, RangeResponse, ResponseHeader, TxnRequest, TxnResponse, compare, response_op,
};
use net::pb::mvccpb::KeyValue;

use super::Host;
use super::cancel::CancelToken;
use super::error::ConcurrencyError;
use super::session::{
    Session, contender_key, delete, get, if_create_revision, key_only, key_prefix, prefix_end, put, txn_if,
};

/// The number of winners that a member remembers.
const WINNERS_MAX: usize = 4096;

/// The delay before a withdrawal is first repeated. It doubles each time.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);

/// The longest such delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(1);

/// Maximum number of attempts to withdraw a key, apart from those that wait out an outage. Together they last at least
/// two minutes.
const ATTEMPTS_MAX: u32 = 256;

/// Maximum memory of the withdrawals on one member that wait out an outage, however long it is, in bytes. That is
/// enough for about 4,000. The attempts of further ones count towards [`ATTEMPTS_MAX`].
const WAITING_BYTES_MAX: usize = 16 << 20;

/// The keys with which calls on this member have most recently acquired a lock or become the leader.
///
/// No call will withdraw such a key. A holder that repeats its call therefore changes nothing, as in etcd. The
/// value also counts the memory of the failed calls that have yet to withdraw their keys.
#[derive(Debug, Default)]
pub struct Winners {
    create_revisions: RefCell<VecDeque<i64>>,
    /// The memory of the withdrawals that wait out an outage, in bytes.
    waiting_bytes: Cell<usize>,
}

impl Winners {
    fn insert(&self, create_revision: i64) {
        let mut revisions = self.create_revisions.borrow_mut();
        if revisions.len() == WINNERS_MAX {
            revisions.pop_front();
        }
        revisions.push_back(create_revision);
    }

    fn contains(&self, create_revision: i64) -> bool {
        self.create_revisions.borrow().contains(&create_revision)
    }
}

/// The state of the key as far as one call knows it.
#[derive(Clone, Copy, Debug)]
enum Claim {
    /// The call has not seen the key.
    Unseen,
    /// The call owns the key for as long as that has this mod revision.
    Owned(i64),
    /// The key exists, and another call may have won with it.
    Found,
}

/// The key of one `Lock` or `Campaign` call.
pub(super) struct Contender<'a, H> {
    session: &'a Session<'a, H>,
    cancel: &'a CancelToken,
    pub prefix: Vec<u8>,
    pub key: Vec<u8>,
    lease: i64,
    claim: Cell<Claim>,
    /// The create revision of the key when the call last saw it.
    create_revision: Cell<i64>,
}

impl<'a, H: Host> Contender<'a, H> {
    pub(super) fn new(session: &'a Session<'a, H>, cancel: &'a CancelToken, name: &[u8], lease: i64) -> Self {
        let prefix = key_prefix(name);
        let key = contender_key(&prefix, lease);
        Contender {
            session,
            cancel,
            prefix,
            key,
            lease,
            claim: Cell::new(Claim::Unseen),
            create_revision: Cell::new(0),
        }
    }

    /// Creates or adopts the key, and gives it `value` if that is set. Returns its create revision, and the
    /// response of a transaction whose second operation is `read`.
    pub(super) async fn enqueue(
        &self,
        value: Option<&[u8]>,
        read: Option<Request>,
    ) -> Result<(i64, TxnResponse), ConcurrencyError> {
        let Contender { session, key, .. } = self;
        let write = || put(key, value.unwrap_or_default(), self.lease);
        let branch = |first| std::iter::once(first).chain(read.clone()).collect();
        loop {
            self.check_cancelled()?;
            let find = if value.is_some() { Request::RequestRange(get(key)) } else { key_only(get(key)) };
            let request = if_create_revision(key, 0, branch(Request::RequestPut(write())), branch(find));
            let response = session.txn(&request).await?;
            drop(request);
            let Some(found) = first_key_at(&response, 0) else {
                let revision = response.header.as_ref().map_or(0, |header| header.revision);
                self.claim.set(Claim::Owned(revision));
                self.create_revision.set(revision);
                return Ok((revision, response));
            };
            let revision = found.create_revision;
            self.claim.set(Claim::Found);
            self.create_revision.set(revision);
            if session.host.winners().contains(revision) && value.is_none_or(|value| found.value == value)
                || self.rewrite(revision, value).await?
            {
                return Ok((revision, response));
            }
        }
    }

    /// Writes the key that was created at `revision` again, which ends the ownership of any other call. The key keeps
    /// its value unless `value` is set. Returns `false` if it has been deleted.
    async fn rewrite(&self, revision: i64, value: Option<&[u8]>) -> Result<bool, ConcurrencyError> {
        self.check_cancelled()?;
        self.claim.set(Claim::Found);
        let write = PutRequest {
            ignore_value: value.is_none(),
            ..put(&self.key, value.unwrap_or_default(), self.lease)
        };
        let is_oldest = txn_if(self.none_is_older(revision), Vec::new(), Vec::new());
        let ops = vec![Request::RequestPut(write), Request::RequestTxn(is_oldest)];
        let response = self.session.txn(&if_create_revision(&self.key, revision, ops, Vec::new())).await?;
        match response.responses.last().and_then(|op| op.response.as_ref()) {
            Some(response_op::Response::ResponseTxn(is_oldest)) if !is_oldest.succeeded => {
                self.claim.set(Claim::Owned(response.header.as_ref().map_or(0, |header| header.revision)));
            }
            Some(_) => {}
            None => self.claim.set(Claim::Unseen),
        }
        Ok(response.succeeded)
    }

    /// Waits until the key, which was created at `revision`, is the oldest. Returns the header of the read that
    /// has confirmed it, or fails with `lost` if the key has been deleted.
    pub(super) async fn wait(
        &self,
        revision: i64,
        lost: ConcurrencyError,
    ) -> Result<Option<ResponseHeader>, ConcurrencyError> {
        let waited = self.cancel.run_until_cancelled(async {
            self.session.wait_for_older(&self.prefix, revision - 1).await?;
            self.session.range(&get(&self.key)).await
        });
        let own = waited.await.unwrap_or(Err(ConcurrencyError::Cancelled))?;
        if let Some(key) = own.kvs.first().filter(|key| key.create_revision == revision) {
            let has_other_owner =
                matches!(self.claim.get(), Claim::Owned(written) if written != key.mod_revision);
            if !has_other_owner || self.rewrite(revision, None).await? {
                return Ok(own.header);
            }
        }
        self.claim.set(Claim::Unseen);
        Err(lost)
    }

    /// Returns the call's `outcome`, after withdrawing the key unless the client will learn that it has won.
    pub(super) async fn conclude<T>(
        &self,
        outcome: Result<T, ConcurrencyError>,
    ) -> Result<T, ConcurrencyError> {
        let error = match (outcome, self.claim.get()) {
            (Ok(_), Claim::Owned(_)) if self.cancel.is_cancelled() => ConcurrencyError::Cancelled,
            (Ok(won), Claim::Owned(_) | Claim::Found) => {
                self.session.host.winners().insert(self.create_revision.get());
                return Ok(won);
            }
            (Ok(_), Claim::Unseen) => unreachable!("a contender has won without a key"),
            (Err(error), Claim::Unseen) if !self.session.has_uncertain_write() => return Err(error),
            (Err(error), _) => error,
        };
        self.withdraw(&error).await;
        Err(error)
    }

    fn check_cancelled(&self) -> Result<(), ConcurrencyError> {
        if self.cancel.is_cancelled() { Err(ConcurrencyError::Cancelled) } else { Ok(()) }
    }

    /// Deletes the key of a call that has failed with `error`, and retries while the member is overloaded or has
    /// no quorum. The client gets the error afterwards, unless that would take long.
    async fn withdraw(&self, error: &ConcurrencyError) {
        let (host, mut session) = (self.session.host, self.session.for_withdrawal(&self.key));
        if error.is_unavailable() {
            host.fail(error.contender_status());
        }
        let (waiting_bytes, own_bytes) = (&host.winners().waiting_bytes, session.charged_bytes());
        let may_wait = waiting_bytes.get() + own_bytes <= WAITING_BYTES_MAX;
        let reserved_bytes = if may_wait { own_bytes } else { 0 };
        waiting_bytes.update(|bytes| bytes + reserved_bytes);
        let (mut delay, mut attempts) = (RETRY_DELAY_MIN, 0);
        while attempts < ATTEMPTS_MAX {
            let was_cancelled = self.cancel.is_cancelled();
            let Err(failure) = self.try_withdraw(&session).await else { break };
            attempts += u32::from(!(may_wait && failure.is_unavailable()));
            if failure.is_denial() && matches!(self.claim.get(), Claim::Owned(_)) {
                // The user was allowed to write the key, and has lost that permission or the token since.
                session.is_member = true;
            } else if failure.is_denial() && !was_cancelled {
                // The token may be the cause, and the steps of a call that has ended do not need it.
                host.fail(error.contender_status());
            } else if failure.is_temporary() {
                host.fail(error.contender_status());
                host.sleep(self.with_jitter(delay, attempts)).await;
                delay = RETRY_DELAY_MAX.min(2 * delay);
            } else {
                break;
            }
        }
        waiting_bytes.update(|bytes| bytes - reserved_bytes);
    }

    /// Returns between half and all of `delay`, depending on the key and on `attempt`. Withdrawals that the memory limit
    /// has ended together would otherwise exceed it together again.
    fn with_jitter(&self, delay: Duration, attempt: u32) -> Duration {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one((&self.key, attempt));
        delay.mul_f64(0.5 + 0.5 * (hash as f64 / u64::MAX as f64))
    }

    async fn try_withdraw(&self, session: &Session<'_, H>) -> Result<(), ConcurrencyError> {
        let key = &self.key[..];
        let remove = || vec![Request::RequestDeleteRange(delete(key))];
        let request = match self.claim.get() {
            Claim::Owned(revision) => self.if_unchanged(revision, remove()),
            Claim::Found => self.unless_oldest(self.create_revision.get(), remove()),
            Claim::Unseen => {
                // The deletion has no effect, but it puts this read into the log, behind the uncertain write.
                let find = if_create_revision(key, 0, remove(), vec![key_only(get(key))]);
                let response = session.txn_once(&find).await?;
                let found = first_key_at(&response, 0).filter(|key| key.mod_revision == key.create_revision);
                let Some(revision) = found.map(|key| key.create_revision) else { return Ok(()) };
                if session.host.is_unreported(revision) {
                    self.claim.set(Claim::Owned(revision));
                    self.if_unchanged(revision, remove())
                } else {
                    self.unless_oldest(revision, remove())
                }
            }
        };
        session.txn_once(&request).await.map(drop)
    }

    /// Builds a transaction that runs `then` if the key was last written at `revision`.
    fn if_unchanged(&self, revision: i64, then: Vec<Request>) -> TxnRequest {
        let is_unchanged = Compare {
            target: compare::CompareTarget::Mod as i32,
            key: self.key.clone().into(),
            target_union: Some(compare::TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        txn_if(is_unchanged, then, Vec::new())
    }

    /// Builds a transaction that runs `then` if the key was created at `revision` and an older contender exists.
    fn unless_oldest(&self, revision: i64, then: Vec<Request>) -> TxnRequest {
        let nested = Request::RequestTxn(txn_if(self.none_is_older(revision), Vec::new(), then));
        if_create_revision(&self.key, revision, vec![nested], Vec::new())
    }

    /// Builds a comparison that holds if no contender's key was created before `revision`.
    fn none_is_older(&self, revision: i64) -> Compare {
        Compare {
            result: compare::CompareResult::Greater as i32,
            target: compare::CompareTarget::Create as i32,
            key: self.prefix.clone().into(),
            range_end: prefix_end(&self.prefix).into(),
            target_union: Some(compare::TargetUnion::CreateRevision(revision - 1)),
        }
    }
}

/// Returns the first key in the response of a transaction's operation at `index`, if that operation is a range.
pub(super) fn first_key_at(response: &TxnResponse, index: usize) -> Option<&KeyValue> {
    match response.responses.get(index)?.response.as_ref()? {
        response_op::Response::ResponseRange(RangeResponse { kvs, .. }) => kvs.first(),
        _ => None,
    }
}
