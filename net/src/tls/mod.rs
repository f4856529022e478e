//! Builds the rustls configurations for client and peer connections from the contents of certificate files.
//! This module opens no files or sockets.
//!
//! rustls implements the protocol. This module adds etcd's rules (`client/pkg/transport/listener.go` and
//! `listener_tls.go` in its source): which flag values are valid, which certificates are accepted, and how
//! rejections are logged.
//!
//! [`protocol`] selects versions and cipher suites, [`identity`] and [`crl`] parse the files, and [`names`]
//! extracts the names from a certificate. [`verifier`] checks client certificates. [`server`] and [`client`]
//! combine these into configurations for accepting and opening connections.
//!
//! The cryptography provider is `ring`, because it builds in seconds and needs only a C compiler. As a
//! result, P-521 keys and post-quantum key exchange are not supported. Changing the provider would affect
//! only [`protocol`].
//!
//! Session resumption is disabled, because a resumed session would not be checked against the current CAs and
//! revocation list. etcd's Go clients do not use resumption.

pub mod client;
pub mod crl;
pub mod identity;
pub mod names;
pub mod protocol;
pub mod server;
pub mod verifier;

#[cfg(test)]
pub(crate) mod testing;
