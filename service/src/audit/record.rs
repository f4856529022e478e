//! The contents of one line of the audit log.

use core::net::SocketAddr;
use std::cmp::Reverse;

use engine::types::{LeaseId, MemberId, Revision};

use crate::ids::ClientId;

/// The length at which keys, names and error messages are cut off, in bytes.
pub const TEXT_BYTES_MAX: usize = 1024;

/// Bytes that a client may have chosen. They are bounded, but not escaped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientText {
    /// The first [`TEXT_BYTES_MAX`] bytes.
    pub bytes: Box<[u8]>,
    /// Whether the text was longer.
    pub is_truncated: bool,
}

impl ClientText {
    /// Copies the start of `text`.
    pub fn new(text: impl AsRef<[u8]>) -> ClientText {
        let text = text.as_ref();
        let bytes = text[..text.len().min(TEXT_BYTES_MAX)].into();
        ClientText { bytes, is_truncated: text.len() > TEXT_BYTES_MAX }
    }
}

/// The reason why a call is in the audit log. If several apply, the last of these variants is reported.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Category {
    /// The call is logged only if it is denied.
    #[default]
    Denial,
    /// The call may read keys under an audited prefix.
    Read,
    /// The call may change keys under an audited prefix.
    Write,
    /// The call asks for a token.
    Login,
    /// The call changes a user or a role, or turns authentication on or off.
    AuthChange,
    /// The call adds, removes, updates or promotes a member.
    MemberChange,
    /// The call compacts, defragments or downgrades, changes an alarm, or transfers the leadership.
    Maintenance,
    /// The call downloads the whole store.
    Snapshot,
}

impl Category {
    /// Returns the name that the log uses.
    pub fn name(self) -> &'static str {
        match self {
            Category::Denial => "denial",
            Category::Read => "read",
            Category::Write => "write",
            Category::Login => "login",
            Category::AuthChange => "auth-change",
            Category::MemberChange => "member-change",
            Category::Maintenance => "maintenance",
            Category::Snapshot => "snapshot",
        }
    }
}

/// The way in which an audited call has ended, or the fact that it has not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CallOutcome {
    /// The call was carried out, and its response has begun.
    Ok,
    /// The credentials were missing or invalid, or did not permit the call.
    Denied,
    /// The call failed for another reason.
    Failed,
    /// The call was cancelled or interrupted, or timed out. A change may take effect nevertheless.
    #[default]
    Unknown,
    /// The call may stay open for long after it has had an effect. It gets a second line when it ends.
    Pending,
}

impl CallOutcome {
    /// Returns the name that the log uses.
    pub fn name(self) -> &'static str {
        match self {
            CallOutcome::Ok => "ok",
            CallOutcome::Denied => "denied",
            CallOutcome::Failed => "failed",
            CallOutcome::Unknown => "unknown",
            CallOutcome::Pending => "pending",
        }
    }
}

/// A key or a range that a request names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyUse {
    /// The operation, such as `put`.
    pub op: &'static str,
    /// The key, or the start of the range.
    pub key: ClientText,
    /// etcd's `range_end`, or `None` for a single key.
    pub range_end: Option<ClientText>,
    /// The lease to which a put attaches the key.
    pub lease: Option<LeaseId>,
    /// The category that this key alone would give its call. Keys of a lower one are omitted first.
    pub category: Category,
}

impl KeyUse {
    /// Returns the approximate size of the entry in a line, without escapes.
    pub(super) fn bytes(&self) -> usize {
        /// The approximate size of the operation and the punctuation.
        const OVERHEAD_BYTES: usize = 32;
        OVERHEAD_BYTES + self.key.bytes.len() + self.range_end.as_ref().map_or(0, |end| end.bytes.len())
    }
}

/// One line of the audit log. It has no field that could hold a value, a password or a token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditRecord {
    /// The reason for the line.
    pub category: Category,
    /// The path of the method, such as `/etcdserverpb.KV/Put`.
    pub method: &'static str,
    /// The authenticated user, or the name with which a login was attempted.
    pub user: Option<ClientText>,
    /// The common name of the client's certificate.
    pub certificate: Option<ClientText>,
    /// The client's address, or `None` for a Unix socket.
    pub remote: Option<SocketAddr>,
    /// Whether the request came through the JSON gateway or another HTTP endpoint.
    pub is_http: bool,
    /// The user that the request is about.
    pub target_user: Option<ClientText>,
    /// The role that the request is about.
    pub role: Option<ClientText>,
    /// The member that the request is about.
    pub member: Option<MemberId>,
    /// The comma-separated peer URLs of that member, each reduced to the scheme and the address that are dialled.
    pub peer_urls: Option<ClientText>,
    /// The lease that the request is about.
    pub lease: Option<LeaseId>,
    /// All audited prefixes that the request touches, even with keys that are omitted.
    pub prefixes: Vec<ClientText>,
    /// The keys, in the order of the request.
    pub keys: Vec<KeyUse>,
    /// The number of further keys.
    pub omitted_keys: usize,
    /// The way in which the call has ended.
    pub outcome: CallOutcome,
    /// The error message that the client was sent.
    pub error: Option<ClientText>,
    /// The revision in the response.
    pub revision: Option<Revision>,
    /// Whether the comparisons of a transaction held.
    pub txn_succeeded: Option<bool>,
    /// Whether the call has changed users, roles or members, or may have. Such a line counts towards no share.
    pub is_admin_change: bool,
}

impl AuditRecord {
    /// Returns the client to which the line is charged, and its name unless it is an address.
    ///
    /// The name in a login counts only if the login has succeeded, so that no client can use up the share of another.
    pub fn client(&self) -> (ClientId, Option<&ClientText>) {
        let is_proven = self.category != Category::Login || self.outcome == CallOutcome::Ok;
        let names = self.user.iter().filter(|_| is_proven);
        match names.chain(&self.certificate).find(|name| !name.bytes.is_empty()) {
            Some(name) => (ClientId::named(&String::from_utf8_lossy(&name.bytes)), Some(name)),
            None => (ClientId::at(self.remote), None),
        }
    }

    /// Omits keys until the others take at most `bytes_max` by the measure `bytes_of`, or until only one is left.
    ///
    /// Keys that are not audited go first, and then audited reads, so that padding cannot displace a write.
    pub fn limit_keys(&mut self, bytes_max: usize, bytes_of: impl Fn(&KeyUse) -> usize) {
        let mut keys: Vec<_> = self.keys.drain(..).enumerate().collect();
        keys.sort_by_key(|(_, used)| Reverse(used.category));
        let mut bytes = 0;
        let fitting = keys.iter().take_while(|(_, used)| {
            bytes += bytes_of(used);
            bytes <= bytes_max
        });
        let kept = fitting.count().max(1);
        self.omitted_keys += keys.len().saturating_sub(kept);
        keys.truncate(kept);
        keys.sort_by_key(|(position, _)| *position);
        self.keys.extend(keys.into_iter().map(|(_, used)| used));
    }
}
