//! The server's configuration, from the command line to a validated [`Config`].
//!
//! Loading has two steps. [`flags`] reads the values from the command line, the environment or a
//! configuration file, and checks the type of each. This module then validates the values against each
//! other and builds the [`Config`].
//!
//! A [`Config`] can be obtained only from [`load`], so the rest of the server can rely on it: the timeouts
//! are consistent, the listen URLs have a form that can be bound, and no safety-related flag has been
//! silently ignored. The checks, their order and their messages are those of etcd's `embed/config.go`
//! (`Validate`) and `etcdmain/config.go`. Kontiki's own checks come after them.
//!
//! Loading does no I/O of its own. The facts that it needs about the host are passed in as a [`HostInfo`].

mod audit;
mod banner;
mod check;
mod error;
mod etcd_flags;
pub mod flags;
mod loader;
mod log_outputs;
mod log_rotation;
mod security;
mod security_warnings;
mod settings;
mod support;

pub use crate::telemetry::tracing::TracingSettings;
pub use etcd_flags::FlagChange;
pub use loader::{Loaded, load};
pub use security::{SelfSignedCert, TlsInfo};
pub use settings::{
    AllowList, AutoCompaction, ClusterState, Config, Discovery, HostInfo, Keepalive, MetricsDetail,
    SocketOptions, SrvDiscovery, TestSettings, V3Discovery,
};

#[cfg(test)]
mod tests;
