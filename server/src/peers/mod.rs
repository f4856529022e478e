//! The peer transport, which carries messages between the members of a cluster.
//!
//! Each member opens two connections, called *lanes*, to every other member. The urgent lane carries votes,
//! heartbeats, read-index requests and lease messages, so that they never queue behind the entries and
//! snapshots on the bulk lane. After the handshake, a connection carries messages in both directions, so it is
//! enough that one of two members can dial the other.
//!
//! This module owns the sockets and the queues. The state machine in [`peer::connections`] decides when a
//! socket is opened, gets a keepalive or is closed, and which socket carries a lane. Under load, a bulk
//! connection is lent to the [`PeerThread`].
//!
//! Delivery is not guaranteed. A message is dropped if its connection fails or its queue is full. The replica
//! is then told that the member is unreachable, and Raft resends what is still needed.
//!
//! Peer URLs normally come from the replicated membership. An initial member does not know the membership
//! until the first leader is elected, and a joining member does not know it until it hears from the leader.
//! Until then, the transport uses the member list from bootstrap and the URLs that peers announce in their
//! handshakes. Announced URLs are also tried later on, after those from the membership, so that a member that
//! is behind can still reply to a leader whose address has changed.

mod connection_log;
mod context;
mod driver;
mod handshake;
mod lanes;
mod local_peer;
mod peer_thread;
mod piggyback;
mod signals;
mod sink;
mod socket;
mod transfer;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use context::SocketContext;
use driver::Driver;
use engine::membership::{ClusterMembers, FoundingId};
use engine::replica::handshake::{Listing, PeerState};
use engine::replica::message::Message;
use engine::types::{Member, MemberId};
use handshake::{Handshake, handshake_error, peer_url};
use lanes::Lanes;
use local_peer::LocalPeer;
use net::gocompat::url::Url;
use peer::connections::{Connections, Timeouts};
use peer::{self, HandshakeError, Hello, HelloResponse, Lane, NotAdmitted};

use crate::member_settings::KnownSettings;
use crate::runtime::{Runtime, Stream, random};
use crate::telemetry::logging::Logger;
use crate::telemetry::metrics::PeerMetrics;
use crate::telemetry::rate_limit::{LogRateLimiter, OTHER_CLUSTER, OTHER_FOUNDING, RejectionLog};
use crate::tls::TlsConnector;
use crate::version::EtcdVersion;
pub(crate) use peer_thread::PeerThread;
pub(crate) use piggyback::Piggyback;
pub(crate) use sink::PeerSink;
use sink::wait_for_handshake_state;

/// Once this many peers have announced URLs, further announcements are recorded only from known members.
const ANNOUNCED_PEERS_MAX: usize = 16;

/// Peer URLs by member ID.
type PeerUrls = BTreeMap<MemberId, Vec<String>>;

/// The configuration of the transport.
#[derive(Clone, Debug)]
pub(crate) struct TransportConfig {
    pub cluster_id: u64,
    pub member_id: MemberId,
    /// This member's peer URLs from its flags. They are used only until the membership lists this member,
    /// because the flag is optional after the first start.
    pub peer_urls: Vec<String>,
    /// The members that were known at bootstrap. The list may include this member.
    pub initial_members: Vec<Member>,
    pub timeouts: Timeouts,
    /// The etcd version that this member reports in the handshake.
    pub etcd_version: EtcdVersion,
    /// Whether the peer listeners that use TLS verify client certificates.
    pub authenticates_peers: bool,
}

/// The parts of the replica thread that the transport uses.
pub(crate) struct TransportDeps<P> {
    pub runtime: Runtime,
    pub log: Logger,
    pub metrics: Rc<PeerMetrics>,
    /// The settings that this member sends in its handshakes, and the place for those that it receives.
    pub settings: Arc<KnownSettings>,
    /// The read buffer that all connections of the thread share.
    pub read_buffer: Rc<RefCell<Vec<u8>>>,
    /// Performs the TLS handshake for `https` and `unixs` peer URLs.
    pub tls: TlsConnector,
    /// `None` on a member with few threads.
    pub peer_thread: Option<PeerThread>,
    /// The [`PeerSink`] to which the transport delivers peer messages and connection events.
    pub sink: Rc<P>,
}

