# The file that each test of a guide sources first. It restarts the test in namespaces of its own, creates the directory
# $scratch, and defines the functions that take commands from a page.
#
# The hosts of a guide are directories in $scratch, and their addresses in 10.0.0.0/24 are on the loopback interface. All
# processes end with the test.
set -euo pipefail
root=$(cd "$(dirname "$0")/../.." && pwd)
if [ "${1:-}" != --isolated ]; then
  mkdir -p "$root/target/tmp"
  scratch=$(mktemp -d "$root/target/tmp/$(basename "$0" .sh).XXXXXX")
  KONTIKI_BIN=$(realpath "$KONTIKI_BIN") timeout --signal=KILL 600 \
    unshare --map-root-user --net --ipc --pid --mount-proc --fork --kill-child bash "$0" --isolated "$scratch" ||
    { echo "FAILED; the files are in $scratch" && exit 1; }
  rm -rf "$scratch"
  exit
fi
scratch=$2
ip link set lo up
ip address add 10.0.0.0/24 dev lo
unset "${!ETCD@}" {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY

kontiki() { "$KONTIKI_BIN" "$@"; }

# Repeats a command until it succeeds. The limit only keeps a broken run from hanging.
eventually() { # COMMAND...
  local deadline=$((SECONDS + 300))
  until "$@" &>"$scratch/attempt"; do
    ((SECONDS < deadline)) || { echo "$* did not succeed: $(cat "$scratch/attempt")" >&2 && exit 1; }
    sleep 0.2
  done
}

# Splits PAGE.md in docs/guides. Its code block N becomes the file N.in, and the output that the block shows becomes N.out.
read_page() { # PAGE
  mkdir -p "$scratch/blocks/$1"
  awk -v blocks="$scratch/blocks/$1" '
    /^ *```/ { indent = index($0, "`"); kind = substr($0, indent + 3); number += (kind != ""); next }
    { $0 = substr($0, indent) }
    kind ~ /^(sh|ini|yaml)$/ || (kind == "console" && sub(/^\$ /, "")) { print >(blocks "/" number ".in"); next }
    kind == "console" && $0 != "..." { print >(blocks "/" number ".out") }
  ' "$root/docs/guides/$1.md"
}

# Prints the path of the one block of PAGE that contains TEXT.
find_block() { # PAGE TEXT
  local found
  mapfile -t found < <(grep -lF -- "$2" "$scratch/blocks/$1"/*.in)
  [ ${#found[@]} = 1 ] || { echo "${#found[@]} blocks of $1.md contain: $2" >&2 && return 1; }
  echo "${found[0]}"
}

# Prints the block of PAGE that contains TEXT, and records that it has been used.
block() { # PAGE TEXT
  local path
  path=$(find_block "$1" "$2") && touch "$path.used" && cat "$path"
}

# Succeeds if FILE has each line of output that the block shows, apart from the numbers in it.
has_shown_output() { # PAGE TEXT FILE
  local path numbers='s/\w*[0-9]\w*/0/g'
  path=$(find_block "$1" "$2") && ! grep -vxFf <(sed -E "$numbers" "$3") <(sed -E "$numbers" "${path%.in}.out")
}

# Stops the process whose ID is in the file `pid` of HOST.
end_process() { # HOST SIGNAL
  local pid
  pid=$(cat "$scratch/$1/pid")
  kill "-$2" "$pid" 2>/dev/null || true
  while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done 2>/dev/null
}

# Fails unless the test has used every block of PAGE.
finish() { # PAGE
  local path
  for path in "$scratch/blocks/$1"/*.in; do
    [ -e "$path.used" ] || { echo "this block of $1.md was not used:" && cat "$path" && exit 1; }
  done
  echo "The commands of docs/guides/$1.md work."
}
