# Run these tests with: promtool test rules raft-kv-server/deploy/monitoring/tests/alerts.yml
#
# In each test, the metrics of the members `a` have a problem, and those of `b` do not.
rule_files: [../alerts.yml]
evaluation_interval: 5m
tests:
  - name: the cluster raises alerts
    interval: 1m
    input_series:
      # All members export the same alerts, which fire once for the cluster.
      - {series: 'raft_kv_alerts{job="a", instance="1", cause="disk-low", severity="critical"}', values: 0 1x9}
      - {series: 'raft_kv_alerts{job="a", instance="2", cause="disk-low", severity="critical"}', values: 0 1x9}
      - {series: 'raft_kv_alerts{job="a", instance="1", cause="node-down", severity="warning"}', values: 0 3x9}
      - {series: 'raft_kv_alerts{job="b", instance="1", cause="disk-low", severity="critical"}', values: 0x10}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 0m}
      - expr: ALERTS
        eval_time: 10m
        exp_samples:
          - labels: ALERTS{alertname="RaftKvAlert", alertstate="firing", job="a", cause="disk-low", severity="critical"}
            value: 1
          - labels: ALERTS{alertname="RaftKvAlert", alertstate="firing", job="a", cause="node-down", severity="warning"}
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
