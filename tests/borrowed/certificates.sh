#!/usr/bin/env bash
# Writes a new certificate authority to DIRECTORY/ca.crt, and issues certificates for mutual TLS on 127.0.0.1.
#
#   certificates.sh DIRECTORY [USER...]
#
# anonymous.crt has no Common Name, so it identifies no user. USER.crt identifies that user. Each certificate suits both
# a server and a client, and has its key in a file that ends in .key.
set -euo pipefail
command -v openssl >/dev/null || { echo "certificates.sh needs OpenSSL (apt-get install openssl)" >&2; exit 1; }
mkdir -p "${1:?usage: certificates.sh DIRECTORY [USER...]}"
cd "$1"

issue() { # NAME SUBJECT OPTION...
  openssl req -x509 -config /dev/null -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc -days 2 \
    -keyout "$1.key" -out "$1.crt" -subj "$2" "${@:3}" 2>log || { cat log >&2; return 1; }
}

issue ca /CN=ca -addext basicConstraints=critical,CA:TRUE -addext keyUsage=critical,keyCertSign
leaf=(-CA ca.crt -CAkey ca.key -addext subjectAltName=IP:127.0.0.1,DNS:localhost
  -addext extendedKeyUsage=serverAuth,clientAuth)
issue anonymous /O=tests "${leaf[@]}"
for user in "${@:2}"; do issue "$user" "/CN=$user" "${leaf[@]}"; done
