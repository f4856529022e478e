//! The listener's side: connections as they come, or through a handshake.

use std::io;
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use net::tls::names::Names;

use super::handshake::{self, Failure};
use super::{Kind, Shared, san_check};
use crate::runtime::Stream;
use crate::telemetry::logging::Value;

/// A handshake may take so long, as in etcd since GHSA-6vch-q96h-7gc3.
pub const HANDSHAKE_TIME_MAX: Duration = Duration::from_secs(10);

/// Name servers may take so long to say where a member comes from: about as long as the system waits for one that is gone.
const LOOK_UP_TIME_MAX: Duration = Duration::from_secs(30);

/// Lets connections in. Cheap to clone.
#[derive(Clone)]
pub struct Door(Option<Rc<Shared>>);

impl Door {
    /// Lets everyone in as they come.
    pub fn plain() -> Door {
        Door(None)
    }

    pub(super) fn secure(shared: &Rc<Shared>) -> Door {
        Door(Some(Rc::clone(shared)))
    }

    /// The connection as it is to be used from here on. Who is turned away is told and logged here; the error is for
    /// those who count.
    pub async fn accept(&self, stream: Stream) -> io::Result<Stream> {
        let Some(tls) = &self.0 else { return Ok(stream) };
        stream.set_nodelay();
        let remote = stream.peer_addr();
        let entering = async {
            let greeted = tls.runtime.in_time(HANDSHAKE_TIME_MAX, handshake::accept(tls, stream)).await;
            let stream = greeted.ok_or_else(late)??;
            check_address(tls, &stream, remote).await?;
            Ok(stream)
        };
        entering.await.map_err(|failure: Failure| {
            log(tls, remote, &failure);
            io::Error::other(failure.why)
        })
    }
}

fn late() -> Failure {
    io::Error::new(io::ErrorKind::TimedOut, "i/o timeout").into()
}

/// A member comes from where its certificate says.
async fn check_address(tls: &Shared, stream: &Stream, remote: Option<SocketAddr>) -> Result<(), Failure> {
    let (true, Some(remote), Some(certificate)) = (tls.checks_addresses, remote, stream.peer_certificate())
    else {
        return Ok(());
    };
    let (names, caller) = (Names::of(certificate), remote.ip());
    let checked = match san_check::judge(&names, caller) {
        Some(verdict) => verdict,
        None if tls.fitting.has(&names.dns, caller) => Ok(()),
        None => {
            let (fitting, dns) = (Arc::clone(&tls.fitting), names.dns.clone());
            let looking = tls.lookups.run(tls.runtime, move || fitting.look_up(&dns, caller));
            tls.runtime.in_time(LOOK_UP_TIME_MAX, looking).await.ok_or_else(late)?
        }
    };
    checked.map_err(|why| Failure {
        why,
        is_end: false,
        server_name: String::new(),
        names: Some(Box::new(names)),
    })
}

/// etcd's line, but once a minute for each source.
fn log(tls: &Shared, remote: Option<SocketAddr>, failure: &Failure) {
    let msg = match tls.kind {
        Kind::Client => "rejected connection on client endpoint",
        Kind::Peer => "rejected connection on peer endpoint",
    };
    let from = remote.map_or_else(String::new, |remote| remote.to_string());
    let addresses: Vec<String>;
    let mut fields: Vec<(&str, &dyn Value)> =
        vec![("remote-addr", &from), ("server-name", &failure.server_name)];
    if let Some(names) = &failure.names {
        addresses = names.addresses.iter().map(|address| address.to_string()).collect();
        fields.push(("ip-addresses", &addresses));
        fields.push(("dns-names", &names.dns));
    }
    fields.push(("error", &failure.why));
    if failure.is_end {
        return tls.log.debug(msg, &fields);
    }
    let silent = tls.rejections.borrow_mut().note(Instant::now(), remote.map(|remote| remote.ip()));
    if let Some(silent) = silent {
        fields.push(("not-logged-before", &silent));
        tls.log.warn(msg, &fields);
    }
}
