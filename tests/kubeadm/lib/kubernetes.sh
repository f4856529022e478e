# Creates Kubernetes clusters with kubeadm, and talks to their API servers.

# The name under which kubeadm looks for its own images, including etcd's.
KUBERNETES_REGISTRY=kubernetes.example.com

# The token is valid only in the cluster of one scenario.
BOOTSTRAP_TOKEN=labonl.0123456789abcdef

PATCH_DIR=/etc/kubernetes/patches

kubectl() { on cp1 kubectl --request-timeout 60s "$@"; }

# Starts the hub, fills its registry, and boots the given nodes with containerd and an idle kubelet.
start_hub_and_nodes() { # NODE...
  local image tag node
  start_node hub
  on hub systemctl enable --now docker-registry haproxy
  eventually on hub curl -fsS localhost:5000/v2/
  for image in $(jq -r '.manifests[].annotations[]' "$LAB_CACHE/images/index.json"); do
    push_image "oci:/lab/cache/images:$image" "$image"
  done
  for tag in "$KONTIKI_TAG" "$KONTIKI_NEXT_TAG"; do push_image "oci-archive:$KONTIKI_IMAGE_ARCHIVE" "etcd:$tag"; done
  for node; do
    start_node "$node"
    on "$node" systemctl enable --now containerd
    on "$node" systemctl enable kubelet
  done
}

push_image() { # SOURCE NAME:TAG
  on hub skopeo copy --quiet --all --preserve-digests --dest-tls-verify=false "$1" "docker://localhost:5000/$2"
}

pull_image() { # NODE IMAGE
  on "$1" ctr --namespace k8s.io images pull --local --hosts-dir /etc/containerd/certs.d "$2" >/dev/null
}

# Prints the name of the etcd image that the given version of kubeadm deploys by default.
default_etcd_image() { # VERSION
  "$LAB_CACHE/kubernetes-$1/bin/kubeadm" config images list --kubernetes-version "v$1" \
    --image-repository "$KUBERNETES_REGISTRY" | grep /etcd:
}

install_kubernetes() { # NODE VERSION PROGRAM...
  local program
  for program in "${@:3}"; do on "$1" ln -sf "/lab/cache/kubernetes-$2/bin/$program" /usr/local/bin/; done
}

# Prints the settings that InitConfiguration and JoinConfiguration have in common.
node_settings() { # NODE
  cat <<END
nodeRegistration:
  ignorePreflightErrors: [ImagePull, NumCPU, SystemVerification]
timeouts:
  controlPlaneComponentHealthCheck: ${WAIT_SECONDS_MAX}s
  etcdAPICall: ${WAIT_SECONDS_MAX}s
  kubernetesAPICall: ${WAIT_SECONDS_MAX}s
END
  if on "$1" test -d "$PATCH_DIR"; then echo "patches: {directory: $PATCH_DIR}"; fi
}

# Creates a cluster on cp1. Without a tag of Kontiki's image, kubeadm deploys its own etcd.
kubeadm_init() { # VERSION [TAG]
  install_kubernetes cp1 "$1" kubeadm kubectl kubelet
  write_file cp1 /var/tmp/init.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
skipPhases: [addon]
bootstrapTokens: [{token: $BOOTSTRAP_TOKEN}]
$(node_settings cp1)
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v$1
imageRepository: $KUBERNETES_REGISTRY
controlPlaneEndpoint: api.lab:6443
dns: {disabled: true}
proxy: {disabled: true}
$([ -z "${2:-}" ] || echo "etcd: {local: {imageRepository: $KONTIKI_REGISTRY, imageTag: $2}}")
---
# The kubelet has no cgroup controllers, and must not react to the free space of the host's disk.
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
featureGates: {KubeletInUserNamespace: true}
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
localStorageCapacityIsolation: false
imageGCHighThresholdPercent: 100
evictionHard: {nodefs.available: 0%, imagefs.available: 0%, nodefs.inodesFree: 0%}
END
  on cp1 kubeadm init --config /var/tmp/init.yaml
}

# Adds a control plane node to the cluster.
kubeadm_join() { # NODE VERSION
  install_kubernetes "$1" "$2" kubeadm kubectl kubelet
  on "$1" mkdir -p /etc/kubernetes/pki
  shell_on cp1 'cd /etc/kubernetes/pki; tar -c ca.* sa.* front-proxy-ca.* etcd/ca.*' |
    on "$1" tar -x -C /etc/kubernetes/pki
  write_file "$1" /var/tmp/join.yaml <<END
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
controlPlane: {}
discovery:
  bootstrapToken: {apiServerEndpoint: 'api.lab:6443', token: $BOOTSTRAP_TOKEN, unsafeSkipCAVerification: true}
$(node_settings "$1")
END
  on "$1" kubeadm join -v 2 --config /var/tmp/join.yaml
}

# Succeeds if the member and the API server of each given node are ready.
all_serve() { # NODE...
  local node
  for node; do
    on "$node" curl -fsS --max-time 10 http://127.0.0.1:2381/readyz &&
      on "$node" curl -fsS --max-time 10 --cacert /etc/kubernetes/pki/ca.crt "https://$node:6443/readyz" || return 1
  done
}

# Records a tag of Kontiki's image in kubeadm's ClusterConfiguration, which the guide does with an editor.
record_image() { # TAG
  kubectl -n kube-system get configmap kubeadm-config -o yaml |
    sed -E -e "/^ *(imageRepository: $KONTIKI_REGISTRY|imageTag:)/d" \
      -e "s#^( *)dataDir: .*#&\n\1imageRepository: $KONTIKI_REGISTRY\n\1imageTag: $1#" |
    kubectl replace -f -
}

# Installs the seccomp profile and the patch of "Allow io_uring" in docs/guides/kubernetes.md.
allow_io_uring() { # NODE
  write_file "$1" /var/lib/kubelet/seccomp/kontiki.json <"$LAB_REPOSITORY/deploy/host/seccomp.json"
  write_file "$1" "$PATCH_DIR/etcd+strategic.yaml" <<END
spec:
  securityContext:
    seccompProfile:
      type: Localhost
      localhostProfile: kontiki.json
END
}
