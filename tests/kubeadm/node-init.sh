#!/usr/bin/env bash
# Assembles the root file system of a node, and then runs systemd. lib/nodes.sh starts this script as the first process
# of the node's namespaces.
#
#   node-init.sh DIRECTORY
set -euo pipefail
dir=$1 root=$1/mount

mount -t overlay overlay -o "userxattr,lowerdir=$LAB_CACHE/rootfs,upperdir=$dir/upper,workdir=$dir/overlay-work" "$root"
# The data directory and containerd's own overlays need a real file system.
mount --bind "$dir/var" "$root/var"

share() { mount --mkdir --bind --read-only "$1" "$root/lab/$2"; }
share "$LAB_CACHE" cache
share "$LAB_DIST" dist
share "$LAB_REPOSITORY" repository
share "$LAB_REPOSITORY/tests/borrowed/bin/etcd36" etcd36

# The node can change only its own network settings and its own cgroups.
mount -t proc proc "$root/proc"
mount --bind "$root/proc/sys" "$root/proc/sys"
mount --bind "$root/proc/sys/net" "$root/proc/sys/net"
mount -o remount,bind,ro "$root/proc/sys"
mount -t sysfs -o ro sysfs "$root/sys"
mount -t cgroup2 cgroup2 "$root/sys/fs/cgroup"

mount -t tmpfs -o mode=755 tmpfs "$root/dev"
for device in full null random tty urandom zero; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
mount --mkdir -t devpts -o newinstance,ptmxmode=666 devpts "$root/dev/pts"
ln -s pts/ptmx "$root/dev/ptmx"
mount --mkdir -t tmpfs tmpfs "$root/dev/shm"
mount -t tmpfs -o mode=755 tmpfs "$root/run"

cd "$root"
pivot_root . mnt
hash -r # The programs that bash has looked up so far were the host's.
umount --lazy /mnt
mount --make-rshared /
exec env -i container=lab /usr/lib/systemd/systemd
