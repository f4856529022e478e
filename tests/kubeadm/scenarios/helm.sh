# Follows docs/guides/helm.md under a real kubelet, with all members on one node and authentication enabled. It resizes
# the cluster, takes a volume away, enlarges the volumes, switches to io_uring, restores a backup and reinstalls.
source "$LAB_REPOSITORY/tests/kubeadm/lib/scenario.sh"

CHART=/lab/repository/deploy/helm/kontiki
AGE_KEY=backup/fixtures/second

# This function has no request timeout, which would also end `rollout status`.
in_namespace() { on cp1 kubectl --namespace store "$@"; }
in_pod() { in_namespace exec "$1" -- "${@:2}"; }
rolls_out() { in_namespace rollout status statefulset/kontiki --timeout "${WAIT_SECONDS_MAX}s"; }
pod_logged() { in_namespace logs "$1" | grep -F -- "$2"; }
field() { in_namespace get "$1" -o "jsonpath={$2}"; }
container_of() { field "pod/$1" '.status.containerStatuses[0].containerID'; }
helm() { on cp1 helm --namespace store --timeout "${WAIT_SECONDS_MAX}s" "$@"; }
upgrade() { helm upgrade kontiki "$CHART" --reuse-values "$@"; }

fails_with() { # MESSAGE COMMAND...
  local output status=0
  output=$("${@:2}" 2>&1) || status=$?
  echo "$output"
  ((status != 0)) && [[ $output == *"$1"* ]]
}

# Writes a new key, which every later call of has_data expects.
write_key() {
  local key
  key=key-$(($(wc -l <"$LAB_RUN/keys") + 100))
  eventually in_pod kontiki-0 kontiki put "$key" "$key"
  echo "$key" >>"$LAB_RUN/keys"
}

has_data() { prints "$(<"$LAB_RUN/keys")" in_pod "$1" etcdctl get --prefix key- --print-value-only; }

lists_voters() { # COUNT
  in_pod kontiki-0 etcdctl member list -w json | jq -e ".members | length == $1 and all(.isLearner | not)"
}

# Checks that the cluster consists of COUNT voters, each of which has exactly the keys written so far.
has_voters() { # COUNT
  local i
  write_key
  lists_voters "$1"
  for ((i = 0; i < $1; i++)); do has_data "kontiki-$i"; done
}

resize() { # COUNT FLAG...
  upgrade --set "members=$1" "${@:2}"
  rolls_out
  has_voters "$1"
}

# Kills Helm when it has created the hook, which then removes members whose pods stay.
interrupt_shrink() {
  shell_on cp1 "
    helm --namespace store upgrade kontiki $CHART --reuse-values --set members=3 &
    kubectl --namespace store wait --for create job/kontiki-prepare --timeout ${WAIT_SECONDS_MAX}s
    kill -KILL \$!"
  eventually lists_voters 3
}

requires_password() {
  in_pod kontiki-0 kontiki get key-100 --user root:example
  fails_with "authentication failed" in_pod kontiki-0 kontiki get key-100 --user root:wrong
}

has_backup_of() { # REVISION
  local address
  address=$(in_namespace get pods -l app.kubernetes.io/component=backup -o 'jsonpath={.items[0].status.podIP}') &&
    on cp1 curl -fsS "http://$address:2381/metrics" | grep -x "kontiki_backup_revision $1"
}

create_volume() { # NAME
  on cp1 mkdir -p "/var/volumes/$1"
  kubectl create -f - <<END
apiVersion: v1
kind: PersistentVolume
metadata: {name: $1}
spec:
  storageClassName: local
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
  # This rule takes the place of kube-proxy for the Service of the API server.
  on cp1 iptables -t nat -A PREROUTING -d 10.96.0.1 -p tcp --dport 443 -j DNAT --to "${ADDRESS[cp1]}:6443"
}

require "the chart's default tag is that of the image" \
  grep -Fx "appVersion: $KONTIKI_TAG" "$LAB_REPOSITORY/deploy/helm/kontiki/Chart.yaml"
