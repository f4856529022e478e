//! Writes an etcd snapshot file that consists of an older snapshot and the revisions after it.
//!
//! etcd's bucket `key` is ordered by revision, so the new rows are appended to the old ones. An event determines
//! its row byte for byte, and the result therefore has the same `HashKV` as the cluster had.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;

use engine::lease::Lease;
use engine::mvcc::RowKey;
use engine::snapshot::bbolt::layout::{FIRST_PAGE, PAGE_SIZE, put_meta};
use engine::snapshot::bbolt::{BucketRows, PageOutput, TreeWriter, lease_value};
use engine::types::Revision;
use net::pb::etcdserverpb::{AlarmMember, AlarmType};
use net::pb::mvccpb::KeyValue;
use prost::Message;
use recovery::snapshot_file::read::{self, Database};
use recovery::snapshot_file::restore::read_leases;
use sha2::{Digest, Sha256};

use crate::segment::Change;

/// The TTL of a lease that was gone before the backup could look it up. Clients have this long to renew it.
pub(crate) const UNKNOWN_LEASE_TTL_SECONDS: i64 = 60;

/// The amount of output that is collected for one write.
const WRITE_BYTES: usize = 1 << 20;

/// The buckets that hold users and roles.
const AUTH_BUCKETS: [&str; 3] = ["auth", "authRoles", "authUsers"];

#[derive(Debug, thiserror::Error)]
pub(crate) enum MergeError {
    #[error(transparent)]
    Read(#[from] read::Error),
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// A summary of the rows that a [`Merger`] has written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Contents {
    /// The revision of the last row, from which `--bump-revision` counts.
    pub last_row_revision: i64,
    /// Whether the snapshot had a CORRUPT alarm.
    pub had_corrupt_alarm: bool,
    /// The number of leases whose TTL is unknown.
    pub unknown_leases: usize,
}

/// A snapshot file that is being written.
pub(crate) struct Merger<'a> {
    file: &'a File,
    pages: PageOutput,
    keys: TreeWriter,
    /// The other buckets, which are small.
    buckets: BTreeMap<String, BucketRows>,
    contents: Contents,
    /// The lease and its TTL, if known, of each existing key that an added revision has attached to a lease.
    attached: BTreeMap<Vec<u8>, (i64, Option<i64>)>,
}

