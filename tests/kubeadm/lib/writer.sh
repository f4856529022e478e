# Runs a client on the hub that writes through the load balancer, and checks that its writes survive.

# write-configmaps appends the name and the time of each acknowledged write to this file.
ACKNOWLEDGED=/var/tmp/acknowledged

acknowledged_count() { on hub cat "$ACKNOWLEDGED" | wc -l; }
acknowledged_more_than() { (($(acknowledged_count) > $1)); }

# Starts the writer, and waits for its first acknowledged write.
start_writer() {
  on cp1 sed -En 's/.*client-(certificate|key)-data: //p' /etc/kubernetes/admin.conf | base64 --decode |
    write_file hub /var/tmp/admin.pem
  on cp1 cat /etc/kubernetes/pki/ca.crt | write_file hub /var/tmp/ca.pem
  write_file hub "$ACKNOWLEDGED" </dev/null
  on hub systemd-run --collect --unit writer write-configmaps "written-$SECONDS" "$ACKNOWLEDGED"
  eventually acknowledged_more_than 0
}

# Waits until the cluster has acknowledged ten more writes, stops the writer, and looks for all that it has written.
no_write_is_lost() {
  local acknowledged stored lost pause_seconds
  eventually acknowledged_more_than $(($(acknowledged_count) + 9))
  on hub systemctl stop writer
  acknowledged=$(on hub cat "$ACKNOWLEDGED")
  # An API server that has just been restarted rejects requests until it has loaded the roles.
  eventually kubectl get configmaps -o name
  stored=$(kubectl get configmaps -o name | cut -d/ -f2 | sort)
  lost=$(cut -d' ' -f1 <<<"$acknowledged" | sort | comm -23 - <(echo "$stored"))
  pause_seconds=$(awk 'NR > 1 { print $2 - previous } { previous = $2 }' <<<"$acknowledged" | sort -n | tail -n 1)
  say "$(wc -l <<<"$acknowledged") writes were acknowledged, and the longest pause was $pause_seconds s"
  [ -z "$lost" ] || { echo "these $(wc -l <<<"$lost") writes were lost: ${lost//$'\n'/ }"; return 1; }
}
