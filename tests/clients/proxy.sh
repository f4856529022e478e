#!/usr/bin/env bash
# Starts an HTTP/2 proxy without TLS in front of a server, and runs a client with the addresses of both.
#
#   proxy.sh haproxy|caddy DIRECTORY PORT CLIENT SERVER
#
# The proxy listens on PORT and keeps its files in DIRECTORY. SERVER is HOST:PORT.
set -euo pipefail
kind=$1 directory=$2 port=$3 client=$4 server=$5
case $kind in
  haproxy)
    cat >"$directory/haproxy.cfg" <<END
listen etcd
  mode http
  timeout connect 10s
  timeout client 10m
  timeout server 10m
  bind 127.0.0.1:$port proto h2
  server m0 $server proto h2
END
    haproxy -db -n 100 -f "$directory/haproxy.cfg" >&2 &
    ;;
  caddy)
    cat >"$directory/Caddyfile" <<END
{
  admin off
  servers {
    protocols h1 h2 h2c
  }
}
http://:$port {
  bind 127.0.0.1
  reverse_proxy h2c://$server
}
END
    XDG_CONFIG_HOME=$directory XDG_DATA_HOME=$directory caddy run --config "$directory/Caddyfile" >&2 &
    ;;
esac
proxy=$!
trap 'kill -9 "$proxy"' EXIT
until (exec 3<>"/dev/tcp/127.0.0.1/$port") 2>/dev/null; do
  kill -0 "$proxy"
  sleep 0.1
done
"$client" "127.0.0.1:$port" "$server"
