//! Connections between members.
//!
//! Every member dials every other one, twice: votes, heartbeats, reads and leases have a connection of their own, so that
//! they never wait behind entries or a state on its way. A connection carries messages from who dialled it; what comes
//! back is the answer to its first words and nothing else. So both ends fail alone, and each looks after what it sends.
//!
//! Nothing here must arrive. What finds no connection, or too much before it, is dropped, and the replica is told that the
//! member cannot be reached; raft sends again what is still needed (`engine/src/replica/peer.rs`).
//!
//! Who the others are, and where, the roster says. Before a member knows it (a founder until the first leader is elected,
//! one that joins until it has heard from the leader) it goes by what it was told at its first start, and by what callers
//! say of themselves. That counts besides the roster, too: a leader that has moved tells a member that is behind where its
//! answers must go.

// Messages on their way to one member.
mod outbound;

// News that need no message of their own.
pub(crate) mod piggyback;

// Where it is.
mod dns_cache;

// Messages that arrive.
mod inbound;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine::membership::Roster;
use engine::replica::message::Message;
use engine::types::Member;
use net::peer::{self, Hello, Lane};

use crate::threads::replica::Node;
use crate::tls::Dialer;
use crate::version;
use dns_cache::Names;
use inbound::Callers;
pub(crate) use inbound::hear;
use outbound::Link;

/// Callers that the roster does not name and that are answered all the same.
const STRANGERS_MAX: usize = 16;

/// Where members are, by their ids.
type Places = BTreeMap<u64, Vec<String>>;

/// What members must know of this one, and how they are reached.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The cluster.
    pub cluster: u64,
    /// This member.
    pub member: u64,
    /// Where this member is reached, by its flags. They count until the roster names it: later starts need not have them.
    pub peer_urls: Vec<String>,
    /// The others, as they were told at the first start.
    pub others: Vec<Member>,
    /// What a connection does not acknowledge for so long ends it.
    pub silence_max: Duration,
}

/// All connections to others.
pub struct Mesh {
    settings: Settings,
    /// For members behind TLS.
    dialer: Dialer,
    links: RefCell<BTreeMap<u64, Links>>,
    /// Where this member is reached.
    peer_urls: RefCell<Vec<String>>,
    /// Where others say that they are, if the roster says something else or nothing.
    told: RefCell<Places>,
    /// What was told changed since the links were made.
    stale: Cell<bool>,
    /// Changes of the roster that the links follow.
    followed: Cell<u64>,
    chunks: RefCell<Vec<Bytes>>,
    names: Names,
    callers: Callers,
}

/// Both ways to one member.
struct Links {
    urgent: Rc<Link>,
    bulk: Rc<Link>,
}

impl Links {
    fn both(&self) -> [&Rc<Link>; 2] {
        [&self.urgent, &self.bulk]
    }

    fn of(&self, lane: Lane) -> &Rc<Link> {
        match lane {
            Lane::Urgent => &self.urgent,
            Lane::Bulk => &self.bulk,
        }
    }
}

impl Mesh {
    /// No connection yet.
    pub fn new(settings: Settings, dialer: Dialer) -> Mesh {
        let others = settings.others.iter().filter(|other| other.id != settings.member);
        let told = others.map(|other| (other.id, other.peer_urls.clone())).collect();
        Mesh {
            peer_urls: RefCell::new(settings.peer_urls.clone()),
            settings,
            dialer,
            links: RefCell::default(),
            told: RefCell::new(told),
            stale: Cell::new(true),
            followed: Cell::new(0),
            chunks: RefCell::default(),
            names: Names::new(),
            callers: Callers::default(),
        }
    }

