# Runs the pods of the Helm chart without a kubelet or a container runtime. chart.sh sources this file.
#
# A pod takes its command, variables, volumes and user from the resource in the API server. It gets a network
# namespace, an entry in /etc/hosts, and a read-only root directory that holds the server and the host's
# libraries. Images, seccomp profiles, resource limits, scheduling and Services are not imitated.

declare -A pod_pids=()

create_network() {
  mount -t tmpfs tmpfs /run
  ip link set lo up
  ip link add pods type bridge
  ip address add 10.0.0.1/24 dev pods
  ip link set pods up
  echo "127.0.0.1 localhost" >"$scratch/hosts"
  mount --bind "$scratch/hosts" /etc/hosts
}

add_host() { # POD ADDRESS [DNS_NAME]
  ip netns add "$1"
  ip link add "to-${2##*.}" type veth peer name eth0 netns "$1"
  ip link set "to-${2##*.}" master pods up
  ip -n "$1" address add "$2/24" dev eth0
  ip -n "$1" link set eth0 up
  ip -n "$1" link set lo up
  echo "$2 ${3:-} $1" >>/etc/hosts
}

write_secret() { # SECRET DIRECTORY
  local secret key
  secret=$(kubectl get secret "$1" --ignore-not-found -o json)
  mkdir -p "$2"
  for key in $(jq -r '.data | keys[]' <<<"$secret"); do
    jq -j --arg key "$key" '.data[$key] | @base64d' <<<"$secret" >"$2/$key"
  done
}

write_config_map() { # CONFIG_MAP DIRECTORY
  local key value
  mkdir -p "$2"
  kubectl get configmap "$1" --ignore-not-found -o json | jq -r '.data | to_entries[] | "\(.key) \(.value)"' |
    while read -r key value; do printf %s "$value" >"$2/$key"; done
}

write_account() { # SERVICE_ACCOUNT DIRECTORY
  mkdir -p "$2"
  kubectl create token "$1" >"$2/token"
  echo store >"$2/namespace"
  install -m 644 "$scratch/api/apiserver.crt" "$2/ca.crt"
}

# Replaces this process with the container of RESOURCE, or with COMMAND in the same surroundings.
enter_pod() { # POD RESOURCE [COMMAND...]
  local pod=$1 spec top path mode kind source user variables command account
  spec=$(kubectl get "$2" -o jsonpath='{.spec.template.spec}')
  shift 2
  top=$(mktemp -d "$scratch/root.XXXXXX")
  chmod 755 "$top"
  user=$(jq -r '.securityContext | "\(.runAsUser):\(.runAsGroup)"' <<<"$spec")
  # A user namespace has only one user.
  grep -q 4294967295 /proc/self/uid_map || user=

  mkdir -p "$top"/{usr/local/bin,etc}
  touch "$top/usr/local/bin/kontiki" "$top/etc/hosts"
  account=$(jq -r 'select(.automountServiceAccountToken != false).serviceAccountName' <<<"$spec")
  [ -z "$account" ] || write_account "$account" "$top/var/run/secrets/kubernetes.io/serviceaccount"
  # Each mount is a source, a path in the pod and an option.
  local mounts=("$server" /usr/local/bin/kontiki ro /etc/hosts /etc/hosts ro)
  for path in /lib /lib64 /dev /proc /sys; do
    if [ -d "$path" ]; then mkdir "$top$path" && mounts+=("$path" "$path" rw); fi
  done
  while read -r path mode kind source; do
    case $kind in
      secret) write_secret "$source" "$top.$source" && source=$top.$source ;;
      config) write_config_map "$source" "$top.$source" && source=$top.$source ;;
      claim) source=$scratch/claims/$source ;;
      empty) source=$top.$source ;;
    esac
    mkdir -p "$source" "$top$path"
    # This stands for fsGroup.
    [ -z "$user" ] || chown "$user" "$source"
    mounts+=("$source" "$path" "$mode")
  done < <(jq -r --arg pod "$pod" '
    INDEX(.volumes[]; .name) as $volumes | .containers[0].volumeMounts[] | $volumes[.name] as $volume |
    [.mountPath, if .readOnly then "ro" else "rw" end] +
      if $volume == null then ["claim", "\(.name)-\($pod)"]
      elif $volume.secret then ["secret", $volume.secret.secretName]
      elif $volume.configMap then ["config", $volume.configMap.name]
      elif $volume.emptyDir then ["empty", .name]
      else ["claim", $volume.persistentVolumeClaim.claimName] end | join(" ")' <<<"$spec")

  local environment='.containers[0] | (.env // [] | map({(.name): (.value // {"metadata.name": $pod}[.valueFrom.fieldRef.fieldPath])}) | add // {}) as $env'
  mapfile -t variables < <(jq -r --arg pod "$pod" "$environment"' | $env | to_entries[] | "\(.key)=\(.value)"' <<<"$spec")
  mapfile -t command < <(jq -r --arg pod "$pod" "$environment"' |
    (.command + .args)[] | gsub("\\$\\((?<name>\\w+)\\)"; $env[.name])' <<<"$spec")
  [ $# -eq 0 ] || command=("$@")

  {
    printf 'mount --bind -o ro %q %q\n' "$top" "$top"
    for ((i = 0; i < ${#mounts[@]}; i += 3)); do
      printf 'mount --rbind -o %q %q %q\n' "${mounts[i + 2]}" "${mounts[i]}" "$top${mounts[i + 1]}"
    done
    printf '%q ' exec env -i PATH=/usr/local/bin KUBERNETES_SERVICE_{HOST=10.0.0.1,PORT=6443} "${variables[@]}" \
      "$(command -v chroot)" ${user:+"--userspec=$user"} "$top" "${command[@]}"
  } >"$top.sh"
  exec nsenter --net="/run/netns/$pod" unshare --mount bash -e "$top.sh"
}

start_pod() { # POD RESOURCE
  enter_pod "$1" "$2" >>"$scratch/$1.log" 2>&1 &
  pod_pids[$1]=$!
}

stop_pod() { # POD
  kill "${pod_pids[$1]}"
  # Like etcd, the server ends with the signal that it has received.
  wait "${pod_pids[$1]}" || [ $? -eq 143 ]
}

# Ends a pod whose container may have exited already.
kill_pod() { # POD
  kill -KILL "${pod_pids[$1]}" 2>/dev/null || true
  wait "${pod_pids[$1]}" 2>/dev/null || true
}

# Waits until each probe that RESOURCE defines has succeeded for POD.
await_probes() { # POD RESOURCE
  local targets target
  targets=$(kubectl get "$2" -o json | jq -er '.spec.template.spec.containers[0] | INDEX(.ports[]; .name) as $ports |
    (.startupProbe, .livenessProbe, .readinessProbe | values).httpGet | "\($ports[.port].containerPort)\(.path)"')
  for target in $targets; do eventually curl --fail --silent --show-error --max-time 5 "http://$1:$target"; done
}
