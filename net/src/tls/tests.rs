//! Tests which kinds of certificates are accepted, on both sides of a connection.
//!
//! The certificates come from `tests/fixtures/tls/kinds.sh`. A case names the presented chain, leaf first, and
//! the trusted certificates. Go 1.26 gives the same verdict for each case, unless a comment says otherwise.

use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::Acceptor;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls::{Connection, Error};
use x509_cert::der::Decode;

use super::certificate::{Purpose, X509};
use super::client::{Client, Trust};
use super::crl::Crl;
use super::identity::{parse_key_pair, read_ca_bundle};
use super::protocol::{Protocol, TlsOptions};
use super::server::Server;
use super::testing::{IssuedCert, TestCa, protocol};
use super::trust::TrustStore;
use super::verifier::{AllowedNames, ClientVerifier};
use crate::gocompat::tls_errors::describe;

const ACCEPTED: &[(&str, &str)] = &[
    ("plain", "root"),
    ("rsa", "root"),
    ("ed25519", "root"),
    ("long-serial", "root"),
    ("self", "self"),
    ("ca-as-leaf", "root"),
    ("plain", "plain"),
    ("sha512", "root"),
    ("p384-sha512 p384-ca", "root"),
    ("under-p521", "p521-root"),
    ("p521-sha384", "p521-root"),
    ("p521", "p521-root"),
    ("p521-sec1", "root"),
    ("any-usage", "root"),
    ("policy policy-ca", "self root"),
    ("v1", "root"),
    ("under-v1-root", "v1-root"),
    ("inside named-ca", "root"),
];

const UNKNOWN: &str = "certificate signed by unknown authority";
const EXPIRED: &str = "certificate has expired";
const NOT_CA: &str = "certificate is not authorized to sign other certificates";
const USAGE: &str = "certificate specifies an incompatible key usage";
const NAME: &str = "not authorized to sign for this name";

const REJECTED: &[(&str, &str, &str)] = &[
    ("self", "root", UNKNOWN),
    ("self self", "root", UNKNOWN),
    ("self-expired", "self-expired", EXPIRED),
    ("self-email", "self-email", USAGE),
    ("under-self-expired", "self-expired", EXPIRED),
    ("under-self-email", "self-email", USAGE),
    ("sha512", "plain", UNKNOWN),
    ("under-plain", "plain", NOT_CA),
    ("under-plain plain", "root", NOT_CA),
    ("sha1", "root", "insecure or unsupported algorithm"),
    ("p521", "root", UNKNOWN),
    ("any-under-email email-ca", "root", USAGE),
    ("unknown-critical", "root", "unhandled critical extension 1.2.3.5"),
    ("unknown-critical", "unknown-critical", "unhandled critical extension 1.2.3.5"),
    ("without-policy explicit-ca", "root", "require an explicit policy"),
    ("v1", "v1-root", UNKNOWN),
    ("under-v1 v1", "root", NOT_CA),
    ("under-no-sign no-sign-ca", "root", NOT_CA),
    ("under-no-sign", "no-sign-ca", NOT_CA),
    ("too-deep short-ca", "short-root", "too many intermediates"),
    ("outside named-ca", "root", NAME),
    ("outside", "named-ca", NAME),
    ("negative-serial", "root", "negative serial number"),
    // Go accepts this key, but it is weak.
    ("under-weak", "weak-root", "RSA key with fewer than 2048"),
];

/// Returns the certificates and keys with the given space-separated names, in PEM.
fn pem(names: &str) -> String {
    let section = |name| {
        let mut sections = include_str!("../../tests/fixtures/tls/kinds.pem").split("# ");
        sections.find_map(|section| section.strip_prefix(&format!("{name}\n"))).expect(name)
    };
    names.split(' ').map(section).collect()
}

fn chain(names: &str) -> Vec<CertificateDer<'static>> {
    CertificateDer::pem_slice_iter(pem(names).as_bytes()).map(Result::unwrap).collect()
}

fn store(names: &str) -> Arc<TrustStore> {
    read_ca_bundle(pem(names).as_bytes()).unwrap()
}

fn identity(names: &str) -> Arc<CertifiedKey> {
    parse_key_pair(pem(names).as_bytes(), pem(names).as_bytes(), &protocol()).unwrap()
}

/// Returns a time in the year 2096, at which all certificates are valid except those named as expired.
fn valid_time() -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(4_000_000_000))
}

