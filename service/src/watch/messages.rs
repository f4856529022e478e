//! Messages of the Watch service.
//!
//! A response consists of a *head* (the response header, watch ID and flags) followed by events, which embed
//! stored records without re-encoding them. The bytes of an event do not depend on the watcher, so a thousand
//! watchers of one prefix can share one encoding through the [`EventCache`]. Responses that are too large for
//! that are measured with an [`EventSizer`] and written incrementally with [`EventSlices`].

use std::borrow::Cow;
use std::ops::Range;

use engine::error::ApiError;
use engine::mvcc::{CacheMiss, View};
use engine::request::KeyRange;
use engine::types::{Revision, Seq};
use engine::watch::{Batch, CreateError, CreateRequest, Event, Events, Filter, Message, Next, Options};
use net::pb::wire::{Fields, Malformed, len_field_len, put_len_prefix, put_varint_field, varint_len};
use storage::pager::page::ReadPages;
use storage::sched::Budget;

use crate::rpc::header::HeaderIds;

/// A decoded `WatchRequest`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Request<'a> {
    /// Creates a watcher.
    Create(CreateRequest<'a>),
    /// Cancels the watcher with this ID.
    Cancel(i64),
    /// Requests a progress notification for the stream.
    Progress,
    /// The request is empty or of an unknown kind, and is ignored.
    Unknown,
}

/// Decodes a `WatchRequest`. If several fields of the `oneof` are present, the last one wins.
///
/// # Errors
///
/// Returns [`Malformed`] if the message is not valid protobuf for this request.
pub(super) fn decode(bytes: &[u8]) -> Result<Request<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "WatchRequest");
    let mut request = Request::Unknown;
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => request = Request::Create(decode_create(fields.bytes(tag, "CreateRequest")?)?),
            2 => request = Request::Cancel(decode_cancel(fields.bytes(tag, "CancelRequest")?)?),
            3 => {
                check_progress(fields.bytes(tag, "ProgressRequest")?)?;
                request = Request::Progress;
            }
            _ => fields.skip(tag)?,
        }
    }
    Ok(request)
}

/// Returns whether `bytes` are a request to create a watcher.
pub(crate) fn is_create(bytes: &[u8]) -> bool {
    matches!(decode(bytes), Ok(Request::Create(_)))
}

fn decode_create(bytes: &[u8]) -> Result<CreateRequest<'_>, Malformed> {
    let mut fields = Fields::new(bytes, "WatchCreateRequest");
    let (mut key, mut range_end): (&[u8], &[u8]) = (&[], &[]);
    let (mut start, mut id, mut options) = (0, 0, Options::default());
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => key = fields.bytes(tag, "Key")?,
            2 => range_end = fields.bytes(tag, "RangeEnd")?,
            3 => start = fields.int64(tag, "StartRevision")?,
            4 => options.progress_notify = fields.boolean(tag, "ProgressNotify")?,
            5 => {
                let filter = &mut options.filter;
                fields.enumerations(tag, "Filters", |number| add_filter(filter, number))?;
            }
            6 => options.prev_kv = fields.boolean(tag, "PrevKv")?,
            7 => id = fields.int64(tag, "WatchId")?,
            8 => options.fragment = fields.boolean(tag, "Fragment")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(CreateRequest { keys: KeyRange::new(key, range_end), start, id, options })
}

fn add_filter(filter: &mut Filter, number: i32) {
    match number {
        0 => filter.no_put = true,
        1 => filter.no_delete = true,
        _ => {}
    }
}

fn decode_cancel(bytes: &[u8]) -> Result<i64, Malformed> {
    let mut fields = Fields::new(bytes, "WatchCancelRequest");
    let mut id = 0;
    while let Some(tag) = fields.next_tag()? {
        match tag.number {
            1 => id = fields.int64(tag, "WatchId")?,
            _ => fields.skip(tag)?,
        }
    }
    Ok(id)
}

fn check_progress(bytes: &[u8]) -> Result<(), Malformed> {
    let mut fields = Fields::new(bytes, "WatchProgressRequest");
    while let Some(tag) = fields.next_tag()? {
        fields.skip(tag)?;
    }
    Ok(())
}