impl<'a> Merger<'a> {
    /// Replaces the contents of `file` with the rows of `base`. `progress` receives the number of bytes copied.
    ///
    /// Alarms are left out. They name members of the old cluster, and may have been cleared since. A restored member
    /// raises its own if it has a reason. Lease checkpoints are left out too, because a backup does not see the
    /// renewals that make them obsolete.
    pub(crate) fn new(
        mut file: &'a File,
        base: &Database<'_>,
        mut progress: impl FnMut(u64),
    ) -> Result<Merger<'a>, MergeError> {
        file.set_len(0)?;
        file.rewind()?;
        // The meta pages are filled in at the end.
        let mut pages = PageOutput::new(vec![0; FIRST_PAGE as usize * PAGE_SIZE]);
        let (mut keys, mut contents, mut buckets) = (TreeWriter::new(), Contents::default(), BTreeMap::new());
        base.for_each_row("key", |row, value| {
            let revision = RowKey::parse(row).map_or(0, |(main, ..)| main.0);
            contents.last_row_revision = revision;
            keys.push(&mut pages, row, value);
            if pages.out.len() >= WRITE_BYTES {
                progress(pages.next * PAGE_SIZE as u64);
            }
            Ok::<_, MergeError>(write_pages(file, &mut pages, WRITE_BYTES)?)
        })?;
        for name in base.bucket_names().filter(|name| *name != b"key").map(String::from_utf8_lossy) {
            buckets.insert(name.to_string(), base.rows(&name)?);
        }
        let leases = read_leases(base)?.into_iter().map(|(id, lease)| lease_row(id.0, lease.ttl));
        buckets.insert("lease".into(), leases.collect());
        let alarms = buckets.get_mut("alarm").map(std::mem::take).unwrap_or_default();
        let mut alarms = alarms.keys().filter_map(|row| AlarmMember::decode(&row[..]).ok());
        contents.had_corrupt_alarm = alarms.any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        Ok(Merger { file, pages, keys, buckets, contents, attached: BTreeMap::new() })
    }

    /// Replaces the users and roles with those of `source`.
    pub(crate) fn copy_auth(&mut self, source: &Database<'_>) -> Result<(), read::Error> {
        let [state, roles, users] = AUTH_BUCKETS.map(|name| source.rows(name));
        self.buckets.extend(AUTH_BUCKETS.map(String::from).into_iter().zip([state?, roles?, users?]));
        Ok(())
    }

    /// Schedules a compaction at `revision`, unless the file has a later one. The restore of the file completes it.
    pub(crate) fn compact(&mut self, revision: i64) {
        let meta = self.buckets.entry("meta".into()).or_default();
        let row = RowKey::new(Revision(revision), 0, false).to_vec();
        let [finished, scheduled] = ["finishedCompactRev", "scheduledCompactRev"].map(str::as_bytes);
        // Rows sort by their revision.
        if meta.get(finished).max(meta.get(scheduled)) < Some(&row) {
            meta.insert(scheduled.to_vec(), row);
        }
    }

    /// Adds the next revision.
    pub(crate) fn add(&mut self, change: &Change) -> io::Result<()> {
        for (sub, (kv, is_delete)) in (0..).zip(change.key_values()) {
            let value = if is_delete {
                KeyValue { key: kv.key.clone(), ..KeyValue::default() }.encode_to_vec()
            } else {
                kv.encode_to_vec()
            };
            self.keys.push(&mut self.pages, &RowKey::new(Revision(kv.mod_revision), sub, is_delete), &value);
            write_pages(self.file, &mut self.pages, WRITE_BYTES)?;
            self.contents.last_row_revision = kv.mod_revision;
            let previous = self.attached.remove(&kv.key[..]);
            if !is_delete && kv.lease != 0 {
                let earlier_ttl = previous.filter(|(lease, _)| *lease == kv.lease).and_then(|(_, ttl)| ttl);
                let ttl = change.lease_ttls.get(&kv.lease).copied().or(earlier_ttl);
                self.attached.insert(kv.key.to_vec(), (kv.lease, ttl));
            }
        }
        // A watch does not reveal Raft entries, so the last one is no longer known.
        self.buckets.entry("meta".into()).or_default().insert(b"term".to_vec(), vec![0; 8]);
        if change.is_compacted {
            self.compact(change.revision());
        }
        Ok(())
    }

    /// Completes the file.
    pub(crate) fn finish(self) -> io::Result<Contents> {
        let Merger { mut file, mut pages, keys, mut buckets, contents, attached } = self;
        let leases = buckets.entry("lease".into()).or_default();
        leases.extend(attached.values().filter_map(|&(id, ttl)| Some(lease_row(id, ttl?))));
        let ids = attached.values().map(|&(id, _)| id);
        let unknown: BTreeSet<i64> = ids.filter(|id| !leases.contains_key(&id.to_be_bytes()[..])).collect();
        leases.extend(unknown.iter().map(|&id| lease_row(id, UNKNOWN_LEASE_TTL_SECONDS)));

        let mut roots = BTreeMap::from([("key".to_owned(), keys.finish(&mut pages))]);
        for (name, rows) in buckets {
            let mut tree = TreeWriter::new();
            rows.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
            roots.insert(name, tree.finish(&mut pages));
        }
        let mut tree = TreeWriter::new();
        roots.iter().for_each(|(name, &root)| tree.push_bucket(&mut pages, name, root));
        let root = tree.finish(&mut pages);
        write_pages(file, &mut pages, 0)?;
        let mut meta = Vec::new();
        put_meta(&mut meta, 0, root, pages.next, 2);
        put_meta(&mut meta, 1, root, pages.next, 1);
        file.write_all_at(&meta, 0)?;

        file.rewind()?;
        let (mut digest, mut buffer) = (Sha256::new(), vec![0; WRITE_BYTES]);
        while let len @ 1.. = file.read(&mut buffer)? {
            digest.update(&buffer[..len]);
        }
        file.write_all(&digest.finalize())?;
        Ok(Contents { unknown_leases: unknown.len(), ..contents })
    }
}

/// Returns the key and the value of a lease that has all of its `ttl` seconds left.
fn lease_row(id: i64, ttl: i64) -> (Vec<u8>, Vec<u8>) {
    (id.to_be_bytes().to_vec(), lease_value(id.to_be_bytes(), &Lease { ttl, remaining: 0 }))
}

/// Writes the finished pages if they have at least `bytes_min` bytes.
fn write_pages(mut file: &File, pages: &mut PageOutput, bytes_min: usize) -> io::Result<()> {
    if pages.out.len() >= bytes_min {
        file.write_all(&pages.out)?;
        pages.out.clear();
    }
    Ok(())
}
