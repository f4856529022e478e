# Starts and stops nodes, and runs commands in them.
#
# A node is a Debian system with systemd as PID 1. The nodes cp1, cp2 and cp3 are for the control plane, and the node
# hub has the registry and the load balancer. All nodes share one user namespace, and each has its own namespaces of
# the other kinds. A bridge connects them with each other and with nothing else.

# The addresses are also in files/etc/hosts.
declare -A ADDRESS=([hub]=10.77.0.1 [cp1]=10.77.0.11 [cp2]=10.77.0.12 [cp3]=10.77.0.13)
BRIDGE_ADDRESS=10.77.0.254

# These units would change the host's kernel, or need devices that a node does not have.
MASKED_UNITS=(
  systemd-{binfmt,firstboot,logind,modules-load,pstore,random-seed,remount-fs,sysctl}.service
  {console-getty,getty-static}.service proc-sys-fs-binfmt_misc.automount
  {dev-hugepages,sys-fs-fuse-connections,sys-kernel-config,sys-kernel-debug,sys-kernel-tracing,tmp}.mount
)

# Runs a command in a node. etcdctl and etcdutl are those of etcd 3.6.
on() { # NODE COMMAND...
  nsenter --target "$(<"$LAB_RUN/nodes/$1/pid")" --user --mount --net --pid --uts --ipc --cgroup --root --wd \
    env -i KUBECONFIG=/etc/kubernetes/admin.conf HOME=/root \
    PATH=/usr/local/bin:/lab/etcd36:/lab/cache/helm/bin:/usr/sbin:/usr/bin "${@:2}"
}

# Runs shell text in a node, and stops at its first command that fails.
shell_on() { on "$1" bash -euo pipefail -c "$2"; }

# Writes standard input to a file in a node.
write_file() { on "$1" install -D -m 0644 /dev/null "$2" && on "$1" tee "$2" >/dev/null; }

# Creates the user namespace and the bridge. A sleeping process keeps both until the scenario ends.
start_network() {
  unshare --user --net sleep infinity &
  bridge_pid=$!
  eventually grep -qx sleep "/proc/$bridge_pid/comm"
  echo '0 0 65536' >"/proc/$bridge_pid/uid_map"
  echo '0 0 65536' >"/proc/$bridge_pid/gid_map"
  at_bridge ip link add br0 up type bridge
  at_bridge ip address add "$BRIDGE_ADDRESS/24" dev br0
}

at_bridge() { nsenter --target "$bridge_pid" --user --net "$@"; }

# Creates the files of a node. `upper` is the writable layer of its root file system.
create_node() { # NODE
  local dir=$LAB_RUN/nodes/$1 unit
  mkdir -p "$dir"/{mount,overlay-work}
  cp -r "$LAB_REPOSITORY/tests/kubeadm/files" "$dir/upper"
  cp -a "$LAB_CACHE/rootfs/var" "$dir/var"
  echo "$1" >"$dir/upper/etc/hostname"
  tr -d - </proc/sys/kernel/random/uuid >"$dir/upper/etc/machine-id"
  for unit in "${MASKED_UNITS[@]}"; do ln -s /dev/null "$dir/upper/etc/systemd/system/$unit"; done
}

# Boots a node, which is created first unless it has run before.
start_node() { # NODE
  local dir=$LAB_RUN/nodes/$1 parent
  [ -d "$dir" ] || create_node "$1"
  (
    join_cgroup "$LAB_CGROUP/$1"
    exec setsid nsenter --target "$bridge_pid" --user --net unshare --mount --net --pid --uts --ipc --cgroup --fork \
      bash "$LAB_REPOSITORY/tests/kubeadm/node-init.sh" "$dir"
  ) 3>&- &
  parent=$!
  until pgrep --exact --parent "$parent" systemd >"$dir/pid"; do
    kill -0 "$parent" || { echo "$1 did not boot"; return 1; }
    sleep 0.5
  done
  at_bridge ip link add "$1" up master br0 type veth peer name eth0 netns "$(<"$dir/pid")"
  shell_on "$1" "
    ip link set lo up
    ip link set eth0 up
    ip address add ${ADDRESS[$1]}/24 dev eth0
    ip route add default via $BRIDGE_ADDRESS
    sysctl -qw net.ipv4.ip_forward=1"
  eventually on "$1" systemctl is-active multi-user.target
}

# Ends all processes of a node with SIGKILL. The node keeps its files, including those in the page cache.
kill_node() { # NODE
  at_bridge ip link delete "$1"
  remove_cgroup "$LAB_CGROUP/$1"
  rm "$LAB_RUN/nodes/$1/pid"
}

# Succeeds if no process of a node has the given name.
has_no_process() { # NODE NAME
  [ "$(on "$1" pgrep --count --exact "$2")" = 0 ]
}

# Succeeds if the process with the given name has an io_uring instance.
uses_io_uring() { # NODE NAME
  local pid
  pid=$(on "$1" pgrep --exact "$2") && [ -n "$(on "$1" find "/proc/$pid/fd" -lname '*io_uring*')" ]
}
