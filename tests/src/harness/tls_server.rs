//! Starts a server that has both a plain-text port and a TLS port, with newly issued certificates.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::harness::certificates::{CertFiles, CertificateAuthority, IssuedCert};
use crate::harness::scratch::{Scratch, free_ports};
use crate::harness::server::{Binary, Server, Site, StartError};

/// A server with a plain-text port and a TLS port, together with its CA and a valid client certificate.
pub struct TlsServer {
    /// The process. Its client address is the plain-text port.
    pub server: Server,
    /// The address of the TLS port.
    pub tls_address: SocketAddr,
    /// The CA that issued the certificates of the server and the client.
    pub authority: CertificateAuthority,
    /// A client certificate with the common name `root` and the host name `client.test`.
    pub client: IssuedCert,
    /// The files that hold the client certificate and its key.
    pub client_files: CertFiles,
    /// The directory that holds `ca.crt`, `server.crt`, `server.key` and the client's files.
    pub dir: Scratch,
}

impl TlsServer {
    /// Starts the server. `flags` receives the certificate directory and the CA, and returns additional
    /// flags.
    ///
    /// # Errors
    ///
    /// Fails if the files cannot be written or the server does not become ready.
    pub fn start(
        binary: &Binary,
        flags: impl Fn(&Path, &CertificateAuthority) -> Vec<String>,
    ) -> Result<TlsServer, StartError> {
        let dir = Scratch::new("tls")?;
        let authority = CertificateAuthority::new("ours");
        let client = authority.issue("root", &["client.test"]);
        let client_files = client.write(dir.path(), "client")?;
        let files = authority.issue("server", &["localhost", "127.0.0.1"]).write(dir.path(), "server")?;
        std::fs::write(dir.path().join("ca.crt"), authority.pem())?;
        let site = Site::new("tls")?;
        let [port] = free_ports()?;
        let tls_address = SocketAddr::from(([127, 0, 0, 1], port));
        let mut all = vec![
            format!("--listen-client-urls=http://{},https://{tls_address}", site.client()),
            format!("--cert-file={}", files.certificate.display()),
            format!("--key-file={}", files.key.display()),
        ];
        all.extend(flags(dir.path(), &authority));
        let all: Vec<&str> = all.iter().map(String::as_str).collect();
        let server = Server::start_at(binary, site, &all).map_err(|(error, _)| error)?;
        Ok(TlsServer { server, tls_address, authority, client, client_files, dir })
    }

    /// Starts a server that requires a client certificate from its CA.
    ///
    /// # Errors
    ///
    /// See [`TlsServer::start`].
    pub fn start_with_client_auth(binary: &Binary) -> Result<TlsServer, StartError> {
        TlsServer::start(binary, |dir, _| {
            vec!["--client-cert-auth".into(), format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
        })
    }

    /// Returns the path of the file `name` in the certificate directory.
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }
}
