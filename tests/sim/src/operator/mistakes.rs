//! The mistakes of the operator and the disk faults that strike a healthy cluster.
//!
//! Each function changes the directories of some members, leaves those members stopped, and returns the
//! conditions that must hold afterwards. The faults that no implementation can detect are left out;
//! `docs/internals/testing/simulator.md` lists them.

use std::time::Duration;

use engine::membership::{FoundingId, Origin};
use storage::disk::{Disk, FileName};
use storage::wal::Entry;

use super::host::Directory;
use super::known_data::Contents;
use super::site::Site;
use super::tools::{Backup, EtcdLog};
use crate::faults::bit_rot::is_in_unprotected_tail;
use crate::faults::lost_files::FileLoss;

/// The healthy cluster before a mistake. Every member has applied the whole log.
pub(super) struct Healthy {
    pub founding: FoundingId,
    pub contents: Contents,
}

/// Data that some hosts had when the operator had finished.
pub(super) struct Copies {
    pub founding: FoundingId,
    pub revision: i64,
    pub hosts: Vec<usize>,
}

/// The conditions that must hold after a mistake.
#[derive(Default)]
pub(super) struct Expectation {
    /// The data that at least one of its hosts must still be able to export.
    pub copies: Vec<Copies>,
    /// The founding that all members must serve without further help.
    pub heals_to: Option<FoundingId>,
    /// The founding that has lost nothing once the files that were set aside are back.
    pub reverts_to: Option<FoundingId>,
    /// Whether damage may remain unnoticed, so that no other mistake may follow.
    pub is_last: bool,
}

/// A kind of mistake or fault.
pub struct Mistake {
    /// The name in the report.
    pub name: &'static str,
    /// The lowest number of members to which it applies.
    pub(super) members_min: usize,
    pub(super) make: fn(&mut Site, Healthy) -> Result<Expectation, String>,
}

/// The mistakes of the scenario.
pub const MISTAKES: &[Mistake] = &[
    Mistake { name: "restore all members", members_min: 1, make: restore_all },
    Mistake { name: "restore some members, or different snapshots", members_min: 1, make: restore_some },
    Mistake { name: "restore some members a second time", members_min: 1, make: restore_again },
    Mistake { name: "import members at different positions", members_min: 3, make: import },
    Mistake { name: "import some members a second time", members_min: 3, make: import_again },
    Mistake { name: "wipe members", members_min: 3, make: wipe },
    Mistake { name: "move a file aside", members_min: 1, make: move_files },
    Mistake { name: "copy in the store of another directory", members_min: 3, make: copy_other_store },
    Mistake { name: "force a new cluster", members_min: 1, make: force },
    Mistake { name: "fill the disk of a follower", members_min: 3, make: fill_disk },
    Mistake { name: "bit rot and read errors", members_min: 1, make: damage },
];

impl Healthy {
    fn copies(&self, hosts: &[usize]) -> Copies {
        Copies { founding: self.founding, revision: self.contents.revision, hosts: hosts.to_vec() }
    }
}

impl Site {
    /// Splits the members into a random group that is not empty, and the others.
    fn pick_victims(&mut self) -> (Vec<usize>, Vec<usize>) {
        let mut victims = self.shuffled_members();
        let others = victims.split_off(1 + self.rng.below(victims.len() as u64) as usize);
        (victims, others)
    }

    pub(super) fn is_majority(&self, count: usize) -> bool {
        2 * count > self.members.len()
    }

    /// Exports a member of the healthy cluster, and then lets clients write more.
    fn back_up(&mut self) -> Result<(Backup, Healthy), String> {
        let host = self.pick_member();
        Ok((self.export(host, false)?, self.serve()?))
    }

    pub(super) fn wipe(&mut self, host: usize) {
        self.replace_directory(host, Directory::default(), "is wiped");
    }

    /// Stops `host` and moves away or empties a random one of its files for which `is_eligible` is true.
    pub(super) fn move_aside(&mut self, host: usize, is_eligible: fn(FileName) -> bool) {
        self.stop(host);
        let directory = &mut self.hosts[host].directory;
        let mut files = directory.disk.list().expect("the disk works");
        files.retain(|(file, _)| is_eligible(*file));
        let Some(&(file, _)) = files.get(self.rng.below(files.len().max(1) as u64) as usize) else { return };
        directory.aside = directory.disk.content(file).map(|content| (file, content.to_vec()));
        directory.may_be_damaged = true;
        let loss = if self.rng.one_in(4) { FileLoss::Truncated(0) } else { FileLoss::Deleted };
        loss.apply(&mut directory.disk, file);
        self.log(host, format_args!("has {file} set aside: {loss:?}"));
    }

