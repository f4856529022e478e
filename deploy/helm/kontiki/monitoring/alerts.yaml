# Prometheus alert rules for one Kontiki cluster. They expect the members in the job "kontiki" and the backup
# process in the job "kontiki-backup". The Helm chart replaces these names with those of its own jobs.
#
# Each runbook annotation is a section of the documentation, relative to the root of Kontiki's repository.
# docs/guides/monitoring.md shows how to turn them into runbook_url annotations, which a pager can open.
groups:
  - name: kontiki
    rules:
      - alert: KontikiMemberDown
        expr: up{job="kontiki"} == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot reach {{ $labels.instance }}."
          runbook: docs/guides/troubleshooting.md#the-server-exits-or-never-becomes-ready

      - alert: KontikiClusterDown
        expr: absent(etcd_server_has_leader{job="kontiki"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No member of {{ $labels.job }} reports metrics."
          runbook: docs/guides/disaster-recovery.md#disaster-recovery

      - alert: KontikiNoLeader
        expr: etcd_server_has_leader{job="kontiki"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader and cannot serve writes."
          runbook: docs/guides/disaster-recovery.md#disaster-recovery

      # This rule also finds a member that has disappeared from Prometheus's targets, such as a pending pod.
      - alert: KontikiPeerUnreachable
        expr: sum by (job, To) (rate(etcd_network_peer_sent_failures_total{job="kontiki"}[2m])) > 0.01
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Other members cannot reach member {{ $labels.To }}."
          runbook: docs/guides/troubleshooting.md#lost-tcp-streaming-connection-with-remote-peer

      # Members that have started empty elect a leader, which ends KontikiNoLeader on their side.
      - alert: KontikiClusterSplit
        expr: max by (job) (kontiki_network_peer_of_other_founding{job="kontiki"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The members of {{ $labels.job }} belong to different foundings. Either side may have the keys."
          runbook: docs/guides/troubleshooting.md#the-members-belong-to-different-foundings

      # Only members that have a leader count, because one that has not caught up may be at any revision.
      - alert: KontikiRevisionFallen
        expr: >-
          max by (job) (etcd_debugging_mvcc_current_revision{job="kontiki"}
          and on (job, instance) etcd_server_has_leader{job="kontiki"} == 1)
          < max by (job) (max_over_time(etcd_debugging_mvcc_current_revision{job="kontiki"}[1d]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} serves a lower revision than before, so it has been emptied or set back."
          runbook: docs/guides/troubleshooting.md#the-revision-has-fallen

      # The leader reports the learners, so this rule also finds one that is not among Prometheus's targets yet.
      - alert: KontikiLearnerNotPromoted
        expr: max by (job) (kontiki_learners_awaiting_promotion{job="kontiki"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A learner of {{ $labels.job }} has caught up, but has no vote. Run kontiki status to see which."
          runbook: docs/guides/troubleshooting.md#a-learner-is-not-promoted

      - alert: KontikiFrequentLeaderChanges
        expr: max by (job) (increase(etcd_server_leader_changes_seen_total{job="kontiki"}[15m])) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The leader of {{ $labels.job }} has changed more than five times in 15 minutes."
          runbook: docs/guides/tuning.md#adjust-the-raft-timeouts

      - alert: KontikiSlowWal
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in a hundred WAL syncs on {{ $labels.instance }} takes more than 100 ms."
          runbook: docs/guides/tuning.md#measure-the-disk

      - alert: KontikiQuotaNearlyFull
        expr: etcd_mvcc_db_total_size_in_bytes{job="kontiki"} / etcd_server_quota_backend_bytes{job="kontiki"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its quota."
          runbook: docs/guides/full-disk.md#free-space-in-the-database

      # A member without a quota omits the metric, and counts as 0 here.
      - alert: KontikiQuotasDiffer
        expr: >-
          count by (job) (count_values by (job) ("bytes", etcd_server_quota_backend_bytes{job="kontiki"}
          or 0 * etcd_mvcc_db_total_size_in_bytes{job="kontiki"})) > 1
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The members of {{ $labels.job }} have different quotas. The smallest one limits the cluster."
          runbook: docs/guides/full-disk.md#free-space-in-the-database

      # Each compaction admits a client that rewrites keys in a loop for a while. The window spans those pauses.
      - alert: KontikiWritesRefused
        expr: max by (job) (max_over_time(kontiki_quota_refused_prefixes{job="kontiki"}[10m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} refuses the writes that have filled its quota. Run kontiki status to see their prefix."
          runbook: docs/guides/full-disk.md#free-space-in-the-database

      - alert: KontikiNoSpaceAlarm
        expr: max by (job) (etcd_debugging_server_alarms{job="kontiki", alarm_type="NOSPACE"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has a NOSPACE alarm and rejects writes."
          runbook: docs/guides/full-disk.md#recover-from-a-full-quota-or-a-full-disk

      - alert: KontikiCorruptAlarm
        expr: max by (job) (etcd_debugging_server_alarms{job="kontiki", alarm_type="CORRUPT"}) == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has a CORRUPT alarm, because its members hold different data."
          runbook: docs/guides/disaster-recovery.md#repair-a-member

      # Every member reports its peers too, so this rule also finds a stuck member that cannot be scraped.
      - alert: KontikiMemberStuck
        expr: max by (job, member_id, member_name, cause) (kontiki_member_stuck{job="kontiki"}) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Member {{ $labels.member_name }} of {{ $labels.job }} is stuck ({{ $labels.cause }})."
          runbook: docs/guides/troubleshooting.md#a-member-is-stuck

      - alert: KontikiCertificateExpiring
        expr: kontiki_certificate_expiring{job="kontiki"} == 1
        labels: {severity: warning}
        annotations:
          summary: "A certificate in {{ $labels.file }} on {{ $labels.instance }} expires soon or has expired."
          runbook: docs/guides/security.md#renew-certificates

      - alert: KontikiClientCertificateRejected
        expr: sum by (job) (kontiki_client_certificate_faults{job="kontiki", fault!="expiring"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Clients of {{ $labels.job }} may be unable to connect again. Run kontiki status before any restart."
          runbook: docs/guides/security.md#find-clients-with-old-certificates

      - alert: KontikiClientCertificateExpiring
        expr: sum by (job) (kontiki_client_certificate_faults{job="kontiki", fault="expiring"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The certificate of a client of {{ $labels.job }} expires soon. Run kontiki status to see which."
          runbook: docs/guides/security.md#find-clients-with-old-certificates

      - alert: KontikiTlsReloadFailing
        expr: kontiki_tls_reload_failing{job="kontiki"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reload its {{ $labels.kind }} TLS files. Fix them before it restarts."
          runbook: docs/guides/security.md#renew-certificates

      - alert: KontikiAuditLinesDropped
        expr: increase(kontiki_audit_dropped_lines_total{job="kontiki"}[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has dropped lines of its audit log."
          runbook: docs/guides/audit-log.md#rotation-and-lost-lines

      # A member restarts itself when the scrub or a read finds damage. The repair can finish before the next
      # scrape, so Prometheus may never see the counter rise. The second half of the expression covers that.
      - alert: KontikiDamageRepaired
        expr: >-
          increase(kontiki_repairs_total{job="kontiki"}[1h]) > 0
          or (kontiki_repairs_total{job="kontiki"} > 0
          and ignoring (kind) time() - process_start_time_seconds{job="kontiki"} < 3600)
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has repaired damaged or lost data ({{ $labels.kind }}). Check its disk."
          runbook: docs/guides/disaster-recovery.md#repair-a-member

      - alert: KontikiMemberLostData
        expr: kontiki_repair_in_progress{job="kontiki"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost data ({{ $labels.kind }}), and waits for a repair."
          runbook: docs/guides/troubleshooting.md#a-member-has-lost-its-data

      # At least half of the voters that can be scraped are being repaired, so the others are no majority.
      - alert: KontikiNoIntactMajority
        expr: >-
          2 * count by (job) (etcd_server_is_learner{job="kontiki"} == 0
          and on (job, instance) kontiki_repair_in_progress{job="kontiki"} == 1)
          >= count by (job) (etcd_server_is_learner{job="kontiki"} == 0)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Half or more of the running voters of {{ $labels.job }} wait for a repair, which may never come."
          runbook: docs/guides/troubleshooting.md#a-member-has-lost-its-data

      - alert: KontikiRepairStuck
        expr: kontiki_repair_in_progress{job="kontiki"} == 1
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has been repairing its data ({{ $labels.kind }}) for 15 minutes."
          runbook: docs/guides/disaster-recovery.md#repair-a-member

      # Until the first pass completes, the metric is missing, and the time counts from the start of the process.
      - alert: KontikiScrubOverdue
        expr: >-
          time() - (kontiki_scrub_last_completed_timestamp_seconds{job="kontiki"}
          or process_start_time_seconds{job="kontiki"}) > 2 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has not completed a scrub for two days."
          runbook: docs/guides/monitoring.md#watch-the-scrub-and-repairs

      - alert: KontikiClientMemoryHigh
        expr: kontiki_client_memory_bytes{job="kontiki"} / kontiki_client_memory_limit_bytes{job="kontiki"} > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Clients of {{ $labels.instance }} hold {{ $value | humanizePercentage }} of their memory limit."
          runbook: docs/guides/monitoring.md#find-a-client-that-holds-too-much-memory

  # Remove this group if you do not use `kontiki backup run`.
  - name: kontiki-backup
    rules:
      - alert: KontikiBackupStale
        expr: time() - max by (job) (kontiki_backup_last_success_timestamp_seconds{job="kontiki-backup"}) > 300
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} has not saved the latest writes for more than ten minutes."
          runbook: docs/guides/monitoring.md#when-a-backup-alert-fires

      - alert: KontikiBackupDown
        expr: absent(kontiki_backup_last_success_timestamp_seconds{job="kontiki-backup"})
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }} is not running, or Prometheus cannot reach it."
          runbook: docs/guides/monitoring.md#when-a-backup-alert-fires

      # The threshold is three times the default of --snapshot-interval. The Helm chart adjusts it.
      - alert: KontikiBackupSnapshotOverdue
        expr: time() - max by (job) (kontiki_backup_last_snapshot_timestamp_seconds{job="kontiki-backup"}) > 3 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }} has not saved a full snapshot for at least three hours."
          runbook: docs/guides/monitoring.md#when-a-backup-alert-fires

      - alert: KontikiBackupChainAbandoned
        expr: max by (job) (kontiki_backup_abandoned_chains{job="kontiki-backup"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The cluster of {{ $labels.job }} has been restored, emptied or replaced."
          runbook: docs/guides/backup-restore.md#after-the-cluster-was-restored-emptied-or-replaced
