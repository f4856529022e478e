#!/usr/bin/env bash
# Tests the Helm chart against a real kube-apiserver, and follows the procedures in docs/guides/helm.md.
#
#   chart.sh SERVER KUBE_APISERVER
#
# Start it with `run.sh chart`, which gives it namespaces of its own for the network, mounts and processes. When
# this script ends, the kernel therefore stops everything that it has started. pods.sh stands in for the kubelet.
set -euo pipefail
[ $$ -eq 1 ] || { echo "start this test with tests/deploy/run.sh chart" >&2; exit 2; }
server=$1 apiserver=$2 chart=deploy/helm/kontiki
mkdir -p target/tmp
scratch=$(mktemp -d "$PWD/target/tmp/chart.XXXXXX")
trap 'echo "the chart test failed; the logs are in $scratch" >&2' EXIT
source tests/deploy/pods.sh
unset "${!ETCD@}" http_proxy https_proxy HTTP_PROXY HTTPS_PROXY

image=--set=image.repository=registry.example.com/kontiki
settings=("$image")
members=(kontiki-0 kontiki-1 kontiki-2)

fail() { echo "$1" >&2; exit 1; }

# Repeats a command until it succeeds. The limit only keeps a broken run from hanging.
eventually() { # COMMAND...
  local deadline=$((SECONDS + 300))
  until "$@" >"$scratch/attempt" 2>&1; do
    ((SECONDS < deadline)) || fail "$* did not succeed: $(cat "$scratch/attempt")"
    sleep 1
  done
}

rejects() { # MESSAGE COMMAND...
  local output
  if output=$("${@:2}" 2>&1); then fail "${*:2} succeeded"; fi
  grep -qE "$1" <<<"$output" || fail "${*:2} failed without '$1': $output"
}

start_api_server() {
  "$server" --data-dir "$scratch/store" >"$scratch/store.log" 2>&1 &
  openssl genrsa -out "$scratch/accounts.key" 2048 2>/dev/null
  echo test,test,test,system:masters >"$scratch/tokens"
  "$apiserver" --etcd-servers http://127.0.0.1:2379 --cert-dir "$scratch/api" --advertise-address 10.0.0.1 \
    --authorization-mode RBAC \
    --token-auth-file "$scratch/tokens" --service-cluster-ip-range 10.0.1.0/24 --service-account-issuer test \
    --service-account-{,signing-}key-file="$scratch/accounts.key" >"$scratch/api.log" 2>&1 &
  export KUBECONFIG=$scratch/kubeconfig KUBECACHEDIR=$scratch/kube-cache
  {
    kubectl config set-cluster test --server https://127.0.0.1:6443 --insecure-skip-tls-verify
    kubectl config set-credentials test --token test
    kubectl config set-context test --cluster test --user test --namespace store
    kubectl config use-context test
  } >/dev/null
  eventually kubectl get --raw /readyz
  kubectl create namespace store
  kubectl label namespace store pod-security.kubernetes.io/warn=restricted
}

# Checks that the manifests for these values match their schemas and the restricted Pod Security Standard.
validate() { # HELM_FLAG...
  helm lint --quiet --strict "$chart" "$image" "$@"
  helm template test "$chart" "$image" "$@" >"$scratch/rendered"
  rm -f "$scratch/custom" "$scratch/built-in"
  awk -v directory="$scratch" -v RS='(^|\n)---\n' '/\napiVersion: / {
    file = directory (/\napiVersion: (cert-manager.io|monitoring.coreos.com)/ ? "/custom" : "/built-in")
    printf "%s%s", (seen[file]++ ? "\n---\n" : ""), $0 >file
  }' "$scratch/rendered"
  kubectl create --dry-run=server --validate=strict --warnings-as-errors -o name -f "$scratch/built-in" | xargs
  [ ! -e "$scratch/custom" ] || custom-resources <"$scratch/custom" | xargs
}

