//! Reads etcd's `.snap` files, each of which has the v2 store and Raft's configuration as of a Raft snapshot.

use std::path::Path;

use datadir::{DataDirError, links};
use net::pb;

use super::messages::{RaftSnapshot, SnapFile};
use super::wal::EtcdLog;

/// Returns the contents of the file at `path`, or `None` if it is malformed or has a wrong checksum.
pub(super) fn read(path: &Path) -> Result<Option<RaftSnapshot>, DataDirError> {
    let file = links::read(path).map_err(|error| DataDirError::Io(path.to_owned(), "read", error))?;
    let intact =
        pb::decode(&file).ok().filter(|file: &SnapFile| file.checksum == crc32c::crc32c(&file.snapshot));
    Ok(intact.and_then(|file| prost::Message::decode(file.snapshot).ok()))
}

/// Gives the snapshot records in `log` that lack Raft's configuration the one in their file in the directory `snap`.
///
/// etcd 3.4 writes the configuration only there. Its successors do not add it to the database until they apply a
/// membership change.
pub(super) fn complete_records(log: &mut EtcdLog, snap: &Path) -> Result<(), DataDirError> {
    for record in log.snapshots.iter_mut().filter(|record| record.conf_state.voters.is_empty()) {
        let path = snap.join(format!("{:016x}-{:016x}.snap", record.id.term, record.id.index));
        if path.exists()
            && let Some(snapshot) = read(&path)?
        {
            record.conf_state = snapshot.position.configuration.into();
        }
    }
    Ok(())
}
