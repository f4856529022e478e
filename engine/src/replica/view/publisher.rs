//! The side of the state core.

use std::collections::HashMap;
use std::sync::Arc;

use super::mailbox::{Ask, Told, Wire};
use super::{Outpost, Standing};
use crate::error::ApiError;
use crate::mvcc::Cold;
use crate::mvcc::history::History;
use crate::mvcc::history::delta::Lent;
use crate::pager::Reader;
use crate::replica::CallId;
use crate::types::Revision;

/// News that may wait for an outpost. One that took none for so long gets all records anew, which are shared, and no copy
/// of everything that was written meanwhile.
const NEWS_MAX: usize = 4096;

/// An outpost that need not hear of publications is woken when so many news wait.
const NEWS_LATE: usize = 256;

/// All outposts of a member.
#[derive(Debug, Default)]
pub struct Outposts {
    all: Vec<Post>,
    waiting: HashMap<CallId, Waiting>,
    asked: u64,
}

#[derive(Debug)]
struct Post {
    wire: Arc<Wire>,
    standing: Standing,
    /// It has records.
    begun: bool,
    /// Its bell is to be rung.
    called: bool,
}

/// A question under way.
#[derive(Debug)]
struct Waiting {
    post: usize,
    call: CallId,
    cold: Option<Cold>,
}

impl Outposts {
    /// One more; it has nothing to read before the next publication.
    pub fn add(&mut self, reader: Reader) -> Outpost {
        let wire = Arc::new(Wire::default());
        let standing = Standing::default();
        self.all.push(Post { wire: Arc::clone(&wire), standing, begun: false, called: false });
        Outpost::new(reader, wire)
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// A version is about to be published: what it holds is told first.
    pub fn tell(&mut self, history: &mut History) {
        if self.all.is_empty() {
            return;
        }
        history.begin_news();
        let news = history.take_news();
        for post in &mut self.all {
            let mut waiting = 0;
            post.wire.tell(|inbox| {
                if !post.begun || inbox.news.len() > NEWS_MAX {
                    inbox.records = Some(Box::new(history.records().copy()));
                    inbox.news.clear();
                } else {
                    inbox.news.extend(news.iter().cloned());
                }
                waiting = inbox.news.len();
            });
            post.begun = true;
            post.called |= post.wire.listens() || waiting > NEWS_LATE;
        }
    }

    /// Tells what the member is, where that has changed.
    pub fn stand(&mut self, standing: Standing) {
        for post in self.all.iter_mut().filter(|post| post.standing != standing) {
            post.standing = standing;
            post.called = true;
            post.wire.tell(|inbox| inbox.standing = standing);
        }
    }

    /// Says whether everything that anybody was told is published.
    pub fn set_sure(&self, sure: bool) {
        for post in self.all.iter().filter(|post| post.wire.sure() != sure) {
            post.wire.set_sure(sure);
        }
    }

    /// What was asked since the last call, each under the name by which its answer comes.
    pub fn take_asks(&mut self) -> Vec<(CallId, Option<Cold>)> {
        let mut asks = Vec::new();
        for (post, place) in self.all.iter().enumerate() {
            for ask in place.wire.take_asks() {
                let name = CallId(CallId::OUTPOSTS.0 + self.asked % CallId::OUTPOSTS_MAX);
                self.asked += 1;
                let (call, cold) = match ask {
                    Ask::Read(call) => (call, None),
                    Ask::Fetch(cold, call) => (call, Some(cold)),
                };
                self.waiting.insert(name, Waiting { post, call, cold: cold.clone() });
                asks.push((name, cold));
            }
        }
        asks
    }

    /// A question is answered. What was cold is lent from `history`.
    pub fn answer(&mut self, name: CallId, outcome: Result<(), ApiError>, history: &History) {
        let Some(Waiting { post, call, cold }) = self.waiting.remove(&name) else { return };
        let lent = |()| cold.map_or_else(Lent::default, |cold| history.records().lend(&cold));
        let post = &mut self.all[post];
        post.called = true;
        post.wire.tell(|inbox| inbox.told.push(Told { call, outcome: outcome.map(lent) }));
    }

    /// Below this nothing is read.
    pub fn floor(&self) -> Option<Revision> {
        self.all.iter().filter_map(|post| post.wire.floor.get()).min()
    }

    /// The next one whose bell is to be rung.
    pub fn poll_called(&mut self) -> Option<usize> {
        let post = self.all.iter().position(|post| post.called)?;
        self.all[post].called = false;
        Some(post)
    }
}
