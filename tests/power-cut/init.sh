#!/bin/busybox sh
# The first process of the guest of `cargo xtask power-cut`. It starts one server for each line of /etc/cases:
#
#   NAME FILE_SYSTEM IO_BACKEND PORT
#
# Each server has its own disk, whose serial number is NAME, and its own unprivileged user. Its log goes to
# the console, with NAME at the start of each line. The kernel's command line sets LOG_MODE.
/bin/busybox --install -s /bin
export PATH=/usr/bin:/bin
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
for module in $(cat /etc/modules); do insmod "/etc/$module" 2>/dev/null; done
ip link set lo up
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0

# Waits for the disk with the serial number $1, and prints its device.
find_disk() {
  until serial=$(grep -ls "^$1 *\$" /sys/block/nvme*/device/serial); [ -n "$serial" ]; do sleep 1; done
  serial=${serial#/sys/block/}
  echo "/dev/${serial%%/*}"
}

serve() {
  name=$1 file_system=$2 backend=$3 port=$4
  # A periodic commit would make writes durable that the server has failed to sync.
  case $file_system in xfs) options=defaults ;; *) options=commit=300 ;; esac
  # The two configurations of the release check.
  case $backend in epoll) threads=3 ;; *) threads=1 ;; esac
  mkdir -p "/data/$name"
  mount -t "$file_system" -o "$options" "$(find_disk "$name")" "/data/$name" || return
  chown "$port:$port" "/data/$name"
  setpriv_arguments="--reuid $port --regid $port --clear-groups"
  /usr/bin/setpriv $setpriv_arguments /usr/bin/kontiki --name test --data-dir "/data/$name/data" \
    --kontiki-io-backend "$backend" --kontiki-threads "$threads" --kontiki-wal-sync "$LOG_MODE" \
    --listen-client-urls "http://10.0.2.15:$port" --advertise-client-urls "http://10.0.2.15:$port" \
    --listen-peer-urls http://127.0.0.1:0 --warning-apply-duration 1h --warning-unary-request-duration 1h
}

while read -r name rest; do
  { serve "$name" $rest; echo "exited with status $?"; } </dev/null 2>&1 |
    awk -v name="$name" '{ print name ": " $0; fflush() }' &
done </etc/cases
while :; do sleep 3600; done
