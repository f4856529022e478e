# Takes a cluster of three nodes from etcd to Kontiki and back, with the commands of "Migrate an existing cluster" in
# docs/guides/kubernetes.md. The writer must be running during the switch and the rollback.

NODES=(cp1 cp2 cp3)

# Creates the cluster with kubeadm's own etcd, and prepares every node for the switch.
create_cluster_with_etcd() { # VERSION
  local node
  start_hub_and_nodes "${NODES[@]}"
  require "kubeadm creates a cluster" kubeadm_init "$1"
  for node in cp2 cp3; do require "$node joins" kubeadm_join "$node" "$1"; done
  require "all nodes serve with etcd" eventually all_serve "${NODES[@]}"
  for node in "${NODES[@]}"; do
    pull_image "$node" "$KONTIKI_IMAGE"
    install_package "$node"
    check "$node can be switched" follow_guide "$node" "Prepare every node"
  done
}

# Prints the output of the rehearsal that is running on a node.
rehearsal_log() { # NODE
  local invocation
  invocation=$(on "$1" systemctl show --value --property InvocationID kontiki-prepare) &&
    on "$1" journalctl --output cat "_SYSTEMD_INVOCATION_ID=$invocation"
}

# Succeeds if the running rehearsal has applied writes to the store that it has built, and has compared them.
has_compared_writes() { # NODE
  rehearsal_log "$1" | grep -E 'prepared at entry [0-9]+: applied [1-9][0-9]*, compared [1-9]'
}

rehearse() { # NODE...
  local node
  for node; do follow_guide "$node" Rehearse 1; done
  for node; do require "rehearsal: $node has compared writes" eventually has_compared_writes "$node"; done
}

# Succeeds if the rehearsal's service has ended without ever failing, and has left no files.
rehearsal_has_ended() { # NODE
  prints inactive on "$1" systemctl show --value --property ActiveState kontiki-prepare &&
    prints '' on "$1" journalctl --output cat UNIT=kontiki-prepare.service UNIT_RESULT={exit-code,signal,core-dump} &&
    on "$1" test ! -e /var/lib/etcd/member/prepared
}

# Call this right after the switch of the nodes, because it reads the log of the newest container.
check_handover() { # NODE...
  local node
  for node; do
    check "switch: $node has imported the prepared store" newest_container_logged "$node" 'imported the prepared store'
    check "switch: the rehearsal on $node has ended" eventually rehearsal_has_ended "$node"
  done
}

waits_for_quorum() { # NODE
  runs_kontiki "$1" && newest_container_logged "$1" 'waiting for more members to be switched from etcd'
}

# Switches cp1, and lets it fall behind the others.
switch_first_node() {
  follow_guide cp1 "Switch the first node"
  require "switch: the first member waits for the others" eventually waits_for_quorum cp1
  require "switch: the other two nodes accept writes" wait_for_ten_writes
}

switch_other_nodes() {
  local node
  for node in cp2 cp3; do follow_guide "$node" "Switch the other nodes"; done
  for node in cp2 cp3; do require "switch: $node runs Kontiki" eventually runs_kontiki "$node"; done
  require "switch: all nodes serve" eventually all_serve "${NODES[@]}"
  for node in "${NODES[@]}"; do
    check "switch: $node has verified its data" eventually member_logged "$node" 'verified the data imported from etcd'
  done
}

correct_manifests() {
  local node
  for node in cp2 cp3; do
    follow_guide "$node" "Correct their manifests"
    require "switch: the pod on $node names the new image" eventually prints "$KONTIKI_IMAGE true" \
      kubectl -n kube-system get pod "etcd-$node" -o 'jsonpath={.spec.containers[0].image} {.status.containerStatuses[0].ready}'
    require "switch: all nodes serve" eventually all_serve "${NODES[@]}"
  done
}

# Rolls one member back, and gives its manifest the etcd image IMAGE. It does not wait for etcd to start.
roll_back_node() { # NODE IMAGE
  local commands
  commands=$(guide_commands "Go back to etcd" 2 | sed -E "s#registry\.k8s\.io/etcd:[0-9.-]+#$2#")
  require "rollback: the commands succeed on $1" shell_on "$1" "$commands"
}

# Rolls cp1 back to the etcd of the newer kubeadm, lets it fall behind, and rolls the others back.
roll_back_cluster() {
  local node image
  image=$(default_etcd_image "$KUBERNETES_NEW")
  for node in "${NODES[@]}"; do
    pull_image "$node" "$image"
    check "rollback: $node passes the checks" follow_guide "$node" "Go back to etcd" 1
  done
  roll_back_node cp1 "$image"
  require "rollback: cp1 runs etcd" eventually runs_etcd cp1
  require "rollback: the other two nodes accept writes" wait_for_ten_writes
  for node in cp2 cp3; do roll_back_node "$node" "$image"; done
  for node in cp2 cp3; do require "rollback: $node runs etcd" eventually runs_etcd "$node"; done
  require "rollback: all nodes serve" eventually all_serve "${NODES[@]}"
  check "rollback: the members have equal hashes" hashes_are_equal 3
}
