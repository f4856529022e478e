//! What other cores ask of this one, and what they are told.

use std::time::Instant;

use raft::MemberId;

use super::{CallId, Coming, Event, Fatal, ReadStart, Replica};
use crate::mvcc::Cold;
use crate::pager;
use crate::replica::view::{Outpost, Standing};
use crate::seeded::{self, Bug};

impl Replica {
    /// The member for another core, to be read there at once. None while a command is half applied or something is cold:
    /// ask again later.
    pub fn add_outpost(&mut self) -> Result<Option<Outpost>, Fatal> {
        if !self.applies.is_settled() || !self.show()? {
            return Ok(None);
        }
        let outpost = self.outposts.add(self.store.pages().reader());
        // Nobody may be served there before it is known whether anybody is asked who it is.
        self.outposts.stand(self.standing());
        let shown = self.show()?;
        assert!(shown, "what was shown just now is in memory");
        Ok(Some(outpost))
    }

    /// What this member is.
    pub fn standing(&self) -> Standing {
        Standing {
            cluster: self.config.cluster,
            member: self.config.member,
            term: self.raft.term().0,
            leader: self.raft.leader().map(|leader| leader.0),
            is_learner: self.is_learner(),
            asks_who: self.auth().enabled,
        }
    }

    /// The next outpost that waits for something it was told.
    pub fn poll_called(&mut self) -> Option<usize> {
        self.outposts.poll_called()
    }

    /// Takes up what outposts ask.
    pub(super) fn hear_outposts(&mut self, now: Instant) -> Result<(), Fatal> {
        for (name, cold) in self.outposts.take_asks() {
            let start = match cold {
                None => self.read_index(now, name),
                Some(cold) => self.fetch_for_outpost(name, &cold)?,
            };
            if start == ReadStart::Ready {
                self.events.push_back(Event::Go { call: name });
            }
        }
        Ok(())
    }

    /// Like [`Replica::fetch`], for somebody who may have read an older version: what is gone by now is not damaged.
    fn fetch_for_outpost(&mut self, name: CallId, cold: &Cold) -> Result<ReadStart, Fatal> {
        if let Cold::Page(no) = cold
            && self.loader.want(self.store.pages(), *no) == pager::Wanted::Gone
        {
            return Ok(ReadStart::Ready);
        }
        match self.want(cold)? {
            Coming::Now => return Ok(ReadStart::Ready),
            Coming::Page => self.reads.wait_for_page(name),
            Coming::History(wanted) => self.reads.wait_for_history(wanted, name),
        }
        Ok(ReadStart::Waiting)
    }

    /// Tells outposts how this member stands, before anything it says can leave.
    pub(super) fn inform_outposts(&mut self) {
        if self.outposts.is_empty() {
            return;
        }
        self.outposts.stand(self.standing());
        // An entry of its own term is published, so everything before it is, and nobody else can have committed anything.
        let leads = self.raft.is_leader() && self.applies.published().term == self.raft.term().0;
        let votes_alone = self.raft.conf_state().voters == [MemberId(self.config.member)];
        let is_sure = leads && (votes_alone || seeded::is(Bug::SureOfOthers));
        self.outposts.set_sure(is_sure && !self.is_removed());
    }
}
