//! Finds the URLs at which the peers of a stopped member may be running.

use std::collections::BTreeSet;

use engine::checkpoint_meta::CONF_CHANGE;
use engine::membership::{MemberChange, MemberProposal};
use engine::replica::{Config, open};
use engine::types::{Member, MemberId};
use raft::ConfChange;
use storage::disk::overlay::OverlayDisk;
use storage::disk::{Disk, DiskError};
use storage::wal::Entry;

/// Returns the [`peer_urls`] of the member on `disk`, which is only read. Damaged files contribute no URL.
///
/// # Errors
///
/// Returns an error if the files cannot be listed.
pub fn read_peer_urls(config: &Config, disk: &mut dyn Disk) -> Result<BTreeSet<String>, DiskError> {
    let disk = &mut OverlayDisk::new(disk)?;
    let members = open::read_members(config, disk).unwrap_or_default();
    let entries = open::recover_without_index(config, disk).map(|log| log.entries).unwrap_or_default();
    Ok(peer_urls(config.member, members.members(), &entries))
}

/// Returns the peer URLs of all members except `local`, given the `members` of a checkpoint and the later `entries`.
///
/// An entry may not have been committed, so the result includes the URLs that the entries remove or replace.
pub fn peer_urls<'a>(
    local: MemberId,
    members: impl Iterator<Item = &'a Member>,
    entries: &[Entry],
) -> BTreeSet<String> {
    let logged = entries.iter().filter(|entry| entry.kind == CONF_CHANGE).filter_map(|entry| {
        match MemberProposal::decode(&ConfChange::decode(&entry.data).ok()?)?.change {
            MemberChange::Add(Member { id, peer_urls, .. }) | MemberChange::Update { id, peer_urls } => {
                Some((id, peer_urls))
            }
            MemberChange::Remove(_)
            | MemberChange::Promote(_)
            | MemberChange::Register { .. }
            | MemberChange::SetCluster { .. } => None,
        }
    });
    let all = members.map(|member| (member.id, member.peer_urls.clone())).chain(logged);
    all.filter(|(id, _)| *id != local).flat_map(|(_, urls)| urls).collect()
}
