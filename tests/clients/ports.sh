# shellcheck shell=bash
# Chooses loopback ports for the script that sources this file. `advance_port` sets `port` to the next free one.

# Ports are handed out in order, because one that has been assigned still looks free until its server has started.
port=$((20000 + RANDOM % 12000))
advance_port() {
  while port=$((port + 1)) && (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do :; done
}
