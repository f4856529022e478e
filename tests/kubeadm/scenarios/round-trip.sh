# Switches a cluster of three nodes from etcd 3.6, rolls it back in place, and switches it again. One writer and one
# watcher run throughout, and the member on cp1 is behind the others each time.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

identities() { etcdctl_on cp1 member list -w fields | grep -E '^"(ClusterID|ID)"' | sort; }

create_cluster_with_etcd "$KUBERNETES_NEW"
original_identities=$(identities)
start_watcher
start_writer

switch_first_node
switch_other_nodes
correct_manifests

roll_back_cluster
check "rollback: the IDs are the same" prints "$original_identities" identities

switch_first_node
switch_other_nodes
check "switch: the IDs are the same" prints "$original_identities" identities
check "switch: the members have equal hashes" hashes_are_equal 3

check "no acknowledged write is lost" no_write_is_lost
check "the watcher has seen each of them once" eventually every_write_was_watched
