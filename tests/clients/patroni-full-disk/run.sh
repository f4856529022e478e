#!/usr/bin/env bash
# Installs Patroni, and runs check.py against the server program SUBJECT. It needs root and PostgreSQL's server.
#
#   run.sh SUBJECT
set -euo pipefail
subject=${1:?usage: run.sh SUBJECT}
here=$(cd "$(dirname "$0")" && pwd)
built=$(cd "$here/../../.." && pwd)/target/clients/patroni-full-disk
# Debian keeps these programs outside the search path.
for programs in /usr/lib/postgresql/*/bin; do PATH=$PATH:$programs; done
command -v initdb >/dev/null || { echo "run.sh: needs PostgreSQL (apt-get install postgresql)" >&2; exit 1; }
[ -x "$built/bin/python" ] || python3 -m venv "$built"
"$built/bin/python" -m pip install --quiet --requirement "$here/requirements.txt"
# All processes and mounts end with these namespaces.
exec unshare --net --ipc --pid --mount-proc --kill-child "$built/bin/python" "$here/check.py" "$subject" "$built/scratch"