check_versions() {
  local etcd kontiki line
  etcd=$(curl --silent http://127.0.0.1:2379/version | jq -er .etcdserver)
  kontiki=$(curl --silent http://127.0.0.1:2379/version | jq -er .kontiki)
  for line in "version: $kontiki" "appVersion: $etcd-kontiki.$kontiki"; do
    grep -qxF "$line" "$chart/Chart.yaml" || fail "$chart/Chart.yaml should contain '$line'"
  done
}

check_manifests() {
  validate
  validate --values tests/deploy/all-values.yaml
  grep -qF '3 * 95400' "$scratch/rendered" || fail "the snapshot alert does not follow backup.snapshotInterval"
  bash tests/deploy/runbook-urls.sh "$scratch/rendered"
  validate --set members=1 --set-json 'networkPolicy={"enabled": true, "clientsFrom": [], "metricsFrom": []}'
  validate --set tls.source=certManager,monitoring.enabled=true
  ! grep runbook_url "$scratch/rendered" || fail "the alerts have links without monitoring.runbookBaseUrl"
  validate --set=tls.source=existingSecrets --set=tls.existingSecrets.{server=a,peer=b,client=c}
  validate --values tests/deploy/all-values.yaml --set=restore.{running=true,token=a,time=2026-01-31T12:00:00Z}
  local restore=(--set restore.running=true,restore.token=a,backup.url=s3://a)
  validate "${restore[@]}" --set restore.autoBumpRevision=null
  grep -q -e '--auto-bump-revision$' "$scratch/rendered" || fail "the values of an earlier chart keep the revision"
  validate "${restore[@]}" --set restore.autoBumpRevision=false
  grep -q -e --auto-bump-revision=false "$scratch/rendered" || fail "restore.autoBumpRevision cannot be turned off"
  mkdir -p "$scratch/parent/charts"
  cp -r "$chart" "$scratch/parent/charts/kontiki"
  echo '{apiVersion: v2, name: parent, version: 1.0.0,
    dependencies: [{name: kontiki, alias: store, version: "*", condition: store.enabled}]}' >"$scratch/parent/Chart.yaml"
  helm template test "$scratch/parent" --set store.enabled=true,store.image.repository=kontiki >"$scratch/rendered"
  grep -q 'kind: StatefulSet' "$scratch/rendered" || fail "the chart does not work as a dependency"
  rejects "image.repository is not set" helm template test "$chart"
  local message values
  while IFS='|' read -r message values; do
    rejects "$message" helm template test "$chart" "$image" --set "$values"
  done <<'END'
members|members=2
enable|backup.enable=true
exactly one of backup.url|backup.enabled=true
must name a Secret|tls.source=existingSecrets
restore.token must be set|restore.running=true,restore.revision=1,backup.url=s3://a
restore.time|restore.time=5m ago
only one of restore.revision|restore.running=true,restore.token=a,restore.revision=1,restore.time=2026-01-31T12:00:00Z
exactly one of auth.rootPassword|auth.enabled=true
unless auth.enabled|auth.rootPassword=a
digest|image.digest=latest
users|tls.users={root}
tls.users has no effect|tls.users={shop},tls.source=existingSecrets
runbookBaseUrl|monitoring.runbookBaseUrl=git.example.com
END
}

# Installs or upgrades the release with the flags of all successful calls so far. There is no Job controller, so this
# function runs the hook itself. Like Argo CD, it renders the hook without access to the cluster.
upgrade() { # HELM_FLAG...
  kubectl delete job kontiki-prepare --ignore-not-found >/dev/null
  helm template kontiki "$chart" "${settings[@]}" "$@" --show-only templates/prepare.yaml | kubectl apply -f - >/dev/null
  (enter_pod prepare job/kontiki-prepare) || return
  settings+=("$@")
  helm upgrade --install --no-hooks kontiki "$chart" "${settings[@]}" >/dev/null
}

start_controller() { start_pod controller deployment/kontiki-controller; }

# Checks that a pod waits with the given message instead of starting a server.
expect_waiting() { # POD MESSAGE
  mv "$scratch/$1.log" "$scratch/$1.log.$SECONDS"
  start_pod "$1" statefulset/kontiki
  eventually grep "Waiting: $2" "$scratch/$1.log"
  kill_pod "$1"
}

has_members() { # COUNT
  client kontiki.store.svc:2379 member list -w json | jq -e ".members | length == $1"
}

start_members() { # POD...
  local pod
  for pod in "$@"; do start_pod "$pod" statefulset/kontiki; done
  for pod in "$@"; do await_probes "$pod" statefulset/kontiki; done
}

# Runs etcdctl with the client certificate of the first installation.
client() { # HOST:PORT ARGUMENT...
  etcdctl --endpoints "https://$1" --cacert "$scratch/client/ca.crt" --cert "$scratch/client/tls.crt" \
    --key "$scratch/client/tls.key" --command-timeout 30s --dial-timeout 30s "${@:2}"
}

expect_value() { # KEY VALUE
  local pod found
  for pod in "${members[@]}"; do
    found=$(client "$pod.$domain:2379" get "$1" --print-value-only)
    [ "$found" = "$2" ] || fail "$pod has '$found' in $1 instead of '$2'"
  done
}

check_installation() {
  add_host prepare 10.0.0.21
  add_host controller 10.0.0.22
  upgrade --set backup.enabled=true,backup.existingClaim=backups
  domain=$(kubectl get statefulset kontiki -o jsonpath='{.spec.serviceName}').store.svc.cluster.local
  for i in 0 1 2; do add_host "kontiki-$i" "10.0.0.1$i" "kontiki-$i.$domain"; done
  echo "10.0.0.10 kontiki.store.svc" >>/etc/hosts
  start_controller
  start_members "${members[@]}"
  write_secret kontiki-client-tls "$scratch/client"
  client kontiki.store.svc:2379 put colour blue
  expect_value colour blue
  (enter_pod kontiki-0 statefulset/kontiki kontiki status)

  local curl=(curl --silent --show-error --fail --cacert "$scratch/client/ca.crt")
  rejects "curl: \((35|55|56)\)" "${curl[@]}" "https://kontiki-0.$domain:2379/version"
  # The certificate of a client must not open the peer port.
  rejects "curl: \((35|55|56)\)" "${curl[@]}" --insecure --cert "$scratch/client/tls.crt" \
    --key "$scratch/client/tls.key" "https://kontiki-0.$domain:2380/version"
}

# The member that returns has renewed certificates, while its peers and the client still have the first ones.
check_upgrade_and_lost_volume() {
  upgrade
  write_secret kontiki-client-tls "$scratch/renewed"
  rejects differ cmp "$scratch"/{client,renewed}/tls.crt
  stop_pod kontiki-0
  rm -r "$scratch/claims/data-kontiki-0"
  start_members kontiki-0
  expect_value colour blue
  rejects "cannot be changed" upgrade --set clusterDomain=other
  rejects "cannot change while the members run" upgrade --set restore.token=other
}

check_auth() {
  local password
  for password in first second; do
    upgrade --set "auth.enabled=true,auth.rootPassword=$password,tls.users={shop}"
    kill_pod controller
    start_controller
    eventually bash -c ': </dev/tcp/controller/2381'
  done
  write_secret kontiki-login-tls "$scratch/login"
  local get=(client kontiki.store.svc:2379 --cert "$scratch/login/tls.crt" --key "$scratch/login/tls.key" get colour)
  "${get[@]}" --user root:second
  rejects "authentication failed" "${get[@]}" --user root:first
  rejects "permission denied" "${get[@]}"

  # The certificate of an application has the permissions of its user, and no others.
  local root=(client kontiki.store.svc:2379)
  "${root[@]}" role add shop
  "${root[@]}" role grant-permission shop readwrite /shop/ --prefix
  "${root[@]}" user add shop --no-password
  "${root[@]}" user grant-role shop shop
  write_secret kontiki-user-shop-tls "$scratch/shop"
  local shop=("${root[@]}" --cert "$scratch/shop/tls.crt" --key "$scratch/shop/tls.key")
  "${shop[@]}" put /shop/colour red
  rejects "permission denied" "${shop[@]}" get colour
  rejects "permission denied" "${shop[@]}" user list
}

check_resize() {
  # No member is removed while one that should remain is down.
  stop_pod kontiki-0
  eventually client "kontiki-1.$domain:2379" endpoint health
  rejects "member in pod 0 is not running" upgrade --set members=1,controller.stepTimeout=3s
  start_members kontiki-0
  has_members 3

  # One of the surplus members is down, and never learns of its removal.
  stop_pod kontiki-1
  upgrade --set members=1
  has_members 1
  kill_pod kontiki-2
  expect_waiting kontiki-1 "this pod is not a member"
  client kontiki.store.svc:2379 put size one

  # The only member does not found another cluster when its volume is empty.
  stop_pod kontiki-0
  mv "$scratch/claims/data-kontiki-0" "$scratch/detached"
  expect_waiting kontiki-0 "this pod has no data"
  mv -T "$scratch/detached" "$scratch/claims/data-kontiki-0"
  start_members kontiki-0

  # A resize whose pods never start leaves the cluster working, and can be taken back.
  upgrade --set members=5
  eventually has_members 2
  upgrade --set members=1
  has_members 1

  # A pod waits until DNS has its address, because its peers would reject it.
  upgrade --set members=3
  local hosts
  hosts=$(</etc/hosts)
  grep -v kontiki-1 <<<"$hosts" >/etc/hosts
  expect_waiting kontiki-1 "this pod is not accepted"
  echo "$hosts" >/etc/hosts
  start_members kontiki-1 kontiki-2
  expect_value size one
  ls -d "$scratch"/claims/data-kontiki-{1,2}/data.removed-*/member
}

# Succeeds if Prometheus has a result for the query. Each attempt also sends a valid and an invalid request,
# because some panels hide rates of zero.
has_result() { # QUERY
  curl --silent --fail-with-body http://127.0.0.1:9090/api/v1/query --data-urlencode "query=$1" |
    jq -e '., (.data.result | any(.value[1] != "NaN"))' && return
  client kontiki.store.svc:2379 put load 1
  client kontiki.store.svc:2379 get load --rev 1000000
  return 1
}

check_dashboard() {
  cat >"$scratch/prometheus.yaml" <<END
global: {scrape_interval: 2s}
scrape_configs:
  - {job_name: kontiki, static_configs: [targets: ["kontiki-0:2381", "kontiki-1:2381", "kontiki-2:2381"]]}
  - {job_name: kontiki-backup, static_configs: [targets: ["backup:2381"]]}
END
  prometheus --config.file "$scratch/prometheus.yaml" --storage.tsdb.path "$scratch/prometheus" \
    >"$scratch/prometheus.log" 2>&1 &
  local prometheus=$! queries query
  queries=$(jq -er '.panels[].targets[]?.expr | gsub("\\$job"; "kontiki") | gsub("\\$instance"; ".*") |
    gsub("\\$__rate_interval"; "5m")' "$chart/monitoring/dashboard.json")
  while read -r query; do eventually has_result "$query"; done <<<"$queries"
  echo "all $(wc -l <<<"$queries") queries of the dashboard have results"
  kill "$prometheus"
}

start_backup() {
  start_pod backup deployment/kontiki-backup
  await_probes backup deployment/kontiki-backup
}

has_backup_of() { # REVISION
  curl --silent http://backup:2381/metrics | awk -v revision="$1" \
    '$1 == "kontiki_backup_revision" && $2 >= revision { found = 1 } END { exit !found }'
}

put_and_await_backup() { # KEY VALUE
  revision=$(client kontiki.store.svc:2379 put "$1" "$2" -w json | jq -e .header.revision)
  eventually has_backup_of "$revision"
}

check_restore() {
  put_and_await_backup colour green
  local wanted=$revision pod
  put_and_await_backup colour mistake
  (enter_pod backup deployment/kontiki-backup kontiki backup list --from /var/backups/kontiki/cluster)
  rejects "no volume to restore into" upgrade --set restore.running=true,restore.token=restore-1
  kubectl get statefulset kontiki -o json |
    jq '.spec.volumeClaimTemplates[0] | .metadata.name = "data-kontiki-0"' | kubectl create --filename -
  upgrade --set "restore.running=true,restore.token=restore-1,restore.revision=$wanted"
  [ "$(kubectl get statefulset kontiki -o jsonpath='{.spec.replicas}')" = 0 ] || fail "the members keep running"
  rejects NotFound kubectl get deployment kontiki-backup
  for pod in backup "${members[@]}"; do stop_pod "$pod"; done
  kill_pod controller
  (enter_pod kontiki-0 job/kontiki-0-restore-1)
  kubectl patch job kontiki-0-restore-1 --subresource status --patch '{"status": {"succeeded": 1}}'
  upgrade --set restore.running=false
  start_controller
  start_members "${members[@]}"
  expect_value colour green
  # A watcher that has seen the mistake must learn that it has to read its keys again.
  rejects "required revision has been compacted" client kontiki.store.svc:2379 get colour --rev "$((revision + 1))"

  # The restored cluster has a new ID. It is backed up too, and can repair a member.
  kubectl get deployment kontiki-backup -o yaml | grep -e --new-cluster-id= || fail "the backup lacks the new ID"
  start_backup
  put_and_await_backup colour red
  stop_pod kontiki-1
  rm -r "$scratch/claims/data-kontiki-1"
  start_members kontiki-1
  expect_value colour red
}

# A pod with the data of another cluster waits, and that data can still be saved after it has joined.
check_volume_of_another_cluster() {
  local volume=$scratch/claims/data-kontiki-2
  stop_pod kontiki-2
  rm -r "$volume/restore-1"
  mv "$volume/data" "$volume/restore-1"
  expect_waiting kontiki-2 "this volume belongs to the cluster .* rename this pod's data directory"
  mv "$volume/restore-1" "$volume/renamed"
  start_members kontiki-2
  expect_value colour red
  "$server" utl snapshot export "$volume/renamed" "$scratch/renamed.db"
  grep -q mistake "$scratch/renamed.db" || fail "the renamed directory lacks the last write of its cluster"
}

# If the Job has not restored anything, the members must not found an empty cluster.
check_failed_restore() {
  local pod
  rejects "choose a new token" upgrade --set restore.running=true
  upgrade --set restore.running=true,restore.token=restore-2
  for pod in backup "${members[@]}"; do stop_pod "$pod"; done
  rejects "has not succeeded" upgrade --set restore.running=false
  kubectl delete job kontiki-0-restore-2
  upgrade --set restore.running=false
  expect_waiting kontiki-0 "this pod has no data"
}

create_network
start_api_server
check_versions
check_manifests
check_installation
check_upgrade_and_lost_volume
check_auth
check_resize
add_host backup 10.0.0.20
start_backup
check_dashboard
check_restore
check_volume_of_another_cluster
check_failed_restore
trap - EXIT
kill -KILL $(jobs -pr)
wait 2>/dev/null
rm -rf "$scratch"
