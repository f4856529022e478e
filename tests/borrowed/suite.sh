# The command line and the helpers that the run.sh scripts of all suites share. Each of them sources this file.
#
#   [ONLY=REGEX] run.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [--build] [--reference | SUBJECT]
#
# SUBJECT is the server program, by default $KONTIKI_BIN or target/release/kontiki. --reference uses etcd 3.6.
# --threads and --io-backend set Kontiki's --kontiki-threads and --kontiki-io-backend. --tls uses mutual TLS. --auth
# enables authentication and sends the suite's requests as an authenticated user. --build only builds the suite, and
# needs no server. ONLY selects tests, like the flag -run of go test.
#
# This file sets the following variables:
#
#   root, bin       the root of the repository, and the directory in which builds are cached
#   side, subject   "kontiki" or "etcd", and the absolute path of the server program
#   configuration   a name such as kontiki-threads-3-epoll-tls-auth, for log files and summaries
#   only_builds     1 with --build, and empty otherwise
#   SUITE_AUTH      exported to the tests; it is 1 with --auth, and empty otherwise
#   SUITE_TLS       the same for --tls

root=$(cd "$(dirname "${BASH_SOURCE[0]}")/../.." && pwd)
bin="$root/tests/borrowed/bin"
side=kontiki subject=${KONTIKI_BIN:-$root/target/release/kontiki} threads= backend= only_builds=
# Kubernetes needs a recent Go, which an older one then downloads.
export SUITE_AUTH= SUITE_TLS= CGO_ENABLED=0 GOTOOLCHAIN=auto

usage() { # PROBLEM
  echo "$1" >&2
  echo "usage: [ONLY=REGEX] run.sh [--threads N] [--io-backend NAME] [--tls] [--auth] [--build] [--reference | SUBJECT]" >&2
  exit 2
}

while [ $# -gt 0 ]; do
  case $1 in
    --threads)
      [[ ${2:-} =~ ^[1-9][0-9]*$ ]] || usage "--threads needs a positive number"
      threads=$2
      shift
      ;;
    --io-backend)
      [[ ${2:-} =~ ^(io_uring|epoll)$ ]] || usage "--io-backend needs io_uring or epoll"
      backend=$2
      shift
      ;;
    --tls) SUITE_TLS=1 ;;
    --auth) SUITE_AUTH=1 ;;
    --build) only_builds=1 ;;
    --reference) side=etcd subject="$bin/etcd36/etcd" ;;
    -*) usage "unknown option $1" ;;
    *) subject=$1 ;;
  esac
  shift
done
[ "$side" = kontiki ] || [ -z "$threads$backend" ] || usage "--threads and --io-backend do not apply to --reference"

command -v go >/dev/null || { echo "run.sh needs Go (https://go.dev/dl)" >&2; exit 1; }
if [ "$side" = etcd ]; then bash "$root/tests/borrowed/get-etcd.sh" etcd36; fi
if [ -z "$only_builds" ]; then
  [ -x "$subject" ] || { echo "$subject is not executable; run cargo build --release -p kontiki" >&2; exit 1; }
  subject=$(realpath "$subject")
fi
configuration=$side${threads:+-threads-$threads}${backend:+-$backend}${SUITE_TLS:+-tls}${SUITE_AUTH:+-auth}
mkdir -p "$root/target/tmp"

# The suites choose the server's flags themselves, but all of them pass these variables on to it.
if [ -n "$threads" ]; then export ETCD_KONTIKI_THREADS=$threads; fi
if [ -n "$backend" ]; then export ETCD_KONTIKI_IO_BACKEND=$backend; fi

# Prints a short hash of the contents of the files. A cached test program has the hash of its sources in its path.
fingerprint() { # FILE...
  cat "$@" | sha256sum | cut -c 1-12
}

# Builds the test program for a Go package, unless it exists already.
build_tests() { # PROGRAM MODULE_DIRECTORY GO_TEST_ARGUMENT...
  [ -x "$1" ] || (cd "$2" && go test -c -trimpath -vet=off -o "$1" "${@:3}")
}