    /// Makes links to those who are members now, and ends those to others.
    pub fn follow(&self, node: &Rc<Node>, roster: &Roster, changes: u64) {
        if self.followed.replace(changes) == changes && !self.stale.take() {
            return;
        }
        let own = roster.get(self.settings.member).filter(|own| !own.peer_urls.is_empty());
        if let Some(own) = own {
            self.peer_urls.borrow_mut().clone_from(&own.peer_urls);
        }
        let mut wanted = places(roster, &mut self.told.borrow_mut());
        wanted.remove(&self.settings.member);
        let mut links = self.links.borrow_mut();
        links.retain(|id, links| {
            let stays = wanted.contains_key(id);
            if !stays {
                links.both().into_iter().for_each(|link| link.end());
            }
            stays
        });
        for (id, urls) in &wanted {
            let links = links.entry(*id).or_insert_with(|| Links {
                urgent: Link::start(node, *id, Lane::Urgent),
                bulk: Link::start(node, *id, Lane::Bulk),
            });
            links.both().into_iter().for_each(|link| link.set_urls(urls));
        }
    }

    /// A member called and said where it is: it is answered at once, and there too.
    fn meet(&self, roster: &Roster, caller: &Hello) {
        self.links
            .borrow()
            .get(&caller.from)
            .into_iter()
            .flat_map(Links::both)
            .for_each(|link| link.on_called());
        let mut told = self.told.borrow_mut();
        let has_room = told.len() < STRANGERS_MAX || told.contains_key(&caller.from);
        if (has_room || roster.get(caller.from).is_some()) && !caller.peer_urls.is_empty() {
            told.insert(caller.from, caller.peer_urls.clone());
            self.stale.set(true);
        }
    }

    /// Puts a message on its way. False if it is lost already.
    pub fn post(&self, message: &Message) -> bool {
        let links = self.links.borrow();
        let Some(links) = links.get(&message.to()) else { return false };
        let link = links.of(Lane::of(message));
        if !link.has_room() {
            return false;
        }
        let mut chunks = self.chunks.borrow_mut();
        peer::encode(message, &mut chunks);
        link.push(chunks.drain(..));
        true
    }

    /// Sends what was posted: one send for each connection, if the message is short.
    pub fn flush(&self) {
        self.links.borrow().values().flat_map(Links::both).for_each(|link| link.flush());
    }

    /// Members that both connections stand to.
    pub fn reached(&self) -> usize {
        let stands = |links: &&Links| links.both().into_iter().all(|link| link.is_up());
        self.links.borrow().values().filter(stands).count()
    }

    /// What this member says first.
    fn hello(&self, to: u64, lane: Lane) -> Hello {
        Hello {
            cluster: self.settings.cluster,
            from: self.settings.member,
            to,
            lane,
            version: version::ETCD.to_owned(),
            features: 0,
            peer_urls: self.peer_urls.borrow().clone(),
        }
    }
}

/// Where each member may be: first where the roster says, then where it was `told`, of which only news are kept.
fn places(roster: &Roster, told: &mut Places) -> Places {
    told.retain(|id, urls| {
        !roster.is_removed(*id) && roster.get(*id).is_none_or(|member| member.peer_urls != *urls)
    });
    let mut places: Places = roster.members().map(|member| (member.id, member.peer_urls.clone())).collect();
    for (id, urls) in told {
        let known = places.entry(*id).or_default();
        let news: Vec<String> = urls.iter().filter(|url| !known.contains(url)).cloned().collect();
        known.extend(news);
    }
    places
}

#[cfg(test)]
mod tests {
    use engine::membership::record::Row;

    use super::*;

    fn urls(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| url.to_string()).collect()
    }

    /// It was answered at its old place, where nobody was, and nothing was committed any more.
    #[test]
    fn a_member_that_moved_is_looked_for_where_it_says_too() {
        let member = |id, place| Row::Member(Member { id, peer_urls: urls(&[place]), ..Member::default() });
        let roster = Roster::of_rows(vec![member(1, "http://a:1"), member(2, "http://b:1"), Row::Removed(3)]);
        let told = [(1, "http://a:1"), (2, "http://b:2"), (3, "http://c:1"), (4, "http://d:1")];
        let mut told: Places = told.map(|(id, url)| (id, urls(&[url]))).into();
        let found = places(&roster, &mut told);
        let expected = [
            (1, urls(&["http://a:1"])),
            (2, urls(&["http://b:1", "http://b:2"])),
            (4, urls(&["http://d:1"])),
        ];
        assert_eq!(found, expected.into());
        assert_eq!(told.into_keys().collect::<Vec<_>>(), [2, 4]);
    }
}
