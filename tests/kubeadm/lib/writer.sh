# Runs a client on the hub that writes through the load balancer, and checks that its writes survive.

# write-configmaps appends the name and the time of each acknowledged write to this file.
ACKNOWLEDGED=/var/tmp/acknowledged

acknowledged_count() { on hub cat "$ACKNOWLEDGED" | wc -l; }
acknowledged_more_than() { (($(acknowledged_count) > $1)); }

wait_for_ten_writes() { eventually acknowledged_more_than $(($(acknowledged_count) + 9)); }

# Reads the lines of write-configmaps, and prints the longest time between two of them in seconds.
longest_gap() { awk 'NR > 1 && $2 - previous > gap { gap = $2 - previous } { previous = $2 } END { printf "%.1f", gap }'; }

# Starts the writer, and waits for its first acknowledged write.
start_writer() {
  on cp1 sed -En 's/.*client-(certificate|key)-data: //p' /etc/kubernetes/admin.conf | base64 --decode |
    write_file hub /var/tmp/admin.pem
  on cp1 cat /etc/kubernetes/pki/ca.crt | write_file hub /var/tmp/ca.pem
  write_file hub "$ACKNOWLEDGED" </dev/null
  on hub systemd-run --collect --unit writer write-configmaps api.lab "written-$SECONDS" "$ACKNOWLEDGED"
  eventually acknowledged_more_than 0
}

# Waits until the cluster has acknowledged ten more writes, stops the writer, and looks for all that it has written.
no_write_is_lost() {
  local acknowledged stored lost pause_seconds
  wait_for_ten_writes
  on hub systemctl stop writer
  acknowledged=$(on hub cat "$ACKNOWLEDGED")
  # An API server that has just been restarted rejects requests until it has loaded the roles.
  eventually kubectl get configmaps -o name
  stored=$(kubectl get configmaps -o name | cut -d/ -f2 | sort)
  lost=$(cut -d' ' -f1 <<<"$acknowledged" | sort | comm -23 - <(echo "$stored"))
  pause_seconds=$(longest_gap <<<"$acknowledged")
  say "$(wc -l <<<"$acknowledged") writes were acknowledged, and the longest pause was $pause_seconds s"
  [ -z "$lost" ] || { echo "these $(wc -l <<<"$lost") writes were lost: ${lost//$'\n'/ }"; return 1; }
}

# Starts a further writer for the API server of each node, which bypasses the load balancer. Call it after start_writer.
# Each file begins with the current time, so that an API server that does not serve yet has a gap from now on.
start_node_writers() { # NODE...
  local node
  for node; do
    echo "start $EPOCHREALTIME" | write_file hub "$ACKNOWLEDGED-$node"
    on hub systemd-run --collect --unit "writer-$node" write-configmaps "$node" "$node-$SECONDS" "$ACKNOWLEDGED-$node"
  done
}

# Waits until each API server has acknowledged ten more writes, stops its writer, and reports its longest gap.
report_gaps() { # NODE...
  local node
  for node; do
    ACKNOWLEDGED=$ACKNOWLEDGED-$node wait_for_ten_writes
    on hub systemctl stop "writer-$node"
    say "the longest gap of the API server on $node was $(on hub cat "$ACKNOWLEDGED-$node" | longest_gap) s"
  done
}

# watch-configmaps appends the name and the revision of each event to this file on cp1.
WATCHED=/var/tmp/watched

# Starts a client that watches the writer's keys through all three members. Call it before start_writer.
start_watcher() {
  local revision endpoints=https://${ADDRESS[cp1]}:2379,https://${ADDRESS[cp2]}:2379,https://${ADDRESS[cp3]}:2379
  revision=$(etcdctl_on cp1 get none -w json | jq --exit-status .header.revision)
  on cp1 systemd-run --collect --unit watcher \
    watch-configmaps "$WATCHED" "$revision" /lab/etcd36/etcdctl "${TLS_FLAGS[@]}" --endpoints "$endpoints"
}

# Succeeds if the watcher has had exactly one event for each acknowledged write. Call it after no_write_is_lost.
every_write_was_watched() {
  local acknowledged watched missed
  acknowledged=$(on hub cut -d' ' -f1 "$ACKNOWLEDGED" | sort) &&
    watched=$(on cp1 cut -d' ' -f1 "$WATCHED" | sort | uniq --unique) &&
    missed=$(comm -23 <(echo "$acknowledged") <(echo "$watched")) || return 1
  [ -z "$missed" ] || { echo "these writes had no event, or several: ${missed//$'\n'/ }"; return 1; }
}
