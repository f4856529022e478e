//! Starts real server processes with extreme flag values and under the limits of unusual hosts.
//!
//! In every case the server must either serve or refuse with a message. It must never panic or hang.
//! `shutdown` uses the same harness to check how a server stops, and `version` checks `--version`.
//! `clients`, `terminal` and `membership_log` check what programs that start or use etcd rely on.
//! `cluster` starts three members and kills the leader, and `frontend_threads` serves with several threads.
//! `formats` opens the recorded data directories and restores the recorded backups.
//! `founding` checks the marker that the systemd unit writes.
//! `exit_status` checks that no subcommand reports a success after doing less than was asked for.

mod browsers;
mod clients;
mod cluster;
mod exit_status;
mod flags;
mod force_new_cluster;
mod formats;
mod founding;
mod frontend_threads;
mod hosts;
mod membership_log;
mod process;
mod shutdown;
mod terminal;
mod version;