/// An incoming connection whose hello has passed all checks, and has not been answered yet.
pub(crate) struct AcceptedPeer {
    handshake: Handshake,
    remote: Option<SocketAddr>,
    hello: Hello,
    /// This member's state for the response.
    state: PeerState,
}

/// All connections to and from the other members.
pub(crate) struct Transport<P> {
    authenticates_peers: bool,
    timeouts: Timeouts,
    driver: Rc<Driver<P>>,
    /// URLs from bootstrap or from handshakes that differ from those in the membership.
    announced: RefCell<PeerUrls>,
    /// Whether `announced` has changed since the lanes were last updated.
    has_new_announcements: Cell<bool>,
    /// The membership change count that the lanes reflect.
    membership_changes: Cell<u64>,
    encoder: RefCell<peer::Encoder>,
    /// Limits the warning about handshakes that are meant for another member to one per minute.
    id_mismatches: RefCell<LogRateLimiter<()>>,
}

impl<P: PeerSink> Transport<P> {
    /// Creates the transport. The first call of [`Transport::update_peers`] opens the connections.
    pub(crate) fn new(config: TransportConfig, deps: TransportDeps<P>) -> Transport<P> {
        let TransportConfig {
            cluster_id,
            member_id,
            peer_urls,
            initial_members,
            timeouts,
            etcd_version,
            authenticates_peers,
        } = config;
        let TransportDeps { runtime, log, metrics, settings, read_buffer, tls, peer_thread, sink } = deps;
        let incarnation = NonZeroU64::new(u64::from_le_bytes(random())).unwrap_or(NonZeroU64::MIN);
        let connections = Connections::new(Instant::now(), timeouts, incarnation);
        let (liveness, peer_urls) = (connections.liveness(), RefCell::new(peer_urls));
        let local = LocalPeer { cluster_id, member_id, etcd_version, liveness, peer_urls };
        let rejections = RejectionLog::new(log.clone());
        let shared = SocketContext {
            runtime,
            log,
            rejections,
            metrics,
            settings,
            read_buffer,
            local,
            tls,
            peer_thread,
            sink,
        };
        let others = initial_members.into_iter().filter(|member| member.id != member_id);
        Transport {
            authenticates_peers,
            timeouts,
            driver: Driver::start(shared, connections),
            announced: RefCell::new(others.map(|member| (member.id, member.peer_urls)).collect()),
            has_new_announcements: Cell::new(true),
            membership_changes: Cell::new(0),
            encoder: RefCell::default(),
            id_mismatches: RefCell::default(),
        }
    }

    /// Opens connections to new peers, updates their URLs, and closes connections to former peers.
    ///
    /// `changes` is the replica's count of membership changes. The call does nothing if neither that count
    /// nor the announced URLs have changed. A connection is opened again if `is_unrelated` now holds for the
    /// state that the peer sent in its handshake.
    pub(crate) fn update_peers(
        &self,
        members: &ClusterMembers,
        changes: u64,
        is_unrelated: impl Fn(&PeerState) -> bool,
    ) {
        if self.membership_changes.replace(changes) == changes && !self.has_new_announcements.take() {
            return;
        }
        let local = &self.driver.shared.local;
        if let Some(member) = members.get(local.member_id).filter(|member| !member.peer_urls.is_empty()) {
            local.peer_urls.borrow_mut().clone_from(&member.peer_urls);
        }
        let mut peers = merge_urls(members, &mut self.announced.borrow_mut());
        peers.remove(&local.member_id);
        self.driver.shared.settings.retain_peers(|id| peers.contains_key(id));
        let mut unwanted = self.driver.select_peers(is_unrelated);
        self.driver.update(|connections, now| {
            let mut lanes = self.driver.lanes.borrow_mut();
            unwanted.extend(lanes.keys().filter(|id| !peers.contains_key(id)));
            for id in unwanted {
                lanes.remove(&id);
                connections.remove_peer(now, id);
            }
            for (id, urls) in &peers {
                lanes.entry(*id).or_insert_with(|| Lanes::new(*id)).log.set_urls(urls);
                let is_listed = |url| members.get(*id).is_none_or(|member| member.peer_urls.contains(url));
                let urls: Vec<_> = urls.iter().map(|url| peer_url(url, is_listed(url))).collect();
                connections.set_peer(now, *id, &urls);
            }
        });
    }

