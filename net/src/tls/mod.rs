//! Builds the rustls configurations for client and peer connections from the contents of certificate files.
//! This module opens no files or sockets.
//!
//! rustls implements the protocol. This module adds etcd's rules (`client/pkg/transport/listener.go` and
//! `listener_tls.go` in its source): which flag values are valid, which certificates are accepted, and how
//! rejections are logged.
//!
//! [`protocol`] selects versions and cipher suites, [`identity`] and [`crl`] parse the files with [`pem`], and [`names`]
//! extracts the names from a certificate. [`trust`] verifies chains, and [`verifier`] adds etcd's checks of
//! client certificates. [`server`] and [`client`] combine these into configurations for accepting and opening
//! connections. [`own_chain`] applies the same rules to a member's own certificates, and [`connected`] to those of
//! the clients that are already connected.
//!
//! The cryptography provider is `aws-lc-rs`, which has the post-quantum key exchange that etcd negotiates.
//!
//! Session resumption is disabled, because a resumed session would not be checked against the current CAs and
//! revocation list. etcd's Go clients do not use resumption.

mod certificate;
pub mod client;
pub mod connected;
pub mod crl;
pub mod expiry;
mod identifiers;
pub mod identity;
mod limits;
pub mod names;
pub mod own_chain;
pub mod pem;
pub mod pkcs8;
pub mod protocol;
pub mod rejection;
pub mod server;
mod simplified;
pub mod trust;
pub mod verifier;

#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
mod tests;
