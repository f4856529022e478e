//! The side of the other core.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Instant;

use super::mailbox::{Ask, Inbox, Told, Wire};
use super::{Backend, Standing};
use crate::auth::Auth;
use crate::mvcc::Cold;
use crate::mvcc::history::Records;
use crate::mvcc::index::IndexView;
use crate::mvcc::published::Published;
use crate::mvcc::view::View;
use crate::pager::{Guard, Reader};
use crate::replica::{CallId, Event, Fatal, ReadStart, Replica};
use crate::types::Revision;

/// The member as another core has it.
///
/// The driver's part, after any input and whenever the bell rings: [`Outpost::visit`] with the front's calls, then
/// [`Outpost::settle`] with what the front still reads, then the state core's bell if [`Outpost::has_asked`].
#[derive(Debug)]
pub struct Outpost {
    reader: Reader,
    records: Records,
    wire: Arc<Wire>,
    standing: Standing,
    asks: Vec<Ask>,
    told: VecDeque<Told>,
    /// The floor as the wire has it.
    floor: Option<Revision>,
}

impl Outpost {
    pub(super) fn new(reader: Reader, wire: Arc<Wire>) -> Outpost {
        Outpost {
            reader,
            records: Records::default(),
            wire,
            standing: Standing::default(),
            asks: Vec::new(),
            told: VecDeque::new(),
            floor: None,
        }
    }

    /// What is published now, for as long as the visit lasts: one synchronous slice, never across an await.
    ///
    /// Events that were taken before are to be handled in it; those that come with it wait for the next one, for they may
    /// speak of a newer version.
    pub fn visit(&mut self) -> Visit<'_> {
        let due = self.told.len();
        let compacted = Published::of(&self.reader.newest()).state.compacted;
        if self.floor.is_none_or(|floor| compacted < floor) {
            self.floor = Some(compacted);
            self.wire.floor.set(self.floor);
        }
        let Outpost { reader, records, wire, standing, asks, told, .. } = self;
        let guard = reader.pin();
        if let Some(inbox) = wire.take() {
            hear(inbox, records, standing, told);
        }
        let published = Published::of(&guard.version());
        let known = records.last_seq();
        assert!(known.0 + 1 >= published.next_seq.0, "{published:?} is ahead of its records, up to {known}");
        Visit { guard, records, wire, standing: *standing, asks, told, due, published }
    }

    /// The front reads nothing older than this any more; nothing at all, if there is none.
    pub fn settle(&mut self, oldest: Option<Revision>) {
        if self.floor != oldest {
            self.floor = oldest;
            self.wire.floor.set(oldest);
        }
    }

    /// Whether each publication is to ring the bell: there are watchers. True if that is new: one may have been missed, so
    /// another visit is due.
    pub fn listen(&self, listens: bool) -> bool {
        let is_new = listens && !self.wire.listens();
        self.wire.set_listens(listens);
        is_new
    }

    /// Hands over what was asked; true if there was something, and the state core must be woken.
    pub fn has_asked(&mut self) -> bool {
        let has = !self.asks.is_empty();
        if has {
            self.wire.ask(&mut self.asks);
        }
        has
    }

    /// Whether events wait for another visit.
    pub fn has_events(&self) -> bool {
        !self.told.is_empty()
    }
}

fn hear(inbox: Inbox, records: &mut Records, standing: &mut Standing, told: &mut VecDeque<Told>) {
    if let Some(all) = inbox.records {
        *records = *all;
    }
    inbox.news.into_iter().for_each(|news| records.hear(news));
    *standing = inbox.standing;
    told.extend(inbox.told);
}

/// A version that is read.
#[derive(Debug)]
pub struct Visit<'a> {
    guard: Guard<'a>,
    records: &'a mut Records,
    wire: &'a Wire,
    standing: Standing,
    asks: &'a mut Vec<Ask>,
    told: &'a mut VecDeque<Told>,
    /// Of those told, how many may be handled now.
    due: usize,
    published: Published,
}

impl Visit<'_> {
    /// The next thing to tell the front.
    pub fn poll_event(&mut self) -> Option<Event> {
        loop {
            self.due = self.due.checked_sub(1)?;
            let Told { call, outcome } = self.told.pop_front().expect("as many as are due");
            match outcome {
                Ok(lent) => {
                    self.records.keep_lent(lent);
                    if call != CallId::NOBODY {
                        return Some(Event::Go { call });
                    }
                }
                Err(error) => return Some(Event::Refused { call, error }),
            }
        }
    }
}

impl<'a> Backend for Visit<'a> {
    type Pages = Guard<'a>;

    fn view(&self) -> View<'_, Guard<'a>> {
        View {
            index: IndexView::new(&self.guard, self.published.root),
            history: self.records,
            revision: self.published.state.revision,
            compacted: self.published.state.compacted,
        }
    }

    fn standing(&self) -> Standing {
        self.standing
    }

    fn auth_here(&self) -> Option<&Auth> {
        None
    }

    fn fetch(&mut self, cold: &Cold, call: CallId) -> Result<(), Fatal> {
        self.asks.push(Ask::Fetch(cold.clone(), call));
        Ok(())
    }

    fn read_index(&mut self, _: Instant, call: CallId) -> ReadStart {
        // Looked at after the version was pinned.
        if self.wire.sure() {
            return ReadStart::Ready;
        }
        self.asks.push(Ask::Read(call));
        ReadStart::Waiting
    }

    fn replica(&mut self) -> &mut Replica {
        unreachable!("calls that need the state core are passed on to it")
    }
}
