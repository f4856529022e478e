//! Checks that certificates and CAs can be replaced while the server runs. New connections must use the new
//! files, and existing connections must keep working.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rustls::ClientConfig;

use super::{Failure, HANG_TIMEOUT, Rig, Targets, ensure, wait_until};
use crate::harness::certificates::{self, Authority};
use crate::harness::secure::Secure;
use crate::harness::server::Binary;

/// The target for the time until new connections use the new files.
const EFFECTIVE_MAX: Duration = Duration::from_secs(1);

/// Replaces the server certificate, its key and the trusted CA while `count` connections are open.
///
/// etcd reloads certificates and keys but not CAs, so the CA stays the same if `is_etcd` is set.
pub(super) fn certificates(
    binary: &Binary,
    count: usize,
    is_etcd: bool,
    targets: &mut Targets,
) -> Result<String, Failure> {
    let rig = Rig::start(binary, |dir, _| {
        vec!["--client-cert-auth".to_owned(), format!("--trusted-ca-file={}", dir.join("ca.crt").display())]
    })?;
    let before = certificates::client(&rig.authority, Some(&rig.client), &["http/1.1"]);
    let mut open = Vec::new();
    for _ in 0..count {
        let mut secure = Secure::open(rig.secure, &before)?;
        // Send a request, because the server closes connections that never send one.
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
    let took = wait_until(HANG_TIMEOUT, || enters(&after)).ok_or_else(|| {
        Failure::Wrong(format!("the new certificates are not in use after {HANG_TIMEOUT:?}"))
    })?;
    targets.at_most("certificate rotation time", took, EFFECTIVE_MAX);
    // This client trusts only the old CA, which did not sign the new server certificate.
    ensure(!enters(&before), || "the server still presents the old certificate".to_owned())?;
    ask_all(&mut open)?;
    let took = took.as_millis();
    Ok(format!("certificates rotated in {took} ms with {count} open connections"))
}

/// Checks that a request succeeds on each of the open connections.
fn ask_all(open: &mut [Secure]) -> Result<(), Failure> {
    for secure in open {
        let (status, body) = secure.get("/health")?;
        ensure(status == 200, || format!("an existing connection got {status} {body}"))?;
    }
    Ok(())
}
