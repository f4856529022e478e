//! The settings of a [`Dispatcher`](crate::Dispatcher), which its components and the handlers read.

use std::sync::Arc;
use std::time::Duration;

pub use engine::replica::WallClock;
use engine::watch::WatchConfig;
use net::grpc;

use crate::jwt::Jwt;
use crate::limits::memory::ClientMemory;
use crate::version::EtcdVersion;

/// Settings of a [`Dispatcher`](crate::Dispatcher).
#[derive(Clone, Debug)]
pub struct Config {
    /// gRPC and HTTP/2 settings for every connection.
    pub grpc: grpc::Config,
    /// Maximum number of operations in a transaction (`--max-txn-ops`).
    pub txn_ops_max: usize,
    /// Target size in bytes of each message of a `RangeStream` response (`--max-request-bytes`).
    pub range_chunk_bytes: u64,
    /// The etcd version that the member reports and behaves as.
    pub etcd_version: EtcdVersion,
    /// The storage quota in bytes, or 0 if there is none.
    pub quota_bytes: i64,
    /// The latest reading of the wall clock.
    pub clock: WallClock,
    /// Settings of the watch engine.
    pub watch: WatchConfig,
    /// How long the member may be without a leader before it ends the streams that require one.
    pub no_leader_timeout: Duration,
    /// Whether the common name of a client certificate identifies the user (`--client-cert-auth`).
    pub client_cert_auth: bool,
    /// Signs and verifies JWTs. If `None`, simple tokens are used, which every member keeps in memory.
    pub jwt: Option<Arc<Jwt>>,
    /// The limit on the memory held for clients, which the dispatchers of all threads share.
    pub client_memory: Arc<ClientMemory>,
    /// The units of work that the input and the waiting calls of one client may take in one event-loop iteration.
    /// It must be positive. The limit on the work of the writes in flight follows from it.
    pub input_units: u32,
}

impl Config {
    /// The usual value of [`Config::input_units`]. It amounts to about 1.6 ms, or 700 small requests.
    pub const INPUT_UNITS: u32 = 16 << 10;
}
