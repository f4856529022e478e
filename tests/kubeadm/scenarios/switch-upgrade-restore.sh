# Takes a cluster of three nodes from etcd 3.5 to Kontiki, through an upgrade, a repair and a restore, and back to etcd.
#
# The parts share one cluster on purpose: an upgrade must work on imported data, and a repair must work with the
# manifests that `kubeadm upgrade` has rewritten.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

NODES=(cp1 cp2 cp3)
INITIAL_CLUSTER=cp1=https://${ADDRESS[cp1]}:2380,cp2=https://${ADDRESS[cp2]}:2380,cp3=https://${ADDRESS[cp3]}:2380
SNAPSHOT=/var/backups/etcd.db

create_cluster_with_etcd() {
  local node
  start_hub_and_nodes "${NODES[@]}"
  require "kubeadm creates a cluster" kubeadm_init "$KUBERNETES_OLD"
  for node in cp2 cp3; do require "$node joins" kubeadm_join "$node" "$KUBERNETES_OLD"; done
  require "all nodes serve with etcd" eventually all_serve "${NODES[@]}"
  for node in "${NODES[@]}"; do
    pull_image "$node" "$KONTIKI_IMAGE"
    install_package "$node"
    check "$node can be switched" follow_guide "$node" "Prepare every node"
  done
}

waits_for_quorum() {
  runs_kontiki "$1" && newest_container_logged "$1" 'waiting for more members to be switched from etcd'
}

# Follows "Migrate an existing cluster" in docs/guides/kubernetes.md, after trying the way back on the first node.
switch_to_kontiki() {
  local node
  start_writer
  follow_guide cp1 "Switch the first node"
  require "switch: the first member waits for the others" eventually waits_for_quorum cp1
  check "switch: the other two nodes serve" eventually all_serve cp2 cp3

  disable_member cp1
  eventually member_has_stopped cp1
  require "switch: the rollback succeeds" on cp1 kontiki utl rollback /var/lib/etcd
  set_image cp1 "$(default_etcd_image "$KUBERNETES_OLD")" "$DISABLED_MANIFEST"
  enable_member cp1
  require "switch: all nodes serve after the rollback" eventually all_serve "${NODES[@]}"
  check "switch: the first member is etcd again" runs_etcd cp1

  follow_guide cp1 "Switch the first node"
  require "switch: the first member waits again" eventually waits_for_quorum cp1
  check "switch: the trial has lost no acknowledged write" no_write_is_lost

  start_writer
  for node in cp2 cp3; do follow_guide "$node" "Switch the other nodes"; done
  for node in cp2 cp3; do require "switch: $node runs Kontiki" eventually runs_kontiki "$node"; done
  require "switch: all nodes serve" eventually all_serve "${NODES[@]}"
  for node in "${NODES[@]}"; do
    check "switch: $node has verified its data" eventually member_logged "$node" 'verified the data imported from etcd'
  done
  check "switch: no acknowledged write is lost" no_write_is_lost

  start_writer
  for node in cp2 cp3; do
    follow_guide "$node" "Correct their manifests"
    require "switch: the pod on $node names the new image" eventually prints "$KONTIKI_IMAGE true" \
      kubectl -n kube-system get pod "etcd-$node" -o 'jsonpath={.spec.containers[0].image} {.status.containerStatuses[0].ready}'
    require "switch: all nodes serve" eventually all_serve "${NODES[@]}"
  done
  eventually record_image "$KONTIKI_TAG"
  check "switch: the restarts have lost no acknowledged write" no_write_is_lost
  check "switch: the members have equal hashes" hashes_are_equal 3
}

