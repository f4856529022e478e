//! Finds the connected clients whose certificates a new handshake would reject, now or soon.
//!
//! A connection outlives its certificate and the CA that signed it, so such a client works until it has to connect again.
//! That is usually when a member restarts, and with a rolling restart it happens on all members within minutes.
//! This module only reports these clients. [`expiry`](super::expiry) covers the member's own files.

use core::net::IpAddr;
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use serde::{Deserialize, Serialize};

use super::expiry::{CertificateExpiry, ExpiryState};
use super::verifier::ClientVerifier;

/// Maximum number of chains that one [`ConnectedClients::check`] verifies. The others wait for the next call.
const VERIFICATIONS_MAX: usize = 500;

/// The faults that the certificate of a connected client can have, in descending order of urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum CertificateFault {
    /// The current CAs do not accept the certificate.
    Untrusted,
    /// The certificate, or an intermediate one that came with it, has expired.
    Expired,
    /// One of them is [about to expire](ExpiryState::Expiring).
    Expiring,
}

impl CertificateFault {
    /// Every fault.
    pub const ALL: [CertificateFault; 3] = [Self::Untrusted, Self::Expired, Self::Expiring];

    /// Returns the name of the fault in metrics and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            CertificateFault::Untrusted => "untrusted",
            CertificateFault::Expired => "expired",
            CertificateFault::Expiring => "expiring",
        }
    }

    /// Returns whether a new connection with the certificate would be rejected now.
    pub fn is_rejected(self) -> bool {
        self != CertificateFault::Expiring
    }
}

/// The open connections from one address with one certificate that needs attention.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultyClient {
    /// The fault of the certificate.
    pub fault: CertificateFault,
    /// The subject of the client's certificate, such as `CN=kube-apiserver-etcd-client`.
    pub subject: String,
    /// The client's address, or `None` for a Unix socket.
    pub address: Option<IpAddr>,
    /// The number of connections.
    pub connections: u64,
}

/// The certificates that a client has presented from one address. Each of its open connections holds a reference.
#[derive(Debug, PartialEq, Eq, Hash)]
pub struct PresentedChain {
    address: Option<IpAddr>,
    /// The client's own certificate, followed by the intermediate ones.
    certificates: Vec<CertificateDer<'static>>,
}

/// The result of verifying a [`PresentedChain`].
#[derive(Debug)]
struct Verification {
    verifier: Arc<ClientVerifier>,
    is_accepted: bool,
    subject: String,
    expiry: CertificateExpiry,
}

impl Verification {
    fn new(chain: &PresentedChain, verifier: &Arc<ClientVerifier>, now: UnixTime) -> Verification {
        let (leaf, intermediates) = chain.certificates.split_first().expect("an empty chain is never added");
        let expiry = |certificates| CertificateExpiry::of_chain("", certificates, true).unwrap_or_default();
        Verification {
            verifier: Arc::clone(verifier),
            is_accepted: verifier.verify_client_cert(leaf, intermediates, now).is_ok(),
            subject: expiry(&chain.certificates[..1]).subject,
            expiry: expiry(&chain.certificates),
        }
    }

    fn fault(&self, now: UnixTime) -> Option<CertificateFault> {
        match (self.expiry.state(now.as_secs()), self.is_accepted) {
            (ExpiryState::Expired, false) => Some(CertificateFault::Expired),
            (_, false) => Some(CertificateFault::Untrusted),
            (ExpiryState::Expiring, true) => Some(CertificateFault::Expiring),
            // A chain that is accepted after its expiry does not need the certificate that has expired.
            (ExpiryState::Valid | ExpiryState::Expired, true) => None,
        }
    }
}

/// The latest verification of each chain, and the state of its expiry at that time.
type Chains = HashMap<Arc<PresentedChain>, Option<(Verification, ExpiryState)>>;

/// The certificates of the open connections of all threads. Connections from one address share the entry for a chain,
/// so the connection limit bounds the number of entries that survive a [check](ConnectedClients::check).
#[derive(Debug, Default)]
pub struct ConnectedClients(Mutex<Chains>);

