#!/usr/bin/env bash
# Runs third-party etcd clients against the server under test. Each client gets a new, empty server.
#
#   run.sh [--secure] [SUBJECT [CLIENT...]]
#
# SUBJECT is the server program, by default $KONTIKI_BIN or target/debug/kontiki. The clients are go, etcdctl,
# members, python, patroni, node, java, rust, haproxy and caddy; by default all of them run. The last two are the
# Go client with large puts behind that proxy. etcdctl and members compare the server with real etcd.
# A client whose tools are not installed is skipped and listed at the end, unless it is
# go or was requested by name, in which case the run fails.
#
# With --secure, the servers require mutual TLS, and the client libraries also meet enabled authentication. They find
# their files in CLIENT_CA, CLIENT_CERT and CLIENT_KEY. Variables such as ETCD_KONTIKI_THREADS reach the server.
#
# A client program gets HOST:PORT as its argument. When it prints the line "restart", this script kills the
# server, restarts it on the same data, and then writes a line to the client's standard input. The last line
# that a successful client prints is "ok".
set -euo pipefail
here=$(cd "$(dirname "$0")" && pwd)
root=$(cd "$here/../.." && pwd)
bin="$root/tests/borrowed/bin"
export SCHEME=http
if [ "${1:-}" = --secure ]; then SCHEME=https && shift; fi
subject=${1:-${KONTIKI_BIN:-$root/target/debug/kontiki}}
shift || true
# Downloaded packages and build products are cached here between runs.
built="$root/target/clients"
client_timeout_s=120
# Logins are cheap, so that they end in time on a busy machine.
export ETCD_BCRYPT_COST=4
mkdir -p "$root/target/tmp" "$built"
scratch=$(mktemp -d "$root/target/tmp/clients.XXXXXX")
pids=()
# Kills the processes that this script started and removes their data.
finish() {
  for pid in "${pids[@]}"; do kill_and_wait "$pid"; done
  rm -rf "$scratch"
}
trap finish EXIT

if [ "$SCHEME" = https ]; then
  bash "$root/tests/borrowed/get-etcd.sh" etcd37
  pki=$scratch/certificates
  bash "$root/tests/borrowed/certificates.sh" "$pki" root tester
  export {ETCD_{,PEER_}TRUSTED_CA_FILE,ETCDCTL_CACERT}="$pki/ca.crt" ETCD_{,PEER_}CLIENT_CERT_AUTH=true
  export {ETCD_{,PEER_}CERT_FILE,ETCDCTL_CERT}="$pki/anonymous.crt" {ETCD_{,PEER_}KEY_FILE,ETCDCTL_KEY}="$pki/anonymous.key"
fi

kill_and_wait() { # PID
  kill -9 "$1" 2>/dev/null || true
  wait "$1" 2>/dev/null || true
}

# shellcheck source=tests/clients/ports.sh
source "$here/ports.sh"

start() { # PROGRAM NAME: starts a server on new ports; sets `endpoint` and `peer`
  advance_port
  endpoint=127.0.0.1:$port
  advance_port
  peer=$SCHEME://127.0.0.1:$port
  serve "$1" "$2"
}

serve() { # PROGRAM NAME: starts a server at `endpoint` on NAME's data; sets `server` to its pid
  local log="$scratch/$2.log"
  "$1" --name=m0 --data-dir="$scratch/$2" --listen-client-urls="$SCHEME://$endpoint" \
    --advertise-client-urls="$SCHEME://$endpoint" --listen-peer-urls="$peer" \
    --initial-advertise-peer-urls="$peer" --initial-cluster="m0=$peer" >"$log" 2>&1 &
  server=$!
  pids+=("$server")
  for _ in $(seq 300); do
    grep -qs 'ready to serve client requests' "$log" && return
    kill -0 "$server" 2>/dev/null || break
    sleep 0.1
  done
  echo "$2 did not start:" >&2
  tail -n 5 "$log" >&2
  return 1
}

secure() { # CLIENT: enables authentication at `endpoint`, and exports the client's credentials
  local ctl=("$bin/etcd37/etcdctl" --endpoints="$endpoint" --command-timeout=60s) user certificate=tester
  for user in root tester; do
    "${ctl[@]}" role add "$user"
    "${ctl[@]}" user add "$user:password"
    "${ctl[@]}" user grant-role "$user" "$user"
  done
  "${ctl[@]}" role grant-permission tester readwrite '' --from-key
  "${ctl[@]}" auth enable
  case $1 in
    go) certificate=root ;;           # Only root may compact.
    patroni) certificate=anonymous ;; # The JSON gateway accepts only passwords.
  esac
  export CLIENT_CA=$pki/ca.crt CLIENT_CERT=$pki/$certificate.crt CLIENT_KEY=$pki/$certificate.key
}

check() { # NAME COMMAND...: runs a client against a new server and handles its restart requests
  local name=$1 started_at=$SECONDS line result=''
  shift
  start "$subject" "$name"
  if [ "$SCHEME" = https ]; then secure "$name" >/dev/null; fi
  mkfifo "$scratch/$name.in" "$scratch/$name.out"
  # Clients also log the errors that the checks provoke, so standard error is shown only after a failure.
  timeout "$client_timeout_s" "$@" "$endpoint" <"$scratch/$name.in" >"$scratch/$name.out" 2>"$scratch/$name.err" &
  local client=$!
  pids+=("$client")
  exec 3>"$scratch/$name.in" 4<"$scratch/$name.out"
  while read -r line <&4; do
    if [ "$line" = restart ]; then
      kill_and_wait "$server"
      serve "$subject" "$name"
      echo started >&3
    else
      result=$line
      [ "$line" = ok ] || echo "$name: $line"
    fi
  done
  exec 3>&- 4<&-
  if ! wait "$client" || [ "$result" != ok ]; then
    tail -n 20 "$scratch/$name.err" >&2
    echo "$name: failed after $((SECONDS - started_at)) s (the time limit is $client_timeout_s s)" >&2
    return 1
  fi
  echo "$name: ok, $((SECONDS - started_at)) s"
}

