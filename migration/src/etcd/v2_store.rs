//! Checks that an etcd member has no data of the v2 API, which Kontiki does not have.

use std::path::Path;

use datadir::list;
use serde_json::Value;

use super::entry::{ApplyLimits, Effect, v2_request};
use super::snap_file;
use super::wal::EtcdLog;
use crate::error::ImportError;

/// Checks that the v2 store holds only etcd's own metadata. That store is not in the database, but in the
/// newest `.snap` file and in the later entries of the log.
pub(super) fn check_v2_store(
    snap: &Path,
    wal: &Path,
    log: &EtcdLog,
    limits: ApplyLimits,
) -> Result<(), ImportError> {
    let v2_index = check_v2_snapshot(snap, log)?;
    let is_v2_write = |entry| matches!(Effect::of(entry, limits), Ok(Effect::V2Write));
    let v2_entries = log.entries.iter().filter(|entry| v2_request(&entry.data).is_some());
    if v2_entries.filter(|entry| entry.id.index > v2_index).any(is_v2_write) {
        return Err(ImportError::V2Data(wal.to_owned()));
    }
    Ok(())
}

/// Checks that the v2 store in the newest `.snap` file holds only etcd's own metadata. Returns the index of
/// that snapshot, or zero if there is none.
///
/// etcd writes the file before it records the snapshot in its WAL. An unreadable file that `log` does not
/// mention is therefore an incomplete write, and is skipped.
fn check_v2_snapshot(snap: &Path, log: &EtcdLog) -> Result<u64, ImportError> {
    let index_of = |name: &str| u64::from_str_radix(name.strip_suffix(".snap")?.split_once('-')?.1, 16).ok();
    let mut files: Vec<_> =
        list(snap)?.into_iter().filter_map(|name| Some((index_of(&name)?, name))).collect();
    files.sort();
    for (index, name) in files.into_iter().rev() {
        let path = snap.join(name);
        return match snap_file::read(&path)?.and_then(|snapshot| decode_v2_store(&snapshot.v2_store)) {
            None if !log.snapshots.iter().any(|snapshot| snapshot.id.index == index) => continue,
            None => Err(ImportError::Damaged(path, "it is malformed or has a wrong checksum".into())),
            Some(store) if has_v2_data(&store) => Err(ImportError::V2Data(path)),
            Some(_) => Ok(index),
        };
    }
    Ok(0)
}

fn decode_v2_store(encoded: &[u8]) -> Option<Value> {
    match encoded {
        [] => Some(Value::Null),
        json => serde_json::from_slice(json).ok(),
    }
}

/// The directory `/0` holds the membership. `/2` holds v2 auth, and keeps its subdirectories when it is empty.
fn has_v2_data(store: &Value) -> bool {
    fn children(node: &Value) -> impl Iterator<Item = (&String, &Value)> {
        node["Children"].as_object().into_iter().flatten()
    }
    children(&store["Root"]).any(|(name, node)| match name.as_str() {
        "0" => false,
        "2" => children(node).any(|(_, child)| children(child).next().is_some()),
        _ => children(node).next().is_some(),
    })
}