start_hub_and_nodes cp1
require "kubeadm creates a cluster" kubeadm_init "$KUBERNETES_NEW" "$KONTIKI_TAG"
start_pod_network
kubectl taint node cp1 node-role.kubernetes.io/control-plane-
kubectl create namespace store
kubectl label namespace store pod-security.kubernetes.io/enforce=restricted
for i in 1 2 3 4 5 6; do create_volume "volume-$i"; done
in_namespace create -f - <<END
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local}
provisioner: kubernetes.io/no-provisioner
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: backups}
spec: {storageClassName: local, accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
END
in_namespace create secret generic root --from-literal password=example
in_namespace create secret generic backup-key --from-file "identity=/lab/repository/$AGE_KEY.identity"
digest=$(on hub skopeo inspect --raw --tls-verify=false "docker://localhost:5000/etcd:$KONTIKI_TAG" | sha256sum)
write_file cp1 /var/tmp/values.yaml <<END
image: {repository: $KONTIKI_REGISTRY/etcd, digest: "sha256:${digest%% *}"}
members: 1
auth: {enabled: true, existingSecret: root}
storage: {className: local}
antiAffinity: {required: false}
resources: {requests: {cpu: 10m, memory: 64Mi}}
backup: {enabled: true, existingClaim: backups, recipients: [$(<"$LAB_REPOSITORY/$AGE_KEY.recipient")]}
restore: {identitySecret: backup-key}
END
touch "$LAB_RUN/keys"

require "Helm installs the chart" helm install kontiki "$CHART" --values /var/tmp/values.yaml --wait
require "one member serves" has_voters 1
check "root has the password from the Secret" requires_password
first_container=$(container_of kontiki-0)
require "the cluster grows to three members while Helm waits" resize 3 --wait
require "the cluster grows to five members" resize 5
check "kontiki status succeeds in a pod" in_pod kontiki-0 kontiki status
require "Helm rolls the release back" helm rollback kontiki
require "the rollback leaves three members" has_voters 3
check "resizing has not restarted the first member" prints "$first_container" container_of kontiki-0

create_volume spare
in_namespace delete persistentvolumeclaim data-kontiki-0 --wait=false
in_namespace delete pod kontiki-0
require "the member that founded the cluster is repaired after losing its volume" eventually has_data kontiki-0
check "that member has the spare volume" prints spare field persistentvolumeclaim/data-kontiki-0 .spec.volumeName
require "the cluster shrinks to that member" resize 1

first_container=$(container_of kontiki-0)
check "a class without expansion fails the upgrade" \
  fails_with "must support resize" upgrade --set storage.size=9Gi,controller.stepTimeout=3s
kubectl patch storageclass local --patch '{"allowVolumeExpansion": true}'
require "Helm raises the size of the volumes" resize 1 --set storage.size=9Gi
check "that has not restarted the member" prints "$first_container" container_of kontiki-0

allow_io_uring cp1
require "the cluster grows onto old volumes during a rolling restart" resize 3 --set ioUringSeccompProfile=kontiki.json
check "a member uses io_uring without root" pod_logged kontiki-0 '"io-backend":"io_uring"'
for i in 0 1 2; do
  check "claim $i has the new size" prints 9Gi field "pvc/data-kontiki-$i" .spec.resources.requests.storage
done

mistake=$(in_pod kontiki-0 etcdctl del --prefix key- -w json | jq -e .header.revision)
require "the backup has followed the cluster" eventually has_backup_of "$mistake"
check "the backup is encrypted" shell_on cp1 'grep -l age-encryption.org /var/volumes/*/cluster/chain-*/snapshot-*'
require "a Job restores the backup" upgrade --wait --wait-for-jobs \
  --set "restore.running=true,restore.token=restore-1,restore.revision=$((mistake - 1))"
require "three members serve the deleted keys again" resize 3 --set restore.running=false
check "the restored cluster requires the password" requires_password
check "a rollback to the old data is rejected" fails_with "restore.token selects" helm rollback kontiki 2
require "a rollback to the deployed revision unlocks the release" helm rollback kontiki
require "the restored cluster grows to five members" resize 5

require "Helm uninstalls the release" helm uninstall kontiki --wait --cascade foreground
require "Helm installs it again" helm install kontiki "$CHART" --values /var/tmp/values.yaml --wait \
  --set members=5,storage.size=9Gi,restore.token=restore-1
require "the members have kept their data" has_voters 5
require "Helm is killed while it shrinks the cluster" interrupt_shrink
check "the cluster still serves" eventually has_data kontiki-0
require "Helm rolls that upgrade back" helm rollback kontiki
require "the removed members join again" eventually lists_voters 5
require "they have the data" has_voters 5
check "the cluster shrinks from five members to one" resize 1