    /// Closes every connection, so that a replica that replaces the current one takes part in new
    /// handshakes. The next call of [`Transport::update_peers`] opens the connections again.
    pub(crate) fn disconnect(&self) {
        self.driver.update(Connections::close_all);
        self.driver.lanes.take();
        self.has_new_announcements.set(true);
    }

    /// Queues `message` for the next [`Transport::flush`]. Returns `false` if it was dropped because the
    /// recipient is unknown or its queue is full.
    pub(crate) fn send(&self, message: Message) -> bool {
        let (to, lane) = (message.to(), Lane::of(&message));
        let mut lanes = self.driver.lanes.borrow_mut();
        let is_queued = lanes
            .get_mut(&to)
            .is_some_and(|lanes| lanes.get_mut(lane).send(message, &mut self.encoder.borrow_mut()));
        if !is_queued {
            self.driver.shared.metrics.on_send_failure(to);
        }
        is_queued
    }

    /// Writes the queued messages to their sockets. Small messages to the same connection share one send.
    pub(crate) fn flush(&self) {
        self.driver.lanes.borrow_mut().values_mut().for_each(Lanes::flush);
    }

    /// Reads and checks the hello on a connection that a peer has dialled. `head` holds the bytes that have
    /// already been read from `stream`. Returns `None` if the peer has been sent a rejection.
    ///
    /// # Errors
    ///
    /// Fails if the connection breaks, or if the hello is malformed or does not arrive in time.
    pub(crate) async fn accept_peer(
        &self,
        stream: Stream,
        remote: Option<SocketAddr>,
        head: &[u8],
    ) -> io::Result<Option<AcceptedPeer>> {
        let is_trusted = !self.authenticates_peers || stream.peer_certificate().is_some();
        let mut handshake = Handshake { stream, input: head.to_vec() };
        let shared = &self.driver.shared;
        let (runtime, limit) = (shared.runtime, self.timeouts.handshake_max());
        let hello = runtime
            .timeout(limit, handshake.read_hello(shared, remote))
            .await
            .ok_or(io::ErrorKind::TimedOut)?;
        let Some(hello) = hello? else { return Ok(None) };
        let ready = wait_for_handshake_state(runtime, &*shared.sink, hello.from);
        let state = runtime.timeout(self.timeouts.keepalive_interval(), ready).await;
        let reason = match state {
            Some(state) => match self.validate_hello(&hello, remote, is_trusted) {
                Ok(()) => return Ok(Some(AcceptedPeer { handshake, remote, hello, state })),
                Err(reason) => reason,
            },
            // A member that is installing a snapshot must still answer at its URL, or a twin would take its place.
            None if shared.local.validate_hello(&hello).is_ok() => {
                self.driver.report_refusal(hello.from, remote, NotAdmitted::Pending)
            }
            None => return Ok(None),
        };
        match reason {
            HandshakeError::Founding { .. } => shared.rejections.record(OTHER_FOUNDING, remote),
            HandshakeError::Cluster { .. } => shared.rejections.record(OTHER_CLUSTER, remote),
            HandshakeError::Member { .. } => {
                self.log_id_mismatch(&hello, state.and_then(|state| state.founding))
            }
            _ => {}
        }
        handshake.stream.send(&HelloResponse::Rejected { reason }.encode()).await.map(|()| None)
    }

