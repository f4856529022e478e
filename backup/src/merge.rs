//! Writes an etcd snapshot file that consists of an older snapshot and the revisions after it.
//!
//! etcd's bucket `key` is ordered by revision, so the new rows are appended to the old ones. An event determines
//! its row byte for byte, and the result therefore has the same `HashKV` as the cluster had.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::FileExt;

use engine::lease::record::Lease;
use engine::mvcc::rows::RowKey;
use engine::snapshot::bbolt::contents::{BucketRows, lease_value};
use engine::snapshot::bbolt::layout::{FIRST_PAGE, PAGE_SIZE, put_meta};
use engine::snapshot::bbolt::read::{self, Database};
use engine::snapshot::bbolt::tree::{PageOutput, TreeWriter};
use engine::types::Revision;
use net::pb::mvccpb::KeyValue;
use prost::Message;
use sha2::{Digest, Sha256};

use crate::segment::Change;

/// The TTL of a lease that was gone before the backup could look it up. Clients have this long to renew it.
pub(crate) const UNKNOWN_LEASE_TTL_SECONDS: i64 = 60;

/// The amount of output that is collected for one write.
const WRITE_BYTES: usize = 1 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum MergeError {
    #[error(transparent)]
    Read(#[from] read::Error),
    #[error(transparent)]
    Write(#[from] io::Error),
}

/// A snapshot file that is being written.
pub(crate) struct Merger<'a> {
    file: &'a File,
    pages: PageOutput,
    keys: TreeWriter,
    /// The root pages of the finished buckets.
    roots: BTreeMap<String, u64>,
    leases: BucketRows,
    /// The lease and its TTL, if known, of each existing key that an added revision has attached to a lease.
    attached: BTreeMap<Vec<u8>, (i64, Option<i64>)>,
}

impl<'a> Merger<'a> {
    /// Replaces the contents of `file` with the rows of `base`. `progress` receives the number of bytes copied.
    pub fn new(
        mut file: &'a File,
        base: &Database<'_>,
        mut progress: impl FnMut(u64),
    ) -> Result<Merger<'a>, MergeError> {
        file.set_len(0)?;
        file.rewind()?;
        // The meta pages are filled in at the end.
        let mut pages = PageOutput::new(vec![0; FIRST_PAGE as usize * PAGE_SIZE]);
        let mut copy = |bucket: &[u8], pages: &mut PageOutput| {
            let mut tree = TreeWriter::new();
            base.for_each_row(bucket, |key, value| {
                tree.push(pages, key, value);
                if pages.out.len() >= WRITE_BYTES {
                    progress(pages.next * PAGE_SIZE as u64);
                }
                Ok::<_, MergeError>(write_pages(file, pages, WRITE_BYTES)?)
            })?;
            Ok::<_, MergeError>(tree)
        };
        let mut roots = BTreeMap::new();
        for bucket in base.bucket_names().filter(|name| !matches!(*name, b"key" | b"lease")) {
            let root = copy(bucket, &mut pages)?.finish(&mut pages);
            roots.insert(String::from_utf8_lossy(bucket).into_owned(), root);
        }
        let keys = copy(b"key", &mut pages)?;
        Ok(Merger { file, pages, keys, roots, leases: base.rows("lease")?, attached: BTreeMap::new() })
    }

    /// Adds the next revision.
    pub fn add(&mut self, change: &Change) -> io::Result<()> {
        for (sub, (kv, is_delete)) in (0..).zip(change.key_values()) {
            let value = match is_delete {
                true => KeyValue { key: kv.key.clone(), ..KeyValue::default() }.encode_to_vec(),
                false => kv.encode_to_vec(),
            };
            self.keys.push(&mut self.pages, &RowKey::new(Revision(kv.mod_revision), sub, is_delete), &value);
            write_pages(self.file, &mut self.pages, WRITE_BYTES)?;
            let previous = self.attached.remove(&kv.key[..]);
            if !is_delete && kv.lease != 0 {
                let earlier_ttl = previous.filter(|(lease, _)| *lease == kv.lease).and_then(|(_, ttl)| ttl);
                let ttl = change.lease_ttls.get(&kv.lease).copied().or(earlier_ttl);
                self.attached.insert(kv.key.to_vec(), (kv.lease, ttl));
            }
        }
        Ok(())
    }

    /// Completes the file, and returns the number of leases whose TTL is unknown.
    pub fn finish(self) -> io::Result<usize> {
        let Merger { mut file, mut pages, keys, mut roots, mut leases, attached } = self;
        let row = |id: i64, ttl| {
            (id.to_be_bytes().to_vec(), lease_value(id.to_be_bytes(), &Lease { ttl, remaining: 0 }))
        };
        leases.extend(attached.values().filter_map(|&(id, ttl)| Some(row(id, ttl?))));
        let ids = attached.values().map(|&(id, _)| id);
        let unknown: BTreeSet<i64> = ids.filter(|id| !leases.contains_key(&id.to_be_bytes()[..])).collect();
        leases.extend(unknown.iter().map(|&id| row(id, UNKNOWN_LEASE_TTL_SECONDS)));

        roots.insert("key".into(), keys.finish(&mut pages));
        let mut tree = TreeWriter::new();
        leases.iter().for_each(|(key, value)| tree.push(&mut pages, key, value));
        roots.insert("lease".into(), tree.finish(&mut pages));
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
        Ok(unknown.len())
    }
}

/// Writes the finished pages if they have at least `bytes_min` bytes.
fn write_pages(mut file: &File, pages: &mut PageOutput, bytes_min: usize) -> io::Result<()> {
    if pages.out.len() >= bytes_min {
        file.write_all(&pages.out)?;
        pages.out.clear();
    }
    Ok(())
}
