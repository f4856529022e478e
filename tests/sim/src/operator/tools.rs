//! The offline commands of the operator: export, restore, import and `--force-new-cluster`.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use engine::checkpoint_meta::IndexedConfState;
use engine::membership::{ClusterAttributes, Founding, FoundingId, MemberRow};
use engine::replica::force_new_cluster::force_new_cluster;
use engine::replica::mark_imported;
use engine::types::Member;
use engine::wire::KeyValue;
use raft::{ConfState, MemberId};
use recovery::offline::export::ExportOptions;
use recovery::snapshot_file::read::Database;
use recovery::snapshot_file::restore::{self, RestorePlan, RestoreTarget};
use recovery::source::{self, MemberExportError, SourceSummary, export_member};
use storage::disk::Disk;
use storage::disk::mem::MemDisk;
use storage::seeded;
use storage::wal::recover::Voters;
use storage::wal::{self, Entry, EntryId, HardState, Identity};

use super::host::{Directory, id_of, member_of};
use super::known_data::{Contents, KnownData, Version};
use super::site::Site;

/// The name of the list of lost data beside an export.
const LOSS_LIST: &str = "export.db.lost";

/// A snapshot file that was exported from a member.
#[derive(Clone)]
pub(super) struct Backup {
    file: Rc<[u8]>,
    /// The `--bump-revision` with which the file is restored.
    bump: i64,
    /// The description of the member that `kontiki recover summarize` gives.
    pub member: source::Contents,
    /// The last entry that the file includes.
    pub last_entry: EntryId,
    pub contents: Contents,
    /// All puts that the file has not compacted, by their revisions.
    pub history: BTreeMap<i64, Version>,
    /// The keys that the export has listed as lost or unconfirmed, or `None` if it has reported a loss of
    /// unknown keys.
    pub doubtful_keys: Option<Vec<u8>>,
    /// Whether the export has left a list of lost data beside the file.
    has_loss_list: bool,
    /// The number of entries at the end that the export has reported as possibly uncommitted.
    uncommitted_entries: u64,
}

impl Backup {
    /// Checks that the file has the `known` data up to `revision`. Above that, only its uncommitted entries may
    /// differ, because a later leader may have replaced them.
    pub(super) fn check(&self, known: &KnownData, revision: i64) -> Result<(), String> {
        let committed = self.contents.revision - self.uncommitted_entries as i64;
        known.up_to(revision.max(committed)).check(&self.contents, revision)
    }

    /// Returns the founding that the file records.
    pub(super) fn founding(&self) -> Option<FoundingId> {
        self.member.cluster()?.founding
    }

    /// Returns the description that `kontiki recover plan` makes if it is given the file without the member's summary.
    pub(super) fn describe_as_file(&self) -> Result<source::Contents, String> {
        let summary = SourceSummary::of_snapshot(&reader(&self.file), self.file.len() as u64);
        let mut summary = summary.map_err(|error| format!("an exported file cannot be restored: {error}"))?;
        if self.has_loss_list {
            summary.add_listed_loss(LOSS_LIST);
        }
        with_database(&self.file, |database| {
            source::Contents::read(database, &summary, &mut |_, _| {}).map_err(|error| error.to_string())
        })
    }

    /// Returns the same file, to be restored with `--bump-revision`.
    pub(super) fn bumped(&self, bump: i64) -> Result<Backup, String> {
        let mut bumped = Backup { bump, ..self.clone() };
        bumped.contents.revision = bumped.with_plan(|plan| plan.revision().0)?;
        Ok(bumped)
    }

