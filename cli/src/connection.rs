//! The connection flags of all commands that talk to a running cluster.
//!
//! The flags and their `ETCDCTL_*` variables are those of etcdctl, so that one shell environment serves both
//! programs. Unlike in etcdctl, it is not an error to set both a flag and its variable; the flag wins.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use clap::builder::BoolishValueParser;
use client::{AuthToken, Client, Credentials, Endpoint, TlsConfig};
use net::tls::client::Trust;
use net::tls::protocol::{Protocol, TlsOptions};
use net::tls::verifier::AllowedNames;
use net::tls::{identity, pem};

use crate::output::note;

/// The largest response that the commands accept by default, in bytes. It is also the limit of etcd's client.
const RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Connection")]
pub(crate) struct ConnectionArgs {
    /// Client URLs of the members, separated by commas
    #[arg(long, env = "ETCDCTL_ENDPOINTS", value_name = "URLS", value_delimiter = ',')]
    #[arg(alias = "endpoint", default_value = "127.0.0.1:2379", hide_env_values = true)]
    pub(crate) endpoints: Vec<String>,

    /// Verify the servers with the CA certificates in this file
    #[arg(long, env = "ETCDCTL_CACERT", value_name = "FILE", hide_env_values = true)]
    pub(crate) cacert: Option<PathBuf>,

    /// Client certificate to present to the servers
    #[arg(long, env = "ETCDCTL_CERT", value_name = "FILE", requires = "key", hide_env_values = true)]
    pub(crate) cert: Option<PathBuf>,

    /// Private key for the client certificate
    #[arg(long, env = "ETCDCTL_KEY", value_name = "FILE", requires = "cert", hide_env_values = true)]
    pub(crate) key: Option<PathBuf>,

    /// Accept any server certificate; use this only for tests
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", hide_env_values = true)]
    #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    insecure_skip_tls_verify: Option<bool>,

    /// Set this to false to use TLS for endpoints that have no scheme
    #[arg(long, env = "ETCDCTL_INSECURE_TRANSPORT", hide_env_values = true)]
    #[arg(value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    #[arg(value_parser = BoolishValueParser::new(), hide_possible_values = true)]
    insecure_transport: Option<bool>,

    /// User to authenticate as; a missing password is asked for on the terminal
    #[arg(long, env = "ETCDCTL_USER", value_name = "NAME[:PASSWORD]", hide_env_values = true)]
    user: Option<String>,

    /// Password of the user
    #[arg(long, env = "ETCDCTL_PASSWORD", hide_env_values = true)]
    password: Option<String>,

    /// JSON Web Token to authenticate with, instead of a user and a password
    #[arg(long, env = "ETCDCTL_AUTH_JWT_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    auth_jwt_token: Option<String>,

    /// Time allowed for connecting to one member
    #[arg(long, env = "ETCDCTL_DIAL_TIMEOUT", value_name = "DURATION", hide_env_values = true)]
    #[arg(default_value = "2s", value_parser = humantime::parse_duration)]
    dial_timeout: Duration,

    /// Time allowed for one request
    #[arg(long, env = "ETCDCTL_COMMAND_TIMEOUT", value_name = "DURATION", hide_env_values = true)]
    #[arg(default_value = "5s", value_parser = humantime::parse_duration)]
    command_timeout: Duration,

    /// Time of silence after which a connection is checked with a ping; at least 10s
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIME", value_name = "DURATION", hide_env_values = true)]
    #[arg(default_value = "10s", value_parser = humantime::parse_duration)]
    keepalive_time: Duration,

    /// Time allowed for the response to a ping
    #[arg(long, env = "ETCDCTL_KEEPALIVE_TIMEOUT", value_name = "DURATION", hide_env_values = true)]
    #[arg(default_value = "6s", value_parser = humantime::parse_duration)]
    keepalive_timeout: Duration,

    /// Size of the largest response to accept; 0 means 2 GiB
    #[arg(long, env = "ETCDCTL_MAX_RECV_BYTES", value_name = "BYTES", hide_env_values = true)]
    #[arg(default_value_t = 0)]
    max_recv_bytes: usize,

    /// Not supported. Ignoring it would send the command to the default endpoint, which may be another cluster
    #[arg(short = 'd', long, env = "ETCDCTL_DISCOVERY_SRV", hide = true)]
    discovery_srv: Option<String>,
}

