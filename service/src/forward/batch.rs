//! The batches that pass between a frontend thread and the replica thread, and the items in them.

use std::collections::VecDeque;
use std::ops::Range;

use engine::auth::Auth;
use net::grpc::stats::CallTimings;
use net::grpc::{CallHandle, Metadata, MethodId, Status};

use crate::audit::AuditedCall;
use crate::authn::{Caller, Credentials};
use crate::ids::Source;

/// A batch is full at this size. Its last item may take it beyond that by the length of one message.
const BATCH_BYTES: usize = 256 << 10;

/// The size at which an item counts in addition to its data.
pub(super) const ITEM_BYTES: usize = 128;

const _: () = assert!(size_of::<Item<Request>>() <= ITEM_BYTES && size_of::<Item<Response>>() <= ITEM_BYTES);

/// A batch that a frontend thread sends to the replica thread.
pub type RequestBatch = Batch<Request>;

/// A batch that the replica thread sends to a frontend thread.
pub type ResponseBatch = Batch<Response>;

/// An item of a [`RequestBatch`].
#[derive(Debug)]
pub enum Request {
    /// A call with a single request message starts. The data is the message.
    Unary {
        /// The method and the user.
        head: CallHead,
        /// Whether the message is a writing transaction that has passed the checks that need no stored data.
        is_validated: bool,
    },
    /// A call with a request stream starts.
    Open(CallHead),
    /// The data is the next message of a request stream.
    Message,
    /// The request stream has ended.
    HalfClose,
    /// The client has been sent this many more bytes of the response. With 0, the response only waits for its turn.
    Credit(usize),
    /// The call has ended on the frontend thread.
    Cancel,
}

impl Request {
    /// Takes the audit record of the call that this item starts.
    pub(crate) fn take_audited(&mut self) -> Option<Box<AuditedCall>> {
        let (Request::Unary { head, .. } | Request::Open(head)) = self else { return None };
        head.identity.as_mut()?.audited.take()
    }
}

/// The fields of a call's [`Identity`](crate::authn::Identity), and its audit record.
#[derive(Debug)]
pub(crate) struct ForwardedIdentity {
    pub credentials: Credentials,
    pub authenticated: Option<(Caller, u64)>,
    pub audited: Option<Box<AuditedCall>>,
}

/// The part of a call's headers that the replica thread needs.
#[derive(Debug)]
pub struct CallHead {
    pub(crate) method: MethodId,
    pub(crate) requires_leader: bool,
    pub(crate) source: Source,
    /// `None` if the call has no credentials and the member has no audit log.
    pub(crate) identity: Option<Box<ForwardedIdentity>>,
}

impl CallHead {
    /// Returns the head of a call that has just arrived. It has no identity yet.
    #[inline]
    pub(crate) fn new(method: MethodId, metadata: &Metadata, source: Source) -> CallHead {
        CallHead { method, requires_leader: metadata.requires_leader(), source, identity: None }
    }

    /// Takes the caller that the frontend thread has determined, unless users or roles have changed since.
    pub(crate) fn take_caller(&mut self, auth: &Auth) -> Option<Caller> {
        let identity =
            self.identity.as_deref_mut().filter(|identity| auth.enabled || identity.credentials.is_member());
        let Some(identity) = identity else { return Some(Caller::Anonymous) };
        let (caller, revision) = identity.authenticated.take()?;
        (auth.enabled && auth.revision == revision).then_some(caller)
    }

    /// Returns the bytes at which a call that starts with `message` is first charged to its client.
    pub(super) fn initial_charge(&self, message: &[u8]) -> usize {
        message.len() + self.identity.as_ref().map_or(0, |identity| identity.credentials.memory_bytes())
    }
}