    /// Completes the handshake of `peer` and uses its connection until it closes. Returns the reason for that.
    ///
    /// The caller must not wait between [`Transport::accept_peer`] and this, or the check could be outdated.
    pub(crate) async fn serve_peer(&self, peer: AcceptedPeer) -> io::Error {
        let AcceptedPeer { handshake, remote, hello, state } = peer;
        let shared = &self.driver.shared;
        let (version, liveness) = (shared.local.etcd_version.release().to_owned(), shared.local.liveness);
        let settings = Some(shared.settings.own().clone());
        let response = HelloResponse::Accepted { version, state, liveness, settings };
        self.driver.run_accepted(handshake, remote, &hello, &response).await
    }

    /// Checks the handshake of a peer at `remote`. One that `is_trusted` has presented a certificate, or needs none.
    fn validate_hello(
        &self,
        hello: &Hello,
        remote: Option<SocketAddr>,
        is_trusted: bool,
    ) -> Result<(), HandshakeError> {
        let SocketContext { local, sink, .. } = &self.driver.shared;
        let expected = Listing { cluster: hello.cluster, member: hello.to };
        let own = Listing { cluster: hello.cluster, member: hello.from };
        let has_expected_ids = expected == Listing { cluster: local.cluster_id, member: local.member_id };
        // A peer that has dialled another URL has merely reached an address that was reassigned.
        let has_dialled_own_url = is_trusted && local.peer_urls.borrow().contains(&hello.dialled_url);
        if has_expected_ids || has_dialled_own_url {
            sink.on_hello(own, &hello.peer_urls, &hello.state);
        }
        if !has_expected_ids
            && has_dialled_own_url
            && let Some(refusal) = sink.on_other_ids(hello.from, expected, &hello.state)
        {
            // The peer holds the good data, so it must not log a cluster ID mismatch.
            return Err(handshake_error(refusal));
        }
        if let Some(listing) = sink.listing_of(own, &hello.peer_urls, &hello.state) {
            return Err(HandshakeError::Listed(listing));
        }
        local.validate_hello(hello)?;
        let refuse = |reason| self.driver.report_refusal(hello.from, remote, reason);
        self.driver
            .update(|connections, now| connections.admit(now, hello.from, hello.liveness.incarnation))
            .map_err(refuse)?;
        sink.check_peer(hello.from, &hello.state).map_err(handshake_error)?;
        // Even a twin announces the URLs of the member list, so they can be dialled for a peer that is not known yet.
        if self.record_urls(hello) && !self.driver.lanes.borrow().contains_key(&hello.from) {
            return Err(refuse(NotAdmitted::Pending));
        }
        Ok(())
    }

    /// Logs etcd's warning that a peer expected another member at this address. `founding` is this member's.
    ///
    /// Start scripts delete this member's data when they see the message. As in etcd, it is therefore logged
    /// only for a known peer. A peer of another founding says nothing about this member's place in its own
    /// cluster. Neither does a peer that expected another current member: it has dialled an outdated address.
    fn log_id_mismatch(&self, hello: &Hello, founding: Option<FoundingId>) {
        let SocketContext { local, log, .. } = &self.driver.shared;
        let is_other_founding =
            founding.zip(hello.state.founding).is_some_and(|(ours, theirs)| !ours.is_related_to(theirs));
        let is_peer = |id| self.driver.lanes.borrow().contains_key(&id);
        if is_peer(hello.from)
            && !is_peer(hello.to)
            && !is_other_founding
            && self.id_mismatches.borrow_mut().check(Instant::now(), ()).is_some()
        {
            log.warn(
                "ignored streaming request; ID mismatch",
                &[
                    ("local-member-id", &format!("{:x}", local.member_id)),
                    ("remote-peer-id-header", &format!("{:x}", hello.to)),
                    ("remote-peer-id-from", &format!("{:x}", hello.from)),
                    ("cluster-id", &format!("{:x}", local.cluster_id)),
                ],
            );
        }
    }

