# Run these tests with: promtool test rules raft-kv-server/deploy/monitoring/tests/alerts.yml
#
# In each test, the metrics of the members `a` have a problem, and those of `b` do not.
rule_files: [../alerts.yml]
evaluation_interval: 5m
tests:
  - name: a disk is nearly full
    interval: 1m
    input_series:
      - {series: 'raft_kv_disk_free_bytes{instance="a"}', values: 2000000000x10}
      - {series: 'raft_kv_disk_low{instance="a"}', values: 0 0 1x8}
      - {series: 'raft_kv_disk_free_bytes{instance="b"}', values: 2000000000x10}
      - {series: 'raft_kv_disk_low{instance="b"}', values: 0x10}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m}
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvDiskLow", alertstate="firing", instance="a", severity="critical"}
            value: 1

  - name: a disk fills up
    interval: 10m
    input_series:
      # 40 GiB and 80 GiB are free, and 0.3 GiB are written in 10 minutes.
      - {series: 'raft_kv_disk_free_bytes{instance="a"}', values: 42949672960-322122547x42}
      - {series: 'raft_kv_disk_free_bytes{instance="b"}', values: 85899345920-322122547x42}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 6h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvDiskFillsUp", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: the quota is nearly reached
    interval: 1m
    input_series:
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="a", instance="1"}', values: 81x20}
      - {series: 'etcd_server_quota_backend_bytes{job="a", instance="1"}', values: 100x20}
      - {series: 'raft_kv_epoch{job="a", instance="1"}', values: 1x20}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="b", instance="1"}', values: 80x20}
      - {series: 'etcd_server_quota_backend_bytes{job="b", instance="1"}', values: 100x20}
      - {series: 'raft_kv_epoch{job="b", instance="1"}', values: 1x20}
      # Without a quota.
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="c", instance="1"}', values: 81x20}
      - {series: 'raft_kv_epoch{job="c", instance="1"}', values: 1x20}
      # A cluster of etcd.
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="d", instance="1"}', values: 81x20}
      - {series: 'etcd_server_quota_backend_bytes{job="d", instance="1"}', values: 100x20}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 5m}
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvQuotaNearlyReached", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: a member is behind
    interval: 1m
    input_series:
      - {series: 'etcd_server_proposals_committed_total{job="x", instance="a"}', values: 5000x20}
      - {series: 'etcd_server_proposals_applied_total{job="x", instance="a"}', values: 5000x20}
      - {series: 'raft_kv_epoch{job="x", instance="a"}', values: 1x20}
      - {series: 'etcd_server_proposals_committed_total{job="x", instance="b"}', values: 15001x20}
      - {series: 'etcd_server_proposals_applied_total{job="x", instance="b"}', values: 15001x20}
      - {series: 'raft_kv_epoch{job="x", instance="b"}', values: 1x20}
      # Another cluster, which is new.
      - {series: 'etcd_server_proposals_committed_total{job="y", instance="b"}', values: 9x20}
      - {series: 'etcd_server_proposals_applied_total{job="y", instance="b"}', values: 9x20}
      - {series: 'raft_kv_epoch{job="y", instance="b"}', values: 1x20}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberBehind", alertstate="firing", job="x", instance="a", severity="warning"}
            value: 1

  - name: a background task is failing
    interval: 1m
    input_series:
      - {series: 'raft_kv_background_task_failing{instance="a", task="alerts"}', values: 1x5}
      - {series: 'raft_kv_background_task_failing{instance="b", task="alerts"}', values: 1 1 0x3}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvBackgroundTaskFailing", alertstate="firing", instance="a", task="alerts", severity="warning"}
            value: 1

  - name: log lines are lost
    interval: 1m
    input_series:
      - {series: 'raft_kv_log_lost_lines_total{instance="a"}', values: 0 0 3x3}
      - {series: 'raft_kv_log_lost_lines_total{instance="b"}', values: 3x5}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvLogLinesLost", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: a service keeps failing
    interval: 5m
    input_series:
      - {series: 'raft_kv_alerts{job="x", instance="a", cause="crash-loop"}', values: 0 1 1}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m}
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvServiceFailing", alertstate="firing", job="x", cause="crash-loop", severity="warning"}
            value: 1

  - name: the last backup has another root
    interval: 5m
    input_series:
      - {series: 'raft_kv_alerts{job="x", instance="a", cause="backup-outdated"}', values: 0 1}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m}
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvBackupOutdated", alertstate="firing", job="x", severity="warning"}
            value: 1

  - name: a member differs, and rollback points are near their limit
    interval: 5m
    input_series:
      - {series: 'raft_kv_alerts{job="x", instance="a", cause="data-differs"}', values: 0 1}
      - {series: 'raft_kv_alerts{job="x", instance="a", cause="points-near-limit"}', values: 0 1}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m}
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvDataDiffers", alertstate="firing", job="x", severity="critical"}
            value: 1
          - labels: ALERTS{alertname="RaftKvPointsNearLimit", alertstate="firing", job="x", severity="warning"}
            value: 1

  - name: a member remains a learner
    interval: 5m
    input_series:
      - {series: 'etcd_server_is_learner{instance="a"}', values: 1x12}
      - {series: 'raft_kv_epoch{instance="a"}', values: 1x12}
      - {series: 'etcd_server_is_learner{instance="b"}', values: 1x6 0x5}
      - {series: 'raft_kv_epoch{instance="b"}', values: 1x12}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 1h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberIsLearner", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: a member has too little processor time
    interval: 1m
    input_series:
      - {series: 'raft_kv_request_queue_duration_seconds_bucket{instance="a", le="0.128"}', values: 0+98x20}
      - {series: 'raft_kv_request_queue_duration_seconds_bucket{instance="a", le="0.256"}', values: 0+100x20}
      - {series: 'raft_kv_request_queue_duration_seconds_bucket{instance="a", le="+Inf"}', values: 0+100x20}
      - {series: 'raft_kv_request_queue_duration_seconds_bucket{instance="b", le="0.064"}', values: 0+100x20}
      - {series: 'raft_kv_request_queue_duration_seconds_bucket{instance="b", le="+Inf"}', values: 0+100x20}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 15m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberOverloaded", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: a member restarts again and again
    interval: 10m
    input_series:
      - {series: 'process_start_time_seconds{instance="a"}', values: 0+600x6}
      # It no longer gets as far as serving requests.
      - {series: 'raft_kv_epoch{instance="a"}', values: 1 1 stale}
      - {series: 'process_start_time_seconds{instance="b"}', values: 0 0 600 600 1800 1800 1800}
      - {series: 'raft_kv_epoch{instance="b"}', values: 1x6}
      # Another program.
      - {series: 'process_start_time_seconds{instance="c"}', values: 0+600x6}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 1h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberRestarts", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: a member has replaced damaged data
    interval: 5m
    input_series:
      - {series: 'raft_kv_damaged_data{instance="a"}', values: 0 1 0}
      - {series: 'raft_kv_damaged_data{instance="b"}', values: 0x2}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberRejoined", alertstate="firing", instance="a", severity="warning"}
            value: 1
      - {expr: ALERTS, eval_time: 10m}

  - name: a certificate is not renewed
    interval: 5m
    input_series:
      - {series: 'raft_kv_alerts{job="a", instance="1", cause="certificate-expires"}', values: 1x5}
      - {series: 'raft_kv_alerts{job="a", instance="2", cause="certificate-expires"}', values: 0x5}
      - {series: 'raft_kv_alerts{job="b", instance="1", cause="certificate-expires"}', values: 0x5}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvCertificateExpires", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: a CA rotation does not complete
    interval: 5m
    input_series:
      - {series: 'raft_kv_ca_rotation_phase{job="a", instance="1"}', values: 2x12}
      - {series: 'raft_kv_ca_pending_nodes{job="a", instance="1"}', values: 3x12}
      - {series: 'raft_kv_ca_rotation_phase{job="a", instance="2"}', values: 2x12}
      - {series: 'raft_kv_ca_pending_nodes{job="a", instance="2"}', values: 3x12}
      - {series: 'raft_kv_ca_rotation_phase{job="b", instance="1"}', values: 2x6 0x5}
      - {series: 'raft_kv_ca_pending_nodes{job="b", instance="1"}', values: 3x6 0x5}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 1h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvCaRotationUnfinished", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: clients are rejected
    interval: 1m
    input_series:
      - {series: 'raft_kv_client_handshakes_rejected_total{job="x", instance="1", reason="expired"}', values: 1+1x60}
      - {series: 'raft_kv_client_handshakes_rejected_total{job="x", instance="1", reason="replaced"}', values: 1x30 5x30}
      - {series: 'raft_kv_client_handshakes_rejected_total{job="x", instance="1", reason="not_tls"}', values: 1+1x60}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 50m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvClientsRejected", alertstate="firing", job="x", reason="expired", severity="warning"}
            value: 1

  - name: an upgrade is not finished
    interval: 5m
    input_series:
      - {series: 'raft_kv_supported_cluster_version{job="a", instance="1"}', values: 7x300}
      - {series: 'raft_kv_cluster_version{job="a", instance="1"}', values: 6x300}
      - {series: 'raft_kv_supported_cluster_version{job="a", instance="2"}', values: 6x300}
      - {series: 'raft_kv_cluster_version{job="a", instance="2"}', values: 6x300}
      - {series: 'raft_kv_supported_cluster_version{job="b", instance="1"}', values: 7x300}
      - {series: 'raft_kv_cluster_version{job="b", instance="1"}', values: 6x200 7x100}
    promql_expr_test:
      - {expr: 'ALERTS{alertstate="firing"}', eval_time: 23h}
      - expr: ALERTS
        eval_time: 24h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvUpgradeUnfinished", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: a worker is missing
    interval: 1m
    input_series:
      - {series: 'raft_kv_alerts{job="x", instance="1", cause="node-down"}', values: 2x10}
      - {series: 'raft_kv_alerts{job="x", instance="2", cause="node-down"}', values: 2x10}
      - {series: 'raft_kv_alerts{job="x", instance="1", cause="no-capacity"}', values: 0x10}
      - {series: 'raft_kv_alerts{job="x", instance="1", cause="disk-low"}', values: 1x10}
    promql_expr_test:
      - expr: ALERTS
        eval_time: 5m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvWorkers", alertstate="firing", job="x", cause="node-down", severity="warning"}
            value: 1

  - name: the archiver is overdue
    interval: 1m
    input_series:
      - {series: 'raft_kv_alerts{job="a", cause="backup-overdue"}', values: 1x10}
      - {series: 'raft_kv_alerts{job="b", cause="backup-overdue"}', values: 0x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvBackupOverdue", alertstate="firing", job="a", severity="critical"}
            value: 1

  - name: the last backup is old
    interval: 1m
    input_series:
      - {series: 'raft_kv_last_backup_timestamp_seconds{job="a"}', values: 0x3000}
      - {series: 'raft_kv_last_backup_timestamp_seconds{job="b"}', values: 86400x3000}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 50h
        exp_samples:
          - labels: ALERTS{alertname="RaftKvNoRecentBackup", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: a member has no leader, and so does an etcd
    interval: 1m
    input_series:
      - {series: 'etcd_server_has_leader{instance="a"}', values: 0x10}
      - {series: 'raft_kv_log_lost_lines_total{instance="a"}', values: 0x10}
      - {series: 'etcd_server_has_leader{instance="b"}', values: 0x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvNoLeader", alertstate="firing", instance="a", severity="critical"}
            value: 1

  - name: the leader misses a member
    interval: 1m
    input_series:
      - {series: 'raft_kv_alerts{job="a", cause="member-down"}', values: 1x10}
      - {series: 'raft_kv_alerts{job="b", cause="member-down"}', values: 0x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberDown", alertstate="firing", job="a", severity="critical"}
            value: 1

  - name: all members are down, and so is another program
    interval: 1m
    input_series:
      - {series: 'up{job="a", instance="1"}', values: 1 1 0x30}
      - {series: 'raft_kv_log_lost_lines_total{job="a", instance="1"}', values: 0 0}
      - {series: 'up{job="b", instance="2"}', values: 0x32}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 30m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvMemberUnreachable", alertstate="firing", job="a", instance="1", severity="critical"}
            value: 1

  - name: the leader changes often
    interval: 1m
    input_series:
      - {series: 'raft_kv_raft_term{job="a"}', values: 1+1x20}
      - {series: 'raft_kv_raft_term{job="b"}', values: 1x10 9x10}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvLeaderChangesOften", alertstate="firing", job="a", severity="warning"}
            value: 1

  - name: a disk is slow
    interval: 1m
    input_series:
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="a", le="1"}', values: 0x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="a", le="+Inf"}', values: 0+9x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="b", le="0.1"}', values: 0+9x20}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{instance="b", le="+Inf"}', values: 0+9x20}
      - {series: 'raft_kv_epoch{instance="a"}', values: 1x20}
      - {series: 'raft_kv_epoch{instance="b"}', values: 1x20}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvDiskSlow", alertstate="firing", instance="a", severity="warning"}
            value: 1

  - name: requests fail
    interval: 1m
    input_series:
      - {series: 'grpc_server_handled_total{job="a", grpc_code="Unavailable"}', values: 0+9x20}
      - {series: 'grpc_server_handled_total{job="b", grpc_code="NotFound"}', values: 0+9x20}
      - {series: 'raft_kv_epoch{job="a"}', values: 1x20}
      - {series: 'raft_kv_epoch{job="b"}', values: 1x20}
    promql_expr_test:
      - expr: ALERTS{alertstate="firing"}
        eval_time: 20m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvRequestsFail", alertstate="firing", job="a", severity="warning"}
            value: 1