    /// Stops `host`, and flips a bit or makes a block unreadable in the used part of any of its files.
    pub(super) fn damage_file(&mut self, host: usize) {
        self.stop(host);
        let directory = &mut self.hosts[host].directory;
        let mut files = directory.disk.list().expect("the disk works");
        files.retain(|(file, len)| *len > 0 && !matches!(file, FileName::WalSpare(_)));
        let Some(&(file, _)) = files.get(self.rng.below(files.len().max(1) as u64) as usize) else { return };
        let content = directory.disk.content(file).expect("the file was just listed");
        let from = self.rng.below(content.iter().rposition(|byte| *byte != 0).unwrap_or(0) as u64 + 1);
        let offset = from + content[from as usize..].iter().position(|byte| *byte != 0).unwrap_or(0) as u64;
        directory.may_be_damaged = true;
        // A flipped bit in the last blocks of the WAL cannot be told from a torn write.
        if self.rng.one_in(2) || is_in_unprotected_tail(&mut directory.disk, file, offset) {
            directory.disk.make_unreadable(file, offset);
            self.log(host, format_args!("cannot read offset {offset} of {file}"));
        } else {
            directory.disk.flip_bit(file, offset, self.rng.below(8) as u8);
            self.log(host, format_args!("has a flipped bit at offset {offset} of {file}"));
        }
    }

    /// Restores `backup` on `hosts` with Kontiki's tool, or with `etcdutl` followed by an import.
    pub(super) fn restore_on(&mut self, hosts: &[usize], backup: &Backup) -> Result<Copies, String> {
        let log = EtcdLog { applied: self.restored_position(), entries: Vec::new() };
        // The two tools derive the same founding, except from an empty snapshot.
        let uses_etcdutl = self.rng.one_in(3) || backup.contents.revision == 1;
        let founding = self.found(backup, log.applied)?;
        for host in hosts {
            if uses_etcdutl { self.import(*host, backup, &log)? } else { self.restore(*host, backup)? }
        }
        Ok(Copies { founding, revision: backup.contents.revision, hosts: hosts.to_vec() })
    }

    /// Stops all hosts, and restores `backup` on all of them or only on the first as a single member.
    pub(super) fn restore_everywhere(&mut self, backup: &Backup) -> Result<Copies, String> {
        (0..self.hosts.len()).for_each(|host| self.stop(host));
        self.members = (0..if self.rng.one_in(5) { 1 } else { self.hosts.len() }).collect();
        self.restore_on(&self.members.clone(), backup)
    }
}

fn restore_all(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let host = site.pick_member();
    let backup = site.export(host, false)?;
    let copies = site.restore_everywhere(&backup)?;
    Ok(Expectation { heals_to: Some(copies.founding), copies: vec![copies], ..Expectation::default() })
}

/// Gives each host one of two snapshots or an empty directory, or leaves it as it is.
fn restore_some(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let (first, mut healthy) = site.back_up()?;
    let old_members = std::mem::replace(&mut site.members, (0..site.hosts.len()).collect());
    let (restored, others) = site.pick_victims();
    let (mut different, mut empty, mut kept) = (Vec::new(), Vec::new(), Vec::new());
    for host in others {
        match site.rng.below(5) {
            0 => different.push(host),
            1 | 2 if old_members.contains(&host) => kept.push(host),
            _ => empty.push(host),
        }
    }
    let mut second = None;
    if !different.is_empty() {
        let members = std::mem::replace(&mut site.members, old_members);
        let backup;
        (backup, healthy) = site.back_up()?;
        second = Some(backup);
        site.members = members;
    }
    let mut copies = vec![site.restore_on(&restored, &first)?, healthy.copies(&kept)];
    if let Some(second) = second {
        copies.push(site.restore_on(&different, &second)?);
    }
    empty.iter().for_each(|host| site.wipe(*host));
    for host in kept.iter().chain(restored.iter().filter(|_| !kept.is_empty())) {
        if site.rng.one_in(2) {
            // A member records its founding outside the index when it first starts.
            site.start(*host)?;
            site.move_aside(*host, |file| file == FileName::Index);
        }
    }
    let heals = site.is_majority(restored.len()) && different.is_empty() && kept.is_empty();
    Ok(Expectation { heals_to: heals.then_some(copies[0].founding), copies, ..Expectation::default() })
}

