//! The sizes of the blocking thread pools, and the share of them that each kind of work may use.
//!
//! Each pool is as large as the sum of the limits of the work that runs on it, so that one kind of work
//! cannot starve another.

/// Size of the replica thread's pool. Four threads are left for disk writes and other work without a limit.
pub const REPLICA_POOL_SIZE: usize =
    COLD_READS_MAX + HANDSHAKES_MAX + PASSWORDS_MAX + 2 * LOOKUPS_MAX + CONVERSIONS_MAX + 4;

/// Size of each frontend thread's pool, which runs TLS handshakes, certificate reloads and JSON conversions.
pub const FRONTEND_POOL_SIZE: usize = HANDSHAKES_MAX + CONVERSIONS_MAX;

/// Maximum number of concurrent disk reads for cache misses.
pub const COLD_READS_MAX: usize = 8;

/// Maximum number of concurrent TLS handshake computations, for clients and peers together.
pub const HANDSHAKES_MAX: usize = 4;

/// Maximum number of concurrent bcrypt operations. Each takes about 100 ms.
pub const PASSWORDS_MAX: usize = 2;

/// Maximum number of concurrent conversions of large messages to or from JSON.
pub const CONVERSIONS_MAX: usize = 2;

/// Maximum number of concurrent DNS lookups. The limit applies separately to outbound and to inbound peer
/// connections. A lookup blocks for about 30 s if the name server is down.
pub const LOOKUPS_MAX: usize = 2;
