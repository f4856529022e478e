# Unit tests of the alert rules, for `promtool test rules`. Each series has one sample per minute. Most tests have
# a member "a" with the problem and a member "b" without it.
rule_files: [../../deploy/helm/kontiki/monitoring/alerts.yaml]
tests:
  - name: a member that stays down is reported, but a restart is not
    interval: 1m
    input_series:
      - {series: 'up{job="kontiki", instance="a"}', values: 0x10}
      - {series: 'up{job="kontiki", instance="b"}', values: 1 1 0 0 1x6}
    alert_rule_test:
      - {alertname: KontikiMemberDown, eval_time: 4m}
      - alertname: KontikiMemberDown
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: Prometheus cannot reach a.
              runbook: docs/guides/troubleshooting.md#the-server-exits-or-never-becomes-ready

  - name: the cluster is down when its last member has disappeared
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kontiki", instance="a"}', values: 1 stale}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="b"}', values: 1x5 stale}
    alert_rule_test:
      - {alertname: KontikiClusterDown, eval_time: 5m}
      - alertname: KontikiClusterDown
        eval_time: 9m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: No member of kontiki reports metrics.
              runbook: docs/guides/disaster-recovery.md#disaster-recovery

  - name: a missing leader is reported, but an election is not
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{job="kontiki", instance="a"}', values: 1 0 0}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="b"}', values: 1 1 0}
    alert_rule_test:
      - alertname: KontikiNoLeader
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: critical}
            exp_annotations:
              summary: a has no leader and cannot serve writes.
              runbook: docs/guides/disaster-recovery.md#disaster-recovery

  - name: an unreachable member is reported once
    interval: 1m
    input_series:
      - {series: 'etcd_network_peer_sent_failures_total{job="kontiki", instance="a", To="c"}', values: 0+60x10}
      - {series: 'etcd_network_peer_sent_failures_total{job="kontiki", instance="b", To="c"}', values: 0+60x10}
      - {series: 'etcd_network_peer_sent_failures_total{job="kontiki", instance="a", To="b"}', values: 0 30x9}
    alert_rule_test:
      - alertname: KontikiPeerUnreachable
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: kontiki, To: c, severity: warning}
            exp_annotations:
              summary: Other members cannot reach member c.
              runbook: docs/guides/troubleshooting.md#lost-tcp-streaming-connection-with-remote-peer

  - name: frequent elections are reported, but a rolling restart is not
    interval: 1m
    input_series:
      - {series: 'etcd_server_leader_changes_seen_total{job="kontiki", instance="a"}', values: 1 2 3 4x26 5+1x20}
    alert_rule_test:
      - {alertname: KontikiFrequentLeaderChanges, eval_time: 15m}
      - alertname: KontikiFrequentLeaderChanges
        eval_time: 45m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: warning}
            exp_annotations:
              summary: The leader of kontiki has changed more than five times in 15 minutes.
              runbook: docs/guides/tuning.md#adjust-the-raft-timeouts

  - name: slow WAL syncs are reported
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="a", le="0.064"}', values: 0+950x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="a", le="0.512"}', values: 0+1000x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="a", le="+Inf"}', values: 0+1000x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="b", le="0.064"}', values: 0+995x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="b", le="0.512"}', values: 0+1000x15}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="kontiki", instance="b", le="+Inf"}', values: 0+1000x15}
    alert_rule_test:
      - {alertname: KontikiSlowWal, eval_time: 5m}
      - alertname: KontikiSlowWal
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: One in a hundred WAL syncs on a takes more than 100 ms.
              runbook: docs/guides/tuning.md#measure-the-disk

  - name: a database near its quota is reported
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki", instance="a"}', values: 85x10}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki", instance="b"}', values: 75x10}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki", instance="a"}', values: 100x10}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki", instance="b"}', values: 100x10}
    alert_rule_test:
      - alertname: KontikiQuotaNearlyFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: a uses 85% of its quota.
              runbook: docs/guides/full-disk.md#free-space-in-the-database

  - name: refused writes are reported at once, and through the pause after a compaction
    interval: 1m
    input_series:
      - {series: 'kontiki_quota_refused_prefixes{job="kontiki", instance="a"}', values: 0 1 0x15}
      - {series: 'kontiki_quota_refused_prefixes{job="kontiki", instance="b"}', values: 0x17}
    alert_rule_test:
      - {alertname: KontikiWritesRefused, eval_time: 0m}
      - alertname: KontikiWritesRefused
        eval_time: 1m
        exp_alerts: &writes_refused
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: kontiki refuses the writes that have filled its quota. Run kontiki status to see their prefix.
              runbook: docs/guides/full-disk.md#free-space-in-the-database
      - {alertname: KontikiWritesRefused, eval_time: 9m, exp_alerts: *writes_refused}
      - {alertname: KontikiWritesRefused, eval_time: 12m}

  - name: each alarm is reported once, until it is disarmed
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_server_alarms{job="kontiki", instance="a", alarm_type="NOSPACE"}', values: 1 0}
      - {series: 'etcd_debugging_server_alarms{job="kontiki", instance="b", alarm_type="NOSPACE"}', values: 1 0}
      - {series: 'etcd_debugging_server_alarms{job="kontiki", instance="a", alarm_type="CORRUPT"}', values: 0 1}
    alert_rule_test:
      - alertname: KontikiNoSpaceAlarm
        eval_time: 0m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: kontiki has a NOSPACE alarm and rejects writes.
              runbook: docs/guides/full-disk.md#recover-from-a-full-quota-or-a-full-disk
      - {alertname: KontikiNoSpaceAlarm, eval_time: 1m}
      - {alertname: KontikiCorruptAlarm, eval_time: 0m}
      - alertname: KontikiCorruptAlarm
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: kontiki has a CORRUPT alarm, because its members hold different data.
              runbook: docs/guides/disaster-recovery.md#repair-a-member

  - name: a member that stays stuck is reported once, however many members know of it
    interval: 1m
    input_series:
      - series: 'kontiki_member_stuck{job="kontiki", instance="a", member_id="3", member_name="m3", cause="disk_full"}'
        values: 1 1
      - series: 'kontiki_member_stuck{job="kontiki", instance="b", member_id="3", member_name="m3", cause="disk_full"}'
        values: 1 1
      - series: 'kontiki_member_stuck{job="kontiki", instance="a", member_id="3", member_name="m3", cause="disk_writes"}'
        values: 0 0
      - series: 'kontiki_member_stuck{job="kontiki", instance="a", member_id="1", member_name="m1", cause="disk_writes"}'
        values: 0 1
    alert_rule_test:
      - alertname: KontikiMemberStuck
        eval_time: 1m
        exp_alerts:
          - exp_labels: {job: kontiki, member_id: "3", member_name: m3, cause: disk_full, severity: critical}
            exp_annotations:
              summary: Member m3 of kontiki is stuck (disk_full).
              runbook: docs/guides/troubleshooting.md#a-member-is-stuck

  - name: a repair is reported for an hour, even if the counter was never seen at zero
    interval: 1m
    input_series:
      - {series: 'kontiki_repairs_total{job="kontiki", instance="a", kind="store"}', values: 1x70}
      - {series: 'kontiki_repairs_total{job="kontiki", instance="a", kind="wal"}', values: 0x70}
      - {series: 'process_start_time_seconds{job="kontiki", instance="a"}', values: 0x70}
    alert_rule_test:
      - alertname: KontikiDamageRepaired
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, kind: store, severity: warning}
            exp_annotations:
              summary: a has repaired damaged or lost data (store). Check its disk.
              runbook: docs/guides/disaster-recovery.md#repair-a-member
      - {alertname: KontikiDamageRepaired, eval_time: 65m}

  - name: a repair long after the start is reported
    interval: 1m
    input_series:
      - {series: 'kontiki_repairs_total{job="kontiki", instance="a", kind="wal"}', values: 0x70 1x10}
      - {series: 'process_start_time_seconds{job="kontiki", instance="a"}', values: 0x80}
    alert_rule_test:
      - alertname: KontikiDamageRepaired
        eval_time: 75m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, kind: wal, severity: warning}
            exp_annotations:
              summary: a has repaired damaged or lost data (wal). Check its disk.
              runbook: docs/guides/disaster-recovery.md#repair-a-member

  - name: a repair that does not complete is reported
    interval: 1m
    input_series:
      - {series: 'kontiki_repair_in_progress{job="kontiki", instance="a", kind="store"}', values: 1x15}
      - {series: 'kontiki_repair_in_progress{job="kontiki", instance="b", kind="store"}', values: 1x5 0x10}
    alert_rule_test:
      - alertname: KontikiRepairStuck
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, kind: store, severity: critical}
            exp_annotations:
              summary: a has been repairing its data (store) for 15 minutes.
              runbook: docs/guides/disaster-recovery.md#repair-a-member

  - name: members of different foundings are reported until they are united
    interval: 1m
    input_series:
      - {series: 'kontiki_network_peer_of_other_founding{job="kontiki", instance="a", Remote="c"}', values: 1x5 0x5}
      - {series: 'kontiki_network_peer_of_other_founding{job="kontiki", instance="a", Remote="b"}', values: 0x10}
    alert_rule_test:
      - alertname: KontikiClusterSplit
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: The members of kontiki belong to different foundings. Either side may have the keys.
              runbook: docs/guides/troubleshooting.md#the-members-belong-to-different-foundings
      - {alertname: KontikiClusterSplit, eval_time: 8m}

  - name: an empty founding is reported beside a survivor, until a restore has raised the revision
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kontiki", instance="a"}', values: 500x2 _x60 1x9 2000x5}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="a"}', values: 1x2 _x60 1x15}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kontiki", instance="b"}', values: 500x80}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="b"}', values: 1x2 0x77}
    alert_rule_test:
      - alertname: KontikiRevisionFallen
        eval_time: 67m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: kontiki serves a lower revision than before, so it has been emptied or set back.
              runbook: docs/guides/troubleshooting.md#the-revision-has-fallen
      - {alertname: KontikiRevisionFallen, eval_time: 30m}
      - {alertname: KontikiRevisionFallen, eval_time: 75m}

  - name: neither the repair of one member nor a restart of all is a fallen revision
    interval: 1m
    input_series:
      - {series: 'etcd_debugging_mvcc_current_revision{job="kontiki", instance="a"}', values: 500+10x9 400x4 590x5}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="a"}', values: 1x9 0x4 1x5}
      - {series: 'etcd_debugging_mvcc_current_revision{job="kontiki", instance="b"}', values: 500 1x19}
      - {series: 'etcd_server_has_leader{job="kontiki", instance="b"}', values: 1x9 0x4 1x5}
    alert_rule_test:
      - {alertname: KontikiRevisionFallen, eval_time: 8m}
      - {alertname: KontikiRevisionFallen, eval_time: 14m}
      - {alertname: KontikiRevisionFallen, eval_time: 19m}

  - name: lost data is a warning on a minority of the voters, and critical on a majority
    interval: 1m
    input_series:
      - {series: 'kontiki_repair_in_progress{job="kontiki", instance="a", kind="wal"}', values: 1x10}
      - {series: 'kontiki_repair_in_progress{job="kontiki", instance="b", kind="store"}', values: 0x4 1x5}
      - {series: 'kontiki_repair_in_progress{job="kontiki", instance="c", kind="store"}', values: 0x10}
      - {series: 'etcd_server_is_learner{job="kontiki", instance="a"}', values: 0x10}
      - {series: 'etcd_server_is_learner{job="kontiki", instance="b"}', values: 0x10}
      - {series: 'etcd_server_is_learner{job="kontiki", instance="c"}', values: 0x10}
      - {series: 'etcd_server_is_learner{job="kontiki", instance="d"}', values: 1x10}
      - {series: 'etcd_server_is_learner{job="kontiki", instance="e"}', values: 1x10}
    alert_rule_test:
      - alertname: KontikiMemberLostData
        eval_time: 4m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, kind: wal, severity: warning}
            exp_annotations:
              summary: a has lost data (wal), and waits for a repair.
              runbook: docs/guides/troubleshooting.md#a-member-has-lost-its-data
      - {alertname: KontikiNoIntactMajority, eval_time: 4m}
      - alertname: KontikiNoIntactMajority
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: Half or more of the running voters of kontiki wait for a repair, which may never come.
              runbook: docs/guides/troubleshooting.md#a-member-has-lost-its-data

  - name: a failed reload of the TLS files is reported until they are corrected
    interval: 1m
    input_series:
      - {series: 'kontiki_tls_reload_failing{job="kontiki", instance="a", kind="peer"}', values: 1x5 0x5}
      - {series: 'kontiki_tls_reload_failing{job="kontiki", instance="a", kind="client"}', values: 1 0x9}
    alert_rule_test:
      - alertname: KontikiTlsReloadFailing
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, kind: peer, severity: warning}
            exp_annotations:
              summary: a cannot reload its peer TLS files. Fix them before it restarts.
              runbook: docs/guides/security.md#renew-certificates
      - {alertname: KontikiTlsReloadFailing, eval_time: 8m}

  - name: a learner that is not promoted is reported, also across a change of the leader
    interval: 1m
    input_series:
      - {series: 'kontiki_learners_awaiting_promotion{job="kontiki", instance="a"}', values: 1x2 0x9}
      - {series: 'kontiki_learners_awaiting_promotion{job="kontiki", instance="b"}', values: 0x2 1x4 0x4}
    alert_rule_test:
      - {alertname: KontikiLearnerNotPromoted, eval_time: 4m}
      - alertname: KontikiLearnerNotPromoted
        eval_time: 6m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: warning}
            exp_annotations:
              summary: A learner of kontiki has caught up, but has no vote. Run kontiki status to see which.
              runbook: docs/guides/troubleshooting.md#a-learner-is-not-promoted
      - {alertname: KontikiLearnerNotPromoted, eval_time: 9m}

  - name: another quota is reported after a rolling restart could have ended, and so is a missing one
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki", instance="a"}', values: 1x120}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="kontiki", instance="b"}', values: 2x120}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki", instance="a"}', values: 200x120}
      - {series: 'etcd_server_quota_backend_bytes{job="kontiki", instance="b"}', values: 100x39 200x39 stale}
    alert_rule_test:
      - {alertname: KontikiQuotasDiffer, eval_time: 20m}
      - alertname: KontikiQuotasDiffer
        eval_time: 35m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: warning}
            exp_annotations:
              summary: The members of kontiki have different quotas. The smallest one limits the cluster.
              runbook: docs/guides/full-disk.md#free-space-in-the-database
      - {alertname: KontikiQuotasDiffer, eval_time: 75m}
      - alertname: KontikiQuotasDiffer
        eval_time: 115m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: warning}
            exp_annotations:
              summary: The members of kontiki have different quotas. The smallest one limits the cluster.
              runbook: docs/guides/full-disk.md#free-space-in-the-database

  - name: the certificate of a connected client is reported before and after it has expired
    interval: 1m
    input_series:
      - {series: 'kontiki_client_certificate_faults{job="kontiki", instance="a", fault="expiring"}', values: 2x9 0x9}
      - {series: 'kontiki_client_certificate_faults{job="kontiki", instance="a", fault="expired"}', values: 0x9 2x9}
      - {series: 'kontiki_client_certificate_faults{job="kontiki", instance="b", fault="untrusted"}', values: 0x19}
    alert_rule_test:
      - {alertname: KontikiClientCertificateRejected, eval_time: 8m}
      - alertname: KontikiClientCertificateExpiring
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: warning}
            exp_annotations:
              summary: The certificate of a client of kontiki expires soon. Run kontiki status to see which.
              runbook: docs/guides/security.md#find-clients-with-old-certificates
      - alertname: KontikiClientCertificateRejected
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: kontiki, severity: critical}
            exp_annotations:
              summary: Clients of kontiki may be unable to connect again. Run kontiki status before any restart.
              runbook: docs/guides/security.md#find-clients-with-old-certificates

  - name: a scrub that has never completed is reported
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="kontiki", instance="a"}', values: "-172700x5"}
      - {series: 'process_start_time_seconds{job="kontiki", instance="b"}', values: "-900000x5"}
      - {series: 'kontiki_scrub_last_completed_timestamp_seconds{job="kontiki", instance="b"}', values: "-86400x5"}
    alert_rule_test:
      - {alertname: KontikiScrubOverdue, eval_time: 1m}
      - alertname: KontikiScrubOverdue
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: a has not completed a scrub for two days.
              runbook: docs/guides/monitoring.md#watch-the-scrub-and-repairs

  - name: clients near the memory limit are reported
    interval: 1m
    input_series:
      - {series: 'kontiki_client_memory_bytes{job="kontiki", instance="a"}', values: 50x5 90x10}
      - {series: 'kontiki_client_memory_limit_bytes{job="kontiki", instance="a"}', values: 100x15}
    alert_rule_test:
      - {alertname: KontikiClientMemoryHigh, eval_time: 6m}
      - alertname: KontikiClientMemoryHigh
        eval_time: 15m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: Clients of a hold 90% of their memory limit.
              runbook: docs/guides/monitoring.md#find-a-client-that-holds-too-much-memory

  - name: a backup that stops advancing is reported, and so is one that disappears
    interval: 1m
    input_series:
      - {series: 'kontiki_backup_last_success_timestamp_seconds{job="kontiki-backup", instance="a"}', values: 0+60x20 1200x15 stale}
    alert_rule_test:
      - {alertname: KontikiBackupStale, eval_time: 28m}
      - alertname: KontikiBackupStale
        eval_time: 32m
        exp_alerts:
          - exp_labels: {job: kontiki-backup, severity: critical}
            exp_annotations:
              summary: kontiki-backup has not saved the latest writes for more than ten minutes.
              runbook: docs/guides/monitoring.md#when-a-backup-alert-fires
      - {alertname: KontikiBackupDown, eval_time: 40m}
      - alertname: KontikiBackupDown
        eval_time: 50m
        exp_alerts:
          - exp_labels: {job: kontiki-backup, severity: critical}
            exp_annotations:
              summary: kontiki-backup is not running, or Prometheus cannot reach it.
              runbook: docs/guides/monitoring.md#when-a-backup-alert-fires

  - name: an expiring certificate is reported until it is replaced
    interval: 1m
    input_series:
      - {series: 'kontiki_certificate_expiring{job="kontiki", instance="a", file="peer.crt"}', values: 1x9 0x9}
    alert_rule_test:
      - alertname: KontikiCertificateExpiring
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, file: peer.crt, severity: warning}
            exp_annotations:
              summary: A certificate in peer.crt on a expires soon or has expired.
              runbook: docs/guides/security.md#renew-certificates
      - {alertname: KontikiCertificateExpiring, eval_time: 12m}

  - name: dropped audit lines are reported for a while
    interval: 1m
    input_series:
      - {series: 'kontiki_audit_dropped_lines_total{job="kontiki", instance="a"}', values: 0x4 7x30}
    alert_rule_test:
      - alertname: KontikiAuditLinesDropped
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: kontiki, instance: a, severity: warning}
            exp_annotations:
              summary: a has dropped lines of its audit log.
              runbook: docs/guides/audit-log.md#rotation-and-lost-lines
      - {alertname: KontikiAuditLinesDropped, eval_time: 30m}

  - name: a missing snapshot is reported
    interval: 1m
    input_series:
      - {series: 'kontiki_backup_last_snapshot_timestamp_seconds{job="kontiki-backup", instance="a"}', values: 0x200}
    alert_rule_test:
      - {alertname: KontikiBackupSnapshotOverdue, eval_time: 2h}
      - alertname: KontikiBackupSnapshotOverdue
        eval_time: 200m
        exp_alerts:
          - exp_labels: {job: kontiki-backup, severity: warning}
            exp_annotations:
              summary: kontiki-backup has not saved a full snapshot for at least three hours.
              runbook: docs/guides/monitoring.md#when-a-backup-alert-fires

  - name: an abandoned chain is reported
    interval: 1m
    input_series:
      - {series: 'kontiki_backup_abandoned_chains{job="kontiki-backup", instance="a"}', values: 0x9 1x9}
    alert_rule_test:
      - {alertname: KontikiBackupChainAbandoned, eval_time: 5m}
      - alertname: KontikiBackupChainAbandoned
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: kontiki-backup, severity: warning}
            exp_annotations:
              summary: The cluster of kontiki-backup has been restored, emptied or replaced.
              runbook: docs/guides/backup-restore.md#after-the-cluster-was-restored-emptied-or-replaced
