//! The record of a call whose outcome is not known yet.

use std::sync::Arc;

use engine::auth::{Access, Auth};
use engine::error::ApiError;
use engine::request::KeyRange;
use engine::response::Response;
use engine::types::{LeaseId, MemberId};
use net::pb::{self, etcdserverpb::MemberAddResponse};

use super::record::{AuditRecord, CallOutcome, Category, ClientText, KeyUse, TEXT_BYTES_MAX};
use super::request::Describer;
use super::{AuditLog, peer_urls};
use crate::authn::Caller;
use crate::error::{DENIALS, RpcError};
use crate::route::Method;
use crate::rpc::Reply;

/// The record of one open call. Dropping it writes the line, if the call is audited or has been denied.
#[derive(Debug)]
pub(crate) struct AuditedCall {
    log: Arc<dyn AuditLog>,
    record: AuditRecord,
    /// Whether the caller may manage users.
    is_admin: bool,
    has_pending_line: bool,
    /// The peer URLs that do not fit in `record`. Each piece gets a further line if the change may take effect.
    more_peer_urls: Vec<ClientText>,
}

impl AuditedCall {
    /// Starts with a `record` that says where the call comes from.
    pub(super) fn new(log: &Arc<dyn AuditLog>, record: AuditRecord) -> AuditedCall {
        AuditedCall {
            log: Arc::clone(log),
            record,
            is_admin: false,
            has_pending_line: false,
            more_peer_urls: Vec::new(),
        }
    }

