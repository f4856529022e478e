# Installs the chart of docs/guides/helm.md under a real kubelet, with three members on one node. It then upgrades the
# release to io_uring, and takes one member's volume away.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

CHART=/lab/repository/deploy/helm/kontiki

# This function has no request timeout, which would also end `rollout status`.
in_namespace() { on cp1 kubectl --namespace store "$@"; }
rolls_out() { in_namespace rollout status statefulset/kontiki --timeout "${WAIT_SECONDS_MAX}s"; }
pod_logged() { in_namespace logs "$1" | grep -F -- "$2"; }
has_key() { in_namespace exec "$1" -- kontiki get a | grep -x 1; }

helm() { # COMMAND FLAG...
  on cp1 helm "$1" kontiki "$CHART" --namespace store --set "image.repository=$KONTIKI_REGISTRY/etcd" \
    --set antiAffinity.required=false --set resources=null "${@:2}"
}

create_volume() { # NAME
  on cp1 mkdir -p "/var/volumes/$1"
  kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  capacity: {storage: 100Gi}
  accessModes: [ReadWriteOnce]
  local: {path: /var/volumes/$1}
  nodeAffinity:
    required:
      nodeSelectorTerms: [{matchExpressions: [{key: kubernetes.io/hostname, operator: Exists}]}]
END
}

# Gives pods their own addresses and names, which the static pods of the other scenarios do not need.
start_pod_network() {
  write_file cp1 /etc/cni/net.d/10-lab.conflist <<END
{"cniVersion": "1.0.0", "name": "lab", "plugins": [
  {"type": "bridge", "bridge": "cni0", "isDefaultGateway": true,
   "ipam": {"type": "host-local", "subnet": "10.244.0.0/24"}}]}
END
  on cp1 systemd-run --unit pod-names serve-pod-names
}

require "the chart's default tag is that of the image" \
  grep -Fx "appVersion: $KONTIKI_TAG" "$LAB_REPOSITORY/deploy/helm/kontiki/Chart.yaml"
start_hub_and_nodes cp1
require "kubeadm creates a cluster" kubeadm_init "$KUBERNETES_NEW" "$KONTIKI_TAG"
start_pod_network
kubectl taint node cp1 node-role.kubernetes.io/control-plane-
kubectl create namespace store
kubectl label namespace store pod-security.kubernetes.io/enforce=restricted
for name in first second third; do create_volume "$name"; done

require "Helm installs the chart" helm install
require "three members become ready" rolls_out
check "kontiki status succeeds in a pod" in_namespace exec kontiki-0 -- kontiki status
in_namespace exec kontiki-0 -- kontiki put a 1

allow_io_uring cp1
require "Helm upgrades the release to Kontiki's seccomp profile" helm upgrade --set ioUringSeccompProfile=kontiki.json
require "the rolling restart completes" rolls_out
check "a member uses io_uring without root" pod_logged kontiki-0 '"driver":"io_uring"'

create_volume spare
in_namespace delete persistentvolumeclaim data-kontiki-1 --wait=false
in_namespace delete pod kontiki-1
check "a member that has lost its volume is repaired" eventually has_key kontiki-1
check "that member has the spare volume" \
  prints spare in_namespace get persistentvolumeclaim data-kontiki-1 -o 'jsonpath={.spec.volumeName}'
