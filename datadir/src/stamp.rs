//! Stamps, which tie a WAL directory to the member directory that it was created with.
//!
//! A member that is wiped or restored keeps its cluster ID and member ID, so the IDs cannot tell its old WAL
//! from its new one. The first start and a restore therefore put an empty file with the same random name,
//! `NUMBER.stamp`, into the member directory and into the WAL directory. Two different stamps mean that files
//! of two origins have been combined: a restored `member` with an old `--wal-dir`, or one `member` copied
//! over another. The number is in the name so that such a copy cannot overwrite the evidence.

use std::collections::BTreeSet;
use std::path::Path;

use storage::deletion::{self, Evidence};
use storage::disk::ownership;

use super::{DataDirError, list, random, sync_dir};

const SUFFIX: &str = ".stamp";

/// Returns true if `name` is the name of a stamp.
pub fn is_stamp(name: &str) -> bool {
    name.strip_suffix(SUFFIX).is_some_and(|hex| hex.len() == 16 && u64::from_str_radix(hex, 16).is_ok())
}

/// Returns the names of the stamps in `dir`.
pub fn read(dir: &Path) -> Result<BTreeSet<String>, DataDirError> {
    Ok(list(dir)?.into_iter().filter(|name| is_stamp(name)).collect())
}

/// Durably replaces the stamps of both directories with a new one. `wal` must hold no segment.
pub fn renew(member: &Path, wal: &Path) -> Result<(), DataDirError> {
    let name = format!("{:016x}{SUFFIX}", u64::from_le_bytes(random()));
    for dir in [member, wal] {
        for old in read(dir)?.into_iter().map(|old| dir.join(old)) {
            deletion::remove_file(&old, Evidence::NoUserData)
                .map_err(|error| DataDirError::Io(old, "remove", error))?;
        }
        let path = dir.join(&name);
        ownership::create_file(member, &path, 0o644)
            .map_err(|error| DataDirError::Io(path, "create", error))?;
        sync_dir(dir)?;
    }
    Ok(())
}

/// Checks that the two directories have one origin. A missing stamp is no evidence of a second one.
pub fn check(member: &Path, wal: &Path) -> Result<(), DataDirError> {
    let (of_member, of_wal) = (read(member)?, read(wal)?);
    if of_member.len() > 1 {
        Err(DataDirError::MixedMembers(member.to_owned()))
    } else if of_member.union(&of_wal).count() > 1 {
        Err(DataDirError::WalOfOtherMember(member.to_owned(), wal.to_owned()))
    } else {
        Ok(())
    }
}