# Follows "Upgrade a kubeadm cluster" in docs/guides/upgrade.md, to the next versions of Kubernetes and Kontiki.
upgrade() {
  local node serial command
  start_writer
  record_image "$KONTIKI_NEXT_TAG"
  for node in "${NODES[@]}"; do
    install_kubernetes "$node" "$KUBERNETES_NEW" kubeadm
    serial=$(served_serial "$node")
    command=(node)
    if [ "$node" = cp1 ]; then
      check "upgrade: kubeadm makes a plan" on cp1 kubeadm upgrade plan "v$KUBERNETES_NEW" --ignore-preflight-errors all
      command=(apply --yes "v$KUBERNETES_NEW")
    fi
    require "upgrade: kubeadm upgrades $node" \
      on "$node" kubeadm upgrade "${command[@]}" --ignore-preflight-errors all --skip-phases addon
    install_kubernetes "$node" "$KUBERNETES_NEW" kubectl kubelet
    on "$node" systemctl restart kubelet
    check "upgrade: the manifest has the new tag" on "$node" grep "image: .*:$KONTIKI_NEXT_TAG" "$MANIFEST"
    require "upgrade: all nodes serve" eventually all_serve "${NODES[@]}"
    # A new kubelet restarts the containers, which may happen after the nodes have been seen to serve.
    check "upgrade: the member serves a new certificate" eventually serves_new_certificate "$node" "$serial"
  done
  check "upgrade: no acknowledged write is lost" no_write_is_lost
  check "upgrade: the members have equal hashes" hashes_are_equal 3
}

# Makes the disabled manifest of a node list all members, so that the node cannot found a cluster of its own.
list_all_members() { # NODE
  on "$1" sed -E -i -e /--initial-cluster-state/d \
    -e "s#^( *- )--initial-cluster=.*#\1--initial-cluster=$INITIAL_CLUSTER\n\1--initial-cluster-state=existing#" \
    "$DISABLED_MANIFEST"
}

# Follows "Restore a backup or repair a node" in docs/guides/kubernetes.md.
repair() {
  disable_member cp2
  eventually member_has_stopped cp2
  on cp2 mv /var/lib/etcd/member /var/lib/lost-member
  list_all_members cp2
  enable_member cp2
  require "repair: all nodes serve after cp2 has lost its data" eventually all_serve "${NODES[@]}"
  check "repair: the members have equal hashes" hashes_are_equal 3
}

# Follows "Restore a snapshot on every node" in docs/guides/kubernetes.md. NAME is also the new cluster token.
restore() { # NAME IMAGE RESTORE_COMMAND...
  local node command
  kubectl create configmap "before-$1"
  for node in "${NODES[@]}"; do
    pull_image "$node" "$2"
    follow_guide "$node" "1. Stop the API server on every node"
  done
  for node in "${NODES[@]}"; do eventually has_no_process "$node" kube-apiserver; done

  eventually follow_guide cp1 "2. Save a snapshot from the leader"
  for node in cp2 cp3; do on cp1 cat "$SNAPSHOT" | write_file "$node" "$SNAPSHOT"; done

  for node in "${NODES[@]}"; do follow_guide "$node" "3. Stop etcd on every node" 1; done
  for node in "${NODES[@]}"; do
    eventually member_has_stopped "$node"
    follow_guide "$node" "3. Stop etcd on every node" 2
    command=$(guide_commands "4. Restore the snapshot on every node" |
      sed "s/^kontiki utl snapshot restore/${*:3}/; s/kontiki-1/$1/; /--name/ { s/cp1/$node/; s/${ADDRESS[cp1]}/${ADDRESS[$node]}/ }")
    require "$1: $3 restores the snapshot on $node" shell_on "$node" "$command"
    set_image "$node" "$2" "$DISABLED_MANIFEST"
    list_all_members "$node"
  done

  for node in "${NODES[@]}"; do follow_guide "$node" "5. Start Kontiki on every node" 1; done
  require "$1: all members are healthy" eventually etcdctl_on cp1 endpoint health --cluster
  for node in "${NODES[@]}"; do follow_guide "$node" "6. Start the API server on every node"; done
  require "$1: all nodes serve" eventually all_serve "${NODES[@]}"
  check "$1: the last write before the snapshot is there" eventually kubectl get configmap "before-$1"
}

create_cluster_with_etcd
switch_to_kontiki
upgrade
repair
restore restore "$KONTIKI_IMAGE" kontiki utl snapshot restore --bump-revision 1000000000 --mark-compacted
check "restore: the members have equal hashes" hashes_are_equal 3
restore back-to-etcd "$(default_etcd_image "$KUBERNETES_NEW")" etcdutl snapshot restore
check "back-to-etcd: the member is etcd" runs_etcd cp1
