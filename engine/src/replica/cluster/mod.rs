//! The components that track the cluster: its membership, its leader, and which peers are active.
//!
//! Raft itself knows only member IDs and votes. These components add etcd's behaviour around it: validation
//! of membership changes, publication of names and URLs, detection of this member's removal, and leader
//! transfers. The stored membership is in [`crate::membership`].

pub mod conf_change;
pub mod disk_stall;
pub mod leader;
pub mod leader_transfer;
pub mod liveness;
pub mod local_member;
pub mod recovery;

use super::Config;
use conf_change::{ActiveConf, ConfChanges};
use disk_stall::DiskStallMonitor;
use leader::LeaderTracker;
use leader_transfer::LeaderTransfers;
use liveness::PeerLiveness;
use local_member::LocalMember;
use recovery::RecoveryMonitor;

/// The cluster components of one replica.
#[derive(Debug)]
pub struct Cluster {
    pub active_conf: ActiveConf,
    pub conf_changes: ConfChanges,
    pub liveness: PeerLiveness,
    pub local_member: LocalMember,
    pub leader: LeaderTracker,
    pub leader_transfers: LeaderTransfers,
    pub disk_stall: DiskStallMonitor,
    pub recovery: RecoveryMonitor,
}

impl Cluster {
    /// Creates the components for a member whose Raft configuration includes the changes up to `conf_index`.
    pub fn new(config: &Config, conf_index: u64) -> Cluster {
        Cluster {
            active_conf: ActiveConf::new(conf_index),
            conf_changes: ConfChanges::new(config),
            liveness: PeerLiveness::new(config),
            local_member: LocalMember::new(config),
            leader: LeaderTracker::new(config),
            leader_transfers: LeaderTransfers::default(),
            disk_stall: DiskStallMonitor::new(config),
            recovery: RecoveryMonitor::default(),
        }
    }
}
