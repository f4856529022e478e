//! This member's identity in the peer handshake.

use std::cell::RefCell;

use engine::replica::handshake::PeerState;
use engine::types::MemberId;
use peer::{HandshakeError, Hello, Lane, Liveness};

use crate::version::EtcdVersion;

/// The cluster ID, member ID and peer URLs that this member presents to other members.
pub(super) struct LocalPeer {
    pub cluster_id: u64,
    pub member_id: MemberId,
    pub etcd_version: EtcdVersion,
    pub liveness: Liveness,
    pub peer_urls: RefCell<Vec<String>>,
}

impl LocalPeer {
    /// Returns the first message of a connection to member `to`, which was dialled at `url`.
    pub(super) fn hello(&self, to: MemberId, url: &str, lane: Lane, state: PeerState) -> Hello {
        Hello {
            cluster: self.cluster_id,
            from: self.member_id,
            to,
            lane,
            version: self.etcd_version.release().to_owned(),
            state,
            peer_urls: self.peer_urls.borrow().clone(),
            dialled_url: url.to_owned(),
            liveness: self.liveness,
        }
    }

    /// Checks that `hello` is addressed to this member and comes from another member of the same cluster.
    pub(super) fn validate_hello(&self, hello: &Hello) -> Result<(), HandshakeError> {
        if hello.cluster != self.cluster_id {
            return Err(HandshakeError::Cluster { theirs: self.cluster_id });
        }
        if hello.to != self.member_id || hello.from == self.member_id {
            return Err(HandshakeError::Member { theirs: self.member_id });
        }
        Ok(())
    }
}
