//! The integration tests of the server crate. They share one test binary to keep the build time low.
//!
//! - [`end_of_process`] checks how a child process exits after a signal or a fatal log message.
//! - [`never_panics`] feeds arbitrary input to the parsers that run at startup.
//!
//! To run one module, pass its name: `cargo test -p kontiki-server --test integration never_panics::`.

mod end_of_process;
mod never_panics;