/// Protobuf field numbers of `WatchResponse` and `mvccpb.Event`.
mod field {
    pub(super) const WATCH_ID: u32 = 2;
    pub(super) const CREATED: u32 = 3;
    pub(super) const CANCELED: u32 = 4;
    pub(super) const COMPACT_REVISION: u32 = 5;
    pub(super) const CANCEL_REASON: u32 = 6;
    pub(super) const FRAGMENT: u32 = 7;
    pub(super) const EVENTS: u32 = 11;

    pub(super) const EVENT_TYPE: u32 = 1;
    pub(super) const EVENT_KV: u32 = 2;
    pub(super) const EVENT_PREV_KV: u32 = 3;
}

/// The watch ID in the response to a rejected create request.
const NO_ID: i64 = -1;

/// Appends a response that has no events: a creation, rejection, cancellation, compaction or progress
/// notification.
///
/// # Panics
///
/// Panics if `message` is a batch of events.
pub(super) fn encode_control_response(ids: HeaderIds, message: &Message, out: &mut Vec<u8>) {
    match *message {
        Message::Created { id, revision } => {
            head(ids, revision, id, out);
            put_varint_field(out, field::CREATED, 1);
        }
        Message::Rejected { reason: rejection, revision } => {
            head(ids, revision, NO_ID, out);
            put_varint_field(out, field::CREATED, 1);
            put_varint_field(out, field::CANCELED, 1);
            let reason = reason(rejection);
            put_len_prefix(out, field::CANCEL_REASON, reason.len() as u64);
            out.extend_from_slice(reason.as_bytes());
        }
        Message::Canceled { id, revision } => {
            head(ids, revision, id, out);
            put_varint_field(out, field::CANCELED, 1);
        }
        Message::Compacted { id, compacted } => {
            // As in etcd, the header of this response has no revision.
            head(ids, Revision(0), id, out);
            put_varint_field(out, field::CANCELED, 1);
            put_varint_field(out, field::COMPACT_REVISION, compacted.0 as u64);
        }
        Message::Progress { id, revision } => head(ids, revision, id, out),
        Message::Events(ref batch) => unreachable!("{batch:?} has events and is not a control response"),
    }
}

/// Returns the text with which a watcher is rejected.
pub(super) fn reason(rejection: CreateError) -> Cow<'static, str> {
    match rejection {
        CreateError::EmptyRange => "mvcc: watcher range is empty".into(),
        CreateError::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream".into(),
        CreateError::Compacted => ApiError::Compacted.text().into(),
        // This is how grpc-go formats a status.
        CreateError::Denied(error) => format!("rpc error: code = {:?} desc = {error}", error.code()).into(),
    }
}

fn head(ids: HeaderIds, revision: Revision, id: i64, out: &mut Vec<u8>) {
    out.extend_from_slice(ids.at(revision).field().as_slice());
    put_varint_field(out, field::WATCH_ID, id as u64);
}

/// Appends the fields that precede the events of a response. `more_fragments` sets the `fragment` flag, which
/// tells the client that the batch continues in the next response.
pub(super) fn encode_events_head(ids: HeaderIds, batch: &Batch, more_fragments: bool, out: &mut Vec<u8>) {
    head(ids, batch.revision, batch.id, out);
    put_varint_field(out, field::FRAGMENT, u64::from(more_fragments));
}

/// Returns the encoded length of an event in a response, including its tag and length prefix.
pub(super) fn event_len(event: &Event<'_>) -> u64 {
    len_field_len(event_body_len(event))
}

fn event_body_len(event: &Event<'_>) -> u64 {
    let kind = if event.record.is_tombstone() { 2 } else { 0 };
    let prev = event.prev.map_or(0, |prev| len_field_len(prev.wire().len() as u64));
    kind + len_field_len(event.record.wire().len() as u64) + prev
}

/// An encoded event as a sequence of slices, so that it can be written incrementally without first copying
/// its records.
#[derive(Debug)]
pub(super) struct EventSlices<'a> {
    /// The bytes that precede `kv` and `prev_kv`.
    heads: [Vec<u8>; 2],
    /// The stored bytes of `kv` and `prev_kv`.
    wires: [&'a [u8]; 2],
    /// The records of `kv` and `prev_kv`.
    seqs: [Option<Seq>; 2],
}