    /// Calls `use_plan` with the plan for restoring the file.
    fn with_plan<T>(&self, use_plan: impl FnOnce(&RestorePlan<'_>) -> T) -> Result<T, String> {
        with_database(&self.file, |database| {
            let plan = RestorePlan::new(database, self.bump);
            Ok(use_plan(&plan.map_err(|error| format!("an exported file cannot be restored: {error}"))?))
        })
    }
}

fn reader(file: &[u8]) -> impl Fn(&mut [u8], u64) -> io::Result<()> {
    |buffer, at| {
        buffer.copy_from_slice(&file[at as usize..][..buffer.len()]);
        Ok(())
    }
}

fn with_database<T>(file: &[u8], read: impl FnOnce(&Database<'_>) -> Result<T, String>) -> Result<T, String> {
    read(&Database::open(&reader(file), file.len() as u64, true).expect("an exported file can be opened"))
}

/// Returns the puts in a snapshot file by their revisions: all of them, and the newest of each key that exists.
fn read_versions(database: &Database<'_>) -> Result<[BTreeMap<i64, Version>; 2], String> {
    let (mut history, mut newest) = (BTreeMap::new(), BTreeMap::new());
    let rows = database.rows("key").expect("an exported file can be read");
    // The row that `--bump-revision` writes is empty.
    for row in rows.values().filter(|row| !row.is_empty()) {
        let kv = KeyValue::parse(row).ok_or("an exported row is malformed")?;
        // A salvage may delete a key whose value is lost.
        let put = (kv.version > 0).then(|| Version::of(&kv).map(|put| (kv.mod_revision, put)));
        history.extend(put.clone().and_then(Result::ok));
        newest.insert(kv.key.to_vec(), put);
    }
    Ok([history, newest.into_values().flatten().collect::<Result<_, _>>()?])
}

/// The state of etcd's Raft log on a member that is imported.
pub(super) struct EtcdLog {
    /// The last entry that the member's database includes.
    pub applied: EntryId,
    /// The entries after that one.
    pub entries: Vec<Entry>,
}

impl Site {
    fn identity(&mut self, host: usize) -> Identity {
        Identity { cluster: self.config(host).cluster, member: MemberId(id_of(host)) }
    }

    /// Returns the IDs that a restore or an import gives to `host`.
    fn restored_identity(&mut self, host: usize) -> Identity {
        Identity { cluster: self.restored_cluster, ..self.identity(host) }
    }

    fn initial_members(&self) -> Vec<Member> {
        self.members.iter().copied().map(member_of).collect()
    }

    /// Exports a copy of the directory of `host`, and accepts any loss of data. With `puts_back`, the copy
    /// includes the file that was set aside.
    pub(super) fn export(&mut self, host: usize, puts_back: bool) -> Result<Backup, String> {
        self.try_export(host, puts_back)?
            .map_err(|reason| format!("host {host} cannot be exported: {reason}"))
    }

    /// Does what `kontiki recover summarize` does on `host`. Returns the export, or the reason why there is no data.
    pub(super) fn summarize(&mut self, host: usize) -> Result<Result<Backup, String>, String> {
        if self.hosts[host].directory.cluster.is_none() {
            return Ok(Err("its directory holds no member".into()));
        }
        self.try_export(host, true)
    }

    fn try_export(&mut self, host: usize, puts_back: bool) -> Result<Result<Backup, String>, String> {
        let (config, mut directory) = (self.config(host), self.hosts[host].directory.clone());
        if puts_back {
            directory.put_back();
        }
        let options =
            ExportOptions { storage_version: "3.6.0".into(), accept_data_loss: true, nonce: self.nonce() };
        let (disk, mut file) = (&mut directory.disk, Vec::new());
        let export = export_member(
            &config,
            disk,
            &mut MemDisk::new(),
            &options,
            self.now,
            Some(&mut file),
            &mut |_| {},
        );
        self.log(host, format_args!("is exported: {:?}", export.as_ref().map(|export| &export.exported)));
        let export = match export {
            Err(MemberExportError::NothingLeft(reason)) => return Ok(Err(reason)),
            export => export.map_err(|error| format!("host {host} cannot be exported: {error}"))?,
        };
        let member = with_database(&file, |database| {
            export
                .describe(&config, disk, database, LOSS_LIST, &mut |_, _| {})
                .map_err(|error| error.to_string())
        })?;
        let exported = &export.exported;
        let [history, versions] = with_database(&file, read_versions)?;
        let contents = Contents { revision: exported.revision.0, versions };
        let loss = exported.salvaged.clone().unwrap_or_default();
        let is_vague = loss.is_checkpoint_lost || loss.is_replay_uncertain || loss.unnamed_keys > 0;
        let listed = loss.lost_keys.keys().chain(&loss.unconfirmed_keys).flatten().copied().collect();
        Ok(Ok(Backup {
            file: file.into(),
            bump: 0,
            member,
            last_entry: exported.last_entry.unwrap_or_default(),
            contents,
            history,
            doubtful_keys: (!is_vague && exported.accepted_loss.is_none()).then_some(listed),
            has_loss_list: export.listed_loss().is_some(),
            uncommitted_entries: exported.uncommitted_entries,
        }))
    }

    /// Stops `host` and gives it `directory`.
    pub(super) fn replace_directory(&mut self, host: usize, directory: Directory, how: &str) {
        self.stop(host);
        self.log(host, format_args!("{how}"));
        self.hosts[host].directory = directory;
    }

    /// Returns the founding of members that are imported from `backup` with a log that ends at `last`, and
    /// begins its known data.
    pub(super) fn found(&mut self, backup: &Backup, last: EntryId) -> Result<FoundingId, String> {
        let cluster = self.restored_identity(0).cluster;
        let founding = backup.with_plan(|plan| restore::import_founding(plan, cluster, last))?;
        let id = founding.expect("an exported file can be read").id;
        *self.foundings.of(id) = KnownData::starting_from(&backup.contents);
        Ok(id)
    }

    /// Returns the log position at which a restored member starts.
    pub(super) fn restored_position(&self) -> EntryId {
        EntryId { index: self.members.len() as u64, term: 1 }
    }

    /// Replaces the directory of `host` as `kontiki utl snapshot restore` does.
    pub(super) fn restore(&mut self, host: usize, backup: &Backup) -> Result<(), String> {
        let (identity, initial_members) = (self.restored_identity(host), self.initial_members());
        let target = RestoreTarget { identity, initial_members, wal: self.config(host).wal };
        let (mut disk, nonce) = (MemDisk::new(), self.nonce());
        backup.with_plan(|plan| restore::restore(plan, &target, &mut disk, nonce))?.expect("the disk works");
        let directory = Directory::with_data(disk, identity.cluster, target.initial_members);
        self.replace_directory(host, directory, &format!("restores revision {}", backup.contents.revision));
        Ok(())
    }

    /// Writes the index and the history of `backup` to a new disk, as a checkpoint at the entry `applied`.
    pub(super) fn build_store(
        &self,
        backup: &Backup,
        founding: Option<Founding>,
        members: Vec<Member>,
        applied: EntryId,
    ) -> Result<(MemDisk, IndexedConfState), String> {
        let conf_state = ConfState::new(members.iter().map(|member| member.id), []);
        let conf = IndexedConfState { conf_state, index: applied.index };
        let mut rows =
            vec![MemberRow::Cluster(ClusterAttributes { founding, ..ClusterAttributes::default() })];
        rows.extend(members.into_iter().map(MemberRow::Member));
        let mut disk = MemDisk::new();
        let built = backup.with_plan(|plan| restore::build_store(plan, &rows, applied, &conf, &mut disk))?;
        built.expect("the disk works");
        Ok((disk, conf))
    }

    /// Replaces the directory of `host` as the server does when it imports an etcd member whose database is
    /// `backup`.
    pub(super) fn import(&mut self, host: usize, backup: &Backup, log: &EtcdLog) -> Result<(), String> {
        let (identity, config, nonce) = (self.restored_identity(host), self.config(host), self.nonce());
        let last = log.entries.last().map_or(log.applied, Entry::id);
        let founding = backup.with_plan(|plan| restore::import_founding(plan, identity.cluster, last))?;
        let mut founding = founding.ok();
        seeded!(ImportWithoutFounding, founding = None);
        let mut members = self.initial_members();
        for (member, host) in members.iter_mut().zip(&self.members).filter(|_| last.term > 1) {
            member.client_urls = vec![format!("http://client:{host}")];
        }
        let (mut disk, conf) = self.build_store(backup, founding, members, log.applied)?;
        let mut empty =
            wal::recover(&mut disk, identity, log.applied, Voters::Single).expect("no WAL exists");
        empty.hard_state = HardState { term: last.term, vote: None, commit: log.applied.index };
        empty.conf_state = Some(conf.encode());
        let mut writer = wal::open(&mut disk, &empty, config.wal, nonce).expect("the disk works");
        writer.push_entries(1, &log.entries);
        writer.push_hard_state(2, empty.hard_state);
        writer.push_shutdown(3);
        while let Some((token, op)) = writer.poll(true) {
            writer.on_completed(token, disk.run(op)).expect("the disk works");
        }
        mark_imported(&mut disk).expect("the disk works");
        let directory = Directory::with_data(disk, identity.cluster, Vec::new());
        self.replace_directory(host, directory, &format!("imports {:?} to {last:?}", log.applied));
        Ok(())
    }

    /// Returns the entries after `applied` in the WAL of `host`, or none if it has discarded some of them.
    pub(super) fn entries_after(&mut self, host: usize, applied: EntryId) -> Vec<Entry> {
        let (identity, mut disk) = (self.identity(host), self.hosts[host].directory.disk.clone());
        wal::recover(&mut disk, identity, applied, Voters::Single).map_or(Vec::new(), |log| log.entries)
    }

    /// Runs `--force-new-cluster` on `host`, whose store has at least `contents`. Returns the new founding.
    pub(super) fn force(&mut self, host: usize, contents: &Contents) -> Result<FoundingId, String> {
        self.stop(host);
        self.log(host, format_args!("forces a new cluster"));
        let (config, nonce) = (self.config(host), self.nonce());
        let founding = config.founding.expect("the server always proposes a founding").id;
        force_new_cluster(config, &mut self.hosts[host].directory.disk, nonce, self.now)
            .map_err(|error| format!("the way out does not work on host {host}: {error}"))?;
        *self.foundings.of(founding) = KnownData::starting_from(contents);
        Ok(founding)
    }
}
