//! The copies of a cluster's data that lie around when the operator has to recover it: snapshot files, backups, and what
//! earlier recoveries have set aside.

use std::collections::BTreeMap;

use engine::membership::FoundingId;
use recovery::plan::{EarlierData, founding_name};
use recovery::source::{Source, SourceKind};

use super::site::Site;
use super::tools::Backup;

/// A source that the operator gives to a plan, with the data that it really has.
pub(super) struct Offer {
    pub source: Source,
    pub backup: Backup,
}

/// The copies that have been made during a run.
#[derive(Default)]
pub(super) struct Archive {
    /// The files of `etcdctl snapshot save`, which have only committed writes.
    snapshots: Vec<Backup>,
    /// The files of `kontiki utl snapshot export`, which have a member's whole log, and may have been salvaged.
    exports: Vec<Backup>,
    /// The newest state of each founding in the continuous backup.
    chains: BTreeMap<u64, Backup>,
    /// The members that a restore has set aside, each with its host.
    set_aside: Vec<(usize, Backup)>,
}

impl Archive {
    /// Keeps the data of the member on `host`, which a restore is about to replace.
    pub(super) fn set_aside(&mut self, host: usize, backup: Backup) {
        self.set_aside.push((host, backup));
    }

    /// Returns what the summary of `host` says about the data that is set aside there.
    pub(super) fn earlier_data(&self, host: usize) -> Vec<EarlierData> {
        let on_host = self.set_aside.iter().filter(move |(own, _)| *own == host);
        let describe = |((_, backup), number): (&(usize, Backup), u32)| EarlierData {
            path: format!("before-restore.{number}"),
            founding: Some(founding_name(backup.member.cluster())),
            revision: backup.member.revision,
            description: String::new(),
        };
        on_host.zip(1..).map(describe).collect()
    }
}

impl Site {
    /// Saves a copy of a random member, in one of the three ways that an operator has.
    pub(super) fn save_copy(&mut self) -> Result<(), String> {
        let host = self.pick_member();
        // A disk whose power is about to fail cannot be copied.
        let is_usable = self.hosts[host].power_cut_at.is_none();
        let Some(founding) = self.hosts[host].served_founding().filter(|_| is_usable) else { return Ok(()) };
        let backup = self.export(host, false)?;
        // The WAL may still have entries of an earlier term that the member has just replaced.
        let raft = self.hosts[host].replica().expect("it serves").raft();
        let is_committed =
            backup.last_entry.term == raft.term().0 && backup.last_entry.index <= raft.commit_index().0;
        if !is_committed || !backup.member.is_intact() {
            self.archive.exports.push(backup);
            return Ok(());
        }
        // A running member sends only what it has applied, so a client has seen these writes.
        for (revision, version) in &backup.contents.versions {
            self.foundings.of(founding).record(*revision, *version)?;
        }
        if self.rng.one_in(2) {
            self.archive.snapshots.push(backup);
            return Ok(());
        }
        let chain = self.archive.chains.entry(FoundingId::encode(Some(founding))).or_insert(backup.clone());
        if chain.contents.revision < backup.contents.revision {
            *chain = backup;
        }
        Ok(())
    }

    /// Returns a random choice of the copies. The clients need the data of `wanted`.
    pub(super) fn offer_copies(&mut self, wanted: FoundingId) -> Result<Vec<Offer>, String> {
        let Archive { snapshots, exports, chains, set_aside } = &self.archive;
        let mut offers = Vec::new();
        for (number, backup) in snapshots.iter().enumerate() {
            if self.rng.one_in(2) {
                let mut offer = file(format!("snapshot-{number}.db"), backup)?;
                // A snapshot of etcd records no cluster, and the operator must know to which history it belongs.
                if backup.founding() == Some(wanted) && self.rng.one_in(4) {
                    offer.source.contents.cluster_id = None;
                    offer.source.contents.founding_id = None;
                }
                offers.push(offer);
            }
        }
        let old_members = set_aside.iter().map(|(_, backup)| backup);
        for (number, backup) in exports.iter().chain(old_members).enumerate() {
            if self.rng.one_in(3) {
                offers.push(file(format!("export-{number}.db"), backup)?);
            }
        }
        if !self.rng.one_in(3) {
            for (number, backup) in chains.values().enumerate() {
                let mut offer = file(format!("backup#{number}"), backup)?;
                offer.source.kind = SourceKind::Backup;
                // A chain knows its last entry only if it has no write after its snapshot.
                offer.source.contents.last_entry.take_if(|_| !self.rng.one_in(4));
                offers.push(offer);
            }
        }
        Ok(offers)
    }
}

fn file(name: String, backup: &Backup) -> Result<Offer, String> {
    let source = Source {
        name,
        kind: SourceKind::Snapshot,
        peer_urls: Vec::new(),
        contents: backup.describe_as_file()?,
    };
    Ok(Offer { source, backup: backup.clone() })
}
