//! TLS of clients and members, without a file or a socket: configurations out of the bytes that operators name.
//!
//! The protocol is rustls's; what is here are etcd's rules (`client/pkg/transport/listener.go`, `listener_tls.go`): what
//! the flags may say, who is let in, and how a refusal reads in the log.
//!
//! What computes is ring, because it builds with a C compiler alone and in seconds. The price: no keys on the curve P-521,
//! and no key exchange that withstands quantum computers. `protocol` is the one place that would change.
//!
//! Sessions are never resumed: a resumed one would pass by the certificates that are trusted, and revoked, today. Go's
//! clients of etcd do not try.

// Versions and cipher suites, by Go's names.
pub mod protocol;

// A certificate with its key, and the authorities that are trusted.
pub mod identity;

// What a certificate says of its owner.
pub mod names;

// Certificates that are taken back.
pub mod crl;

// Who is let in.
pub mod verifier;

// The listener's side.
pub mod server;

// The dialler's side.
pub mod client;

#[cfg(test)]
pub(crate) mod testing;
