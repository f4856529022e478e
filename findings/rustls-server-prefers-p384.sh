#!/usr/bin/env bash
# rustls 0.23.49 with ring: a server chooses P-384 for the key exchange whenever the client supports it, although
# both sides list X25519 first and the client has sent its key share for X25519. The handshake then needs a
# HelloRetryRequest, which is one more round trip, and ring's slowest curve. Go's TLS client, and so every
# Kubernetes and etcd client, supports P-384 and sends no key share for it.
#
# Output seen:
#   the client offers [X25519, secp256r1]: X25519, Full
#   the client offers [X25519, secp256r1, secp384r1]: secp384r1, FullWithHelloRetryRequest
#
# The script needs Rust, a C compiler and openssl. It fails if the output changes.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 1 -subj /CN=localhost \
  -addext subjectAltName=DNS:localhost -addext basicConstraints=CA:false -keyout key.pem -out cert.pem 2>/dev/null
cargo init --quiet --name finding --vcs none
cargo add --quiet rustls@=0.23.49 --no-default-features --features ring,std
cat >src/main.rs <<'EOF'
#![allow(deprecated)]
use std::sync::Arc;

use rustls::crypto::ring::{default_provider, kx_group};
use rustls::crypto::{CryptoProvider, SupportedKxGroup};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use rustls::{ClientConfig, ClientConnection, Connection, RootCertStore, ServerConfig, ServerConnection};

fn provider(groups: &[&'static dyn SupportedKxGroup]) -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider { kx_groups: groups.to_vec(), ..default_provider() })
}

fn transfer(from: &mut Connection, to: &mut Connection) {
    let mut bytes = Vec::new();
    while from.wants_write() {
        from.write_tls(&mut bytes).unwrap();
    }
    let mut unread = &bytes[..];
    while !unread.is_empty() {
        to.read_tls(&mut unread).unwrap();
        to.process_new_packets().unwrap();
    }
}

fn main() {
    let groups = [kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    let certificate = CertificateDer::from_pem_file("cert.pem").unwrap();
    for offered in [&groups[..2], &groups[..]] {
        let server = ServerConfig::builder_with_provider(provider(&groups)).with_safe_default_protocol_versions();
        let key = PrivateKeyDer::from_pem_file("key.pem").unwrap();
        let server = server.unwrap().with_no_client_auth().with_single_cert(vec![certificate.clone()], key);
        let mut server = Connection::from(ServerConnection::new(Arc::new(server.unwrap())).unwrap());

        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        let client = ClientConfig::builder_with_provider(provider(offered)).with_safe_default_protocol_versions();
        let client = Arc::new(client.unwrap().with_root_certificates(roots).with_no_client_auth());
        let mut client = Connection::from(ClientConnection::new(client, "localhost".try_into().unwrap()).unwrap());

        for _ in 0..3 {
            transfer(&mut client, &mut server);
            transfer(&mut server, &mut client);
        }
        let (group, kind) = (server.negotiated_key_exchange_group().unwrap(), server.handshake_kind().unwrap());
        println!("the client offers {offered:?}: {:?}, {kind:?}", group.name());
    }
}
EOF
output=$(cargo run --quiet --target-dir target)
echo "$output"
[ "$output" = "the client offers [X25519, secp256r1]: X25519, Full
the client offers [X25519, secp256r1, secp384r1]: secp384r1, FullWithHelloRetryRequest" ]
