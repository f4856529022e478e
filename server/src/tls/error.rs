//! The errors of loading TLS files and of verifying a peer's address.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use net::gocompat::os_error;

/// The reason why a TLS configuration cannot be built or used. File errors are worded as in Go.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// The file at the given path cannot be read or written.
    #[error("open {}: {}", .0.display(), os_error::message(.1))]
    Open(PathBuf, io::Error),
    /// The directory for a self-signed certificate cannot be created.
    #[error("mkdir {}: {}", .0.display(), os_error::message(.1))]
    CreateDir(PathBuf, io::Error),
    /// The contents of a file are invalid, or a certificate does not match its key.
    #[error("{files}: {reason}")]
    InvalidFile {
        /// The path of the file, or the paths of a certificate and its key.
        files: String,
        /// The parser's message.
        reason: String,
    },
    /// rustls rejected the combination of settings with the given message.
    #[error("{0}")]
    Config(String),
    /// A self-signed certificate cannot be generated.
    #[error("cannot generate a self-signed certificate: {0}")]
    Generate(#[from] rcgen::Error),
    /// Client certificates are required, but there is no CA to verify them with.
    #[error(
        "client certificates cannot be verified: no trusted CA file is configured, and the host has no CA \
         certificates; set --trusted-ca-file or --peer-trusted-ca-file"
    )]
    NoTrustedCa,
    /// A peer URL has a secure scheme, but peer TLS is not configured.
    #[error("the peer URL uses TLS, but no CA is configured to verify it; set --peer-trusted-ca-file")]
    PeerCaMissing,
}

/// The reason why a peer's address does not match its certificate. The messages are etcd's and Go's.
#[derive(Debug, thiserror::Error)]
pub(super) enum SanError {
    #[error("x509: certificate is valid for {valid_for}, not {peer}")]
    AddressMismatch { valid_for: String, peer: IpAddr },
    /// `detail` is empty, or holds a lookup error in parentheses after a space.
    #[error("tls: \"{peer}\" does not match any of DNSNames [{names}]{detail}")]
    NameMismatch { peer: IpAddr, names: String, detail: String },
}
