# Alerts of Prometheus for what etcd does not have. Load them together with the alerts of etcd's
# mixin, which also watch raft-kv: missing members and leaders, slow disks, networks and requests.
# docs/src/operate/monitoring.md describes both.
#
# The labels `job` and `namespace` identify a cluster. `runbook` is the page that says what to do.
groups:
  - name: raft-kv
    rules:
      - alert: RaftKvDiskLow
        expr: raft_kv_disk_free_bytes and raft_kv_disk_low == 1
        labels:
          severity: critical
        annotations:
          summary: A disk is nearly full, so the cluster rejects writes.
          description: >-
            The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B left. Free some
            space there; writes then continue.
          runbook: docs/src/operate/quota.md#low-disk-space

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

      - alert: RaftKvQuotaNearlyReached
        expr: >-
          max by (job, namespace) (
            etcd_mvcc_db_total_size_in_use_in_bytes / etcd_server_quota_backend_bytes and raft_kv_epoch
          ) > 0.8
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The quota is nearly reached.
          description: >-
            The keys and values of the cluster {{ $labels.job }} have
            {{ $value | humanizePercentage }} of the size that its quota allows. Writes fail when it is
            reached. Delete keys, or raise the quota.
          runbook: docs/src/operate/quota.md#show-and-set-the-quota

      - alert: RaftKvMemberBehind
        expr: >-
          max by (job, namespace) (etcd_server_proposals_committed_total)
          - on (job, namespace) group_right () etcd_server_proposals_applied_total
          > 10000 and raft_kv_epoch
        for: 15m
        labels:
          severity: warning
        annotations:
          summary: A member is far behind the others.
          description: >-
            {{ $labels.instance }} lacks {{ $value | humanize }} log entries that the others have. Check
            its disk and its network.
          runbook: docs/src/operate/troubleshooting.md#a-member-is-slow-or-behind

      - alert: RaftKvMemberIsLearner
        expr: etcd_server_is_learner == 1 and raft_kv_epoch
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A new member does not become a voter.
          description: >-
            {{ $labels.instance }} has not caught up with the others for an hour. Until then, it does
            not increase the number of tolerated failures.
          runbook: docs/src/operate/troubleshooting.md#a-member-is-slow-or-behind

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

      - alert: RaftKvMemberRejoined
        expr: raft_kv_damaged_data == 1
        labels:
          severity: warning
        annotations:
          summary: A member has replaced its data, probably because its disk is damaged.
          description: >-
            {{ $labels.instance }} has found damaged or outdated data on its disk, and fetched the data
            from the other members. Replace the disk soon. If you keep it, delete `damaged` in the data
            directory to end this alert.
          runbook: docs/src/operate/repair.md#what-you-should-do

      - alert: RaftKvBackgroundTaskFailing
        expr: raft_kv_background_task_failing == 1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: A background task of a member fails or makes no progress.
          description: >-
            The task {{ $labels.task }} of {{ $labels.instance }} does not do its work. `raft-kv status`
            and the log of the member say why.
          runbook: docs/src/operate/troubleshooting.md#a-background-task-is-failing

      - alert: RaftKvLogLinesLost
        expr: increase(raft_kv_log_lost_lines_total[1h]) > 0
        labels:
          severity: warning
        annotations:
          summary: The log of a member has gaps.
          description: >-
            {{ $labels.instance }} has lost log lines within the last hour. Check the disk or the program
            that receives its standard error.
          runbook: docs/src/operate/monitoring.md#if-the-log-cannot-be-written

      - alert: RaftKvCertificateExpires
        expr: max by (job, namespace) (raft_kv_alerts{cause="certificate-expires"}) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: A certificate expires soon.
          description: >-
            A certificate of the cluster {{ $labels.job }} was not renewed in time. Its node loses its
            access when it expires, and the whole cluster if it is that of the CA. `raft-kv alert ls`
            shows which one it is.
          runbook: docs/src/operate/troubleshooting.md#a-certificate-is-not-renewed

      - alert: RaftKvCaRotationUnfinished
        expr: max by (job, namespace) (raft_kv_ca_pending_nodes and raft_kv_ca_rotation_phase > 0)
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: A rotation of the root certificate does not complete.
          description: >-
            The rotation in the cluster {{ $labels.job }} waits for {{ $value }} nodes. Start them,
            remove them, or abort the rotation.
          runbook: docs/src/operate/ca-rotation.md#if-the-rotation-is-blocked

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

      - alert: RaftKvUpgradeUnfinished
        expr: >-
          max by (job, namespace) (raft_kv_supported_cluster_version)
          > max by (job, namespace) (raft_kv_cluster_version)
        for: 1d
        labels:
          severity: warning
        annotations:
          summary: An upgrade is not finished.
          description: >-
            Some members of the cluster {{ $labels.job }} support version {{ $value }} of the cluster,
            but others do not. New features stay off until you upgrade them too.
          runbook: docs/src/operate/members.md#upgrade

      - alert: RaftKvDataDiffers
        expr: max by (job, namespace) (raft_kv_alerts{cause="data-differs"}) > 0
        labels:
          severity: critical
        annotations:
          summary: A member's data differs from the other members' data.
          description: >-
            `raft-kv status` names the member of the cluster {{ $labels.job }}, and how to replace it.
          runbook: docs/src/operate/repair.md#members-are-compared

      - alert: RaftKvServiceFailing
        expr: max by (job, namespace, cause) (raft_kv_alerts{cause=~"controller-failing|crash-loop|index-conflict"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The controller or the tasks of a service keep failing.
          description: >-
            `raft-kv alert ls` names the service of the cluster {{ $labels.job }}, and its last error.
          runbook: docs/src/orchestrate/services.md#alerts

      - alert: RaftKvBackupOutdated
        expr: max by (job, namespace) (raft_kv_alerts{cause="backup-outdated"}) > 0
        labels:
          severity: warning
        annotations:
          summary: The root was replaced after the last backup.
          description: >-
            No node would trust the cluster {{ $labels.job }} after a restore. Create a new backup.
          runbook: docs/src/operate/ca-rotation.md#rotate-the-root

      - alert: RaftKvPointsNearLimit
        expr: max by (job, namespace) (raft_kv_alerts{cause="points-near-limit"}) > 0
        labels:
          severity: warning
        annotations:
          summary: The oldest rollback points will soon be removed.
          description: >-
            The rollback points of the cluster {{ $labels.job }} keep nearly as much as their limit allows.
          runbook: docs/src/operate/rollback.md#what-it-costs

      - alert: RaftKvWorkers
        # There are alerts of their own for the other causes.
        expr: max by (job, namespace, cause) (raft_kv_alerts{cause=~"node-down|workers-unreachable|worker-unhealthy|duplicate-worker|no-capacity"}) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: Workers are missing, or have too few resources.
          description: >-
            The cluster {{ $labels.job }} has {{ $value }} alerts with the cause
            `{{ $labels.cause }}`. `raft-kv alert ls` shows them.
          runbook: docs/src/orchestrate/services.md#alerts

  # These metrics are in the file that `raft-kv backup archive --metrics-file` writes.
  - name: raft-kv-archive
    rules:
      - alert: RaftKvArchiveStopped
        expr: time() - node_textfile_mtime_seconds{file=~"(.*/)?raft-kv[^/]*"} > 600
        labels:
          severity: critical
        annotations:
          summary: The archiver does not run, so changes are not backed up.
          description: >-
            The archiver on {{ $labels.instance }} has not updated {{ $labels.file }} for
            {{ $value | humanizeDuration }}. Start it again.
          runbook: docs/src/operate/backup.md#monitor-the-archive

      - alert: RaftKvArchiveFails
        expr: increase(raft_kv_archive_failures_total[5m]) > 0
        for: 10m
        labels:
          severity: critical
        annotations:
          summary: The archiver fails, so changes are not backed up.
          description: >-
            The archiver on {{ $labels.instance }} has failed {{ $value | humanize }} times within 5
            minutes. Its log says why.
          runbook: docs/src/operate/backup.md#monitor-the-archive

      - alert: RaftKvArchiveBehind
        expr: raft_kv_archive_behind_seconds > 60
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: The archiver is too slow.
          description: >-
            The archive on {{ $labels.instance }} lacks the changes of the last
            {{ $value | humanizeDuration }}. Check the disk or file system with the archive.
          runbook: docs/src/operate/backup.md#monitor-the-archive
