# Prometheus alerting rules for raft-kv. They need only the metrics of the members, and no other rules.
# The first rule forwards the alerts that the cluster raises itself. The others cover what a member
# cannot report: its own absence, and trends over time. See docs/src/operate/alerts.md.
#
# Some metrics have the same names as in etcd. Rules that use them also require a metric of raft-kv,
# so that they ignore any etcd clusters that the same Prometheus scrapes.
#
# The labels `job` and `namespace` identify a cluster. `runbook` is the page that says what to do.
groups:
  - name: raft-kv
    rules:
      - alert: RaftKvAlert
        # Every member exports the whole list. The label `severity` comes from the metric.
        expr: max by (job, namespace, cause, severity) (raft_kv_alerts) > 0
        for: 1m
        annotations:
          summary: The cluster has raised the alert {{ $labels.cause }}.
          description: >-
            The cluster {{ $labels.job }} has raised the alert `{{ $labels.cause }}`. Run
            `raft-kv alert ls` on a member to see what is affected, and what to do.
          runbook: docs/src/operate/alerts.md#causes

      - alert: RaftKvMemberUnreachable
        # This also fires if all members are down, so that none of them can report the others.
        expr: up == 0 and on (job, namespace) last_over_time(raft_kv_log_lost_lines_total[7d])
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: Prometheus cannot reach a member.
          description: >-
            {{ $labels.instance }} is down, or its metrics port is unreachable. Run
            `systemctl status raft-kv` on its machine.
          runbook: docs/src/operate/troubleshooting.md#a-member-has-stopped

      - alert: RaftKvDiskSlow
        expr: >-
          histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.5
          and raft_kv_epoch
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member's disk has a high latency.
          description: >-
            The 99th percentile of the fsync latency on {{ $labels.instance }} is
            {{ $value | humanizeDuration }}.
          runbook: docs/src/operate/troubleshooting.md#a-member-is-slow-or-behind

      - alert: RaftKvRequestsFail
        # The other codes report mistakes of the clients.
        expr: >-
          sum by (job, namespace) (rate(grpc_server_handled_total{grpc_code=~"Unknown|ResourceExhausted|Internal|Unavailable|DataLoss|DeadlineExceeded"}[5m]))
          / sum by (job, namespace) (rate(grpc_server_handled_total[5m])) > 0.05
          and on (job, namespace) raft_kv_epoch
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: Many requests fail.
          description: >-
            {{ $value | humanizePercentage }} of the gRPC requests to the cluster {{ $labels.job }} fail
            or time out.
          runbook: docs/src/operate/troubleshooting.md#writes-fail

      - alert: RaftKvDiskFillsUp
        # 1 GiB is the reserve, below which the cluster rejects writes.
        expr: predict_linear(raft_kv_disk_free_bytes[6h], 24 * 3600) < 2^30
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A disk will be full within a day.
          description: >-
            If the disk of {{ $labels.instance }} continues to fill up as in the last six hours, the
            cluster will reject writes within a day.
          runbook: docs/src/operate/quota.md#low-disk-space

      - alert: RaftKvMemberOverloaded
        expr: >-
          histogram_quantile(0.99, rate(raft_kv_request_queue_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A member has too little processor time.
          description: >-
            1 % of the requests to {{ $labels.instance }} wait for at least
            {{ $value | humanizeDuration }} until the member begins to process them.
          runbook: docs/src/operate/troubleshooting.md#a-member-is-slow-or-behind

      - alert: RaftKvMemberRestarts
        # Before a member serves requests, it has no other metrics.
        expr: changes(process_start_time_seconds[1h]) >= 4 and last_over_time(raft_kv_epoch[1d])
        labels:
          severity: warning
        annotations:
          summary: A member restarts again and again.
          description: >-
            {{ $labels.instance }} has started {{ $value }} times within an hour. The last line of its
            log before each start says why.
          runbook: docs/src/operate/troubleshooting.md#a-member-has-stopped

      - alert: RaftKvClientsRejected
        # Port scans and health checks of load balancers cause the other reasons.
        expr: >-
          sum by (job, namespace, reason) (
            increase(raft_kv_client_handshakes_rejected_total{reason!~"not_tls|broken_off|deadline"}[15m])
          ) > 10
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: Clients can't connect.
          description: >-
            The cluster {{ $labels.job }} has rejected {{ $value | humanize }} connections within 15
            minutes, for the reason `{{ $labels.reason }}`. The logs of the members name the clients.
          runbook: docs/src/operate/troubleshooting.md#clients-cant-connect

      - alert: RaftKvNoRecentBackup
        # Adjust the two days if you take backups less often than daily.
        expr: time() - max by (job, namespace) (raft_kv_last_backup_timestamp_seconds) > 2 * 24 * 3600
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The cluster has no recent backup.
          description: >-
            The cluster {{ $labels.job }} has not been backed up within the last two days.
          runbook: docs/src/operate/backup.md#monitor-your-backups
