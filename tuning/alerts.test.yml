# promtool test rules alerts.test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - name: a healthy broker is quiet, and each fault fires its alert
    interval: 1m
    input_series:
      - {series: felix_replicated_shards_open, values: 0x20}
      - {series: 'up{job="felix-uring"}', values: 1x10 0x9}
      - {series: 'felix_ready', values: 1x10 0x9}
      - {series: 'felix_problems', values: 0x10 1x9}
      - {series: 'felix_cluster_problems{cause="no_majority"}', values: 0x10 1x9}
      - {series: 'felix_cluster_problems{cause="disk_full"}', values: 0x10 1x9}
      - {series: 'felix_group_lag_records', values: 0x10 200000x9}
      - {series: 'felix_consumer_group_oldest_age_seconds', values: 60x10 2000x9}
      - {series: 'felix_group_lost_records_total', values: 0x10 1x9}
      - {series: 'felix_stream_backlog_percent', values: 60x10 80x9}
      - {series: 'felix_consumer_group_dead_letters', values: 0x10 1x9}
      - {series: 'felix_shards_without_quorum', values: 0x10 1x9}
      - {series: 'felix_shards_under_replicated', values: 0x10 1x9}
      - {series: 'felix_replicated_shards_led', values: 0x10 1x9}
      - {series: 'felix_shard_failures', values: 0x10 1x9}
      - {series: 'felix_replicas_halted', values: 0x10 1x9}
      - {series: 'felix_data_dir_lost', values: 0x10 1x9}
      - {series: 'felix_storage_stalled_cores', values: 0x10 1x9}
      - {series: 'felix_storage_headroom_bytes', values: 2000000000x10 1000000000x9}
      - {series: 'felix_catalog_trouble', values: 0x10 1x9}
      - {series: 'felix_tls_certificate_expiry_seconds', values: 2000000x10 1000000x9}
      - {series: 'felix_key_sources_without_keys', values: 0x10 1x9}
      - {series: 'felix_key_sources_ageing', values: 0x10 1x9}
      - {series: 'felix_publishes_unknown_total', values: 0x10 1x9}
      - {series: 'felix_publishes_refused_total{code="overloaded"}', values: 0x10 1x9}
      - {series: 'felix_follower_conflicts_total', values: 0x10 1x9}
      - {series: 'felix_storage_read_failures_total', values: 0x10 1x9}
      - {series: 'felix_storage_segment_free_failures_total', values: 0x10 1x9}
      - {series: 'felix_stalls_total', values: 0x10 1x9}
      - {series: 'felix_catalog_reload_errors_total', values: 0x10 1x9}
      - {series: 'felix_log_lines_dropped_total', values: 0x10 1x9}
      - {series: 'felix_internal_faults_total', values: 0x10 1x9}
      - {series: 'felix_tenant_stored_bytes{tenant="t1"}', values: 80x10 95x9}
      - {series: 'felix_tenant_quota{tenant="t1",quota="stored_bytes"}', values: 100x20}
    promql_expr_test:
      - {expr: ALERTS, eval_time: 10m, exp_samples: []}
      - expr: count(count by (alertname) (ALERTS{alertstate="firing"}))
        eval_time: 17m
        exp_samples: [{labels: "{}", value: 32}]
  - name: a lag that grows fires, and one that shrinks does not
    interval: 1m
    input_series:
      - {series: 'felix_group_lag_records{core="0"}', values: 2000+10x70}
      - {series: 'felix_group_lag_records{core="1"}', values: 9000-10x70}
    promql_expr_test:
      - expr: count by (alertname, core) (ALERTS{alertstate="firing"})
        eval_time: 65m
        exp_samples: [{labels: '{alertname="FelixGroupFallingBehind", core="0"}', value: 1}]
  - name: an alert on a queue names it, and fires once
    interval: 1m
    input_series:
      - {series: 'felix_consumer_group_oldest_age_seconds{stream="jobs",group="billing"}', values: 0+60x40}
      - {series: 'felix_consumer_group_oldest_age_seconds{stream="jobs",group="audit"}', values: 5x40}
      - {series: 'felix_stream_backlog_percent{stream="jobs"}', values: 80x40}
      - {series: 'felix_stream_backlog_percent{stream="mail"}', values: 2x40}
      - {series: 'felix_queue_backlog_percent{core="0"}', values: 80x40}
      - {series: 'felix_consumer_group_dead_letters{stream="jobs",group="audit"}', values: 1x40}
      - {series: 'felix_group_dead_letter_records{core="0"}', values: 1x40}
    promql_expr_test:
      - expr: count by (alertname, stream, group) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="FelixGroupStuck", stream="jobs", group="billing"}', value: 1}
          - {labels: '{alertname="FelixQueueNearlyFull", stream="jobs"}', value: 1}
          - {labels: '{alertname="FelixGroupDeadLetters", stream="jobs", group="audit"}', value: 1}
    alert_rule_test:
      - alertname: FelixQueueNearlyFull
        eval_time: 40m
        exp_alerts:
          - exp_labels: {severity: warning, stream: jobs}
            exp_annotations:
              summary: >-
                The queue jobs is near its max-backlog-bytes, where publishes are refused;
                `felix-uring status --lag` shows its shards and groups.
  - name: owed space that grows fires, and a backlog that is worked off does not
    interval: 1m
    input_series:
      - {series: 'felix_storage_owed_bytes{core="0"}', values: 2000000000+1000000x30}
      - {series: 'felix_storage_owed_bytes{core="1"}', values: 9000000000-1000000x30}
    promql_expr_test:
      - expr: count by (alertname, core) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: [{labels: '{alertname="FelixUpkeepFallingBehind", core="0"}', value: 1}]
  - name: the quick restart of a follower fires nothing
    interval: 15s
    input_series:
      - {series: felix_shards_under_replicated, values: 0 3x5 0x20}
      - {series: felix_shards_without_quorum, values: 0 1 0x25}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[5m])', eval_time: 5m, exp_samples: []}
  - name: failed commits and puts fire like failed publishes, and so do writes that wait for a second replica
    interval: 1m
    input_series:
      - {series: 'felix_client_requests_refused_total{code="overloaded"}', values: 0+1x5}
      - {series: 'felix_client_requests_refused_total{code="quorum_timeout"}', values: 0+1x5}
      - {series: 'felix_client_requests_refused_total{code="not_found"}', values: 0+1x5}
      - {series: 'felix_cluster_problems{cause="quorum_pending"}', values: 1x5}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{alertname="FelixOverloaded"}', value: 1}
          - {labels: '{alertname="FelixUnknownOutcomes"}', value: 1}
          - {labels: '{alertname="FelixShardsUnavailable"}', value: 1}
