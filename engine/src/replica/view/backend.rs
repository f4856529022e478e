//! What a front needs of the member behind it, wherever the front is.

use std::time::Instant;

use crate::auth::Auth;
use crate::mvcc::Cold;
use crate::mvcc::view::View;
use crate::pager;
use crate::pager::page::ReadPages;
use crate::replica::{CallId, Fatal, ReadStart, Replica};

use super::{Outpost, Visit};

/// What a member is at the moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The cluster.
    pub cluster: u64,
    /// This member.
    pub member: u64,
    /// Raft's term.
    pub term: u64,
    /// Who leads, if that is known.
    pub leader: Option<u64>,
    /// Whether the member has no vote.
    pub is_learner: bool,
    /// Whether anybody is asked who it is. Then other cores pass everything on.
    pub asks_who: bool,
}

/// A member as a front sees it: the [`Replica`] on its own core, a [`Visit`] on others.
pub trait Backend {
    /// How pages of the index are reached.
    type Pages: ReadPages;

    /// What is published.
    fn view(&self) -> View<'_, Self::Pages>;

    /// What the member is.
    fn standing(&self) -> Standing;

    /// Users and roles; none where others are asked about them.
    fn auth_here(&self) -> Option<&Auth>;

    /// Has brought in what a read found cold; the call hears by [`Event::Go`](crate::replica::Event::Go).
    fn fetch(&mut self, cold: &Cold, call: CallId) -> Result<(), Fatal>;

    /// Begins a linearizable read.
    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart;

    /// The replica, for what other cores pass on to its own. Panics elsewhere.
    fn replica(&mut self) -> &mut Replica;
}

impl Backend for Replica {
    type Pages = pager::Writer;

    fn view(&self) -> View<'_, pager::Writer> {
        Replica::view(self)
    }

    fn standing(&self) -> Standing {
        Replica::standing(self)
    }

    fn auth_here(&self) -> Option<&Auth> {
        Some(Replica::auth(self))
    }

    fn fetch(&mut self, cold: &Cold, call: CallId) -> Result<(), Fatal> {
        Replica::fetch(self, cold, call)
    }

    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart {
        Replica::read_index(self, now, call)
    }

    fn replica(&mut self) -> &mut Replica {
        self
    }
}

impl<B: Backend> Backend for &mut B {
    type Pages = B::Pages;

    fn view(&self) -> View<'_, B::Pages> {
        (**self).view()
    }

    fn standing(&self) -> Standing {
        (**self).standing()
    }

    fn auth_here(&self) -> Option<&Auth> {
        (**self).auth_here()
    }

    fn fetch(&mut self, cold: &Cold, call: CallId) -> Result<(), Fatal> {
        (**self).fetch(cold, call)
    }

    fn read_index(&mut self, now: Instant, call: CallId) -> ReadStart {
        (**self).read_index(now, call)
    }

    fn replica(&mut self) -> &mut Replica {
        (**self).replica()
    }
}

/// What a core has of the member: the [`Replica`], or an [`Outpost`].
pub trait Host: 'static {
    /// The member for one synchronous slice.
    type Visit<'a>: Backend;

    /// Begins a slice.
    fn visit(&mut self) -> Self::Visit<'_>;
}

impl Host for Replica {
    type Visit<'a> = &'a mut Replica;

    fn visit(&mut self) -> &mut Replica {
        self
    }
}

impl Host for Outpost {
    type Visit<'a> = Visit<'a>;

    fn visit(&mut self) -> Visit<'_> {
        Outpost::visit(self)
    }
}
