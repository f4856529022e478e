#!/usr/bin/env bash
# Causes a disaster for each route of docs/guides/disaster-recovery.md, and recovers with the guide's own commands.
#
#   KONTIKI_BIN=target/debug/kontiki tests/guides/disaster-recovery.sh
#
# The three hosts are directories, and their addresses are in a network namespace of the script's own. Shell functions
# stand in for systemctl, sudo and rsync. Every code block of the guide must be run, and must print what the guide shows.
set -euo pipefail
if [ "${1:-}" != --isolated ]; then
  KONTIKI_BIN=$(realpath "$KONTIKI_BIN") exec timeout --signal=KILL 600 \
    unshare --map-root-user --net --pid --mount-proc --fork --kill-child bash "$0" --isolated
fi
root=$(cd "$(dirname "$0")/../.." && pwd)
mkdir -p "$root/target/tmp"
scratch=$(mktemp -d "$root/target/tmp/recovery-guide.XXXXXX")
trap 'echo "FAILED; the files are in $scratch"' EXIT
ip link set lo up
ip address add 10.0.0.0/24 dev lo
unset "${!ETCD@}"
export ETCDCTL_ENDPOINTS=10.0.0.1:2379,10.0.0.2:2379,10.0.0.3:2379
hosts=(m1 m2 m3)
all_members=m1=http://10.0.0.1:2380,m2=http://10.0.0.2:2380,m3=http://10.0.0.3:2380

