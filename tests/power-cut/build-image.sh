#!/usr/bin/env bash
# Builds the guest of `cargo xtask power-cut` from Debian packages, which are unpacked and not installed.
#
# Usage: build-image.sh SERVER KERNEL CACHE OUTPUT
#
# KERNEL is the name of a kernel package, a .deb file, or "default" for the package that linux-image-amd64
# depends on. CACHE keeps unpacked packages between runs. OUTPUT must contain the file `cases`, which
# init.sh describes, and receives the files `vmlinuz`, `initramfs` and `release`.
set -euo pipefail
server=$1 kernel=$2 cache=$3 output=$4
root=$output/root

for tool in apt-get cpio depmod dpkg mkfs.btrfs mkfs.ext4 mkfs.xfs qemu-system-x86_64 setpriv strip xz; do
  command -v "$tool" >/dev/null || {
    echo "$tool is missing. The test needs Debian. Run: apt-get update && apt-get install binutils" \
      "btrfs-progs cpio e2fsprogs kmod qemu-system-x86 xfsprogs xz-utils" >&2
    exit 1
  }
done
mkdir -p "$cache" "$root"/{bin,dev,etc,proc,sys,usr/bin}

# Unpacks a package or a .deb file, unless it is in the cache, and prints the directory of its files.
unpack() {
  local deb=$1 dir
  dir=$cache/$(basename "$1" .deb)
  if [ ! -d "$dir" ]; then
    if [ ! -f "$deb" ]; then
      echo "Downloading $1" >&2
      (cd "$output" && apt-get -qq -o APT::Sandbox::User=root download "$1" >&2) || exit 1
      deb=$(echo "$output/$1"_*.deb)
    fi
    rm -rf "$dir.part"
    dpkg -x "$deb" "$dir.part" && mv "$dir.part" "$dir" || exit 1
  fi
  echo "$dir"
}

# Copies the program $1 to the guest under the name $2, together with its shared libraries.
add_program() {
  strip -o "$root/usr/bin/$2" "$1"
  { ldd "$1" | grep -o '/[^ ]*' || true; } | xargs -r cp -L --parents -t "$root"
}

if [ "$kernel" = default ]; then
  kernel=$(apt-cache depends linux-image-amd64 | awk '/Depends/ && !found++ { print $2 }')
fi
kernel=$(unpack "$kernel")
busybox=$(unpack busybox-static)
[ -d "$kernel/lib" ] || ln -s usr/lib "$kernel/lib"
release=$(ls "$kernel/lib/modules")
[ -f "$kernel/lib/modules/$release/modules.dep" ] || depmod -b "$kernel" "$release"
cp "$kernel/boot/vmlinuz-$release" "$output/vmlinuz"
echo "$release" >"$output/release"

cp "$(find "$busybox" -type f -name busybox -path '*bin/*')" "$root/bin/"
add_program "$server" kontiki
add_program "$(command -v setpriv)" setpriv
install "$(dirname "$0")/init.sh" "$root/init"
cp "$output/cases" "$root/etc/cases"
echo '127.0.0.1 localhost' >"$root/etc/hosts"

# The modules are listed in load order. File systems request crc32c by name, so it is not among their
# dependencies. modprobe fails for a module that this kernel does not have, which is harmless.
mapfile -t file_systems < <(awk '{ print $2 }' "$output/cases" | sort -u)
modules=(crc32c_generic nvme virtio_pci virtio_net "${file_systems[@]}")
{ modprobe -d "$kernel" -S "$release" -a --show-depends "${modules[@]}" 2>/dev/null || true; } |
  awk '$1 == "insmod" && !seen[$2]++ { print $2 }' | while read -r file; do
    name=$(basename "${file%.xz}")
    xz -dcf "$file" >"$root/etc/$name"
    echo "$name" >>"$root/etc/modules"
  done

chmod -R a+rX "$root"
(cd "$root" && find . | cpio --quiet -o -H newc -R 0:0) >"$output/initramfs"
rm -rf "$root" "$output"/*.deb