fn verify(chain: &[CertificateDer<'_>], trusted: &str, purpose: Purpose) -> Result<(), String> {
    store(trusted).verify(&chain[0], &chain[1..], purpose, valid_time()).map_err(|error| describe(&error))
}

/// Runs a handshake in memory. Neither side verifies the chain, which keeps the clock out of the test, but
/// the client verifies the server's signature.
fn handshake(identity: Arc<CertifiedKey>, version: &str) -> Result<(), Error> {
    let options = TlsOptions { max_version: version.to_owned(), ..TlsOptions::default() };
    let (protocol, _) = Protocol::new(&options).unwrap();
    handshake_between(&protocol, &protocol, identity).map(drop)
}

/// Works like [`handshake`] for a client and a server with different settings, and returns the client's session.
fn handshake_between(
    client: &Protocol,
    protocol: &Protocol,
    identity: Arc<CertifiedKey>,
) -> Result<Connection, Error> {
    let client = Client::new(client, None, Trust::Any, AllowedNames::Any).unwrap();
    let mut client = Connection::from(client.connect("host.test").unwrap());
    let (mut acceptor, mut bytes) = (Acceptor::default(), Vec::new());
    client.write_tls(&mut bytes).unwrap();
    acceptor.read_tls(&mut &bytes[..]).unwrap();
    let accepted = acceptor.accept().map_err(|(error, _)| error)?.unwrap();
    let config = Server::new(protocol, identity, None).unwrap().config_for(&accepted.client_hello());
    let mut server = Connection::from(accepted.into_connection(config).map_err(|(error, _)| error)?);
    let (mut sender, mut receiver) = (&mut server, &mut client);
    while sender.wants_write() {
        bytes.clear();
        sender.write_tls(&mut bytes).unwrap();
        let mut unread = &bytes[..];
        while !unread.is_empty() {
            receiver.read_tls(&mut unread).unwrap();
            receiver.process_new_packets()?;
        }
        (sender, receiver) = (receiver, sender);
    }
    assert!(!client.is_handshaking() && !server.is_handshaking());
    Ok(client)
}

#[test]
fn key_exchange_uses_the_first_group_of_common_clients_without_a_retry() {
    use rustls::crypto::aws_lc_rs::kx_group::*;
    for groups in [
        protocol().provider.kx_groups.clone(),
        // These are the groups of Go 1.26, without and with FIPS 140-3.
        vec![X25519MLKEM768, SECP256R1MLKEM768, SECP384R1MLKEM1024, X25519, SECP256R1, SECP384R1],
        vec![SECP256R1MLKEM768, SECP384R1MLKEM1024, SECP256R1, SECP384R1],
        vec![X25519, SECP384R1],
        vec![SECP256R1, SECP384R1, X25519],
        vec![SECP384R1MLKEM1024, SECP384R1],
        vec![SECP384R1],
    ] {
        let (mut client, first) = (protocol(), groups[0].name());
        Arc::make_mut(&mut client.provider).kx_groups = groups;
        let session = handshake_between(&client, &protocol(), identity("plain")).unwrap();
        assert_eq!(session.negotiated_key_exchange_group().map(|group| group.name()), Some(first));
        assert_eq!(session.handshake_kind(), Some(rustls::HandshakeKind::Full), "{first:?} needed a retry");
    }
}

#[test]
fn peers_negotiate_the_same_group_and_cipher_as_those_of_etcd() {
    let session = handshake_between(&protocol(), &protocol(), identity("plain")).unwrap();
    assert_eq!(session.negotiated_key_exchange_group().unwrap().name(), rustls::NamedGroup::X25519MLKEM768);
    assert_eq!(
        session.negotiated_cipher_suite().unwrap().suite(),
        rustls::CipherSuite::TLS13_AES_128_GCM_SHA256
    );
}

#[test]
fn server_chooses_aes_128_unless_the_client_prefers_chacha20() {
    use rustls::crypto::aws_lc_rs::cipher_suite::{
        TLS13_AES_128_GCM_SHA256 as AES_128, TLS13_AES_256_GCM_SHA384 as AES_256,
        TLS13_CHACHA20_POLY1305_SHA256 as CHACHA20,
    };
    for (offered, chosen) in [
        (vec![AES_256, CHACHA20, AES_128], AES_128),
        (vec![CHACHA20, AES_128], CHACHA20),
        (vec![AES_256], AES_256),
    ] {
        let mut client = protocol();
        Arc::make_mut(&mut client.provider).cipher_suites = offered;
        client.versions = vec![&rustls::version::TLS13];
        let session = handshake_between(&client, &protocol(), identity("plain")).unwrap();
        assert_eq!(session.negotiated_cipher_suite(), Some(chosen));
    }
}

#[test]
fn chains_that_go_accepts_are_accepted() {
    for (presented, trusted) in ACCEPTED {
        for purpose in [Purpose::Client, Purpose::Server] {
            assert_eq!(verify(&chain(presented), trusted, purpose), Ok(()), "{presented}");
        }
    }
}

#[test]
fn invalid_and_weak_chains_are_rejected_in_words() {
    for (presented, trusted, reason) in REJECTED {
        for purpose in [Purpose::Client, Purpose::Server] {
            let error = verify(&chain(presented), trusted, purpose).expect_err(presented);
            assert!(error.contains(reason) && !error.contains(['(', '{']), "{presented}: {error}");
        }
    }
    assert_eq!(verify(&chain("server-only"), "root", Purpose::Server), Ok(()));
    assert!(verify(&chain("server-only"), "root", Purpose::Client).unwrap_err().contains(USAGE));
}

#[test]
fn damaged_signature_is_rejected_in_every_accepted_kind() {
    for (presented, trusted) in ACCEPTED {
        for index in 0..chain(presented).len() {
            let mut chain = chain(presented);
            let mut damaged = chain[index].to_vec();
            *damaged.last_mut().unwrap() ^= 1;
            chain[index] = damaged.into();
            assert!(verify(&chain, trusted, Purpose::Client).is_err(), "{presented}");
        }
    }
}

/// The signature must also cover the parts that are left out of the simplified form.
#[test]
fn change_to_any_byte_of_a_certificate_is_rejected() {
    let (original, roots) = (chain("policy").remove(0), store("policy-ca"));
    let verify = |der: Vec<u8>| roots.verify(&der.into(), &[], Purpose::Client, valid_time());
    assert_eq!(verify(original.to_vec()), Ok(()));
    for offset in 0..original.len() {
        let mut changed = original.to_vec();
        changed[offset] ^= 1;
        assert!(verify(changed).is_err(), "offset {offset}");
    }
}

#[test]
fn every_accepted_kind_can_be_presented_only_with_its_key() {
    for version in ["TLS1.2", "TLS1.3"] {
        for (presented, _) in ACCEPTED {
            assert_eq!(handshake(identity(presented), version), Ok(()), "{presented} {version}");
        }
        for (presented, key) in [("p521", "p521-sec1"), ("self", "plain"), ("v1", "plain")] {
            assert!(parse_key_pair(pem(presented).as_bytes(), pem(key).as_bytes(), &protocol()).is_err());
            let mismatched = CertifiedKey::new(chain(presented), Arc::clone(&identity(key).key));
            let error = handshake(Arc::new(mismatched), version).unwrap_err();
            assert!(describe(&error).contains("invalid signature"), "{presented} {version}: {error}");
        }
    }
}

#[test]
fn label_of_a_private_key_and_the_optional_fields_of_pkcs8_do_not_matter() {
    use base64::Engine;
    use x509_cert::der::{AnyRef, Encode, Tag};
    for name in ["plain", "rsa", "ed25519", "p521", "p521-sec1"] {
        let key = rustls::pki_types::PrivateKeyDer::from_pem_slice(pem(name).as_bytes()).unwrap();
        let mut fields = Vec::<AnyRef<'_>>::from_der(key.secret_der()).unwrap();
        if name != "p521-sec1" {
            fields[0] = AnyRef::new(Tag::Integer, &[1]).unwrap();
            fields.push(AnyRef::from_der(b"\xa1\x04\x03\x02\x00\x07").unwrap());
        }
        let text = base64::engine::general_purpose::STANDARD.encode(fields.to_der().unwrap());
        for label in ["PRIVATE KEY", "EC PRIVATE KEY"] {
            let file = format!("-----BEGIN {label}-----\n{text}\n-----END {label}-----\n");
            assert!(
                parse_key_pair(pem(name).as_bytes(), file.as_bytes(), &protocol()).is_ok(),
                "{name} {label}"
            );
        }
    }
}

#[test]
fn names_and_revocation_are_checked_in_every_accepted_kind() {
    for (presented, trusted) in ACCEPTED {
        let (chain, common_name) = (chain(presented), presented.split(' ').next().unwrap());
        let is_accepted = |allowed, revoked| {
            let verifier = ClientVerifier::new(store(trusted), allowed, revoked);
            verifier.verify_client_cert(&chain[0], &chain[1..], valid_time()).is_ok()
        };
        let has_name = |name: &str| is_accepted(AllowedNames::CommonNames(vec![name.into()]), Crl::default());
        let has_host = |host: &str| is_accepted(AllowedNames::Hosts(vec![host.into()]), Crl::default());
        assert!(has_name(common_name) && !has_name("other") && !has_host("other.test"), "{presented}");
        // A version 1 certificate has no alternative names.
        assert_eq!(has_host("host.test"), *presented != "v1", "{presented}");
        let serial = X509::from_der(&chain[0]).unwrap().tbs_certificate().serial_number().as_bytes().to_vec();
        let issued = IssuedCert { certificate: String::new(), key: String::new(), serial };
        let revoked = Crl::read(TestCa::new("ca").revoke(&[&issued]).der()).unwrap();
        assert!(!is_accepted(AllowedNames::Any, revoked), "{presented}");
    }
}
