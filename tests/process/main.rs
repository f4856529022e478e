//! End-to-end tests that start real server processes and observe them from outside.
//!
//! The tests use only the server's sockets, log, files and `/proc` entries. Unlike the differential tests,
//! they do not compare responses with etcd's; they verify properties such as durability, linearizability and
//! bounded memory. A test that is too slow for CI, or that needs root or another program, is marked
//! `#[ignore]` with the reason, and runs in the release check. `docs/internals/testing/README.md#process-tests` explains
//! how to run them.
//!
//! A test returns an error if it cannot be carried out, for example because a prerequisite is missing. It
//! never passes without having run. Its timeouts only detect hangs; speed is measured in `benches`.

/// Defines one test for each listed configuration of the server, in a module named after `scenario`.
///
/// `scenario` is a function that takes the [`Binary`] under test. `test_with!(name: io_uring, epoll)` defines the
/// tests `name::io_uring` and `name::epoll`. The configurations are the functions in [`subject`], and each
/// may be preceded by attributes such as `#[ignore = "..."]`.
macro_rules! test_with {
    ($scenario:ident: $($(#[$attribute:meta])* $configuration:ident),+ $(,)?) => {
        mod $scenario {$(
            #[test]
            $(#[$attribute])*
            fn $configuration() -> anyhow::Result<()> {
                super::$scenario(&crate::subject::$configuration()?)
            }
        )+}
    };
}

mod applied_term;
mod audit;
mod backup;
mod bootstrap;
mod cgroup;
mod cluster;
mod commands;
mod connection_limits;
mod copies;
mod copy_on_write;
mod damage;
mod data_dir;
mod delayed_peers;
mod endpoint;
mod file_tree;
mod flags;
mod floods;
mod foreign_peers;
mod h2spec;
mod hostile;
mod import;
mod join;
mod kill9;
mod kubernetes;
mod leader_transfer;
mod leases;
mod links;
mod lists;
mod locks;
mod lost_member;
mod memory_lock;
mod metrics;
mod no_io_uring;
mod nospace;
mod peer_thread;
mod ports;
mod power;
mod race;
mod reclaim;
mod reopen;
mod resource_limits;
mod restored;
mod restrictions;
mod rounds;
mod shedding;
mod snapshot;
mod stall;
mod start;
mod status;
mod subject;
mod system_calls;
mod terminal;
mod tls;
mod top;
mod tracing;
mod twins;
mod upgrade;
mod watch;