impl<'a> EventSlices<'a> {
    /// Splits `event` into slices.
    pub(super) fn new(event: &Event<'a>) -> EventSlices<'a> {
        let (mut head, mut prev_head) = (Vec::with_capacity(HEAD_LEN_MAX), Vec::new());
        let wire = event.record.wire();
        put_event_head(event, &mut head);
        let prev = event.prev.map_or(&[][..], |prev| prev.wire());
        if event.prev.is_some() {
            put_len_prefix(&mut prev_head, field::EVENT_PREV_KV, prev.len() as u64);
        }
        let seqs = [Some(event.record.seq()), event.prev.map(|prev| prev.seq())];
        EventSlices { heads: [head, prev_head], wires: [wire, prev], seqs }
    }

    /// Returns the record within which the first `sent` bytes of the event end, and the range of its stored bytes that
    /// follows them.
    pub(super) fn started_record(&self, mut sent: usize) -> Option<(Seq, Range<usize>)> {
        for ((head, wire), seq) in self.heads.iter().zip(self.wires).zip(self.seqs) {
            sent = sent.checked_sub(head.len())?;
            if sent < wire.len() {
                return Some((seq?, sent..wire.len()));
            }
            sent -= wire.len();
        }
        None
    }

    /// Appends up to `max` bytes of the event, starting at offset `skip`. Returns the number of bytes
    /// appended.
    pub(super) fn write(&self, mut skip: usize, max: usize, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        for slice in [&self.heads[0][..], self.wires[0], &self.heads[1][..], self.wires[1]] {
            let rest = &slice[skip.min(slice.len())..];
            skip = skip.saturating_sub(slice.len());
            out.extend_from_slice(&rest[..rest.len().min(max - (out.len() - start))]);
        }
        out.len() - start
    }
}

/// Maximum bytes that precede an event's `kv`: two length prefixes with their tags, and the event type.
const HEAD_LEN_MAX: usize = 2 * 11 + 2;

/// Appends an event as an element of a response's `events` field.
fn put_event(event: &Event<'_>, out: &mut Vec<u8>) {
    put_event_head(event, out);
    out.extend_from_slice(event.record.wire());
    if let Some(prev) = event.prev {
        put_len_prefix(out, field::EVENT_PREV_KV, prev.wire().len() as u64);
        out.extend_from_slice(prev.wire());
    }
}

/// Appends the bytes of an event that precede the content of its `kv`.
fn put_event_head(event: &Event<'_>, out: &mut Vec<u8>) {
    put_len_prefix(out, field::EVENTS, event_body_len(event));
    put_varint_field(out, field::EVENT_TYPE, u64::from(event.record.is_tombstone()));
    put_len_prefix(out, field::EVENT_KV, event.record.wire().len() as u64);
}

/// The result of [`EventCache::encode`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EncodedEvents<'a> {
    /// The encoded events and their number.
    Complete(&'a [u8], u64),
    /// The events are too large, or too far apart in the history, to be encoded in one step.
    TooLarge,
    /// The events are no longer in the history.
    Lost,
}

/// A cache of recently encoded event batches, for other watchers that receive the same events.
#[derive(Debug)]
pub(super) struct EventCache {
    /// A direct-mapped table of small batches.
    entries: Vec<Option<Entry>>,
    /// The most recent batch, even if it is too large for the table. Watchers that became unsynced together
    /// receive the same batch one after another.
    last: Option<Entry>,
}

#[derive(Debug)]
struct Entry {
    events: Events,
    bytes: Vec<u8>,
    count: u64,
}

impl Default for EventCache {
    fn default() -> EventCache {
        EventCache { entries: (0..CACHE_ENTRIES).map(|_| None).collect(), last: None }
    }
}

impl EventCache {
    /// Returns the encoding of `events`, from the cache if possible. Batches of more than
    /// [`SMALL_BATCH_BYTES_MAX`] bytes are not encoded.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss`] if a record must be loaded first.
    pub(super) fn encode<R: ReadPages>(
        &mut self,
        events: &Events,
        view: &View<'_, R>,
    ) -> Result<EncodedEvents<'_>, CacheMiss> {
        let index = events.cache_hash() as usize % CACHE_ENTRIES;
        let is_hit = |entry: &Option<Entry>| entry.as_ref().is_some_and(|entry| entry.events == *events);
        if !is_hit(&self.entries[index]) && !is_hit(&self.last) {
            let mut last = Entry::reusing(self.last.take(), events);
            let (mut left, mut budget) = (events.clone(), Budget::SLICE);
            loop {
                match left.next(view, &mut budget)? {
                    Next::Event(event) => put_event(&event, &mut last.bytes),
                    Next::End => break,
                    Next::More => return Ok(EncodedEvents::TooLarge),
                    Next::Lost => return Ok(EncodedEvents::Lost),
                }
                last.count += 1;
                if last.bytes.len() > SMALL_BATCH_BYTES_MAX {
                    return Ok(EncodedEvents::TooLarge);
                }
            }
            if last.bytes.len() <= CACHE_ENTRY_BYTES_MAX {
                let mut entry = Entry::reusing(self.entries[index].take(), events);
                entry.bytes.extend_from_slice(&last.bytes);
                self.entries[index] = Some(Entry { count: last.count, ..entry });
            }
            self.last = Some(last);
        }
        let entry = if is_hit(&self.last) { &self.last } else { &self.entries[index] };
        let entry = entry.as_ref().expect("the entry was just found or inserted");
        Ok(EncodedEvents::Complete(&entry.bytes, entry.count))
    }
}

