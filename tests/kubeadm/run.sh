#!/usr/bin/env bash
# Tests the container image and the packages of a release under real kubeadm, kubelet, containerd and systemd.
#
#   run.sh [--dist DIRECTORY] [--list] [SCENARIO...]      default: all scenarios
#
# --dist  names the output of `cargo xtask dist`. The default is target/dist.
# --list  prints the names of the scenarios, which are the files in scenarios/.
#
# KONTIKI_LAB_DIR        holds the cache, the nodes' files and the logs. The default is target/kubeadm.
# KONTIKI_DEBIAN_MIRROR  is the URL of a Debian mirror. The default is the one in this host's apt sources.
#
# runs/SCENARIO/log in KONTIKI_LAB_DIR has the output of every command. After a failure, runs/SCENARIO/nodes/NODE/var
# also remains, with the data directory, the pods' logs in log/pods, and the journal in log/journal.
#
# A scenario says in its first comment what it does, and begins by sourcing lib/scenario.sh. `check` records a failure
# and continues, whereas `require` ends the scenario. `eventually` repeats a command until it succeeds, and
# `follow_guide NODE HEADING` runs the commands of a section of the Kubernetes guide. The release check runs the
# scenarios that KUBEADM_SCENARIOS in xtask/src/checks.rs lists.
#
# docs/internals/testing/README.md#kubeadm-and-systemd describes the nodes and the prerequisites.
set -euo pipefail
PATH=$PATH:/usr/sbin:/sbin
umask 022
here=$(cd "$(dirname "$0")" && pwd)
repository=${here%/tests/kubeadm}
source "$here/lib/cgroup.sh"
source "$here/lib/versions.sh"

# The preparation and each scenario are killed after this time, which is several times what they need on two cores.
RUN_SECONDS_MAX=3600

fail() { echo "kubeadm: $*" >&2; exit 1; }
usage() { echo "usage: run.sh [--dist DIRECTORY] [--list] [SCENARIO...]" >&2; exit 2; }
list_scenarios() { basename -s .sh "$here"/scenarios/*.sh; }

check_prerequisites() {
  local tool pattern files
  [ "$(uname -m)" = x86_64 ] || fail "the test needs an x86-64 host."
  ((EUID == 0)) || fail "the test needs root, because it creates namespaces and cgroups. Run it with sudo."
  for tool in findmnt:util-linux flock:util-linux ip:iproute2 jq:jq mmdebstrap:mmdebstrap nsenter:util-linux \
    pgrep:procps unshare:util-linux; do
    command -v "${tool%:*}" >/dev/null || fail "${tool%:*} is missing. Install it with \`apt-get install ${tool#*:}\`."
  done
  command -v micromamba >/dev/null || fail "micromamba is missing. Install it as mamba's documentation describes."
  [ -e "$DEBIAN_KEYRING" ] || fail "Debian's keys are missing. Run \`apt-get install debian-archive-keyring\`."
  unshare --user --net true || fail "user namespaces are disabled. Set the sysctl user.max_user_namespaces."
  [ -w "$(cgroup_mount)" ] || fail "the test needs a writable cgroup v2 hierarchy. Run \`mount -t cgroup2 none DIR\`."
  for pattern in 'kontiki-*-oci.tar' 'kontiki_*_amd64.deb' 'kontiki-*-linux-amd64.tar.gz'; do
    mapfile -t files < <(compgen -G "$dist/$pattern")
    ((${#files[@]} == 1)) || fail "$dist must have one file named $pattern. Run \`cargo xtask dist --arch amd64\`."
  done
}

# Runs a command with a time limit, in the test's cgroup and as the first process of a PID namespace. No process, mount
# or cgroup that it creates remains afterwards. The arguments may begin with further options of unshare.
run_confined() { # NAME ARGUMENT...
  local start=$SECONDS status=0 result=passed
  mkdir -p "$LAB_CGROUP/script"
  [ -e "$LAB_CGROUP/cgroup.kill" ] || fail "the test needs cgroup.kill. Use Linux 5.14 or later."
  # The command runs in the background, because bash delays a trap until a foreground command has ended.
  (
    join_cgroup "$LAB_CGROUP/script"
    exec timeout --foreground --signal KILL "$RUN_SECONDS_MAX" unshare --pid --mount-proc --kill-child "${@:2}"
  ) </dev/null {lock}>&- &
  wait $! || status=$? result=FAILED
  ((SECONDS - start < RUN_SECONDS_MAX)) || result="FAILED by reaching the time limit"
  echo "kubeadm: $1 $result after $((SECONDS - start)) s, with $(cgroup_cpu_seconds "$LAB_CGROUP") s of CPU time"
  remove_cgroup "$LAB_CGROUP" || fail "cannot remove the cgroup $LAB_CGROUP."
  return "$status"
}

dist=$repository/target/dist
scenarios=()
while (($# > 0)); do
  case $1 in
    --dist) (($# > 1)) || usage; dist=$2; shift ;;
    --list) list_scenarios; exit ;;
    -*) usage ;;
    *) [ -f "$here/scenarios/$1.sh" ] || { echo "kubeadm: there is no scenario named $1; see --list." >&2; exit 2; }
      scenarios+=("$1") ;;
  esac
  shift
done
((${#scenarios[@]} > 0)) || mapfile -t scenarios < <(list_scenarios)
check_prerequisites

lab=$(realpath -m "${KONTIKI_LAB_DIR:-$repository/target/kubeadm}")
mkdir -p "$lab"
exec {lock}>"$lab/lock"
flock --nonblock "$lock" || fail "another run is using $lab. Wait for it, or set KONTIKI_LAB_DIR."

LAB_CACHE=$lab/cache
LAB_CGROUP=$(cgroup_mount)/kontiki-kubeadm-$(cksum <<<"$lab" | cut -d' ' -f1)
LAB_DIST=$(realpath "$dist")
export LAB_CACHE LAB_CGROUP LAB_DIST LAB_REPOSITORY=$repository
trap 'remove_cgroup "$LAB_CGROUP"' EXIT
trap 'exit 129' HUP
trap 'exit 130' INT
trap 'exit 143' TERM
remove_cgroup "$LAB_CGROUP" # A run that was ended by SIGKILL leaves its cgroup behind.

run_confined "the preparation" bash "$here/prepare.sh"

failed=()
for scenario in "${scenarios[@]}"; do
  echo "kubeadm: running $scenario"
  export LAB_RUN=$lab/runs/$scenario
  rm -rf "$LAB_RUN"
  mkdir -p "$LAB_RUN"
  if run_confined "$scenario" --net bash "$here/scenarios/$scenario.sh"; then
    rm -rf "$LAB_RUN/nodes"
  else
    failed+=("$scenario")
  fi
done
((${#failed[@]} == 0)) || fail "these scenarios failed: ${failed[*]}. Their logs and nodes are in $lab/runs."
