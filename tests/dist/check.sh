#!/usr/bin/env bash
# Tests the release that `cargo xtask dist` has built.
#
#   check.sh DIRECTORY
#
# For each architecture, the tarball, the Debian package and the image must contain the same binary, and the
# server must keep a key across a restart. It runs in a chroot of the image, or under QEMU if it is for another
# architecture. The package is also installed and purged in an overlay of this host, which needs root.
set -euo pipefail
dist=$(realpath "${1:?usage: check.sh DIRECTORY}")
PATH=$PATH:/usr/sbin:/sbin

fail() { echo "check.sh: $*" >&2; exit 1; }

if [ $# -eq 1 ]; then
  [ "$(id -u)" -eq 0 ] || fail "the installation of the package needs root. Run the check with sudo."
  for tool in dpkg-deb:dpkg ip:iproute2 lintian:lintian skopeo:skopeo systemd-analyze:systemd umoci:umoci; do
    command -v "${tool%:*}" >/dev/null || fail "${tool%:*} is missing. Install it with \`apt-get install ${tool#*:}\`."
  done
  (cd "$dist" && sha256sum --check --strict SHA256SUMS)
  lintian --fail-on error,warning --tag-display-limit 0 "$dist"/*.deb
  work=$(mktemp -d "$dist.XXXXXX")
  trap 'rm -rf "$work"' EXIT
  # The namespaces provide free ports, and end all servers and mounts together with the script.
  unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$dist" "$work"
  exit
fi
work=$2
cd "$work"
ip link set lo up

# Starts the server with the command in the array `server`, and waits until it is ready.
start() {
  "${server[@]}" >log 2>&1 &
  pid=$!
  for _ in $(seq 1200); do
    if grep -qs 'ready to serve client requests' log; then return; fi
    kill -0 "$pid" 2>/dev/null || break
    sleep 0.1
  done
  cat log >&2
  fail "the server did not become ready: ${server[*]}"
}

stop() {
  kill "$pid"
  # Like etcd, the server ends by the signal that it received.
  wait "$pid" || [ $? -eq 143 ] || { cat log >&2; fail "the server failed: ${server[*]}"; }
  rm log
}

# Writes a key with the command in the array `client`, restarts the server, and reads the key.
put_restart_get() { # DESCRIPTION
  local timeouts=(--dial-timeout 60s --command-timeout 60s)
  start
  "${client[@]}" "${timeouts[@]}" put greeting "$1" >/dev/null
  stop
  start
  [ "$("${client[@]}" "${timeouts[@]}" get greeting --print-value-only)" = "$1" ] || fail "$1 lost a key"
  stop
  echo "ok: $1 keeps a key across a restart"
}

run_image() { # ROOT
  mkdir "$1/proc" "$1/dev"
  mount -t proc proc "$1/proc"
  mount --rbind /dev "$1/dev"
  # A container engine provides /etc/hosts. The server must read it without loading any of the host's libraries,
  # whatever nsswitch.conf asks for.
  echo '127.0.0.1 localhost member.test' >"$1/etc/hosts"
  echo 'hosts: myhostname' >"$1/etc/nsswitch.conf"
  local enter=(env -i PATH=/usr/local/bin "$(command -v unshare)" --root "$1" --wd /var/lib/etcd)
  server=("${enter[@]}" etcd --initial-advertise-peer-urls http://member.test:2380
    --initial-cluster default=http://127.0.0.1:2380)
  client=("${enter[@]}" etcdctl)
  put_restart_get "the $arch image"
  [ "$(stat -c %a "$1/tmp")" = 1777 ] || fail "the image has no writable /tmp"
  grep -q 'BEGIN CERTIFICATE' "$1/etc/ssl/certs/ca-certificates.crt" || fail "the image has no CA certificates"
}

# Runs the command that precedes each start of the installed service, with the given variables.
precheck() { # VARIABLE=VALUE...
  local command
  command=$(sed -n 's/^ExecStartPre=+//p' host/usr/lib/systemd/system/kontiki.service)
  chroot host env ETCD_DATA_DIR=/var/lib/kontiki/empty "$@" "${command:?the unit has no ExecStartPre}"
}

refuse_beside_etcd() {
  local dir
  # These are in the overlay, so the host keeps its own.
  rm -rf host/var/lib/etcd host/etc/default/etcd
  precheck || fail "the service does not start on a host without etcd"
  echo 'ETCD_DATA_DIR="/srv/etcd"' >host/etc/default/etcd
  for dir in /var/lib/etcd/default /srv/etcd; do
    install -D /dev/null "host$dir/member/snap/db"
    ! precheck 2>refusal || fail "the service starts with an empty store beside $dir"
    grep -q "mv -T $dir /var/lib/kontiki/empty" refusal || fail "the service does not explain how to take over $dir"
  done
  precheck ETCD_DATA_DIR=/var/lib/kontiki/data || fail "the service does not restart beside etcd's data"
  precheck ETCD_DATA_DIR=/srv/etcd >/dev/null || fail "the service does not start on etcd's data"
  precheck KONTIKI_IGNORE_ETCD_DATA=true || fail "the service cannot be told to ignore etcd's data"
  echo "ok: the $arch package does not start with an empty store beside etcd's data"
}

install_and_purge() { # PACKAGE
  mkdir overlay host
  mount -t tmpfs tmpfs overlay
  mkdir overlay/upper overlay/work
  mount -t overlay overlay -o lowerdir=/,upperdir=overlay/upper,workdir=overlay/work host
  mount -t proc proc host/proc
  mount --rbind /dev host/dev
  # An empty /run hides this host's systemd from the package's scripts.
  mount -t tmpfs tmpfs host/run
  cp "$1" host/run/kontiki.deb
  chroot host sh -ec '
    dpkg --install /run/kontiki.deb
    echo "# edited" >>/etc/default/kontiki
    dpkg --install /run/kontiki.deb
    grep -q "# edited" /etc/default/kontiki
    test ! -e /etc/systemd/system/multi-user.target.wants/kontiki.service
    test ! -e /etc/systemd/system/multi-user.target.wants/kontiki-backup.service
    test "$(stat -c %a /etc/default/kontiki-backup)" = 600
    systemd-analyze verify --man=no kontiki.service kontiki-backup.service
    install -d -m 0700 -o kontiki -g kontiki /var/lib/kontiki' >/dev/null || fail "the installation failed"
  server=(chroot --userspec kontiki:kontiki host /usr/bin/kontiki --data-dir /var/lib/kontiki/data)
  put_restart_get "the installed $arch package"
  refuse_beside_etcd
  install -D /dev/null host/etc/kontiki/no-new-cluster
  install /dev/null host/etc/kontiki/ca.crt
  chroot host dpkg --purge kontiki >/dev/null
  [ ! -e host/etc/kontiki/no-new-cluster ] || fail "the purge left the file that forbids a new cluster"
  [ -e host/etc/kontiki/ca.crt ] || fail "the purge deleted a certificate"
  [ ! -e host/usr/bin/kontiki ] && [ ! -e host/etc/default/kontiki ] || fail "the purge left the package's files"
  [ -d host/var/lib/kontiki/data/member ] || fail "the purge deleted the data"
  echo "ok: purging the $arch package keeps the data"
}

for package in "$dist"/*.deb; do
  arch=$(dpkg-deb --field "$package" Architecture)
  version=$(dpkg-deb --field "$package" Version)
  case $arch in
    "$(dpkg --print-architecture)") emulator=() ;;
    amd64) emulator=(qemu-x86_64) ;;
    arm64) emulator=(qemu-aarch64) ;;
  esac

  tar -xf "$dist/kontiki-$version-linux-$arch.tar.gz"
  binary=$work/kontiki-$version-linux-$arch/kontiki
  "${emulator[@]}" "$binary" --version | tee version
  grep -Eq '^Git SHA: [0-9a-f]{8}' version || fail "the $arch binary does not know its commit"
  grep -q "^OS/Arch: linux/$arch$" version || fail "the $arch binary is for another architecture"
  grep -q '^From .*rustls' "${binary%/*}/THIRD-PARTY-NOTICES" || fail "the $arch tarball lacks the licences"

  tag=$(sed -n 's/^etcd Version: //p' version)-kontiki.$version
  skopeo --override-arch "$arch" --insecure-policy copy --quiet \
    "oci-archive:$dist/kontiki-$version-oci.tar:$tag" "oci:layout:$arch"
  umoci unpack --rootless --image "layout:$arch" "image-$arch"
  programs=$work/image-$arch/rootfs/usr/local/bin
  cmp "$binary" "$programs/etcd"
  "${emulator[@]}" "$programs/etcdutl" version >/dev/null

  dpkg-deb --extract "$package" "package-$arch"
  installed=package-$arch$(sed -n 's/^ExecStart=//p' "package-$arch/usr/lib/systemd/system/kontiki.service")
  cmp "$binary" "$installed"
  server=("${emulator[@]}" "$installed" --data-dir "data-$arch")
  client=("${emulator[@]}" "$programs/etcdctl")
  put_restart_get "the unpacked $arch package"

  if [ ${#emulator[@]} -eq 0 ]; then
    run_image "image-$arch/rootfs"
    install_and_purge "$package"
  fi
done