impl ConnectedClients {
    /// Records a connection from `address` whose handshake has verified `chain`, until the result is dropped. Returns
    /// `None` if the chain is empty.
    pub fn add(
        &self,
        address: Option<IpAddr>,
        chain: &[CertificateDer<'static>],
    ) -> Option<Arc<PresentedChain>> {
        if chain.is_empty() {
            return None;
        }
        let presented = Arc::new(PresentedChain { address, certificates: chain.to_vec() });
        let mut chains = self.lock();
        let entry = chains.entry(presented);
        let shared = Arc::clone(entry.key());
        entry.or_default();
        Some(shared)
    }

    /// Returns whether [`ConnectedClients::check`] has nothing to do.
    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Forgets the closed connections, and returns the clients that need attention, starting with the most urgent.
    ///
    /// A chain is verified again only if `verifier` is a new one, or if its expiry has come closer. That takes as long as in
    /// a handshake, so an event loop must not call this. Only one thread may call it at a time.
    pub fn check(&self, verifier: &Arc<ClientVerifier>, now: UnixTime) -> Vec<FaultyClient> {
        let is_current = |(known, state): &(Verification, ExpiryState)| {
            Arc::ptr_eq(&known.verifier, verifier) && known.expiry.state(now.as_secs()) == *state
        };
        let due: Vec<_> = {
            let mut chains = self.lock();
            chains.retain(|chain, _| Arc::strong_count(chain) > 1);
            let due = chains.iter().filter(|(_, known)| !known.as_ref().is_some_and(is_current));
            due.map(|(chain, _)| Arc::clone(chain)).take(VERIFICATIONS_MAX).collect()
        };
        for chain in due {
            // The event loops add connections meanwhile, so the lock is not held during the verification.
            let verification = Verification::new(&chain, verifier, now);
            let state = verification.expiry.state(now.as_secs());
            self.lock().insert(chain, Some((verification, state)));
        }
        let describe = |(chain, known): (&Arc<PresentedChain>, &Option<(Verification, ExpiryState)>)| {
            let (verification, _) = known.as_ref()?;
            let (fault, connections) = (verification.fault(now)?, Arc::strong_count(chain) as u64 - 1);
            let subject = verification.subject.clone();
            (connections > 0).then_some(FaultyClient { fault, subject, address: chain.address, connections })
        };
        let mut clients: Vec<_> = self.lock().iter().filter_map(describe).collect();
        clients.sort_by(|a, b| (a.fault, &a.subject, a.address).cmp(&(b.fault, &b.subject, b.address)));
        clients
    }

    fn lock(&self) -> MutexGuard<'_, Chains> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::crl::Crl;
    use super::super::identity::read_ca_bundle;
    use super::super::testing::TestCa;
    use super::super::verifier::AllowedNames;
    use super::CertificateFault::{Expired, Expiring, Untrusted};
    use super::*;

    /// The start of the year 2000 in seconds, at which the certificates of `issue_expired` end.
    const END: u64 = 946_684_800;
    const DAY: u64 = 24 * 3600;

    fn trusting(authorities: &[&TestCa]) -> Arc<ClientVerifier> {
        let bundle: String = authorities.iter().map(|authority| authority.pem()).collect();
        Arc::new(ClientVerifier::new(
            read_ca_bundle(bundle.as_bytes()).unwrap(),
            AllowedNames::Any,
            Crl::default(),
        ))
    }

    fn faults(
        clients: &ConnectedClients,
        verifier: &Arc<ClientVerifier>,
        now: u64,
    ) -> Vec<(CertificateFault, u64)> {
        let found = clients.check(verifier, UnixTime::since_unix_epoch(Duration::from_secs(now)));
        found.iter().map(|client| (client.fault, client.connections)).collect()
    }

    #[test]
    fn client_of_a_removed_ca_is_reported_while_it_is_connected() {
        let (old, new, clients) = (TestCa::new("old"), TestCa::new("new"), ConnectedClients::default());
        let chain = [old.issue("api", &[]).der()];
        let mut open = vec![clients.add(None, &chain), clients.add(None, &chain)];
        let renewed = clients.add(None, &[new.issue("api", &[]).der()]);
        assert_eq!(faults(&clients, &trusting(&[&old, &new]), END), []);

        let only_new = trusting(&[&new]);
        assert_eq!(faults(&clients, &only_new, END), [(Untrusted, 2)]);
        assert_eq!(faults(&clients, &trusting(&[&old, &new]), END), []);
        open.pop();
        assert_eq!(faults(&clients, &only_new, END), [(Untrusted, 1)]);
        drop((open, renewed));
        assert_eq!(faults(&clients, &only_new, END), []);
        assert!(clients.is_empty() && clients.add(None, &[]).is_none());
    }

    #[test]
    fn certificate_of_an_open_connection_becomes_expiring_and_then_expired() {
        let (authority, clients) = (TestCa::new("ca"), ConnectedClients::default());
        let (verifier, _open) =
            (trusting(&[&authority]), clients.add(None, &[authority.issue_expired("api").der()]));
        assert_eq!(faults(&clients, &verifier, END - 31 * DAY), []);
        assert_eq!(faults(&clients, &verifier, END - 30 * DAY), [(Expiring, 1)]);
        assert_eq!(faults(&clients, &verifier, END + 1), [(Expired, 1)]);
    }

    #[test]
    fn expired_certificate_that_the_chain_does_not_need_is_no_fault() {
        let (authority, clients) = (TestCa::new("ca"), ConnectedClients::default());
        let _open =
            clients.add(None, &[authority.issue("api", &[]).der(), authority.issue_expired("spare").der()]);
        assert_eq!(faults(&clients, &trusting(&[&authority]), END + 1), []);
    }

    #[test]
    fn one_check_verifies_a_limited_number_of_chains_and_the_next_continues() {
        let (chain, clients) = ([TestCa::new("old").issue("api", &[]).der()], ConnectedClients::default());
        let addresses = (0..=VERIFICATIONS_MAX as u32).map(|number| IpAddr::from(number.to_be_bytes()));
        let _open: Vec<_> = addresses.map(|address| clients.add(Some(address), &chain)).collect();
        let verifier = trusting(&[&TestCa::new("new")]);
        assert_eq!(faults(&clients, &verifier, END).len(), VERIFICATIONS_MAX);
        assert_eq!(faults(&clients, &verifier, END).len(), VERIFICATIONS_MAX + 1);
    }
}
