//! A client that knows all endpoints, and moves to the next one after an error, as client libraries do.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use kontiki_tests::harness::client::{Client, Reply};
use kontiki_tests::harness::wire::{Conn, Status};
use kontiki_tests::harness::workload::{ExpectedErrors, Workload};
use rustls::ClientConfig;

use crate::backup::PROGRESS_TIMEOUT;

/// The time after which a call is abandoned. It is longer than the server's request timeout of 7 s.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The delay after an error.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The current endpoints of the cluster, and the certificate with which a user connects to them.
#[derive(Clone, Copy)]
pub(super) struct Endpoints<'a> {
    /// The workload, which learns of every membership change.
    pub workload: &'a Workload,
    pub tls: &'a Arc<ClientConfig>,
}

impl Endpoints<'_> {
    /// Connects to the endpoint with the given index, modulo the number of endpoints.
    pub(super) fn connect(self, index: usize) -> io::Result<Conn> {
        let addresses: Vec<SocketAddr> = self.workload.endpoints();
        Conn::open_tls(addresses[index % addresses.len()], self.tls)
    }
}

/// One client. It fails if no member answers it for [`PROGRESS_TIMEOUT`].
pub(super) struct Caller<'a> {
    endpoints: Endpoints<'a>,
    index: usize,
    client: Option<Client>,
    /// The start of the first attempt that has failed since the last answer.
    failing_since: Option<Instant>,
}

impl<'a> Caller<'a> {
    /// Returns a client that begins with the endpoint at index `first`.
    pub(super) fn new(endpoints: Endpoints<'a>, first: usize) -> Caller<'a> {
        Caller { endpoints, index: first, client: None, failing_since: None }
    }

    /// Makes a call once. Returns `None` if the member could not serve it, so that its outcome is unknown.
    pub(super) fn attempt<R>(
        &mut self,
        call: impl FnOnce(&mut Client) -> Reply<R>,
    ) -> Result<Option<Result<R, Status>>> {
        let since = self.failing_since.take().unwrap_or_else(Instant::now);
        let error = match self.connect().and_then(call) {
            Ok(Err(status)) if ExpectedErrors::Transient.contain(&status) => format!("{status:?}"),
            Ok(answer) => return Ok(Some(answer)),
            Err(error) => error.to_string(),
        };
        ensure!(since.elapsed() < PROGRESS_TIMEOUT, "no member serves a client; the last error is {error}");
        self.client = None;
        self.index += 1;
        self.failing_since = Some(since);
        thread::sleep(RETRY_DELAY);
        Ok(None)
    }

    /// Repeats a call until a member answers it, and fails if the answer is an error.
    pub(super) fn call<R>(&mut self, mut call: impl FnMut(&mut Client) -> Reply<R>) -> Result<R> {
        loop {
            if let Some(answer) = self.attempt(&mut call)? {
                return answer.map_err(|status| anyhow!("a request failed: {status:?}"));
            }
        }
    }

    fn connect(&mut self) -> io::Result<&mut Client> {
        let mut client = match self.client.take() {
            Some(client) => client,
            None => Client::from(self.endpoints.connect(self.index)?),
        };
        client.conn().set_read_timeout(CALL_TIMEOUT)?;
        Ok(self.client.insert(client))
    }
}