needs() { # PROGRAM...: succeeds if all of them are installed
  local program
  for program; do command -v "$program" >/dev/null || return 1; done
}

# Each client NAME defines NAME_tools (what to install), has_NAME (whether it is installed) and run_NAME.
go_tools="Go (https://go.dev/dl)"
has_go() { needs go; }
run_go() {
  (cd "$here/go" && go build -o "$built/go" .)
  check go "$built/go"
}

etcdctl_tools="etcd and etcdctl (run tests/borrowed/get-etcd.sh)"
has_etcdctl() { needs "$bin"/etcd{36,37}/{etcd,etcdctl}; }
run_etcdctl() {
  local version reference
  for version in 36 37; do
    start "$bin/etcd$version/etcd" "reference$version"
    reference=$endpoint
    ETCD_KONTIKI_ETCD_VERSION=3.${version#3} start "$subject" "subject$version"
    bash "$here/etcdctl.sh" "$reference" "$endpoint" "$bin/etcd$version/etcdctl"
  done
}

members_tools=$etcdctl_tools
has_members() { has_etcdctl; }
run_members() {
  ETCD_KONTIKI_ETCD_VERSION=3.6 bash "$here/members.sh" "$bin/etcd36/etcd" "$subject" "$bin/etcd36/etcdctl"
}

python_tools="Python 3.9 or newer with venv (apt-get install python3-venv)"
has_python() { python3 -c 'import ensurepip, sys, venv; sys.exit(sys.version_info < (3, 9))' 2>/dev/null; }
run_python() {
  local python="$built/python/bin/python" stubs="$built/python/stubs"
  [ -x "$python" ] || python3 -m venv "$built/python"
  "$python" -m pip install --quiet --requirement "$here/python/requirements.txt"
  mkdir -p "$stubs"
  "$python" -m grpc_tools.protoc -I "$root/net/proto" --python_out="$stubs" --grpc_python_out="$stubs" \
    kv.proto auth.proto rpc.proto
  PYTHONPATH="$stubs" check python "$python" "$here/python/client.py"
}

patroni_tools=$python_tools
has_patroni() { has_python; }
run_patroni() {
  local python="$built/patroni/bin/python"
  [ -x "$python" ] || python3 -m venv "$built/patroni"
  "$python" -m pip install --quiet --requirement "$here/patroni/requirements.txt"
  check patroni "$python" "$here/patroni/client.py"
}

node_tools="Node 18 or newer with npm (apt-get install nodejs npm)"
has_node() { needs node npm && [ "$(node -p 'parseInt(process.versions.node) >= 18')" = true ]; }
run_node() {
  mkdir -p "$built/node"
  cp "$here"/node/package{,-lock}.json "$built/node"
  npm ci --prefix "$built/node" --ignore-scripts --no-audit --no-fund --silent
  NODE_PATH="$built/node/node_modules" check node node "$here/node/client.js"
}

java_tools="a Java 11 development kit and Maven (apt-get install default-jdk-headless maven)"
has_java() { needs java javac mvn; }
run_java() {
  local classpath="$built/java/classpath"
  mkdir -p "$built/java"
  mvn --batch-mode --quiet --file "$here/java/pom.xml" dependency:build-classpath -Dmdep.outputFile="$classpath" \
    >"$built/java/log" 2>&1 || { cat "$built/java/log" >&2; return 1; }
  check java java -cp "$(cat "$classpath")" "$here/java/Client.java"
}

rust_tools="Rust (https://rustup.rs)"
has_rust() { needs cargo; }
run_rust() {
  CARGO_TARGET_DIR="$built/rust" cargo build --quiet --locked --manifest-path "$here/rust/Cargo.toml"
  check rust "$built/rust/debug/kontiki-client-check"
}

check_proxy() { # PROXY
  (cd "$here/go" && go build -o "$built/uploads" ./uploads)
  advance_port
  check "$1" bash "$here/proxy.sh" "$1" "$scratch" "$port" "$built/uploads"
}

haproxy_tools="Go and HAProxy (apt-get install haproxy), and a run without --secure"
has_haproxy() { needs go haproxy && [ "$SCHEME" = http ]; }
run_haproxy() { check_proxy haproxy; }

caddy_tools="Go and Caddy (apt-get install caddy), and a run without --secure"
has_caddy() { needs go caddy && [ "$SCHEME" = http ]; }
run_caddy() { check_proxy caddy; }

clients=(go etcdctl members python patroni node java rust haproxy caddy)
skipped=()
if [ $# -gt 0 ]; then
  clients=("$@")
fi
for client in "${clients[@]}"; do
  declare -F "run_$client" >/dev/null || { echo "run.sh: unknown client $client" >&2; exit 2; }
  tools="${client}_tools"
  if "has_$client"; then
    "run_$client"
  elif [ $# -gt 0 ] || [ "$client" = go ]; then
    echo "$client: needs ${!tools}" >&2
    exit 1
  else
    skipped+=("$client: SKIPPED, needs ${!tools}")
  fi
done
[ ${#skipped[@]} = 0 ] || printf '%s\n' "${skipped[@]}"
