#!/usr/bin/env bash
# rustls 0.23.49: the unbuffered API takes the caller's buffers, but does not encrypt or decrypt into them. Each record that
# is sent is built in a new allocation and then copied to the caller's buffer. Each record that is received is copied out
# of the caller's buffer into a new allocation, to which the returned payload points. A sender therefore copies every
# byte twice, whereas with the buffered API and a vectored write it copies it once.
#
# Output seen:
#   encrypting 64 records of 16 KiB allocated 1024 KiB
#   decrypting them allocated 1024 KiB, and 0 payloads were in the caller's buffer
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
cargo add --quiet allocation-counter@=0.8.1
cat >src/main.rs <<'EOF'
#![allow(deprecated)]
use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::ConnectionState;
use rustls::{ClientConfig, RootCertStore, ServerConfig};

const RECORDS: usize = 64;

/// Takes one step of the handshake of `$side`.
macro_rules! step {
    ($side:ident, $input:ident, $output:ident) => {
        let status = $side.process_tls_records(&mut $input);
        match status.state.unwrap() {
            ConnectionState::EncodeTlsData(mut data) => {
                let mut buffer = [0; 4096];
                let len = data.encode(&mut buffer).unwrap();
                $output.extend(&buffer[..len]);
            }
            ConnectionState::TransmitTlsData(data) => data.done(),
            _ => {}
        }
        let consumed = status.discard;
        $input.drain(..consumed);
    };
}

/// Returns the memory that `work` allocates in KiB, rounded down to a multiple of the size of a record.
fn allocated_kib(work: impl FnOnce()) -> u64 {
    allocation_counter::measure(work).bytes_total / (16 << 10) * 16
}

fn main() {
    let certificate = CertificateDer::from_pem_file("cert.pem").unwrap();
    let key = PrivateKeyDer::from_pem_file("key.pem").unwrap();
    let server = ServerConfig::builder().with_no_client_auth().with_single_cert(vec![certificate.clone()], key);
    let mut server = UnbufferedServerConnection::new(Arc::new(server.unwrap())).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate).unwrap();
    let client = Arc::new(ClientConfig::builder().with_root_certificates(roots).with_no_client_auth());
    let mut client = UnbufferedClientConnection::new(client, "localhost".try_into().unwrap()).unwrap();
    let (mut to_client, mut to_server) = (Vec::new(), Vec::new());
    for _ in 0..50 {
        step!(client, to_client, to_server);
        step!(server, to_server, to_client);
    }

    let (plaintext, mut wire, mut len) = (vec![7; RECORDS << 14], vec![0; RECORDS << 15], 0);
    let Ok(ConnectionState::WriteTraffic(mut writer)) = client.process_tls_records(&mut []).state else { panic!() };
    let kib = allocated_kib(|| len = writer.encrypt(&plaintext, &mut wire).unwrap());
    println!("encrypting {RECORDS} records of 16 KiB allocated {kib} KiB");

    let (buffer, mut at, mut received, mut in_place) = (wire.as_ptr_range(), 0, 0, 0);
    let kib = allocated_kib(|| {
        while received < plaintext.len() {
            let status = server.process_tls_records(&mut wire[at..len]);
            at += status.discard;
            let Ok(ConnectionState::ReadTraffic(mut reader)) = status.state else { panic!() };
            let record = reader.next_record().unwrap().unwrap();
            (at, received) = (at + record.discard, received + record.payload.len());
            in_place += usize::from(buffer.contains(&record.payload.as_ptr()));
        }
    });
    println!("decrypting them allocated {kib} KiB, and {in_place} payloads were in the caller's buffer");
}
EOF
output=$(cargo run --quiet --target-dir target)
echo "$output"
[ "$output" = "encrypting 64 records of 16 KiB allocated 1024 KiB
decrypting them allocated 1024 KiB, and 0 payloads were in the caller's buffer" ]
