# Sets up the three members of docs/guides/production.md, for the tests of that page and of those that build on it.
# Source it after lib.sh.

members=(m1 m2 m3)

# Rewrites the paths in a block for HOST. All hosts share one directory of certificates, and a directory replaces S3.
localize() { # HOST
  sed -e "s#/etc/default/#$scratch/$1/#; s#/etc/kontiki#$scratch/pki#g; s#s3://backups/kontiki#$scratch/backups#" \
    -e "s#/var/lib/kontiki#$scratch/$1#g; s#/mnt/backups/kontiki#$scratch/backups#"
}

# Runs the block of PAGE that contains TEXT on HOST, and keeps its output in $scratch/HOST/output. EDIT is a sed
# script for what the reader must fill in.
follow() { # HOST PAGE TEXT [EDIT]
  local host=$1 commands
  commands=$(block "$2" "$3" | localize "$host" | sed "${4:-}")
  echo "$host: $3"
  cd "$scratch/$host"
  eval "$commands" >"$scratch/$host/output"
  cat "$scratch/$host/output"
}

prints_shown_output() { follow "$@" && has_shown_output "$2" "$3" "$scratch/$1/output"; }

# Repeats a block until it prints what the page shows.
await_shown_output() { # HOST PAGE TEXT
  eventually prints_shown_output "$@"
  cat "$scratch/attempt"
}

# Stands in for systemd on $host. It starts a service as the units in deploy/host do, or stops it.
systemctl() {
  local service=${*: -1}
  case $1 in stop | disable) end_process "$host" TERM && return ;; esac
  (
    unset "${!ETCD@}"
    set -a && . "$scratch/$host/$service"
    # shellcheck disable=SC2086 # systemd splits the flags too.
    case $service in
      kontiki) ETCD_DATA_DIR=$scratch/$host/data KONTIKI_NO_NEW_CLUSTER_FILE=$scratch/$host/no-new-cluster exec "$KONTIKI_BIN" ;;
      kontiki-backup) exec "$KONTIKI_BIN" backup run $KONTIKI_BACKUP_FLAGS ;;
    esac
  ) &>>"$scratch/$host/log" &
  echo $! >"$scratch/$host/pid"
}

start_member() { follow "$1" production '--no-block kontiki'; }

# Prints the settings of MEMBER beyond those of the checklist. A test may redefine this function.
further_settings() { :; } # MEMBER

# Follows the first four steps of the checklist. Afterwards, this shell has the variables for clients.
create_cluster() {
  local member text
  read_page security
  read_page production
  mkdir "$scratch"/{pki,admin}
  follow pki security 'issue m1' 2>"$scratch/pki/log"
  for member in "${members[@]}"; do
    mkdir "$scratch/$member"
    # A peer must connect from an address in its certificate, and all members' certificates have this one.
    ip route add local "10.0.0.${member#m}" dev lo src 127.0.0.1
    for text in ETCD_NAME ETCD_AUTO_COMPACTION ETCD_QUOTA; do block production "$text"; done |
      sed -E "/,/! { s/m1/$member/; s/10\.0\.0\.1/10.0.0.${member#m}/ }" | localize "$member" >"$scratch/$member/kontiki"
    further_settings "$member" >>"$scratch/$member/kontiki"
    start_member "$member"
  done
  await_shown_output admin production 'kontiki status'
  # The unit creates this file once the member is ready.
  for member in "${members[@]}"; do touch "$scratch/$member/no-new-cluster"; done
}
