//! Certificates, authorities and revocations that change while the server runs: new connections go by the new files
//! within a second, and open ones go on.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use super::{Failure, Rig, ensure, wait_until};
use crate::harness::certificates::{self, Authority};
use crate::harness::secure::Secure;
use crate::harness::server::Binary;

/// New files hold within this.
const EFFECTIVE_MAX: Duration = Duration::from_secs(1);
/// Beyond which it does not come at all.
const GIVEN_UP: Duration = Duration::from_secs(10);

/// Replaces everything at once under `count` open connections. etcd follows certificates and keys, and no authorities.
pub(super) fn certificates(binary: &Binary, count: usize, is_etcd: bool) -> Result<String, Failure> {
    let rig = Rig::start(binary, |dir, _| {
        vec!["--client-cert-auth".to_owned(), format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let before = certificates::client(&rig.authority, Some(&rig.client), &["http/1.1"]);
    let mut open = Vec::new();
    for _ in 0..count {
        let mut secure = Secure::open(rig.secure, &before)?;
        // Whoever says nothing is not waited for.
        secure.get("/health")?;
        open.push(secure);
    }

    let successor = Authority::new("successor");
    let its_client = successor.issue("root", &["client.test"]);
    let client = if is_etcd { &rig.client } else { &its_client };
    successor.issue("server", &["localhost", "127.0.0.1"]).write(rig.dir.path(), "server")?;
    if !is_etcd {
        fs::write(rig.path("ca.crt"), successor.pem())?;
    }
    let after = certificates::client(&successor, Some(client), &["http/1.1"]);
    let enters = |config: &Arc<ClientConfig>| {
        Secure::open(rig.secure, config)
            .and_then(|mut secure| secure.get("/health"))
            .is_ok_and(|(status, _)| status == 200)
    };
    let took = wait_until(GIVEN_UP, || enters(&after));
    ensure(took.is_some_and(|took| took <= EFFECTIVE_MAX), || format!("new files hold after {took:?}"))?;
    // They trust the old authority, which vouches for nobody here any more.
    ensure(!enters(&before), || "the old certificate is still shown".to_owned())?;
    ask_all(&mut open)?;
    let took = took.unwrap_or_default().as_millis();
    Ok(format!("new certificates after {took} ms under {count} connections"))
}

/// No request of an open connection fails.
fn ask_all(open: &mut [Secure]) -> Result<(), Failure> {
    for secure in open {
        let (status, body) = secure.get("/health")?;
        ensure(status == 200, || format!("an open connection is told {status} {body}"))?;
    }
    Ok(())
}
