# Functions for the cgroups that hold the test's processes. The cgroups set no limits. They exist so that each node's
# systemd has a hierarchy of its own, and so that all processes of a node or a scenario can be killed at once.

# Prints the mount point of the cgroup v2 hierarchy, or nothing if there is none.
cgroup_mount() { findmnt --noheadings --first-only --types cgroup2 --output TARGET; }

# Moves the calling shell or subshell into a cgroup, which is created if necessary.
join_cgroup() { # DIRECTORY
  mkdir -p "$1"
  echo "$BASHPID" >"$1/cgroup.procs"
}

cgroup_cpu_seconds() { awk '$1 == "usage_usec" { print int($2 / 1e6) }' "$1/cpu.stat"; }

# Kills all processes in a cgroup and below it, and removes it. The kernel gets two minutes to end the processes.
remove_cgroup() { # DIRECTORY
  [ -d "$1" ] || return 0
  echo 1 >"$1/cgroup.kill"
  for _ in {1..240}; do
    if find "$1" -depth -type d -delete 2>/dev/null; then return 0; fi
    sleep 0.5
  done
  return 1
}
