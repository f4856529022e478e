//! Version numbers: the etcd release that Kontiki presents, and Kontiki's own release.
//!
//! Clients enable features according to the etcd version, so `/version`, the `Status` RPC and the first line
//! of `--version` all report the etcd release. Kontiki's version has its own line in `--version`, its own
//! field in `/version` and in the startup log, and its own metric.

pub use net::api::version::{EtcdVersion, SNAPSHOT_FILE_VERSION};

/// The release of Kontiki.
pub const KONTIKI: &str = env!("CARGO_PKG_VERSION");

/// Returns the four lines that `--version` prints. Tools parse the first line, which has etcd's format.
pub fn text(etcd: EtcdVersion) -> String {
    let etcd = etcd.release();
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let revision = option_env!("KONTIKI_GIT_SHA").unwrap_or("not recorded in this build");
    format!("etcd Version: {etcd}\nGit SHA: {revision}\nKontiki Version: {KONTIKI}\nOS/Arch: linux/{arch}\n")
}
