//! The etcd versions that a member can present to its clients.
//!
//! The choice affects only how requests are admitted and how responses are encoded. It never affects how
//! entries are applied or what is stored, so the members of a cluster may differ, and a restart may change it.

/// The version that snapshot files declare. etcd 3.6 does not start on a file that declares 3.7.0, whereas both
/// versions start on this one. The contents are the same.
pub const SNAPSHOT_FILE_VERSION: &str = "3.6.0";

/// The etcd version that a member reports and behaves as (`--kontiki-etcd-version`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum EtcdVersion {
    /// etcd 3.6.
    V3_6,
    /// etcd 3.7.
    #[default]
    V3_7,
}

impl EtcdVersion {
    /// The newest version that a member can present.
    pub const NEWEST: EtcdVersion = EtcdVersion::V3_7;

    /// Returns the version whose [`name`](EtcdVersion::name) is `name`, if there is one.
    pub fn from_name(name: &str) -> Option<EtcdVersion> {
        [EtcdVersion::V3_6, EtcdVersion::V3_7].into_iter().find(|version| version.name() == name)
    }

    /// Returns the major and minor version, such as `3.7`.
    pub fn name(self) -> &'static str {
        match self {
            EtcdVersion::V3_6 => "3.6",
            EtcdVersion::V3_7 => "3.7",
        }
    }

    /// Returns the release that Kontiki is compared with and reports as the server version, such as `3.7.5`.
    pub fn release(self) -> &'static str {
        match self {
            EtcdVersion::V3_6 => "3.6.18",
            EtcdVersion::V3_7 => "3.7.5",
        }
    }

    /// Returns the value that is reported as the cluster version and the storage version, such as `3.7.0`.
    pub fn cluster(self) -> &'static str {
        match self {
            EtcdVersion::V3_6 => "3.6.0",
            EtcdVersion::V3_7 => "3.7.0",
        }
    }

    /// Returns the major and minor number of the only version to which etcd can be downgraded from this one.
    pub fn downgrade_target(self) -> (u64, u64) {
        match self {
            EtcdVersion::V3_6 => (3, 5),
            EtcdVersion::V3_7 => (3, 6),
        }
    }

    /// Returns whether any caller may use `AuthStatus`. Otherwise it requires the role `root`.
    pub fn has_public_auth_status(self) -> bool {
        self >= EtcdVersion::V3_7
    }
}
