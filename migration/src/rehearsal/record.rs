//! The file `record`, which says up to which entry of etcd's log a prepared store has been compared.
//!
//! ```text
//! line 1   a JSON object with the fields of `Record`
//! line 2   the CRC-32C of line 1 without its line feed, as 8 hexadecimal digits
//! ```
//!
//! Only the release that has written the file uses it, because another one may apply an entry differently. The field
//! `release` is therefore the version of the format. The file may be older than the store's checkpoint, or newer.

use std::io::ErrorKind;
use std::path::Path;

use datadir::{DataDirError, create_file, links, remove_file, rename};
use engine::types::{MemberId, Revision};
use serde::{Deserialize, Serialize};
use storage::deletion::Evidence;
use storage::wal::{EntryId, HardState, Identity};

use super::directory::{PreparedDir, RECORD};
use super::error::Unfit;
use crate::etcd::entry::ApplyLimits;
use crate::etcd::wal::{EtcdLog, ResumePoint, WalPosition};

/// The release of Kontiki, which all crates share.
const RELEASE: &str = env!("CARGO_PKG_VERSION");

const RECORD_NEW: &str = "record.new";

/// The state of a preparation, apart from its store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    release: String,
    cluster_id: u64,
    member_id: u64,
    /// The settings that the conversion of an entry depends on.
    learners_max: u16,
    lease_ttl_min_seconds: i64,
    /// The index of the entry at which the store was built.
    pub built_index: u64,
    /// The place from which etcd's WAL has every entry after the checkpoint, and some older ones for lagging peers.
    pub start: WalPosition,
    /// The index and the term of the entry after which the store last equalled etcd's database.
    compared: (u64, u64),
    /// The place of that entry. Its checksum covers all of the log before it, and so identifies that log.
    pub compared_at: WalPosition,
    /// The revision of the store after that entry.
    revision: i64,
    /// The number of versions of keys that have been compared since the build.
    pub compared_versions: u64,
    /// The size of the store when reclaim last had nothing to do.
    pub size: StoreSize,
    /// The term, the vote and the commit index, which count unless the WAL has some after `start`.
    hard_state: (u64, u64, u64),
}

/// The space that a prepared store counts against the quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoreSize {
    pub total_bytes: u64,
    /// The size without the versions that are known to be compacted, which is about that after a full import.
    pub live_bytes: u64,
}

impl Record {
    /// Returns the record of a store that has just been built at `point`, where its revision is `revision` and its size
    /// `store_bytes`.
    pub(super) fn new(
        identity: Identity,
        limits: ApplyLimits,
        point: ResumePoint,
        revision: Revision,
        store_bytes: u64,
    ) -> Record {
        let mut record = Record {
            release: RELEASE.to_owned(),
            cluster_id: identity.cluster,
            member_id: identity.member.0,
            learners_max: limits.learners_max,
            lease_ttl_min_seconds: limits.lease_ttl_min_seconds,
            built_index: point.applied.index,
            start: WalPosition::default(),
            compared: (0, 0),
            compared_at: WalPosition::default(),
            revision: 0,
            compared_versions: 0,
            size: StoreSize { total_bytes: store_bytes, live_bytes: store_bytes },
            hard_state: (0, 0, 0),
        };
        record.advance(point, revision);
        record
    }

    /// Notes that the store equals etcd's database at `point`, where its revision is `revision`.
    pub(super) fn advance(&mut self, point: ResumePoint, revision: Revision) {
        self.start = point.start;
        self.compared = (point.applied.index, point.applied.term);
        self.compared_at = point.applied_at;
        self.revision = revision.0;
        if point.hard_state != HardState::default() {
            let HardState { term, vote, commit } = point.hard_state;
            self.hard_state = (term, vote.map_or(0, |vote| vote.0), commit);
        }
    }

    pub(super) fn identity(&self) -> Identity {
        Identity { cluster: self.cluster_id, member: MemberId(self.member_id) }
    }

    pub(super) fn compared(&self) -> EntryId {
        EntryId { index: self.compared.0, term: self.compared.1 }
    }

    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision)
    }

    pub(super) fn hard_state(&self) -> HardState {
        let (term, vote, commit) = self.hard_state;
        HardState { term, vote: (vote != 0).then_some(MemberId(vote)), commit }
    }

    /// Returns whether `log` is the one whose entries were compared. A restore can repeat IDs, terms and indexes.
    pub(super) fn is_of(&self, log: &EtcdLog) -> bool {
        log.position_of(self.compared()) == Some(self.compared_at)
    }

    /// Reads the record in the folder `dir`, and checks that this release would convert entries with `limits` in the same
    /// way. The file is replaced atomically, so this needs no lock.
    pub(super) fn read(dir: &Path, limits: ApplyLimits) -> Result<Record, Unfit> {
        let record = match links::read(&dir.join(RECORD)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(Unfit::Absent),
            contents => Record::decode(&contents.map_err(|_| Unfit::DamagedRecord)?)?,
        };
        let is_alike = record.learners_max == limits.learners_max
            && record.lease_ttl_min_seconds == limits.lease_ttl_min_seconds;
        if is_alike { Ok(record) } else { Err(Unfit::OtherSettings) }
    }

    fn decode(contents: &[u8]) -> Result<Record, Unfit> {
        #[derive(Deserialize)]
        struct Release {
            release: String,
        }
        let json = contents.split(|byte| *byte == b'\n').next().unwrap_or_default();
        let Release { release } = serde_json::from_slice(json).map_err(|_| Unfit::DamagedRecord)?;
        if release != RELEASE {
            return Err(Unfit::OtherRelease(release));
        }
        serde_json::from_slice(json)
            .ok()
            .filter(|_| contents == with_checksum(json))
            .ok_or(Unfit::DamagedRecord)
    }

    /// Durably replaces the record in `dir`.
    pub(super) fn write(&self, dir: &PreparedDir) -> Result<(), DataDirError> {
        if dir.path().join(RECORD_NEW).exists() {
            remove_file(dir.path(), RECORD_NEW, Evidence::NoUserData)?;
        }
        let json = serde_json::to_vec(self).expect("a record consists of numbers and a string");
        create_file(dir.path(), RECORD_NEW, &with_checksum(&json))?;
        rename(dir.path(), RECORD_NEW, RECORD)
    }
}

fn with_checksum(json: &[u8]) -> Vec<u8> {
    [json, format!("\n{:08x}\n", crc32c::crc32c(json)).as_bytes()].concat()
}
