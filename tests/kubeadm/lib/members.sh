# Inspects and changes the members that run as kubeadm's static pods. A member is either etcd or Kontiki, and its
# process is named etcd in both cases.

MANIFEST=/etc/kubernetes/manifests/etcd.yaml
# The kubelet stops a member whose manifest has been moved to this path.
DISABLED_MANIFEST=/etc/kubernetes/etcd.yaml

ETCD_PKI=/etc/kubernetes/pki/etcd
TLS_FLAGS=(--cacert "$ETCD_PKI/ca.crt" --cert "$ETCD_PKI/server.crt" --key "$ETCD_PKI/server.key")
CLIENT_FLAGS=("${TLS_FLAGS[@]}" --endpoints https://127.0.0.1:2379 --dial-timeout 60s --command-timeout 60s)

MEMBER_LOGS='/var/log/pods/kube-system_etcd-*/etcd/*.log'

etcdctl_on() { on "$1" etcdctl "${CLIENT_FLAGS[@]}" "${@:2}"; }

# Runs a program of the member's image in its pod.
in_member_pod() { kubectl -n kube-system exec "etcd-$1" -- "${@:2}"; }

set_image() { # NODE IMAGE [MANIFEST]
  on "$1" sed -i "s#image: .*#image: $2#" "${3:-$MANIFEST}"
}

disable_member() { on "$1" mv "$MANIFEST" "$DISABLED_MANIFEST"; }
enable_member() { on "$1" mv "$DISABLED_MANIFEST" "$MANIFEST"; }

member_pid() { on "$1" pgrep --exact etcd; }
member_has_stopped() { has_no_process "$1" etcd; }
member_program() { on "$1" readlink "/proc/$(member_pid "$1")/exe"; }
runs_kontiki() { [[ $(member_program "$1") == */kontiki ]]; }
runs_etcd() { [[ $(member_program "$1") == */etcd ]]; }

# Succeeds if any container of the member has logged the text.
member_logged() { # NODE TEXT
  shell_on "$1" "grep -qF -- ${2@Q} $MEMBER_LOGS"
}

# Succeeds if the member's newest container has logged the text.
newest_container_logged() { # NODE TEXT
  shell_on "$1" "grep -qF -- ${2@Q} \"\$(ls -t $MEMBER_LOGS | sed -n 1p)\""
}

# Prints the serial number of the certificate that the member presents to clients.
served_serial() { # NODE
  on "$1" openssl s_client -connect 127.0.0.1:2379 -cert "$ETCD_PKI/server.crt" -key "$ETCD_PKI/server.key" \
    </dev/null 2>/dev/null | on "$1" openssl x509 -noout -serial
}

serves_new_certificate() { # NODE OLD_SERIAL
  local serial
  serial=$(served_serial "$1") && [ "$serial" != "$2" ]
}

# Succeeds if the cluster has exactly this many members, and all of them are voters that have started.
has_voters() { # COUNT
  etcdctl_on cp1 member list -w json |
    jq --exit-status --argjson count "$1" '.members | debug | length == $count and all(.name and (.isLearner | not))'
}

# Succeeds if the cluster has this many members, and they have the same hash at a revision that all have applied.
hashes_are_equal() { # COUNT
  local revision
  revision=$(etcdctl_on cp1 endpoint status --cluster -w json | jq 'map(.Status.header.revision) | min') &&
    etcdctl_on cp1 endpoint hashkv --cluster --rev "$revision" -w json |
    jq --exit-status --argjson count "$1" 'map(.HashKV) | debug | length == $count and (unique_by(.hash) | length) == 1'
}