/// Restores all members, lets clients write, and then restores the same snapshot with the same flags on some.
fn restore_again(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let host = site.pick_member();
    let backup = site.export(host, false)?;
    let first = site.restore_everywhere(&backup)?;
    site.require_convergence(Some(first.founding))?;
    let healthy = site.serve()?;
    let (victims, others) = site.pick_victims();
    if site.rng.one_in(2) {
        others.iter().for_each(|host| site.stop(*host));
    }
    let copies = vec![healthy.copies(&others), site.restore_on(&victims, &backup)?];
    let heals_to = site.is_majority(others.len()).then_some(healthy.founding);
    Ok(Expectation { copies, heals_to, ..Expectation::default() })
}

/// Takes the cluster for one of etcd, and imports its members with one of two databases. The log of a member
/// with the older database may hold some or all of the later entries. A minority may start empty instead.
fn import(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let (older, _) = site.back_up()?;
    let members = site.shuffled_members();
    members.iter().for_each(|host| site.stop(*host));
    let newer = site.export(members[0], false)?;
    let entries: Vec<Entry> = site.entries_after(members[0], older.last_entry);
    let founding = site.found(&older, newer.last_entry)?;
    for (revision, version) in &newer.contents.versions {
        site.foundings.of(founding).record(*revision, *version)?;
    }
    let mut hosts = Vec::new();
    for (position, host) in members.into_iter().enumerate() {
        // A majority has every entry, because the entries were committed.
        let may_lag = site.is_majority(position);
        if may_lag && site.rng.one_in(3) {
            site.wipe(host);
        } else if may_lag || !entries.is_empty() && site.rng.one_in(2) {
            let count =
                if may_lag { site.rng.below(entries.len() as u64 + 1) as usize } else { entries.len() };
            let log = EtcdLog { applied: older.last_entry, entries: entries[..count].to_vec() };
            site.import(host, &older, &log)?;
        } else {
            site.import(host, &newer, &EtcdLog { applied: newer.last_entry, entries: Vec::new() })?;
        }
        hosts.extend((!may_lag).then_some(host));
    }
    let copies = vec![Copies { founding, revision: newer.contents.revision, hosts }];
    Ok(Expectation { copies, heals_to: Some(founding), ..Expectation::default() })
}

/// Imports all members and lets clients write. Then imports some of them from directories on which etcd has
/// continued instead.
fn import_again(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let (older, _) = site.back_up()?;
    let (newer, _) = site.back_up()?;
    let import = |site: &mut Site, hosts: &[usize], backup: &Backup| -> Result<Copies, String> {
        let log = EtcdLog { applied: backup.last_entry, entries: Vec::new() };
        hosts.iter().try_for_each(|host| site.import(*host, backup, &log))?;
        let founding = site.found(backup, backup.last_entry)?;
        Ok(Copies { founding, revision: backup.contents.revision, hosts: hosts.to_vec() })
    };
    let first = import(site, &site.members.clone(), &older)?;
    site.require_convergence(Some(first.founding))?;
    let healthy = site.serve()?;
    let (mut victims, others) = site.pick_victims();
    let origin = site.hosts[victims[0]]
        .replica()
        .and_then(|replica| replica.peers().founding())
        .map(|found| found.origin);
    // A log that ends before the entry that has settled the founding looks like one that is behind.
    if matches!(origin, Some(Origin::Restore { settled_index }) if newer.last_entry.index < settled_index) {
        victims.clear();
    }
    let copies = vec![healthy.copies(&others), import(site, &victims, &newer)?];
    Ok(Expectation { copies, ..Expectation::default() })
}

fn wipe(site: &mut Site, healthy: Healthy) -> Result<Expectation, String> {
    let (victims, others) = site.pick_victims();
    victims.iter().for_each(|host| site.wipe(*host));
    let heals_to = site.is_majority(others.len()).then_some(healthy.founding);
    Ok(Expectation { copies: vec![healthy.copies(&others)], heals_to, ..Expectation::default() })
}

