//! The components that track the cluster: its membership, its leader, and which peers are active.
//!
//! Raft itself knows only member IDs and votes. These components add etcd's behaviour around it: validation
//! of membership changes, registration of names and URLs, detection of this member's removal, and leader
//! transfers. The stored membership is in [`crate::membership`].

pub mod attributes;
pub mod conf_change;
pub mod disk_stall;
pub mod leader;
pub mod leader_transfer;
pub mod liveness;
pub mod local_member;
pub mod recovery;

use std::collections::BTreeSet;

use raft::{ConfChange, MemberId};

use super::Config;
use crate::checkpoint_meta::CONF_CHANGE;
use crate::membership::MemberChange;
use crate::membership::change::MemberProposal;
use crate::wal;
use attributes::AttributeProposer;
use conf_change::{ActiveConf, ConfChanges};
use disk_stall::DiskStallMonitor;
use leader::LeaderTracker;
use leader_transfer::{LeaderTransfers, ShutdownTransfer};
use liveness::PeerLiveness;
use local_member::LocalMember;
use recovery::RecoveryMonitor;

/// The cluster components of one replica.
#[derive(Debug)]
pub struct Cluster {
    pub active_conf: ActiveConf,
    pub attributes: AttributeProposer,
    pub conf_changes: ConfChanges,
    pub liveness: PeerLiveness,
    pub local_member: LocalMember,
    /// The members whose registration was in the WAL at startup. Even an uncommitted one shows that the
    /// member has run.
    pub registered_in_wal: BTreeSet<MemberId>,
    pub leader: LeaderTracker,
    pub leader_transfers: LeaderTransfers,
    /// This is `Some` once the member has begun to shut down.
    pub shutdown: Option<ShutdownTransfer>,
    pub disk_stall: DiskStallMonitor,
    pub recovery: RecoveryMonitor,
}

impl Cluster {
    /// Creates the components for a member whose Raft configuration includes the changes up to `conf_index`.
    /// `entries` are the entries that the WAL holds after the checkpoint.
    pub fn new(config: &Config, conf_index: u64, entries: &[wal::Entry]) -> Cluster {
        Cluster {
            active_conf: ActiveConf::new(conf_index),
            attributes: AttributeProposer::new(config),
            conf_changes: ConfChanges::new(config),
            liveness: PeerLiveness::new(config),
            local_member: LocalMember::new(config),
            registered_in_wal: entries.iter().filter_map(registered_member).collect(),
            leader: LeaderTracker::new(config),
            leader_transfers: LeaderTransfers::default(),
            shutdown: None,
            disk_stall: DiskStallMonitor::new(config),
            recovery: RecoveryMonitor::default(),
        }
    }
}

/// Returns the ID of the member that registers its name and client URLs in `entry`, if any.
fn registered_member(entry: &wal::Entry) -> Option<MemberId> {
    let change = (entry.kind == CONF_CHANGE).then(|| ConfChange::decode(&entry.data).ok())??;
    match MemberProposal::decode(&change)?.change {
        MemberChange::Register { id, .. } => Some(id),
        _ => None,
    }
}
