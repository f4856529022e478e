//! Go's syntax and error texts, for the places where they are visible to etcd's users.
//!
//! Flags, log messages and error responses in etcd expose the behaviour of Go's standard library, and
//! operators and scripts depend on it. These modules reproduce the parts that Kontiki needs:
//!
//! - [`duration`] parses and prints `time.Duration`.
//! - [`url`] parses listen and advertise URLs without normalizing them, because member IDs are hashes of the
//!   URL text.
//! - [`query`] parses query strings like `net/url`.
//! - `quote` quotes strings like the `%q` format verb.
//! - [`tls_errors`] translates rustls errors into the texts of `crypto/tls`.

pub mod duration;
pub mod os_error;
pub mod query;
pub mod quote;
pub mod tls_errors;
pub mod url;