impl Entry {
    /// Creates an empty entry that reuses the buffer of `old`.
    fn reusing(old: Option<Entry>, events: &Events) -> Entry {
        let mut bytes = old.map(|old| old.bytes).unwrap_or_default();
        bytes.clear();
        Entry { events: events.clone(), bytes, count: 0 }
    }
}

/// Maximum size in bytes of the events that are encoded in one step. Larger batches are sent incrementally.
pub(super) const SMALL_BATCH_BYTES_MAX: usize = 64 << 10;

/// Number of entries in the table of an [`EventCache`].
const CACHE_ENTRIES: usize = 64;

/// Maximum size in bytes of an entry in the table of an [`EventCache`].
const CACHE_ENTRY_BYTES_MAX: usize = 4 << 10;

/// Measures the events of one response before they are sent, because gRPC sends the length of a message
/// first.
#[derive(Clone, Debug)]
pub(super) struct EventSizer {
    start: Events,
    remaining: Events,
    /// Encoded length in bytes of the events measured so far.
    pub len: u64,
    /// Number of events measured so far.
    pub count: u64,
}

/// The result of [`EventSizer::advance`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SizeProgress {
    /// All events have been measured.
    Complete,
    /// The measured events fill one fragment. The remaining events belong to later fragments.
    Fragment,
    /// The budget has been used up. Call again later.
    BudgetExhausted,
    /// The events are no longer in the history.
    Lost,
}

impl EventSizer {
    /// Creates a sizer that starts at the first of `events`.
    pub(super) fn new(events: Events) -> EventSizer {
        EventSizer { start: events.clone(), remaining: events, len: 0, count: 0 }
    }

    /// Returns the cursor at the first event that has not been measured.
    pub(super) fn cursor(&self) -> &Events {
        &self.remaining
    }

    /// Measures further events within `budget`.
    ///
    /// With a `limit`, it stops before the event that would bring the total to `limit` bytes or more. A
    /// fragment always contains at least one event.
    ///
    /// # Errors
    ///
    /// Returns [`CacheMiss`] if a record must be loaded first. The call can then be repeated.
    pub(super) fn advance<R: ReadPages>(
        &mut self,
        limit: Option<u64>,
        view: &View<'_, R>,
        budget: &mut Budget,
    ) -> Result<SizeProgress, CacheMiss> {
        loop {
            let before = self.remaining.clone();
            match self.remaining.next(view, budget)? {
                Next::Event(event) => {
                    let len = event_len(&event);
                    if self.count > 0 && limit.is_some_and(|limit| self.len + len >= limit) {
                        self.remaining = before;
                        return Ok(SizeProgress::Fragment);
                    }
                    self.len += len;
                    self.count += 1;
                }
                Next::End => return Ok(SizeProgress::Complete),
                Next::More => return Ok(SizeProgress::BudgetExhausted),
                Next::Lost => return Ok(SizeProgress::Lost),
            }
            if !budget.spend() {
                return Ok(SizeProgress::BudgetExhausted);
            }
        }
    }

