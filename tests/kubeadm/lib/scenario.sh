# The file that every scenario sources first. It defines the assertions, and loads the other libraries.
#
# Only the results of assertions and the messages of `say` reach the terminal. The output of all commands goes to the
# scenario's log. A command that fails outside an assertion ends the scenario as a failure.
set -Eeuo pipefail
shopt -s inherit_errexit
: "${LAB_RUN:?start scenarios with run.sh}"
source "$LAB_REPOSITORY/tests/kubeadm/lib/versions.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/cgroup.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/nodes.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/release.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/kubernetes.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/members.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/guide.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/writer.sh"
source "$LAB_REPOSITORY/tests/kubeadm/lib/migration.sh"

# The limit of every wait. It only ends a wait that would never succeed, so it is generous enough for a busy host.
WAIT_SECONDS_MAX=600

log=$LAB_RUN/log
passed=0 failed=0
exec 3>&1 >>"$log" 2>&1

# Prints a message on the terminal and in the log.
say() { printf '[%4d s] %s\n' "$SECONDS" "$*" | tee -a "$log" >&3; }

# Shows the end of what has been logged since the last message.
show_last_output() {
  tail -n 15 "$log" | tac | sed '/^\[ *[0-9]* s\] /,$d' | tac | cut -c1-300 | sed 's/^/    /' >&3
}

# Asserts that a command succeeds. The scenario continues after a failure.
check() { # DESCRIPTION COMMAND...
  local status
  # Bash ignores `set -e` inside the condition of an `if`, where a function would continue after a failed step.
  set +e
  (set -e; "${@:2}")
  status=$?
  set -e
  if ((status == 0)); then
    passed=$((passed + 1))
    say "ok: $1"
  else
    failed=$((failed + 1))
    show_last_output
    say "FAILED: $1"
  fi
}

# Asserts that a command succeeds, and ends the scenario otherwise. Use it for a step on which all later ones depend.
require() { # DESCRIPTION COMMAND...
  local failed_before=$failed
  check "$@"
  ((failed == failed_before)) || exit 1
}

# Repeats a command until it succeeds. `set -e` has no effect in the command, so join a function's steps with `&&`.
eventually() { # COMMAND...
  local deadline=$((SECONDS + WAIT_SECONDS_MAX)) output
  until output=$("$@" 2>&1); do
    if ((SECONDS >= deadline)); then
      printf '%s\n' "$output" "\`$*\` did not succeed within $WAIT_SECONDS_MAX s"
      return 1
    fi
    sleep 2
  done
}

# Succeeds if a command succeeds and prints exactly the expected text.
prints() { # EXPECTED COMMAND...
  local output
  output=$("${@:2}") || return 1
  [ "$output" = "$1" ] || { echo "\`${*:2}\` printed \"$output\" instead of \"$1\""; return 1; }
}

finish() {
  local status=$?
  if ((status != 0)); then
    show_last_output
    say "the scenario stopped before its end"
  fi
  say "$passed passed, $failed failed"
  exit $((status != 0 || failed > 0 || passed == 0))
}
trap finish EXIT
trap '[[ $- != *e* ]] || echo "${BASH_SOURCE[0]##*/}:$LINENO: a command failed with status $?" >&2' ERR

start_network
