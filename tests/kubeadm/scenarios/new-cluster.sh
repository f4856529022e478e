# Follows "Create a new cluster" and "Allow io_uring" in docs/guides/kubernetes.md. It then uses the tools in the image,
# renews the certificates, resets a node and joins it again, and kills a node.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

start_hub_and_nodes cp1 cp2 cp3
require "kubeadm creates a cluster" kubeadm_init "$KUBERNETES_NEW" "$KONTIKI_TAG"
check "the member is Kontiki" runs_kontiki cp1
check "the default seccomp profile leads to epoll" member_logged cp1 'falling back to the epoll backend'
start_writer

allow_io_uring cp2
require "cp2 joins with Kontiki's seccomp profile" kubeadm_join cp2 "$KUBERNETES_NEW"
check "cp2 uses io_uring" uses_io_uring cp2 etcd
require "cp3 joins" kubeadm_join cp3 "$KUBERNETES_NEW"
check "the cluster has three voters" has_voters 3
require "all nodes serve" eventually all_serve cp1 cp2 cp3

# The pods on these two nodes have different seccomp profiles.
for node in cp1 cp2; do
  eventually kubectl -n kube-system get pod "etcd-$node"
  etcdctl=(in_member_pod "$node" etcdctl "${CLIENT_FLAGS[@]}")
  check "etcdctl in the pod on $node finds all members healthy" "${etcdctl[@]}" endpoint health --cluster
  check "etcdctl saves a snapshot" "${etcdctl[@]}" snapshot save /var/lib/etcd/backup.db
  check "etcdutl reads the snapshot" in_member_pod "$node" etcdutl snapshot status /var/lib/etcd/backup.db
  check "etcdctl defrag succeeds" "${etcdctl[@]}" defrag
  check "kontiki status succeeds" in_member_pod "$node" kontiki status "${CLIENT_FLAGS[@]}"
done

serial=$(served_serial cp1)
pid=$(member_pid cp1)
on cp1 kubeadm certs renew all
check "the member serves the renewed certificate" eventually serves_new_certificate cp1 "$serial"
check "the member has not restarted for that" prints "$pid" member_pid cp1

require "kubeadm resets cp3" on cp3 kubeadm reset --force -v 2
check "the cluster has two voters" has_voters 2
check "the data directory of cp3 is empty" prints '' on cp3 ls -A /var/lib/etcd
kubectl delete node cp3
require "cp3 joins again" kubeadm_join cp3 "$KUBERNETES_NEW"
check "the cluster has three voters again" has_voters 3
require "all nodes serve" eventually all_serve cp1 cp2 cp3

kill_node cp2
start_node cp2
require "all nodes serve after cp2 was killed" eventually all_serve cp1 cp2 cp3
check "no acknowledged write is lost" no_write_is_lost
check "the members have equal hashes" hashes_are_equal 3