    /// Returns the memory of the record and of the parts that grow with the request, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let AuditRecord { keys, user, target_user, role, peer_urls, .. } = &self.record;
        let texts = keys.iter().flat_map(|used| used.range_end.iter().chain([&used.key]));
        let texts = texts.chain([user, target_user, role, peer_urls].into_iter().flatten());
        let text_bytes: usize = texts.chain(&self.more_peer_urls).map(|text| text.bytes.len()).sum();
        size_of::<AuditedCall>() + keys.capacity() * size_of::<KeyUse>() + text_bytes
    }

    fn describer(&mut self) -> Describer<'_> {
        Describer::new(self.log.prefixes(), &mut self.record)
    }

    /// Records the encoded request. `txn_ops_max` is `--max-txn-ops`.
    pub(crate) fn set_request(&mut self, method: Method, message: &[u8], txn_ops_max: usize) {
        let mut describer = self.describer();
        // The handler rejects a malformed request with the same error.
        _ = describer.request(method, message, txn_ops_max);
        self.more_peer_urls = describer.more_peer_urls;
    }

    /// Records the result of authenticating the call against `auth`.
    #[cold]
    pub(crate) fn set_caller(&mut self, caller: &Caller, auth: &Auth) {
        self.is_admin = auth.check_admin(caller.principal()).is_ok();
        if let Some(name) = caller.user_name() {
            self.record.user = Some(ClientText::new(name));
        }
    }

    /// Makes this the record of a change that affects `member` for a host that joins with `urls`.
    pub(crate) fn set_join(&mut self, member: Option<MemberId>, urls: &[String]) {
        let mut pieces = peer_urls::describe(urls).into_iter();
        self.record.category = Category::MemberChange;
        self.record.member = member;
        self.record.peer_urls = pieces.next();
        self.more_peer_urls = pieces.collect();
    }

    /// Records the lease that a `LeaseKeepAlive` stream is about to renew.
    pub(crate) fn set_lease(&mut self, lease: Option<LeaseId>) {
        self.record.lease = lease;
    }

    /// Reports a request of this `Watch` stream for a new watcher as a call of its own.
    #[cold]
    pub(crate) fn on_watcher(&self, keys: KeyRange<'_>, result: Result<(), &str>) {
        let mut watcher = AuditedCall::new(&self.log, self.record.clone());
        watcher.describer().keys("watch", Access::Read, keys);
        watcher.finish(result);
    }

    /// Writes a line that says that the call is in progress, at most once.
    pub(super) fn write_pending(&mut self) {
        if !self.has_pending_line {
            self.has_pending_line = true;
            drop(AuditedCall::new(
                &self.log,
                AuditRecord { outcome: CallOutcome::Pending, ..self.record.clone() },
            ));
        }
    }

    /// Ends the call with the response that is about to be sent.
    pub(super) fn reply(mut self, reply: &Reply) {
        let record = &mut self.record;
        match reply {
            Reply::Error(error) => return self.finish(Err(&error.message)),
            Reply::Response(Response::Range(range)) | Reply::Scanned(Response::Range(range), _) => {
                record.revision = Some(range.revision)
            }
            Reply::Response(Response::Put(put)) => record.revision = Some(put.revision),
            Reply::Response(Response::DeleteRange(delete)) => record.revision = Some(delete.revision),
            Reply::Response(Response::LeaseRevoke { revision, .. }) => record.revision = Some(*revision),
            Reply::Response(Response::Txn(txn)) | Reply::Scanned(Response::Txn(txn), _) => {
                record.revision = Some(txn.revision);
                record.txn_succeeded = Some(txn.succeeded);
            }
            // The ID of a new member is only in the response.
            Reply::Message(message)
                if record.category == Category::MemberChange && record.member.is_none() =>
            {
                let added =
                    pb::decode::<MemberAddResponse>(message).ok().and_then(|response| response.member);
                record.member = added.map(|member| MemberId(member.id));
            }
            _ => {}
        }
        self.finish(Ok(()));
    }

    /// Ends the call with success or with an error message.
    pub(crate) fn finish(mut self, result: Result<(), &str>) {
        self.record.outcome = result.map_or_else(|error| self.outcome_of(error), |()| CallOutcome::Ok);
        self.record.error = result.err().map(ClientText::new);
    }

    /// Classifies an error by the end of its message, because locks and elections keep only that, and because
    /// several denials have the code `INVALID_ARGUMENT`.
    fn outcome_of(&self, message: &str) -> CallOutcome {
        use ApiError::*;
        let suffix = ApiError::ALL.iter().copied().find(|error| message.ends_with(error.text()));
        match suffix.or_else(|| RpcError::parse(message)) {
            // etcd has the same errors for the caller and for the user that an administrator names.
            Some(UserEmpty | UserNotFound) if self.is_admin && self.record.target_user.is_some() => {
                CallOutcome::Failed
            }
            Some(error) if DENIALS.contains(&error) || error == AuthFailed => CallOutcome::Denied,
            Some(NoPasswordUser) if self.record.category == Category::Login => CallOutcome::Denied,
            Some(
                Timeout
                | TimeoutStuck
                | TimeoutLeaderFailed
                | TimeoutLeaderTransfer
                | TimeoutWaitingForApplied
                | DeadlineExceeded
                | LeaderChanged
                | Stopped
                | Reopening,
            ) => CallOutcome::Unknown,
            Some(ResponseDropped) => CallOutcome::Ok,
            // The limit on client memory can end a step of a lock or an election after it has been proposed.
            None if message.contains("too much memory") => CallOutcome::Unknown,
            _ => CallOutcome::Failed,
        }
    }
}

impl Drop for AuditedCall {
    fn drop(&mut self) {
        let record = &mut self.record;
        if record.category == Category::Denial && record.outcome != CallOutcome::Denied {
            return;
        }
        let may_have_effect = match record.outcome {
            CallOutcome::Ok => true,
            CallOutcome::Unknown | CallOutcome::Pending => self.is_admin || record.user.is_some(),
            CallOutcome::Denied | CallOutcome::Failed => false,
        };
        // A client needs no credentials for the other lines, so they are kept short.
        if !may_have_effect {
            record.limit_keys(TEXT_BYTES_MAX, KeyUse::bytes);
        }
        record.is_admin_change = matches!(record.category, Category::AuthChange | Category::MemberChange)
            && may_have_effect
            && (self.is_admin || record.outcome == CallOutcome::Ok);
        if !record.is_admin_change
            && let Some(urls) = &mut record.peer_urls
        {
            let omitted = std::mem::take(&mut self.more_peer_urls);
            urls.is_truncated |= !omitted.is_empty();
        }
        self.log.write(record);
        for urls in self.more_peer_urls.drain(..) {
            record.peer_urls = Some(urls);
            self.log.write(record);
        }
    }
}