    /// Returns the events, starting at the first one that was measured.
    pub(super) fn start(&self) -> &Events {
        &self.start
    }
}

/// Returns the length in bytes of the head of a fragment other than the last, including its `fragment` flag.
pub(super) fn fragment_head_len(ids: HeaderIds, batch: &Batch) -> u64 {
    let header = ids.at(batch.revision).field().as_slice().len();
    let id = if batch.id == 0 { 0 } else { 1 + varint_len(batch.id as u64) };
    (header + id) as u64 + 2
}

#[cfg(test)]
mod tests {
    use super::*;
    use net::pb::etcdserverpb::watch_request::RequestUnion;
    use net::pb::etcdserverpb::{
        WatchCancelRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, WatchResponse,
    };
    use prost::Message as _;

    fn request(union: RequestUnion) -> Vec<u8> {
        WatchRequest { request_union: Some(union) }.encode_to_vec()
    }

    #[test]
    fn watch_requests_are_decoded() {
        let create = WatchCreateRequest {
            key: "k".into(),
            range_end: "l".into(),
            start_revision: 7,
            progress_notify: true,
            filters: vec![0, 9, 1],
            prev_kv: true,
            watch_id: -7,
            fragment: true,
        };
        let options = Options {
            filter: Filter { no_put: true, no_delete: true },
            prev_kv: true,
            fragment: true,
            progress_notify: true,
        };
        let expected = CreateRequest { keys: KeyRange::new(b"k", b"l"), start: 7, id: -7, options };
        let bytes = request(RequestUnion::CreateRequest(create));
        assert_eq!(decode(&bytes), Ok(Request::Create(expected)));
        let check = |bytes: &[u8], expected| assert_eq!(decode(bytes), Ok(expected), "{bytes:?}");
        let cancel = WatchCancelRequest { watch_id: 3 };
        check(&request(RequestUnion::CancelRequest(cancel)), Request::Cancel(3));
        check(&request(RequestUnion::ProgressRequest(WatchProgressRequest {})), Request::Progress);
        check(b"", Request::Unknown);
        check(b"\x22\x01\x00", Request::Unknown);
        // Old clients send the filters as an unpacked repeated field.
        let filter = Filter { no_put: false, no_delete: true };
        let options = Options { filter, ..Options::default() };
        let create = CreateRequest { keys: KeyRange::new(b"", b""), start: 0, id: 0, options };
        check(b"\x0a\x02\x28\x01", Request::Create(create));
        assert!(decode(b"\x0a\x02\x28").is_err() && decode(b"\x08\x01").is_err());
    }

    #[test]
    fn control_responses_match_prost() {
        let ids = HeaderIds { cluster_id: 300, member_id: 2, raft_term: 3 };
        let check = |message: Message, revision, response: WatchResponse| {
            let mut out = Vec::new();
            encode_control_response(ids, &message, &mut out);
            let header = ids.at(Revision(revision)).message();
            assert_eq!(out, WatchResponse { header, ..response }.encode_to_vec(), "{message:?}");
        };
        let revision = Revision(9);
        let response = WatchResponse { created: true, ..WatchResponse::default() };
        check(Message::Created { id: 0, revision }, 9, response);
        let cancel_reason = "mvcc: watcher range is empty".into();
        let response = WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        };
        check(Message::Rejected { reason: CreateError::EmptyRange, revision }, 9, response);
        let response = WatchResponse { watch_id: 5, canceled: true, ..WatchResponse::default() };
        check(Message::Canceled { id: 5, revision }, 9, response.clone());
        let response = WatchResponse { compact_revision: 8, ..response };
        check(Message::Compacted { id: 5, compacted: Revision(8) }, 0, response);
        let response = WatchResponse { watch_id: -1, ..WatchResponse::default() };
        check(Message::Progress { id: -1, revision }, 9, response);
    }
}