# Block N of the guide becomes the file N.sh, and the output that it shows becomes N.out.
mkdir "$scratch/blocks"
awk -v blocks="$scratch/blocks" '
  { sub(/^   /, "") }
  /^```/ { kind = substr($0, 4); number += (kind != ""); next }
  kind == "sh" || (kind == "console" && sub(/^\$ /, "")) { print >(blocks "/" number ".sh"); next }
  kind == "console" && $0 != "..." { print >(blocks "/" number ".out") }
' "$root/docs/guides/disaster-recovery.md"

kontiki() { "$KONTIKI_BIN" "$@"; }
sudo() { "${@:3}"; }
rsync() { cp "$scratch/$source_host/rescued.db" "${!#}"; }
systemctl() {
  case $1 in
    start | enable)
      (set -a && . "$scratch/$host/settings" && exec "$KONTIKI_BIN") &>>"$scratch/$host/log" &
      echo $! >"$scratch/$host/pid"
      ;;
    stop | disable) end_member "$host" TERM ;;
  esac
}

end_member() { # HOST SIGNAL
  local pid
  pid=$(cat "$scratch/$1/pid")
  kill "-$2" "$pid" 2>/dev/null || true
  while kill -0 "$pid" 2>/dev/null; do sleep 0.05; done
}

# Runs the block that contains TEXT on HOST, and keeps its output in $scratch/HOST/output. EDIT is a sed script for
# what the reader must fill in.
follow() { # HOST TEXT [EDIT]
  local host=$1 block commands
  block=$(grep -lF -- "$2" "$scratch"/blocks/*.sh)
  commands=$(sed -e "s#/var/lib/kontiki#$scratch/$host#g; s#/etc/default/kontiki#$scratch/$host/settings#" \
    -e "s#/mnt/backups/kontiki#$scratch/backup#; ${3:-}" "$block")
  echo "$host: $2"
  cd "$scratch/$host"
  eval "$commands" >"$scratch/$host/output"
  cat "$scratch/$host/output"
  touch "$block.done"
}

# Checks that the last command on HOST has printed the lines that the guide shows for TEXT, apart from their numbers.
check_output() { # HOST TEXT
  local block
  block=$(grep -lF -- "$2" "$scratch"/blocks/*.sh)
  ! grep -vxFf <(sed -E 's/\w*[0-9]\w*/0/g' "$scratch/$1/output") <(sed -E 's/\w*[0-9]\w*/0/g' "${block%.sh}.out")
}

eventually() { until "$@" &>/dev/null; do sleep 0.2; done; }
is_healthy() { kontiki status; }
has_keys() { [ "$(kontiki get /app/ --prefix --keys-only "${@:2}" | grep -c /app/)" = "$1" ]; }
write_keys() { for key in $(seq "$1" "$2"); do eventually kontiki put "/app/$key" "value $key" "${@:3}"; done; }
revision() { kontiki get /app/1 -w json "$@" | grep -oP '"revision":\s*"?\K\d+'; }
backup_has() { kontiki backup list --from "$scratch/backup" | grep " to $1 "; }
field() { sed -nE "s/^$2: +//p" "$scratch/$1/summary"; }

# Step 3 of "Restore the cluster": prints the host of the newest source of FOUNDING. The backup is on the host `admin`.
choose() { # FOUNDING SOURCE...
  local source founding ours=()
  for source in "${@:2}"; do
    founding=$(field "$source" Cluster | cut -d' ' -f3)
    # Either may end in `*`, which stands for any digits.
    if [[ $founding = $1 || $1 = $founding ]]; then ours+=("$source"); fi
  done
  {
    for source in "${ours[@]}"; do
      echo "$(field "$source" 'Last entry') $(field "$source" Revision) $source"
    done | { grep ^term || true; } | sort -k2,2n -k4,4n | tail -n 1 | cut -d' ' -f5-
    for source in "${ours[@]}"; do
      if [ "$(field "$source" 'Last entry')" = unknown ]; then echo "$(field "$source" Revision) $source"; fi
    done
  } | sort -n | tail -n 1 | cut -d' ' -f2
}

summarize_members() {
  local host
  for host in "${hosts[@]}"; do
    follow "$host" 'systemctl disable'
    follow "$host" 'utl verify' 's/$/ || true/'
    cp "$scratch/$host/output" "$scratch/$host/summary"
  done
}

restore_from() { # HOST NUMBER
  local host source_host=$1
  for host in "${hosts[@]}"; do
    [ "$host" = "$source_host" ] || follow "$host" rsync
    follow "$host" 'snapshot restore' "s#--name m1.*2380#--name $host --initial-advertise-peer-urls http://10.0.0.${host#m}:2380#
      s/restore-1/restore-$2/; s/before-restore/&-$2/; s/^mv .*/& || true/"
  done
  for host in "${hosts[@]}"; do follow "$host" 'systemctl enable'; done
  eventually is_healthy
  rm "$scratch"/*/rescued.db*
}

mkdir "$scratch/admin"
for host in "${hosts[@]}"; do
  mkdir "$scratch/$host"
  url=http://10.0.0.${host#m}
  cat >"$scratch/$host/settings" <<END
ETCD_NAME=$host ETCD_DATA_DIR=$scratch/$host/data ETCD_INITIAL_CLUSTER=$all_members
ETCD_LISTEN_CLIENT_URLS=$url:2379 ETCD_ADVERTISE_CLIENT_URLS=$url:2379
ETCD_LISTEN_PEER_URLS=$url:2380 ETCD_INITIAL_ADVERTISE_PEER_URLS=$url:2380
END
  systemctl start
done
eventually is_healthy
follow admin 'kontiki status'
"$KONTIKI_BIN" backup run --to "$scratch/backup" &>"$scratch/admin/log" &
echo $! >"$scratch/admin/pid"

echo '--- Keys are deleted by mistake.'
write_keys 1 10
eventually backup_has "$(revision)"
before_mistake=$(date -u +%FT%T.%3NZ)
kontiki del /app/ --prefix
eventually backup_has "$(revision)"
follow admin --into-cluster "s/2026-[^ ]*/$before_mistake/; s/$/ --yes/"
has_keys 10

echo '--- One member loses its identity file, and had been started with only itself in its list.'
end_member m3 KILL
rm "$scratch/m3/data/member/identity"
echo ETCD_INITIAL_CLUSTER=m3=http://10.0.0.3:2380 >>"$scratch/m3/settings"
follow m3 before-repair
eventually has_keys 10 --endpoints=10.0.0.3:2379
eventually is_healthy

echo '--- Only a lagging member and a current backup survive.'
end_member m1 KILL
write_keys 11 30
eventually backup_has "$(revision)"
end_member admin KILL
for host in m2 m3; do end_member "$host" KILL && rm -r "${scratch:?}/$host/data"; done
summarize_members
check_output m1 'utl verify'
follow admin --snapshot-file
check_output admin --snapshot-file
cp "$scratch/admin/output" "$scratch/admin/summary"
[ "$(field m1 Cluster)" = "$(field admin Cluster)" ]
[ "$(field m1 Keys) $(field admin Keys)" = '10 30' ]
[ "$(choose "$(field admin Cluster | cut -d' ' -f3)" "${hosts[@]}" admin)" = admin ]
restore_from admin 1
has_keys 30

echo '--- One member lags, the newest is damaged, and the third has founded a cluster with a higher term and index.'
end_member m1 KILL
write_keys 31 40
end_member m2 KILL
end_member m3 KILL
rm "$scratch/m2/data/member/index.db"
rm -r "$scratch/m3/data"
echo ETCD_INITIAL_CLUSTER=m3=http://10.0.0.3:2380 ETCD_INITIAL_CLUSTER_STATE=new >>"$scratch/m3/settings"
for first in 101 111 121 131; do
  host=m3 systemctl start
  write_keys "$first" $((first + 9)) --endpoints=10.0.0.3:2379
  end_member m3 KILL
done
summarize_members
[ "$(field m3 Cluster)" != "$(field m1 Cluster)" ]
[ "$(choose "$(field m1 Cluster | cut -d' ' -f3)" "${hosts[@]}")" = m2 ]
follow m2 'snapshot export' 's/$/ || [ $? = 3 ]/'
[ "$(grep -A3 ^Cluster: "$scratch/m2/output")" = "$(grep -A3 ^Cluster: "$scratch/m2/summary")" ]
restore_from m2 2
has_keys 40
[ "$(kontiki get /app/40 --print-value-only)" = 'value 40' ]

for block in "$scratch"/blocks/*.sh; do
  [ -e "$block.done" ] || { echo "this block of the guide was not run:" && cat "$block" && exit 1; }
done
for host in "${hosts[@]}"; do end_member "$host" KILL; done
trap - EXIT
rm -r "$scratch"
echo 'The commands of the recovery guide work.'