/// The reason why the connection flags cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConnectionError {
    #[error("cannot read {0}: {1}")]
    ReadFile(PathBuf, io::Error),
    #[error("cannot use {0}: {1}")]
    InvalidFile(PathBuf, Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot set up TLS: {0}")]
    Tls(Box<dyn std::error::Error + Send + Sync>),
    #[error("cannot ask for the password: {0}; give it with --password or ETCDCTL_PASSWORD")]
    Password(io::Error),
    #[error(
        "--discovery-srv and ETCDCTL_DISCOVERY_SRV are not supported; unset them and list the members in \
         --endpoints"
    )]
    DiscoverySrv,
}

impl ConnectionArgs {
    /// Returns a client with these settings. It reads the TLS files and may ask for a password, but does not
    /// connect.
    pub(crate) fn client(&self) -> Result<Client, ConnectionError> {
        if self.discovery_srv.as_ref().is_some_and(|domain| !domain.is_empty()) {
            return Err(ConnectionError::DiscoverySrv);
        }
        // As in etcdctl, any TLS flag makes the endpoints that have no scheme secure.
        let secure_by_default = self.cacert.is_some()
            || self.cert.is_some()
            || self.insecure_skip_tls_verify == Some(true)
            || self.insecure_transport == Some(false);
        let endpoints = self.endpoints.iter().map(|url| Endpoint::parse(url.trim(), secure_by_default));
        Ok(Client {
            endpoints: endpoints.collect(),
            // Members may advertise secure URLs even if the given endpoints are not secure.
            tls: Some(self.tls()?),
            credentials: self.credentials()?,
            token: self.auth_jwt_token.clone().filter(|token| !token.is_empty()).map(AuthToken),
            request_timeout: self.command_timeout,
            dial_timeout: Some(self.dial_timeout),
            keepalive_time: self.keepalive_time,
            keepalive_timeout: Some(self.keepalive_timeout),
            response_bytes_max: if self.max_recv_bytes == 0 {
                RESPONSE_BYTES_MAX
            } else {
                self.max_recv_bytes
            },
            user_agent: Client::DEFAULT_USER_AGENT,
        })
    }

    /// Reads the TLS files.
    pub(crate) fn tls(&self) -> Result<TlsConfig, ConnectionError> {
        let (protocol, _) =
            Protocol::new(&TlsOptions::default()).map_err(|error| ConnectionError::Tls(error.into()))?;
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some(
                identity::parse_key_pair(&read(cert)?, &read(key)?, &protocol)
                    .map_err(|reason| ConnectionError::InvalidFile(cert.clone(), reason.into()))?,
            ),
            _ => None,
        };
        let trust = match &self.cacert {
            _ if self.insecure_skip_tls_verify == Some(true) => Trust::Any,
            Some(file) => Trust::Roots(
                identity::read_ca_bundle(&read(file)?)
                    .map_err(|error| ConnectionError::InvalidFile(file.clone(), error.into()))?,
            ),
            // Parsing the host's CAs takes as long as all the rest of a short command.
            None => Trust::Lazy(Arc::new(LazyLock::new(|| {
                server::tls::system_cas().map_or(Trust::NoRoots, Trust::Roots)
            }))),
        };
        TlsConfig::new(&protocol, identity, trust, AllowedNames::default())
            .map_err(|error| ConnectionError::Tls(error.into()))
    }

    fn credentials(&self) -> Result<Option<Credentials>, ConnectionError> {
        let Some(user) = self.user.as_deref().filter(|user| !user.is_empty()) else { return Ok(None) };
        let (user, password) = match (&self.password, user.split_once(':')) {
            // With `--password`, a colon is part of the user name.
            (Some(password), _) => (user, password.clone()),
            (None, Some((user, password))) => (user, password.to_owned()),
            (None, None) => {
                (user, rpassword::prompt_password("Password: ").map_err(ConnectionError::Password)?)
            }
        };
        Ok(Some(Credentials { user: user.to_owned(), password }))
    }
}

/// Reads a PEM file, and warns about each damaged block once, although a backup reads its files again and again.
fn read(file: &Path) -> Result<Vec<u8>, ConnectionError> {
    static NAMED_BLOCKS: Mutex<Vec<u64>> = Mutex::new(Vec::new());
    let contents = fs::read(file).map_err(|error| ConnectionError::ReadFile(file.to_owned(), error))?;
    let mut named = NAMED_BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    for block in pem::damaged_blocks(&contents) {
        if !named.contains(&block.fingerprint) {
            named.push(block.fingerprint);
            note(format_args!("warning: skipping a part of {}: {block}", file.display()));
        }
    }
    Ok(contents)
}
