#!/usr/bin/env bash
# Follows docs/guides/patroni.md with two Patroni nodes and PostgreSQL, on the cluster of the production checklist.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/patroni.sh
#
# It needs PostgreSQL's server, and installs the release of Patroni that tests/clients/patroni uses. Every code block of
# the guide must be used, and must print what the guide shows.
set -euo pipefail
tests=$(cd "$(dirname "$0")/.." && pwd)
venv=${tests%/*}/target/clients/patroni-guide
# Debian keeps these programs outside the search path.
for programs in /usr/lib/postgresql/*/bin; do PATH=$PATH:$programs; done
PATH=$venv/bin:$tests/borrowed/bin/etcd37:$PATH
# The downloads come first, because lib.sh takes the network away.
if [ "${1:-}" != --isolated ]; then
  command -v initdb >/dev/null || { echo "patroni.sh: needs PostgreSQL (apt-get install postgresql)" >&2; exit 1; }
  bash "$tests/borrowed/get-etcd.sh" etcd37
  [ -x "$venv/bin/python" ] || python3 -m venv "$venv"
  "$venv/bin/python" -m pip install --quiet --requirement "$tests/clients/patroni/requirements.txt"
fi
source "$tests/guides/lib.sh"
source "$tests/guides/production-cluster.sh"

# Rewrites the paths in a block for a database HOST.
localize_node() { # HOST
  sed -e "s#/etc/patroni/patroni.yml#$scratch/$1/patroni.yml#; s#/etc/patroni#$scratch/pki#" \
    -e "s#/var/lib/postgresql#$scratch/$1#"
}

start_node() { # HOST
  local command
  mkdir "$scratch/$1"
  block patroni etcd3: | localize_node "$1" | sed "s/db1/$1/; s/10\.0\.0\.11/10.0.0.1${1#db}/" >"$scratch/$1/patroni.yml"
  command=$(block patroni 'patroni /etc' | localize_node "$1")
  # Each server needs its own directory for sockets, and refuses to run as root.
  HOME=$scratch/$1 unshare --mount sh -c 'mount -t tmpfs none /run && mkdir /run/postgresql && exec "$@"' sh \
    unshare --map-user=65534 --map-group=65534 bash -c "$command" &>"$scratch/$1/log" &
}

# Runs the block that contains TEXT on db1.
follow_on_node() { # TEXT
  local commands
  commands=$(block patroni "$1" | localize_node db1)
  echo "db1: $1"
  eval "$commands" >"$scratch/db1/output"
  cat "$scratch/db1/output"
}

lists_both_nodes() {
  follow_on_node 'patronictl list' && has_shown_output patroni 'patronictl list' "$scratch/db1/output"
}

sql() { # HOST STATEMENT
  PGPASSWORD=example-password psql --host "10.0.0.1${1#db}" --username postgres --no-align --tuples-only --command "$2"
}
has_rows() { [ "$(sql "$1" 'SELECT count(*) FROM orders')" = "$2" ]; }
is_streaming() { patronictl -c "$scratch/$1/patroni.yml" list --format tsv | grep -P "\t$1\t.*\tstreaming\t"; }
count_lines() { grep -c -- "$2" "$scratch/$1/log" || true; }
has_more_lines() { (($(count_lines "$1" "$2") > $3)); }

# Waits until Patroni on HOST logs TEXT once more.
await_log() { # HOST TEXT
  eventually has_more_lines "$1" "$2" "$(count_lines "$1" "$2")"
}

# Checks that db2 is still the primary that the switchover has made it, and that it replicates a write.
check_primary() { # ROWS
  sql db2 'INSERT INTO orders DEFAULT VALUES'
  eventually has_rows db1 "$1"
  if grep -i demot "$scratch/db2/log"; then echo "Patroni has demoted the primary" && exit 1; fi
}

create_cluster
read_page patroni
follow admin security 'etcdctl auth enable'
follow admin patroni 'role add patroni'
follow pki patroni 'openssl req'

echo '--- Two nodes form a cluster.'
start_node db1
eventually sql db1 'CREATE TABLE orders ()'
start_node db2
eventually lists_both_nodes
await_shown_output admin patroni 'etcdctl get'
follow_on_node switchover
eventually is_streaming db1
check_primary 1

echo '--- The members restart one at a time.'
for member in "${members[@]}"; do
  end_process "$member" TERM
  await_log db2 'the leader with the lock'
  start_member "$member"
  eventually kontiki status
done
check_primary 2

echo '--- The store is unavailable, and the failsafe mode keeps the primary.'
for member in "${members[@]}"; do end_process "$member" KILL; done
await_log db2 'continue to run as a leader because failsafe mode is enabled'
check_primary 3
for member in "${members[@]}"; do start_member "$member"; done
await_log db2 'the leader with the lock'
await_log db1 'following a leader'

echo '--- All members are stopped during a pause.'
follow_on_node 'patronictl pause'
for member in "${members[@]}"; do end_process "$member" TERM; done
await_log db2 'DCS is not accessible'
for member in "${members[@]}"; do start_member "$member"; done
eventually kontiki status
await_log db2 'the leader with the lock'
follow_on_node 'patronictl resume'
check_primary 4

finish patroni
