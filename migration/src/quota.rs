//! Compares the size that etcd's store has in Kontiki's format with the storage quota.
//!
//! The quota of each server applies to its own files. Kontiki keeps its index there and etcd does not, so a store
//! of many small values grows when it is imported. One member that reaches its quota refuses writes that the others accept.

/// The percentage of the quota at which a store causes a warning. The check may run just after a compaction, and the
/// history can then double the store.
const WARNING_PERCENT: u64 = 50;

/// The percentage of the quota at which a store is refused, because it would soon raise the NOSPACE alarm.
const IMPORT_PERCENT_MAX: u64 = 95;

/// The part of the quota that an imported store fills. Its text is the advice for a store that leaves too little room.
///
/// The suggested quota lets the store double. It is a power of two, so that members whose sizes differ slightly
/// usually name the same one.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error(
    "the store takes {} MiB in Kontiki's format, which is {} % of the quota. To avoid the NOSPACE alarm, start \
     Kontiki with --quota-backend-bytes={} or more on every member",
    store_bytes.div_ceil(1 << 20), self.percent(), (2 * store_bytes).next_power_of_two()
)]
pub struct QuotaUsage {
    /// The size of the store in bytes, including the entries that etcd's database lacks.
    pub store_bytes: u64,
    /// The quota in bytes, or `None` if it is disabled.
    pub quota_bytes: Option<u64>,
}

impl QuotaUsage {
    /// Returns the percentage of the quota that the store fills, which is 0 if the quota is disabled.
    pub fn percent(&self) -> u64 {
        self.quota_bytes.and_then(|quota| (self.store_bytes * 100).checked_div(quota)).unwrap_or(0)
    }

    /// Returns whether the store leaves enough room for an import to accept it.
    pub(crate) fn is_importable(&self) -> bool {
        self.percent() < IMPORT_PERCENT_MAX
    }

    /// Returns whether the store leaves so little room that the operator should see the advice.
    pub fn deserves_warning(&self) -> bool {
        self.percent() >= WARNING_PERCENT
    }
}
