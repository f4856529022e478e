//! The server process around the engine: what it is told, where its data lies, how it starts and ends.
//!
//! A library beside the program, so that tests and benches can start a member without a process. The modules
//! stand in the order a start uses them; none of them is on the path of a request.

// Which etcd we stand in for.
pub mod version;

// Raw values, to a valid configuration.
pub mod config;

// A fresh member's identity, and the checks of its cluster.
pub mod bootstrap;

// The data directory and who owns it.
pub mod datadir;

// Log files and all other files.
pub mod disk_io;

// The executor that runs all this.
pub mod runtime;

// TLS on its sockets.
pub mod tls;

// One client connection.
pub mod conn;

// Connections between members.
pub mod transport;

// What HTTP checks ask of the state core.
mod http;

// From a configuration to the end of the process.
pub mod lifecycle;

pub mod threads;

pub mod tasks;

pub mod telemetry;