/// An item of a [`ResponseBatch`].
#[derive(Debug)]
pub enum Response {
    /// The data is the last response message, and the call has succeeded.
    Unary(CallTimings),
    /// The data is a complete response message.
    Message,
    /// A response message of this many bytes starts.
    Begin(u64),
    /// The data continues the message that has been started.
    Chunk,
    /// The memory that is held for the call has changed by this many bytes.
    Charge(isize),
    /// The call has ended.
    End(Status, CallTimings),
    /// The call has ended without an effect or a response, because the member sends its clients elsewhere.
    Refused(Status),
}

#[derive(Debug)]
struct Item<T> {
    call: CallHandle,
    kind: T,
    data: Range<usize>,
}

/// A sequence of items whose data shares one buffer. An empty batch keeps its buffers for the next use.
#[derive(Debug)]
pub struct Batch<T> {
    items: VecDeque<Item<T>>,
    data: Vec<u8>,
}

impl<T> Default for Batch<T> {
    fn default() -> Batch<T> {
        Batch { items: VecDeque::new(), data: Vec::new() }
    }
}

impl<T> Batch<T> {
    /// Returns the number of items that have not been handled.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether all items have been handled.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Removes the oldest item, and returns it with its call and its data.
    pub(crate) fn pop(&mut self) -> Option<(CallHandle, T, &[u8])> {
        let Item { call, kind, data } = self.items.pop_front()?;
        Some((call, kind, &self.data[data]))
    }

    /// Frees the space that an oversized message has taken, if all items have been handled.
    pub(crate) fn reset_if_empty(&mut self) {
        if self.is_empty() {
            self.data.clear();
            self.data.shrink_to(2 * BATCH_BYTES);
        }
    }

    fn is_full(&self) -> bool {
        self.data.len() + self.items.len() * ITEM_BYTES >= BATCH_BYTES
    }
}

/// The items that a dispatcher has produced and that have not been polled, divided into batches.
#[derive(Debug)]
pub(super) struct Backlog<T> {
    full: VecDeque<Batch<T>>,
    newest: Batch<T>,
}

impl<T> Default for Backlog<T> {
    fn default() -> Backlog<T> {
        Backlog { full: VecDeque::new(), newest: Batch::default() }
    }
}

impl<T> Backlog<T> {
    /// Appends an item whose data `encode` appends, and returns the length of that data.
    pub(super) fn push_with(
        &mut self,
        call: CallHandle,
        kind: T,
        encode: impl FnOnce(&mut Vec<u8>),
    ) -> usize {
        let start = self.newest.data.len();
        encode(&mut self.newest.data);
        let end = self.newest.data.len();
        self.newest.items.push_back(Item { call, kind, data: start..end });
        if self.newest.is_full() {
            self.full.push_back(std::mem::take(&mut self.newest));
        }
        end - start
    }

    pub(super) fn push(&mut self, call: CallHandle, kind: T, data: &[u8]) {
        self.push_with(call, kind, |out| out.extend_from_slice(data));
    }

    /// Exchanges the empty `batch` for the oldest one. Returns `false` if there are no items.
    pub(super) fn poll(&mut self, batch: &mut Batch<T>) -> bool {
        assert!(batch.is_empty(), "the batch still has {} items", batch.len());
        match self.full.pop_front() {
            Some(full) if self.newest.items.capacity() == 0 => self.newest = std::mem::replace(batch, full),
            Some(full) => *batch = full,
            None if self.newest.is_empty() => return false,
            None => std::mem::swap(&mut self.newest, batch),
        }
        true
    }

    pub(super) fn is_empty(&self) -> bool {
        self.full.is_empty() && self.newest.is_empty()
    }

    pub(super) fn full_batches(&self) -> usize {
        self.full.len()
    }

    /// Keeps only the items for which `keep` returns `true`, and frees the space of the others.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(CallHandle, &T) -> bool) {
        let Backlog { full, newest } = std::mem::take(self);
        for mut batch in full.into_iter().chain([newest]) {
            while let Some((call, kind, data)) = batch.pop() {
                if keep(call, &kind) {
                    self.push(call, kind, data);
                }
            }
        }
    }
}
