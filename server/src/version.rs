//! Version numbers: the etcd release that Kontiki presents, and Kontiki's own release.
//!
//! Clients enable features according to the etcd version, so `/version`, the `Status` RPC and the first line
//! of `--version` all report the etcd release. Kontiki's version has its own line in `--version`, its own
//! field in `/version` and in the startup log, and its own metric.

use std::sync::OnceLock;

pub use service::version::{EtcdVersion, SNAPSHOT_FILE_VERSION};

/// The release of Kontiki.
pub const KONTIKI: &str = env!("CARGO_PKG_VERSION");

static COMMIT: OnceLock<&str> = OnceLock::new();

/// Records the Git commit that the program was built from. Only the first call has an effect.
///
/// The program passes the commit in at run time, because a constant would recompile this crate after every
/// commit.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// Returns the four lines that `--version` prints. Tools parse the first line, which has etcd's format.
pub fn text(etcd: EtcdVersion) -> String {
    let etcd = etcd.release();
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let revision = COMMIT.get().copied().unwrap_or("not recorded in this build");
    format!("etcd Version: {etcd}\nGit SHA: {revision}\nKontiki Version: {KONTIKI}\nOS/Arch: linux/{arch}\n")
}
