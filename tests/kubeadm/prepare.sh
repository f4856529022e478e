#!/usr/bin/env bash
# Fills the cache with everything that does not depend on Kontiki: the nodes' root file system, Kubernetes, Helm and
# the images that kubeadm asks for. This is the only part of the test that uses the host's network.
#
# run.sh calls this script, and sets LAB_CACHE.
set -euo pipefail
shopt -s inherit_errexit
here=$(cd "$(dirname "$0")" && pwd)
source "$here/lib/versions.sh"
etcd_releases=$here/../borrowed/bin

# Runs `BUILDER DIRECTORY ARGUMENT...` to build the cache entry NAME. The entry is kept for as long as the builder's
# code, its arguments and the text INPUTS stay the same.
cached() { # NAME INPUTS BUILDER ARGUMENT...
  local dir=$LAB_CACHE/$1 key
  key=$({ declare -f "$3"; echo "${@:2}"; } | sha256sum)
  if [ -d "$dir" ] && [ "$(cat "$dir.key" 2>/dev/null)" = "$key" ]; then return; fi
  echo "building $dir"
  rm -rf --one-file-system "$dir" "$dir.key"
  "$3" "$dir" "${@:4}"
  echo "$key" >"$dir.key"
}

# Runs mmdebstrap with the host's mirror, and with the host's apt settings for proxies and for expired package lists.
bootstrap_debian() { # DIRECTORY SUITE OPTION...
  local mirror=${KONTIKI_DEBIAN_MIRROR:-} settings
  # shellcheck disable=SC2016 # apt expands the format.
  [ -n "$mirror" ] || mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Label: Debian' | sed -n 1p)
  if [ -z "$mirror" ]; then
    echo "apt knows no Debian mirror. Run \`apt-get update\`, or set KONTIKI_DEBIAN_MIRROR to the URL of one." >&2
    return 1
  fi
  settings=$(apt-config dump Acquire::Check-Valid-Until Acquire::http::Proxy Acquire::https::Proxy)
  mmdebstrap --mode=root --keyring="$DEBIAN_KEYRING" ${settings:+--aptopt="$settings"} "${@:3}" "$2" "$1" "$mirror"
}

build_rootfs() { # DIRECTORY SUITE
  local packages=(
    adduser curl dbus iproute2 jq mount openssl passwd procps systemd systemd-sysv util-linux
    containerd containernetworking-plugins dnsmasq-base iptables runc # for the control plane nodes
    docker-registry haproxy skopeo                                    # for the hub
    busybox-static                                                    # for the pause image
    etcd-server                                                       # for the switch from etcd.service
  )
  bootstrap_debian "$1" "$2" --variant=essential --include="${packages[*]}" --dpkgopt=force-unsafe-io \
    --dpkgopt='path-exclude=/usr/share/'{doc,info,locale,man}'/*'
  # Each node enables only the services that it needs.
  rm -r "$1"/etc/systemd/system/*.wants
}

install_from_conda_forge() { # DIRECTORY PACKAGE...
  micromamba create --quiet --yes --prefix "$1" --channel conda-forge "${@:2}"
}

# Moves standard input into the blobs of an OCI image layout, and prints the blob's descriptor.
add_blob() { # LAYOUT MEDIA_TYPE
  local hash
  hash=$(tee "$1/blob" | sha256sum | cut -d' ' -f1)
  jq -n --arg type "application/vnd.oci.image.$2" --arg hash "$hash" --argjson size "$(stat -c %s "$1/blob")" \
    '{mediaType: $type, digest: "sha256:\($hash)", size: $size}'
  mv "$1/blob" "$1/blobs/sha256/$hash"
}

# Adds an image to a layout, and prints its entry for the index. The image has one uncompressed layer with the
# programs and their shared libraries. COMMAND is a JSON array.
add_image() { # LAYOUT NAME:TAG COMMAND PROGRAM...
  local files=$1/files library layer config
  install -D -t "$files/usr/local/bin" "${@:4}"
  install -d -m 1777 "$files/tmp"
  # ldd calls some programs static although they need the loader, so every image gets the loader.
  install -D -t "$files/lib64" /lib64/ld-linux-x86-64.so.2
  for library in $(ldd "${@:4}" 2>/dev/null | awk '$2 == "=>" { print $3 }'); do
    install -D -t "$files/lib" "$library"
  done
  layer=$(tar -c -C "$files" . | add_blob "$1" layer.v1.tar)
  rm -r "$files"
  config=$(jq -n --argjson layer "$layer" --argjson command "$3" '{
    architecture: "amd64", os: "linux", config: {Env: ["PATH=/usr/local/bin"], Cmd: $command},
    rootfs: {type: "layers", diff_ids: [$layer.digest]}}' | add_blob "$1" config.v1+json)
  jq -n --argjson layer "$layer" --argjson config "$config" '{
    schemaVersion: 2, mediaType: "application/vnd.oci.image.manifest.v1+json", config: $config, layers: [$layer]}' |
    add_blob "$1" manifest.v1+json | jq --arg name "$2" '.annotations["org.opencontainers.image.ref.name"] = $name'
}

# Builds one OCI image layout with the images of each Kubernetes version, under the names that its kubeadm asks for.
# An etcd image contains the release of get-etcd.sh that has the same minor version as the tag.
build_images() { # DIRECTORY KUBERNETES_VERSION...
  local version programs images image
  local pause=('["busybox", "sleep", "2147483647"]' "$LAB_CACHE/rootfs/usr/bin/busybox")
  mkdir -p "$1/blobs/sha256"
  echo '{"imageLayoutVersion": "1.0.0"}' >"$1/oci-layout"
  {
    add_image "$1" pause:sandbox "${pause[@]}" # This name is in the configuration of containerd.
    for version in "${@:2}"; do
      programs=$LAB_CACHE/kubernetes-$version/bin
      images=$("$programs/kubeadm" config images list --kubernetes-version "v$version" | sed 's#.*/##')
      for image in $images; do
        case $image in
          kube-apiserver:* | kube-controller-manager:* | kube-scheduler:*)
            add_image "$1" "$image" '[]' "$programs/${image%:*}" ;;
          etcd:3.5.*) add_image "$1" "$image" '[]' "$etcd_releases"/etcd35/etcd{,ctl,utl} ;;
          etcd:3.6.*) add_image "$1" "$image" '[]' "$etcd_releases"/etcd36/etcd{,ctl,utl} ;;
          pause:*) add_image "$1" "$image" "${pause[@]}" ;;
        esac
      done
    done
  } | jq --slurp '{schemaVersion: 2, manifests: unique_by(.annotations)}' >"$1/index.json"
}

mkdir -p "$LAB_CACHE"
cached rootfs '' build_rootfs "$DEBIAN_SUITE"
for version in "$KUBERNETES_OLD" "$KUBERNETES_NEW"; do
  cached "kubernetes-$version" '' install_from_conda_forge kubernetes-{server,client}="$version"
done
cached helm '' install_from_conda_forge "kubernetes-helm=$HELM_VERSION"
bash "$here/../borrowed/get-etcd.sh" etcd35 etcd36
inputs=$(declare -f add_image add_blob; cat "$LAB_CACHE/rootfs.key" "$etcd_releases"/etcd3[56]/etcd{,ctl,utl} | cksum)
cached images "$inputs" build_images "$KUBERNETES_OLD" "$KUBERNETES_NEW"
