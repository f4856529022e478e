//! The Kontiki server: everything that owns a thread, a socket, a file or a clock.
//!
//! The `raft`, `storage`, `engine`, `net` and `service` crates provide state machines that do no I/O. This
//! crate feeds them network input, disk completions and the time, and carries out the work that they return.
//! [`run`] starts a member from a [`Config`]. The crates `datadir` and `migration` prepare its files.
//!
//! One *replica thread* runs Raft, the WAL and apply. On larger hosts, additional *frontend threads* accept
//! client connections, serve reads and watches, and forward all other requests to the replica thread
//! (`docs/internals/runtime.md#threads`).
//!
//! A module uses only modules in later rows of this table. `cargo xtask tidy` rejects import cycles.
//!
//! | module | responsibility |
//! |---|---|
//! | [`checks`] | the checks of a configuration and of a migration, before a member starts |
//! | [`lifecycle`] | startup and shutdown |
//! | `threads` | the event loops of the replica thread and the frontend threads |
//! | `http` | health checks, `/metrics` and the JSON gateway |
//! | `tasks` | components that run beside the replica's event loop, such as automatic compaction |
//! | `conn`, `peers`, `disk_io` | client connections, peer connections and disk operations |
//! | `context` | the state that all tasks of one thread share |
//! | `member_settings` | the settings that members tell each other for the status page |
//! | [`process`] | signals, systemd and re-execution |
//! | [`bootstrap`], [`tls`], [`config`] | cluster bootstrap, TLS and flags |
//! | `runtime`, [`telemetry`], [`version`] | the I/O backends, logs and metrics, and version numbers |
//!
//! The glossary, `docs/internals/glossary.md`, defines the terms that are specific to Kontiki.
//!
//! # Example
//!
//! The logger can be used without starting a member:
//!
//! ```
//! use server::telemetry::logging::{Logger, Options, Output};
//!
//! let file = tempfile::NamedTempFile::new()?;
//! let outputs = vec![Output::File(file.path().to_owned())];
//! let log = Logger::open(&Options { outputs, ..Options::default() })?;
//! log.info("starting etcd server", &[("name", &"infra1")]);
//! log.flush();
//! assert!(std::fs::read_to_string(file.path())?.contains(r#""name":"infra1""#));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

pub mod bootstrap;
pub mod checks;
pub mod config;
mod conn;
mod context;
mod damage;
mod disk_io;
mod http;
pub mod lifecycle;
mod member_settings;
mod peers;
pub mod process;
mod runtime;
mod stopwatch;
mod tasks;
pub mod telemetry;
mod threads;
pub mod tls;
pub mod version;

pub use config::Config;
pub use lifecycle::run;
