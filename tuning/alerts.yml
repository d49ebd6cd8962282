# Prometheus alert rules. Name this file under `rule_files`, and scrape every admin address in the job "felix-uring".
groups:
  - name: felix-uring
    rules:
      - alert: FelixBrokerDown
        expr: up{job="felix-uring"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The broker does not answer; with a catalog file, the shards it leads are unavailable.
      - alert: FelixNotReady
        expr: felix_ready == 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: The broker is not ready to serve requests; /ready says why.
      - alert: FelixNeedsAttention
        expr: felix_problems > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: The broker fails `felix-uring status --check`, which lists each problem.
      - alert: FelixShardsUnavailable
        expr: max by (job, cause) (felix_cluster_problems{cause=~"no_.*|failing_over|opening|quorum_pending"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shards have no leader or no majority; `felix-uring cluster status` gives the remedy.
      - alert: FelixDiskFull
        expr: max by (job) (felix_cluster_problems{cause="disk_full"}) > 0
        labels: {severity: critical}
        annotations:
          summary: A disk is full, so publishes are refused; see "Emptying a full cluster" in the runbooks.
      - alert: FelixGroupLagging
        expr: felix_group_lag_records > 100000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A consumer group is over 100,000 records behind on a shard; `felix-uring status --lag` names it.
      - alert: FelixGroupFallingBehind
        expr: min_over_time(felix_group_lag_records[30m]) > 1000 and deriv(felix_group_lag_records[30m]) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: The lag of a consumer group keeps growing, so its consumers have stopped or are too few; `felix-uring status --lag` names it.
      - alert: FelixGroupStuck
        expr: felix_consumer_group_oldest_age_seconds > 1800
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: >-
            The oldest job of the group {{ $labels.group }} of {{ $labels.stream }} has waited for over 30 minutes;
            `felix-uring group describe` shows who holds it, or when it is retried.
      - alert: FelixGroupLostRecords
        expr: increase(felix_group_lost_records_total[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Records were deleted before a consumer group had finished them; the broker's log names the group.
      - alert: FelixQueueNearlyFull
        expr: felix_stream_backlog_percent >= 70
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The queue {{ $labels.stream }} is near its max-backlog-bytes, where publishes are refused;
            `felix-uring status --lag` shows its shards and groups.
      - alert: FelixGroupDeadLetters
        expr: felix_consumer_group_dead_letters > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: >-
            The group {{ $labels.group }} of {{ $labels.stream }} has dead letters;
            see "Bringing back dead letters" in the runbooks.
      - alert: FelixShardsWithoutQuorum
        expr: felix_shards_without_quorum > 0
        for: 15s
        labels: {severity: critical}
        annotations:
          summary: Shards led here lack a working majority, so quorum writes fail; `felix-uring status` names the followers.
      - alert: FelixShardsUnderReplicated
        expr: felix_shards_under_replicated > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: Followers are unreachable, halted or lagging; stop no other broker, and see `felix-uring status --lag`.
      - alert: FelixShardsNotOpen
        expr: felix_replicated_shards_led > felix_replicated_shards_open
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: Shards that this broker leads are not open for writes; see `felix-uring status`.
      - alert: FelixShardsFailed
        expr: felix_shard_failures > 0 or felix_storage_failed_logs > 0 or felix_storage_damaged_segments > 0
        labels: {severity: critical}
        annotations:
          summary: A flush failed, a log is damaged or the broker refuses to lead a shard; `felix-uring status` gives the remedy.
      - alert: FelixReplicasHalted
        expr: felix_replicas_halted > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: Replication to a follower has halted; /replication/halted gives the remedy.
      - alert: FelixDataDirectoryLost
        expr: felix_data_dir_lost > 0
        labels: {severity: critical}
        annotations:
          summary: A data directory was removed or renamed; put it back and restart the broker.
      - alert: FelixDiskStalled
        expr: felix_storage_stalled_cores > 0
        labels: {severity: critical}
        annotations:
          summary: A disk does not complete writes; check the device. With a catalog file its shards do not fail over.
      - alert: FelixUpkeepFallingBehind
        expr: min_over_time(felix_storage_owed_bytes[10m]) > 2^30 and deriv(felix_storage_owed_bytes[10m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: Disk space is freed more slowly than records expire; lower the write rate or add disks.
      - alert: FelixDiskNearlyFull
        expr: min without (core) (felix_storage_headroom_bytes) < 2^30
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: Under 1 GiB is left before publishes are refused; add space or lower retention.
      - alert: FelixEtcdTrouble
        expr: felix_catalog_trouble > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: etcd is unreachable, is full or was restored from a snapshot, so nothing fails over; /status says which.
      - alert: FelixCertificateExpires
        expr: felix_tls_certificate_expiry_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: A certificate expires within 14 days; renew it.
      - alert: FelixTokenKeysMissing
        expr: felix_key_sources_without_keys > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: The broker has no keys for an issuer and refuses its tokens; `felix-uring status` names the issuer, and the log says why.
      - alert: FelixTokenKeysAgeing
        expr: felix_key_sources_ageing > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: An issuer's keys have not been renewed for an hour, and expire after 24 hours; `felix-uring status` names the issuer.
      - alert: FelixUnknownOutcomes
        expr: >-
          increase(felix_publishes_unknown_total[10m]) > 0 or increase(felix_forwards_unknown_total[10m]) > 0
          or increase(felix_client_requests_refused_total{code=~"quorum_timeout|leadership_lost|unacknowledged"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Clients cannot tell whether records were written.
      - alert: FelixOverloaded
        expr: >-
          increase(felix_publishes_refused_total{code="overloaded"}[10m]) > 0
          or increase(felix_client_requests_refused_total{code="overloaded"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Requests are refused because a disk, link or leader cannot keep up, a disk is full, or a tenant has reached its storage quota.
      - alert: FelixReplicaClosed
        expr: increase(felix_follower_conflicts_total[10m]) > 0 or increase(felix_follower_poisoned_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A replica differs from its leader and needs a rebuild, or a failed write closed it until the next start.
      - alert: FelixReadFailures
        expr: increase(felix_storage_read_failures_total[10m]) > 0
        labels: {severity: critical}
        annotations:
          summary: The device cannot read part of a log; retries may hide that from readers, so replace the device now.
      - alert: FelixSpaceNotReclaimed
        expr: increase(felix_storage_segment_free_failures_total[10m]) > 0 or increase(felix_storage_segment_rewrite_failures_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Segments could not be freed or rewritten; the disk is full, failing or not writable.
      - alert: FelixCoreStalled
        expr: increase(felix_stalls_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Something blocked a core; the log names the operation.
      - alert: FelixClockWrong
        expr: felix_wrong_clocks > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: A wall clock has stepped or differs from the others; the log names the broker.
      - alert: FelixRetentionDefaultsDiffer
        expr: felix_retention_defaults_differing > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: Brokers have different retention defaults; the limits that keep the most data apply.
      - alert: FelixTenantNearStorageQuota
        expr: sum by (job, tenant) (felix_tenant_stored_bytes) > 0.9 * max by (job, tenant) (felix_tenant_quota{quota="stored_bytes"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A tenant has used 90 % of its stored_bytes quota; at the quota its writes are refused.
      - alert: FelixReloadRefused
        expr: increase(felix_catalog_reload_errors_total[10m]) > 0 or increase(felix_tls_reload_errors_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: A changed catalog or certificate was refused; the old one stays in use.
      - alert: FelixLogLinesDropped
        expr: increase(felix_log_lines_dropped_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: Log lines were dropped because standard error is blocked or failing; check the journal or log collector.
      - alert: FelixInternalFault
        expr: increase(felix_internal_faults_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: An internal check of the broker failed, which is a bug; report it with the broker's log.