/// Moves the same kind of file aside on some or all members. One of the others may have fallen behind.
fn move_files(site: &mut Site, healthy: Healthy) -> Result<Expectation, String> {
    let kinds: [fn(FileName) -> bool; 4] = [
        |file| file == FileName::Index,
        |file| matches!(file, FileName::History(_)),
        |file| matches!(file, FileName::Wal(_)),
        |_| true,
    ];
    let (kind, (victims, others)) = (kinds[site.rng.below(4) as usize], site.pick_victims());
    if let Some(&lagging) = others.first().filter(|_| site.rng.one_in(3)) {
        site.stop(lagging);
        site.write_some()?;
        site.write_some()?;
    }
    victims.iter().for_each(|host| site.move_aside(*host, kind));
    Ok(Expectation {
        copies: vec![healthy.copies(&site.members)],
        heals_to: site.is_majority(others.len()).then_some(healthy.founding),
        reverts_to: Some(healthy.founding),
        is_last: false,
    })
}

/// Gives a member an index and a history of the same founding and log position but with other data, and no
/// WAL. A rehearsal of a restore leaves such files.
fn copy_other_store(site: &mut Site, _: Healthy) -> Result<Expectation, String> {
    let (backup, healthy) = site.back_up()?;
    let members = site.shuffled_members();
    let replica = site.hosts[members[0]].replica().expect("every member of a healthy cluster runs");
    let rows = replica.members().members().cloned().collect();
    let (disk, _) = site.build_store(&backup, replica.peers().founding(), rows, replica.published())?;
    let Directory { cluster, ref initial_members, .. } = site.hosts[members[0]].directory;
    let initial_members = initial_members.clone();
    let directory =
        Directory { disk, cluster, initial_members, may_be_damaged: true, ..Directory::default() };
    site.replace_directory(members[0], directory, "gets the store of another directory");
    let copies = vec![healthy.copies(&members[1..])];
    Ok(Expectation { copies, heals_to: Some(healthy.founding), ..Expectation::default() })
}

/// Forces a new cluster from one member while the others keep running.
fn force(site: &mut Site, healthy: Healthy) -> Result<Expectation, String> {
    let members = site.shuffled_members();
    let founding = site.force(members[0], &healthy.contents)?;
    let steps = site.rng.below(100);
    site.run_with_faults(steps, vec![members[0]])?;
    members[1..].iter().for_each(|host| site.stop(*host));
    site.members = vec![members[0]];
    let copies = vec![Copies { founding, ..healthy.copies(&members[..1]) }, healthy.copies(&members[1..])];
    Ok(Expectation { copies, heals_to: Some(founding), ..Expectation::default() })
}

/// Makes a member need a snapshot for which it may have no space.
fn fill_disk(site: &mut Site, healthy: Healthy) -> Result<Expectation, String> {
    let members = site.shuffled_members();
    if site.rng.one_in(2) {
        site.wipe(members[0]);
        site.start(members[0])?;
    } else {
        members.iter().for_each(|peer| site.cut(members[0], *peer));
        site.write_some()?;
    }
    let disk = &mut site.hosts[members[0]].directory.disk;
    let used_bytes: u64 = disk.list().expect("the disk works").iter().map(|(_, len)| len).sum();
    let free_bytes = site.rng.below(40 << 10);
    disk.set_capacity(Some(used_bytes + free_bytes));
    site.log(members[0], format_args!("has {free_bytes} bytes of free space"));
    site.heal_network();
    let until = site.now + Duration::from_millis(500);
    while site.now < until {
        site.step()?;
    }
    let copies = vec![healthy.copies(&members[1..])];
    Ok(Expectation { copies, heals_to: Some(healthy.founding), ..Expectation::default() })
}

/// Damages one file of some or all members.
fn damage(site: &mut Site, healthy: Healthy) -> Result<Expectation, String> {
    let (victims, others) = site.pick_victims();
    victims.iter().for_each(|host| site.damage_file(*host));
    let heals_to = site.is_majority(others.len()).then_some(healthy.founding);
    Ok(Expectation { copies: vec![healthy.copies(&others)], heals_to, reverts_to: None, is_last: true })
}
