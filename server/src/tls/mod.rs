//! TLS on sockets: who comes in, whom we dial, and files that change meanwhile.
//!
//! What is allowed and by which configuration of rustls is decided in `net::tls`, out of bytes. Here files become those
//! bytes, and sockets go through handshakes. A handshake costs up to a millisecond of computing, a thousand at once a
//! second; that happens on background threads, few at a time, so that the state core and the disk go on.

// The files that flags name.
mod reload;

// A certificate of our own making.
mod self_signed;

// What is said before anything else.
mod handshake;

// Whether a member's address fits its certificate.
mod san_check;

// The listener's side.
mod acceptor;

// The dialler's side.
mod connector;

// Who is turned away.
mod rejections;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

pub use acceptor::Door;
pub use connector::{Dialer, secure_blocking};
pub use reload::{Ends, Files};

use crate::runtime::{HANDSHAKES_MAX, LOOKUPS_MAX, Runtime, Workers, half_of_processors};
use crate::telemetry::logging::Logger;
use rejections::Rejections;
use san_check::Fitting;

/// Files are looked at this often. What changed holds for new connections within two looks.
const LOOK_INTERVAL: Duration = Duration::from_millis(300);

/// Connections of one kind: of clients, or of members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Clients come.
    Client,
    /// Members come and are dialled.
    Peer,
}

/// TLS of one kind of connection, while the server runs.
struct Shared {
    runtime: Runtime,
    log: Logger,
    kind: Kind,
    /// What holds for new connections.
    ends: RefCell<Ends>,
    /// Whether a caller's address must fit its certificate.
    checks_addresses: bool,
    /// Those that were found to do so.
    fitting: Arc<Fitting>,
    /// For name servers.
    lookups: Workers,
    /// For handshakes.
    computing: Workers,
    rejections: RefCell<Rejections>,
}

/// Both sides for the executor this is called on, which also looks after the files from now on. Without files everyone
/// comes in as they are, and nobody behind TLS is dialled.
pub fn open(runtime: Runtime, log: &Logger, kind: Kind, files: Option<(Files, Ends)>) -> (Door, Dialer) {
    let Some((files, ends)) = files else { return (Door::plain(), Dialer::plain()) };
    let shared = Rc::new(Shared {
        runtime,
        log: log.clone(),
        kind,
        ends: RefCell::new(ends),
        checks_addresses: files.checks_addresses(),
        fitting: Arc::default(),
        lookups: Workers::new(LOOKUPS_MAX),
        computing: Workers::new(half_of_processors().min(HANDSHAKES_MAX / 2)),
        rejections: RefCell::default(),
    });
    runtime.spawn_local(Rc::clone(&shared).keep_fresh(files));
    (Door::secure(&shared), Dialer::secure_by(&shared))
}

impl Shared {
    /// Follows the files for as long as the process lives.
    async fn keep_fresh(self: Rc<Shared>, mut files: Files) {
        loop {
            self.runtime.sleep(LOOK_INTERVAL).await;
            let look = move || {
                let news = files.look();
                (files, news)
            };
            let news;
            (files, news) = self.runtime.spawn_blocking(look).await;
            match news {
                None => {}
                Some(Ok(ends)) => {
                    *self.ends.borrow_mut() = ends;
                    let msg = "TLS files have changed; new connections go by them";
                    self.log.info(msg, &[("tls-info", &files.to_string())]);
                }
                Some(Err(error)) => {
                    let msg =
                        "TLS files have changed and cannot be used; new connections go by the last good ones";
                    self.log.warn(msg, &[("tls-info", &files.to_string()), ("error", &error)]);
                }
            }
        }
    }

    /// Does what burns processor time elsewhere, in turn with other handshakes.
    async fn compute<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> T {
        self.computing.run(self.runtime, work).await
    }
}

#[cfg(test)]
mod tests;