    /// Records the URLs that a peer has announced, and returns whether they will be dialled.
    fn record_urls(&self, hello: &Hello) -> bool {
        let mut announced = self.announced.borrow_mut();
        let has_capacity = announced.len() < ANNOUNCED_PEERS_MAX || announced.contains_key(&hello.from);
        let is_wanted =
            (has_capacity || self.driver.shared.sink.is_member(hello.from)) && !hello.peer_urls.is_empty();
        if is_wanted {
            announced.insert(hello.from, hello.peer_urls.clone());
            self.has_new_announcements.set(true);
        }
        is_wanted
    }
}

/// Returns the URLs to try for each peer: first those in the membership, then any others that it has
/// announced. A member receives messages on the connections that it dials, so it leaves out the announced URLs
/// without TLS if the membership has only URLs with TLS.
///
/// Entries of `announced` are deleted if their member was removed or the membership now has the same URLs.
fn merge_urls(members: &ClusterMembers, announced: &mut PeerUrls) -> PeerUrls {
    announced.retain(|id, urls| {
        !members.is_removed(*id) && members.get(*id).is_none_or(|member| member.peer_urls != *urls)
    });
    let is_secure = |url: &String| Url::parse(url).is_ok_and(|url| url.scheme().is_secure());
    let mut merged: PeerUrls =
        members.members().map(|member| (member.id, member.peer_urls.clone())).collect();
    for (id, urls) in announced {
        let known = merged.entry(*id).or_default();
        let requires_tls = !known.is_empty() && known.iter().all(is_secure);
        let is_wanted = |url: &&String| !known.contains(url) && (!requires_tls || is_secure(url));
        let additional: Vec<String> = urls.iter().filter(is_wanted).cloned().collect();
        known.extend(additional);
    }
    merged
}

#[cfg(test)]
mod tests {
    use engine::membership::MemberRow;

    use super::*;

    fn urls(urls: &[&str]) -> Vec<String> {
        urls.iter().map(|url| url.to_string()).collect()
    }

    /// Regression test: replies to a member that had moved went only to its old address, so nothing
    /// committed.
    #[test]
    fn announced_urls_are_tried_after_those_in_the_membership() {
        let member = |id, url| MemberRow::Member(Member { id, peer_urls: urls(&[url]), ..Member::default() });
        let members = ClusterMembers::from_rows(vec![
            member(MemberId(1), "http://a:1"),
            member(MemberId(2), "http://b:1"),
            MemberRow::Removed(MemberId(3)),
        ]);
        let announced = [(1, "http://a:1"), (2, "http://b:2"), (3, "http://c:1"), (4, "http://d:1")];
        let mut announced: PeerUrls = announced.map(|(id, url)| (MemberId(id), urls(&[url]))).into();
        let merged = merge_urls(&members, &mut announced);
        let expected = [
            (1, urls(&["http://a:1"])),
            (2, urls(&["http://b:1", "http://b:2"])),
            (4, urls(&["http://d:1"])),
        ];
        assert_eq!(merged, expected.map(|(id, urls)| (MemberId(id), urls)).into());
        assert_eq!(announced.into_keys().collect::<Vec<_>>(), [2, 4].map(MemberId));
    }

    #[test]
    fn url_without_tls_is_not_dialled_once_the_membership_has_none() {
        let member = Member { id: MemberId(1), peer_urls: urls(&["https://a:1"]), ..Member::default() };
        let members = ClusterMembers::from_rows(vec![MemberRow::Member(member)]);
        let mut announced: PeerUrls = [(MemberId(1), urls(&["http://a:1", "https://a:2"]))].into();
        assert_eq!(merge_urls(&members, &mut announced)[&MemberId(1)], urls(&["https://a:1", "https://a:2"]));
    }
}
