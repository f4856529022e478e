# Takes a cluster of three nodes from etcd 3.5 to Kontiki, through an upgrade, a repair and a restore, and back to etcd.
#
# The parts share one cluster on purpose: an upgrade must work on imported data, and a repair must work with the
# manifests that `kubeadm upgrade` has rewritten.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

INITIAL_CLUSTER=cp1=https://${ADDRESS[cp1]}:2380,cp2=https://${ADDRESS[cp2]}:2380,cp3=https://${ADDRESS[cp3]}:2380
SNAPSHOT=/var/backups/etcd.db

# Rehearses, and switches the cluster after giving up a first trial.
switch_to_kontiki() {
  start_writer
  rehearse "${NODES[@]}"
  check "rehearsal: the guide's command removes it" follow_guide cp3 Rehearse 2
  check "rehearsal: nothing of it remains" eventually rehearsal_has_ended cp3
  rehearse cp3
  check "rehearsal: no acknowledged write is lost" no_write_is_lost

  start_writer
  switch_first_node
  check_handover cp1
  roll_back_node cp1 "$(default_etcd_image "$KUBERNETES_OLD")"
  require "switch: all nodes serve after the rollback" eventually all_serve "${NODES[@]}"
  check "switch: the first member is etcd again" runs_etcd cp1
  rehearse cp1
  switch_first_node
  check_handover cp1
  check "switch: the trial has lost no acknowledged write" no_write_is_lost

  start_writer
  # The API server on cp1 has not served since its trial began. Only the part of that gap from here on is counted.
  start_node_writers "${NODES[@]}"
  switch_other_nodes
  check_handover cp2 cp3
  check "switch: every API server accepts writes" report_gaps "${NODES[@]}"
  check "switch: no acknowledged write is lost" no_write_is_lost

  start_writer
  correct_manifests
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

# Follows "Restore a snapshot on every node" in docs/guides/kubernetes.md.
restore() {
  local node command
  kubectl create configmap before-restore
  for node in "${NODES[@]}"; do follow_guide "$node" "1. Stop the API server on every node"; done
  for node in "${NODES[@]}"; do eventually has_no_process "$node" kube-apiserver; done

  eventually follow_guide cp1 "2. Save a snapshot from the leader"
  for node in cp2 cp3; do on cp1 cat "$SNAPSHOT" | write_file "$node" "$SNAPSHOT"; done

  for node in "${NODES[@]}"; do follow_guide "$node" "3. Stop etcd on every node" 1; done
  for node in "${NODES[@]}"; do
    eventually member_has_stopped "$node"
    follow_guide "$node" "3. Stop etcd on every node" 2
    command=$(guide_commands "4. Restore the snapshot on every node" |
      sed "/--name/ { s/cp1/$node/; s/${ADDRESS[cp1]}/${ADDRESS[$node]}/ }")
    require "restore: the snapshot is restored on $node" shell_on "$node" "$command"
    set_image "$node" "$KONTIKI_IMAGE" "$DISABLED_MANIFEST"
    list_all_members "$node"
  done

  for node in "${NODES[@]}"; do follow_guide "$node" "5. Start Kontiki on every node" 1; done
  require "restore: all members are healthy" eventually etcdctl_on cp1 endpoint health --cluster
  for node in "${NODES[@]}"; do follow_guide "$node" "6. Start the API server on every node"; done
  require "restore: all nodes serve" eventually all_serve "${NODES[@]}"
  check "restore: the last write before the snapshot is there" eventually kubectl get configmap before-restore
  check "restore: the members have equal hashes" hashes_are_equal 3
}

# Follows "Restore a backup or repair a node" in docs/guides/kubernetes.md, back to the snapshot that `restore` has saved.
recover() {
  local node heading="Restore a backup or repair a node" set_flags
  kubectl create configmap after-snapshot
  for node in "${NODES[@]}"; do follow_guide "$node" "1. Stop the API server on every node"; done
  for node in "${NODES[@]}"; do eventually has_no_process "$node" kube-apiserver; done
  for node in "${NODES[@]}"; do follow_guide "$node" "3. Stop etcd on every node" 1; done
  for node in "${NODES[@]}"; do
    eventually member_has_stopped "$node"
    require "recover: $node is summarized" follow_guide "$node" "$heading" 1
  done
  for node in cp2 cp3; do on "$node" tar -cC /var/backups recovery | on cp1 tar -xC /var/backups; done
  require "recover: the plan is written" shell_on cp1 "$(guide_commands "$heading" 2) --yes"
  for node in cp2 cp3; do on cp1 tar -cC /var/backups recovery/plan | on "$node" tar -xC /var/backups; done
  set_flags=$(guide_commands "$heading" 1 | grep ^flags=)
  for node in "${NODES[@]}"; do
    require "recover: the plan is restored on $node" shell_on "$node" "$set_flags; $(guide_commands "$heading" 3)"
  done

  for node in "${NODES[@]}"; do follow_guide "$node" "5. Start Kontiki on every node" 1; done
  require "recover: all members are healthy" eventually etcdctl_on cp1 endpoint health --cluster
  for node in "${NODES[@]}"; do follow_guide "$node" "6. Start the API server on every node"; done
  require "recover: all nodes serve" eventually all_serve "${NODES[@]}"
  check "recover: the write after the snapshot is gone" eventually kubectl create configmap after-snapshot
  check "recover: the members have equal hashes" hashes_are_equal 3
}

create_cluster_with_etcd "$KUBERNETES_OLD"
switch_to_kontiki
upgrade
repair
restore
recover
start_writer
roll_back_cluster
check "rollback: no acknowledged write is lost" no_write_is_lost
