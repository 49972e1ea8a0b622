# Prometheus alerting rules for raft-kv. They need only the metrics of the members, and no other rules.
# See docs/src/operate/monitoring.md.
#
# Some metrics have the same names as in etcd. Rules that use them also require a metric of raft-kv,
# so that they ignore any etcd clusters that the same Prometheus scrapes.
#
# The labels `job` and `namespace` identify a cluster. `runbook` is the page that says what to do.
groups:
  - name: raft-kv
    rules:
      - alert: RaftKvNoLeader
        # Unlike most metrics, these two also exist while a member waits to join or to be unlocked.
        expr: etcd_server_has_leader == 0 and raft_kv_log_lost_lines_total
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: A member has no leader, so it cannot serve writes.
          description: >-
            {{ $labels.instance }} has had no leader for a minute. Either a majority of the members is
            down, or this member is locked or cut off from them. `raft-kv status` shows which.
          runbook: docs/src/operate/troubleshooting.md#find-the-missing-members

      - alert: RaftKvMemberDown
        expr: max by (job, namespace) (raft_kv_alerts{cause="member-down"}) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: A member does not respond to the leader.
          description: >-
            The cluster {{ $labels.job }} tolerates fewer failures until the member is back.
            `raft-kv status` names it.
          runbook: docs/src/operate/troubleshooting.md#find-the-missing-members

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

      - alert: RaftKvLeaderChangesOften
        expr: max by (job, namespace) (changes(raft_kv_raft_term[15m])) >= 4
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The cluster keeps electing new leaders.
          description: >-
            The cluster {{ $labels.job }} has held {{ $value }} elections within 15 minutes. Check the
            members for slow disks, CPU starvation and packet loss.
          runbook: docs/src/operate/troubleshooting.md#a-member-is-slow-or-behind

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

      - alert: RaftKvDiskLow
        expr: raft_kv_disk_free_bytes and raft_kv_disk_low == 1
        labels:
          severity: critical
        annotations:
          summary: The disk of a member is nearly full.
          description: >-
            The disk of {{ $labels.instance }} has only {{ $value | humanize1024 }}B left. Free some
            space there. The member pauses if it runs out of space, and the cluster rejects writes
            unless a quorum has room.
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
            A certificate of the cluster {{ $labels.job }} was not renewed in time, or its program has
            not loaded the new one. The node loses its access when the certificate expires, and the whole
            cluster does if it is the CA's certificate. `raft-kv alert ls` shows which one it is.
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

      - alert: RaftKvBackupOverdue
        expr: max by (job, namespace) (raft_kv_alerts{cause="backup-overdue"}) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: The archiver has stopped or keeps failing, so changes are not being backed up.
          description: >-
            `raft-kv status` shows the time of the last backup of the cluster {{ $labels.job }}, and the
            archiver's error if it has reported one.
          runbook: docs/src/operate/backup.md#monitor-your-backups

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
