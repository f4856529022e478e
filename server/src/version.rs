//! Version numbers: the etcd release that Kontiki is compatible with, and Kontiki's own release.
//!
//! Clients enable features according to the etcd version, so `/version`, the `Status` RPC and the first line
//! of `--version` all report the etcd release. Kontiki's version has its own line in `--version` and its own
//! metric.

/// The etcd release that this server is compatible with.
pub const ETCD: &str = "3.6.16";

/// The cluster version that corresponds to [`ETCD`].
pub const CLUSTER: &str = "3.6.0";

/// The release of Kontiki.
pub const KONTIKI: &str = env!("CARGO_PKG_VERSION");

/// Returns the four lines that `--version` prints. Tools parse the first line, which has etcd's format.
pub fn text() -> String {
    let arch = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let revision = option_env!("KONTIKI_GIT_SHA").unwrap_or("not recorded in this build");
    format!("etcd Version: {ETCD}\nGit SHA: {revision}\nKontiki Version: {KONTIKI}\nOS/Arch: linux/{arch}\n")
}
