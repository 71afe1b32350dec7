# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a namespace alerts once at 80 % of its quota, and while it rejects appends
    interval: 1m
    input_series:
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="main"}'
        values: 1+0x10
      - series: 'allsource_namespace_size_bytes{job="allsource", instance="n1", namespace_name="near"}'
        values: 80+0x10
      - series: 'allsource_namespace_quota_bytes{job="allsource", instance="n1", namespace_name="near"}'
        values: 100+0x10
      - series: 'allsource_node_info{job="allsource", instance="n2", cluster="main"}'
        values: 1+0x10
      - series: 'allsource_namespace_size_bytes{job="allsource", instance="n2", namespace_name="near"}'
        values: 80+0x10
      - series: 'allsource_namespace_quota_bytes{job="allsource", instance="n2", namespace_name="near"}'
        values: 100+0x10
      - series: 'allsource_namespace_size_bytes{job="allsource", instance="n1", namespace_name="below"}'
        values: 79+0x10
      - series: 'allsource_namespace_quota_bytes{job="allsource", instance="n1", namespace_name="below"}'
        values: 100+0x10
      - series: 'allsource_namespace_size_bytes{job="allsource", instance="n1", namespace_name="unlimited"}'
        values: 900+0x10
      - series: 'allsource_namespace_rejections_total{job="allsource", instance="n1", namespace_name="full"}'
        values: 0+1x10
      - series: 'allsource_namespace_rejections_total{job="allsource", instance="n2", namespace_name="full"}'
        values: 0+1x10
      - series: 'allsource_namespace_rejections_total{job="allsource", instance="n1", namespace_name="below"}'
        values: 0 7+0x9
    promql_expr_test:
      - expr: count by (alertname, cluster, namespace_name) (ALERTS{alertstate="firing", alertname=~".*Namespace.*"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AllsourceNamespaceNearQuota", cluster="main", namespace_name="near"}', value: 1}
          - {labels: '{alertname="AllsourceNamespaceRejecting", cluster="main", namespace_name="full"}', value: 1}

  - name: a schedule is late if none of its workers keeps up
    interval: 1m
    input_series:
      - series: 'allsource_schedule_next_due_timestamp_seconds{job="shop", instance="w1", schedule="stuck"}'
        values: 60+0x10
      - series: 'allsource_schedule_next_due_timestamp_seconds{job="shop", instance="w1", schedule="shared"}'
        values: 60+0x10
      - series: 'allsource_schedule_next_due_timestamp_seconds{job="shop", instance="w2", schedule="shared"}'
        values: 60+60x10
      - series: 'allsource_schedule_ahead{job="shop", instance="w2", schedule="shared"}'
        values: 0+0x10
      - series: 'allsource_schedule_ahead{job="shop", instance="w1", schedule="early"}'
        values: 1+0x10
    promql_expr_test:
      - expr: count by (alertname, schedule) (ALERTS{alertstate="firing", job="shop"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="AllsourceScheduleLate", schedule="stuck"}', value: 1}
          - {labels: '{alertname="AllsourceScheduleLate", schedule="early"}', value: 1}

  - name: an overloaded node raises alerts, unlike rate limits, conflicts and one failover
    interval: 1m
    input_series:
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n1", le="0.1"}'
        values: 0+900x30
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n1", le="1.0"}'
        values: 0+1000x30
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n1", le="+Inf"}'
        values: 0+1000x30
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n2", le="0.1"}'
        values: 0+999x30
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n2", le="1.0"}'
        values: 0+1000x30
      - series: 'allsource_commit_seconds_bucket{job="allsource", instance="n2", le="+Inf"}'
        values: 0+1000x30
      - series: 'allsource_rejections_total{job="allsource", instance="n1", reason="queue_full"}'
        values: 0+60x30
      - series: 'allsource_limited_total{job="allsource", instance="n1", limit="events_per_s"}'
        values: 0+0x30
      - series: 'allsource_unknown_outcomes_total{job="allsource", instance="n1"}'
        values: 0+1x30
      - series: 'allsource_rejections_total{job="allsource", instance="n2", reason="overloaded"}'
        values: 0+600x30
      - series: 'allsource_limited_total{job="allsource", instance="n2", limit="events_per_s"}'
        values: 0+600x30
      - series: 'allsource_rejections_total{job="allsource", instance="n2", reason="wrong_expected_version"}'
        values: 0+600x30
      - series: 'allsource_unknown_outcomes_total{job="allsource", instance="n2"}'
        values: 0+0x16 50+0x13
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing", instance=~"n1|n2"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AllsourceCommitsSlow", instance="n1"}', value: 1}
          - {labels: '{alertname="AllsourceAppendsRejected", instance="n1"}', value: 1}
          - {labels: '{alertname="AllsourceOutcomesUnknown", instance="n1"}', value: 1}

  - name: a fault that ends between two scrapes raises its alert
    interval: 1m
    input_series:
      - series: 'allsource_partitions_damaged{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_corruptions_total{job="allsource", instance="n1"}'
        values: 0+0x9 1+0x470
      - series: 'allsource_storage_pressure{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_log_write_failures_total{job="allsource", instance="n1"}'
        values: 0+0x9 4+0x470
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", instance="n1"})
        eval_time: 13m
        exp_samples:
          - {labels: '{alertname="AllsourceReplicaCorrupt"}', value: 1}
          - {labels: '{alertname="AllsourceStoragePressure"}', value: 1}
      - expr: ALERTS{instance="n1"}
        eval_time: 7h
        exp_samples: []

  - name: a database outage is not blamed on the disk alone
    interval: 1m
    input_series:
      - series: 'allsource_storage_pressure{job="allsource", instance="n3"}'
        values: 1+0x5
    alert_rule_test:
      - alertname: AllsourceStoragePressure
        eval_time: 5m
        exp_alerts:
          - exp_labels: {job: allsource, instance: n3, severity: critical}
            exp_annotations:
              summary: "n3 rejects appends: its disk is nearly full or too slow, or its PostgreSQL server is unavailable."
              description: "Run allsource status. See A full disk in docs/operating/troubleshooting.md, or docs/operating/postgresql-outages.md."

  - name: a healthy node raises no alert
    interval: 1m
    input_series:
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="n2", cluster="shop"}'
        values: 1+0x480
      - series: 'up{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_ready{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_partitions_unavailable{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_partition_follower_replicating{job="allsource", instance="n1", partition="0", follower="n2"}'
        values: 1+0x480
      - series: 'allsource_partition_follower_lag_entries{job="allsource", instance="n1", partition="0", follower="n2"}'
        values: 100+0x480
      - series: 'allsource_group_events_behind{job="allsource", instance="n1", group="billing"}'
        values: 100+0x480
      - series: 'allsource_moves{job="allsource", instance="n1"}'
        values: 1+0x60 0+0x420
      - series: 'allsource_cluster_paused{job="allsource", instance="n1"}'
        values: 1+0x50 0+0x430
      - series: 'allsource_partitions_under_replicated{job="allsource", instance="n1"}'
        values: 8+0x3 0+0x476
      - series: 'allsource_partitions_damaged{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_storage_pressure{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="n1"}'
        values: 1000000-10x480
      - series: 'allsource_clock_offset_seconds{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_clock_timestamps_ahead_seconds{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_timers_late_seconds{job="allsource", instance="n1"}'
        values: 2+0x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n1"}'
        values: 0+60x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n2"}'
        values: 200000+60x480
      - series: 'allsource_errors_total{job="allsource", instance="n1"}'
        values: 3+0x480
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[8h])
        eval_time: 8h
        exp_samples: []

  - name: a short restart raises no alert
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n1"}'
        values: 1 0 0 1+0x10
      - series: 'up{job="allsource", instance="n2"}'
        values: 1+0x13
      - series: 'allsource_ready{job="allsource", instance="n1"}'
        values: 1 stale _ 0 0 1+0x8
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: each lasting fault raises its alert
    interval: 1m
    input_series:
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="n2", cluster="shop"}'
        values: 1+0x480
      - series: 'up{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_ready{job="allsource", instance="n1"}'
        values: 0+0x480
      - series: 'allsource_partitions_unavailable{job="allsource", instance="n1"}'
        values: 2+0x480
      - series: 'allsource_partition_follower_replicating{job="allsource", instance="n1", partition="0", follower="n2"}'
        values: 0+0x480
      - series: 'allsource_partition_follower_lag_entries{job="allsource", instance="n1", partition="0", follower="n2"}'
        values: 20000+0x480
      - series: 'allsource_group_events_behind{job="allsource", instance="n1", group="billing"}'
        values: 20000+0x480
      - series: 'allsource_moves{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_cluster_paused{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_partitions_damaged{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_partitions_under_replicated{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_storage_pressure{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="n1"}'
        values: 1000000-1000x480
      - series: 'allsource_clock_offset_seconds{job="allsource", instance="n1"}'
        values: -9+0x480
      - series: 'allsource_clock_timestamps_ahead_seconds{job="allsource", instance="n1"}'
        values: 60+0x480
      - series: 'allsource_timers_late_seconds{job="allsource", instance="n1"}'
        values: 0+60x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n1"}'
        values: 100000+60x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n2"}'
        values: NaN+0x480
      - series: 'allsource_errors_total{job="allsource", instance="n1"}'
        values: 0+1x480
      - series: 'allsource_certificate_expiring{job="allsource", instance="n1", use="node"}'
        values: 1+0x480
      - series: 'allsource_certificate_expiry_seconds{job="allsource", instance="n1", use="node"}'
        values: 90000-60x480
      - series: 'allsource_connections_refused_total{job="allsource", instance="n1", limit="clients"}'
        values: 0+1x480
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 7h
        exp_samples:
          - {labels: '{alertname="AllsourceNodeDown"}', value: 1}
          - {labels: '{alertname="AllsourceNoNodeUp"}', value: 1}
          - {labels: '{alertname="AllsourceNodeNotReady"}', value: 1}
          - {labels: '{alertname="AllsourcePartitionsUnavailable"}', value: 1}
          - {labels: '{alertname="AllsourceFollowerNotReplicating"}', value: 1}
          - {labels: '{alertname="AllsourceFollowerLagging"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupLagging"}', value: 1}
          - {labels: '{alertname="AllsourceReplicaMoveStuck"}', value: 1}
          - {labels: '{alertname="AllsourceClusterPaused"}', value: 1}
          - {labels: '{alertname="AllsourcePartitionsUnderReplicated"}', value: 1}
          - {labels: '{alertname="AllsourceReplicaCorrupt"}', value: 1}
          - {labels: '{alertname="AllsourceStoragePressure"}', value: 1}
          - {labels: '{alertname="AllsourceDiskFillingUp"}', value: 1}
          - {labels: '{alertname="AllsourceClockWrong"}', value: 1}
          - {labels: '{alertname="AllsourceTimestampsInFuture"}', value: 1}
          - {labels: '{alertname="AllsourceBackupOld"}', value: 1}
          - {labels: '{alertname="AllsourceTimersLate"}', value: 1}
          - {labels: '{alertname="AllsourceInternalErrors"}', value: 1}
          - {labels: '{alertname="AllsourceCertificateExpiring"}', value: 1}
          - {labels: '{alertname="AllsourceCertificateLastDay"}', value: 1}
          - {labels: '{alertname="AllsourceConnectionsRefused"}', value: 1}

  - name: one pause, one restart and the rollout of a file are silent, and lasting faults are not
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n1"}'
        values: 1+0x60
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x60
      - series: 'allsource_pauses_total{job="allsource", instance="n1", cause="process"}'
        values: 0 0 1+0x28 2+1x29
      - series: 'allsource_partition_term{job="allsource", instance="n1", partition="0"}'
        values: 1 1 2 3 4 5+0x25 6+2x29
      - series: 'allsource_reload_failed{job="allsource", instance="n1", file="users"}'
        values: 0+0x9 1 0+0x19 1+0x29
      - series: 'allsource_users_differ{job="allsource", instance="n1"}'
        values: 0+0x9 1 0+0x19 1+0x29
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="AllsourceNodePausing"}', value: 1}
          - {labels: '{alertname="AllsourceLeadersChanging"}', value: 1}
          - {labels: '{alertname="AllsourceReloadFailed"}', value: 1}
          - {labels: '{alertname="AllsourceUsersDiffer"}', value: 1}

  - name: a hung disk, a slow disk and a slow link raise one alert each, if they last
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n1"}'
        values: 1+0x20
      - series: 'allsource_ready{job="allsource", instance="n1"}'
        values: 1+0x9 0+0x10
      - series: 'allsource_disk_hung{job="allsource", instance="n1"}'
        values: 0+0x9 1+0x10
      - series: 'allsource_disk_slow{job="allsource", instance="n2"}'
        values: 1+0x3 0+0x5 1+0x10
      - series: 'allsource_link_slow{job="allsource", instance="n2", peer="n3"}'
        values: 1+0x3 0+0x5 1+0x10
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="AllsourceDiskHung"}', value: 1}
          - {labels: '{alertname="AllsourceDiskSlow"}', value: 1}
          - {labels: '{alertname="AllsourceLinkSlow"}', value: 1}

  - name: a young short-lived certificate is not a problem, and an expired spare CA is not critical
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n1"}'
        values: 1+0x20
      - series: 'allsource_certificate_expiring{job="allsource", instance="n1", use="node"}'
        values: 0+0x20
      - series: 'allsource_certificate_expiry_seconds{job="allsource", instance="n1", use="node"}'
        values: 80000-60x20
      - series: 'allsource_certificate_expiring{job="allsource", instance="n1", use="peer_ca"}'
        values: 1+0x20
      - series: 'allsource_certificate_expiry_seconds{job="allsource", instance="n1", use="peer_ca"}'
        values: 0-60x20
      - series: 'allsource_connections_refused_total{job="allsource", instance="n1", limit="clients"}'
        values: 7+0x20
    promql_expr_test:
      - expr: count by (alertname, use) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="AllsourceCertificateExpiring", use="peer_ca"}', value: 1}

  - name: a healthy cluster neither silences nor shares the alerts of another
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="a1"}'
        values: 1+0x400
      - series: 'allsource_node_info{job="allsource", instance="a1", cluster="shop"}'
        values: 1+0x400
      - series: 'allsource_node_info{job="allsource", instance="b1", cluster="staging"}'
        values: 1+0x400
      - series: 'allsource_backup_age_seconds{job="allsource", instance="a1"}'
        values: 259200+60x400
      - series: 'allsource_backup_age_seconds{job="allsource", instance="b1"}'
        values: 60+60x400
      - series: 'allsource_group_events_behind{job="allsource", instance="a1", group="billing"}'
        values: 20000+0x400
      - series: 'allsource_group_events_behind{job="allsource", instance="b1", group="billing"}'
        values: 0+0x400
      - series: 'allsource_moves{job="allsource", instance="a1"}'
        values: 1+0x400
      - series: 'allsource_moves{job="allsource", instance="b1"}'
        values: 0+0x400
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 390m
        exp_samples:
          - {labels: '{alertname="AllsourceBackupOld", cluster="shop"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupLagging", cluster="shop"}', value: 1}
          - {labels: '{alertname="AllsourceReplicaMoveStuck", cluster="shop"}', value: 1}

  - name: a cluster is down beside a healthy one, with or without its targets
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="a1"}'
        values: 1+0x9 0+0x50
      - series: 'allsource_node_info{job="allsource", instance="a1", cluster="shop"}'
        values: 1+0x9 stale
      - series: 'up{job="allsource", instance="b1"}'
        values: 1+0x60
      - series: 'allsource_node_info{job="allsource", instance="b1", cluster="staging"}'
        values: 1+0x60
      - series: 'up{job="allsource", instance="c1"}'
        values: 1+0x9 stale
      - series: 'allsource_node_info{job="allsource", instance="c1", cluster="pods"}'
        values: 1+0x9 stale
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="AllsourceNodeDown", instance="a1"}', value: 1}
          - {labels: '{alertname="AllsourceNoNodeUp", cluster="shop"}', value: 1}
          - {labels: '{alertname="AllsourceNoNodeUp", cluster="pods"}', value: 1}

  - name: a dead node does not restart the cluster's alerts, and its disk stops filling
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="a1"}'
        values: 1+0x355 0+0x10
      - series: 'up{job="allsource", instance="a2"}'
        values: 1+0x366
      - series: 'allsource_node_info{job="allsource", instance="a1", cluster="shop"}'
        values: 1+0x355 stale
      - series: 'allsource_node_info{job="allsource", instance="a2", cluster="shop"}'
        values: 1+0x366
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="a1"}'
        values: 1000000-1000x355 stale
      - series: 'allsource_group_events_behind{job="allsource", instance="a1", group="billing"}'
        values: 20000+0x355 stale
      - series: 'allsource_group_events_behind{job="allsource", instance="a2", group="billing"}'
        values: _x356 20000+0x10
      - series: 'allsource_moves{job="allsource", instance="a1"}'
        values: 1+0x355 stale
      - series: 'allsource_moves{job="allsource", instance="a2"}'
        values: 0+0x355 1+0x10
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 365m
        exp_samples:
          - {labels: '{alertname="AllsourceNodeDown", instance="a1"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupLagging", cluster="shop"}', value: 1}
          - {labels: '{alertname="AllsourceReplicaMoveStuck", cluster="shop"}', value: 1}

  - name: one stuck order alerts until it is resolved, also through a failover, and a rebuild does not
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n2"}'
        values: 1+0x40
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x19 stale
      - series: 'allsource_node_info{job="allsource", instance="n2", cluster="shop"}'
        values: 1+0x40
      - series: 'allsource_group_parked_events{job="allsource", instance="n1", group="billing"}'
        values: 0 1+0x18 stale
      - series: 'allsource_group_parked_events{job="allsource", instance="n2", group="billing"}'
        values: _x22 1+0x7 0+0x10
      - series: 'allsource_group_retry_age_seconds{job="allsource", instance="n1", group="shipping", namespace_name="depot"}'
        values: 0+60x19 stale
      - series: 'allsource_group_retry_age_seconds{job="allsource", instance="n2", group="shipping", namespace_name="depot"}'
        values: _x22 0 1380+60x6 0+0x10
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="allsource", instance="n1", group="mail"}'
        values: 0+60x19 stale
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="allsource", instance="n2", group="mail"}'
        values: _x22 1320+60x7 0+0x10
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="allsource", instance="n2", group="rebuilt"}'
        values: 0 900000-20000x39
      - series: 'allsource_group_retry_age_seconds{job="allsource", instance="n2", group="flaky"}'
        values: 0 60 120 0 60 120 180 0+0x33
    promql_expr_test:
      - expr: count by (alertname, cluster, group) (ALERTS{alertstate="firing"})
        eval_time: 4m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", cluster="shop", group="billing"}', value: 1}
      - expr: count by (group) (ALERTS{alertstate="firing", namespace_name="depot"})
        eval_time: 12m
        exp_samples:
          - {labels: '{group="shipping"}', value: 1}
      - expr: count by (alertname, cluster, group) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", cluster="shop", group="billing"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying", cluster="shop", group="shipping"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled", cluster="shop", group="mail"}', value: 1}
      - expr: count by (alertname, cluster, group) (ALERTS{alertstate="firing"})
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", cluster="shop", group="billing"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying", cluster="shop", group="shipping"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled", cluster="shop", group="mail"}', value: 1}
      - expr: count by (alertname, cluster, group) (ALERTS{alertstate="firing"})
        eval_time: 23m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", cluster="shop", group="billing"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying", cluster="shop", group="shipping"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled", cluster="shop", group="mail"}', value: 1}
      - expr: count by (alertname, cluster, group) (ALERTS{alertstate="firing"})
        eval_time: 34m
        exp_samples: []

  - name: a database needs no node, its worker reports each fault, and its death raises one alert
    interval: 1m
    input_series:
      - series: 'allsource_worker_info{job="shop", instance="w1", cluster="db", store="database"}'
        values: 1+0x40 stale
      - series: 'allsource_group_events_behind{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 0+0x10 20000+60x29 stale
      - series: 'allsource_group_parked_events{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 0+0x10 20000+60x29 stale
      - series: 'allsource_group_retry_age_seconds{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 0+0x10 20000+60x29 stale
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 0+0x10 20000+60x29 stale
      - series: 'allsource_timers_late_seconds{job="shop", instance="w1", cluster="db", store="database"}'
        values: 0+0x10 0+60x29 stale
      - series: 'allsource_outbox_oldest_age_seconds{job="shop", instance="w1", outbox="a"}'
        values: 0+0x10 0+60x29 stale
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupLagging"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled"}', value: 1}
          - {labels: '{alertname="AllsourceTimersLate"}', value: 1}
          - {labels: '{alertname="AllsourceOutboxStuck"}', value: 1}
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 50m
        exp_samples:
          - {labels: '{alertname="AllsourceNoWorkerReports"}', value: 1}

  - name: a restored cluster and a restored database alert once each, until they are resumed
    interval: 1m
    input_series:
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x9
      - series: 'allsource_node_info{job="allsource", instance="n2", cluster="shop"}'
        values: 1+0x9
      - series: 'allsource_retention_suspended{job="allsource", instance="n1"}'
        values: 1+0x4 0+0x4
      - series: 'allsource_retention_suspended{job="allsource", instance="n2"}'
        values: 1+0x4 0+0x4
      - series: 'allsource_retention_suspended{job="shop", instance="w1", cluster="db", store="database"}'
        values: 1+0x4 0+0x4
    promql_expr_test:
      - expr: count by (cluster) (ALERTS{alertname="AllsourceSuspendedAfterRestore", alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - {labels: '{cluster="shop"}', value: 1}
          - {labels: '{cluster="db"}', value: 1}
      - expr: ALERTS{alertname="AllsourceSuspendedAfterRestore"}
        eval_time: 7m
        exp_samples: []

  - name: a worker does not repeat the alert of its cluster
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="n1"}'
        values: 1+0x9
      - series: 'allsource_node_info{job="allsource", instance="n1", cluster="shop"}'
        values: 1+0x9
      - series: 'allsource_group_parked_events{job="allsource", instance="n1", group="mail"}'
        values: 1+0x9
      - series: 'allsource_worker_info{job="shop", instance="w1", cluster="shop", store="cluster"}'
        values: 1+0x9
      - series: 'allsource_group_parked_events{job="shop", instance="w1", cluster="shop", store="cluster", group="mail"}'
        values: 1+0x9
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents"}', value: 1}

  - name: servers need no node, and an unready server, a database outage and their death each raise one alert
    interval: 1m
    input_series:
      - series: 'allsource_server_info{job="api", instance="s1", cluster="db", store="database"}'
        values: 1+0x49 stale
      - series: 'allsource_server_info{job="api", instance="s2", cluster="db", store="database"}'
        values: 1+0x49 stale
      - series: 'allsource_ready{job="api", instance="s1"}'
        values: 1+0x9 0+0x19 1+0x19 stale
      - series: 'allsource_ready{job="api", instance="s2"}'
        values: 1+0x19 0+0x9 1+0x19 stale
    promql_expr_test:
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 9m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 19m
        exp_samples:
          - {labels: '{alertname="AllsourceNodeNotReady", instance="s1"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 29m
        exp_samples:
          - {labels: '{alertname="AllsourceNoServerReady"}', value: 1}
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 39m
        exp_samples: []
      - expr: count by (alertname, instance) (ALERTS{alertstate="firing"})
        eval_time: 59m
        exp_samples:
          - {labels: '{alertname="AllsourceNoServerReady"}', value: 1}

  - name: two servers and a worker raise each alert once, and the worker continues without them
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="s1"}'
        values: 1+0x20 stale
      - series: 'allsource_ready{job="allsource", instance="s1"}'
        values: 1+0x20 stale
      - series: 'allsource_server_info{job="allsource", instance="s1", cluster="db", store="database"}'
        values: 1+0x20 stale
      - series: 'allsource_database_size_bytes{job="allsource", instance="s1", cluster="db", store="database"}'
        values: 1+0x20 stale
      - series: 'allsource_group_events_behind{job="allsource", instance="s1", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_parked_events{job="allsource", instance="s1", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_retry_age_seconds{job="allsource", instance="s1", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="allsource", instance="s1", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_timers_late_seconds{job="allsource", instance="s1", cluster="db", store="database"}'
        values: 20000+60x20 stale
      - series: 'up{job="allsource", instance="s2"}'
        values: 1+0x20 stale
      - series: 'allsource_ready{job="allsource", instance="s2"}'
        values: 1+0x20 stale
      - series: 'allsource_server_info{job="allsource", instance="s2", cluster="db", store="database"}'
        values: 1+0x20 stale
      - series: 'allsource_database_size_bytes{job="allsource", instance="s2", cluster="db", store="database"}'
        values: 1+0x20 stale
      - series: 'allsource_group_events_behind{job="allsource", instance="s2", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_parked_events{job="allsource", instance="s2", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_retry_age_seconds{job="allsource", instance="s2", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="allsource", instance="s2", cluster="db", store="database", group="mail"}'
        values: 20000+60x20 stale
      - series: 'allsource_timers_late_seconds{job="allsource", instance="s2", cluster="db", store="database"}'
        values: 20000+60x20 stale
      - series: 'allsource_worker_info{job="shop", instance="w1", cluster="db", store="database"}'
        values: 1+0x45
      - series: 'allsource_group_events_behind{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 20000+60x45
      - series: 'allsource_group_parked_events{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 20000+60x45
      - series: 'allsource_group_retry_age_seconds{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 20000+60x45
      - series: 'allsource_group_oldest_unhandled_age_seconds{job="shop", instance="w1", cluster="db", store="database", group="mail"}'
        values: 20000+60x45
      - series: 'allsource_timers_late_seconds{job="shop", instance="w1", cluster="db", store="database"}'
        values: 20000+60x45
    promql_expr_test:
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="AllsourceConsumerGroupLagging", job="allsource"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", job="allsource"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying", job="allsource"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled", job="allsource"}', value: 1}
          - {labels: '{alertname="AllsourceTimersLate", job="allsource"}', value: 1}
      - expr: count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="AllsourceNoServerReady", job="allsource"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupLagging", job="shop"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupParkedEvents", job="shop"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupRetrying", job="shop"}', value: 1}
          - {labels: '{alertname="AllsourceConsumerGroupStalled", job="shop"}', value: 1}
          - {labels: '{alertname="AllsourceTimersLate", job="shop"}', value: 1}

  - name: blocked moves and a machine without relief alert only if they last
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="a1"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="a1", cluster="shop"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="a2", cluster="shop"}'
        values: 1+0x480
      - series: 'allsource_moves_blocked{job="allsource", instance="a1"}'
        values: 2+0x10 0+0x5 2+0x30
      - series: 'allsource_moves_blocked{job="allsource", instance="a2"}'
        values: 2+0x10 0+0x5 1+0x30
      - series: 'allsource_node_info{job="allsource", instance="b1", cluster="paused"}'
        values: 1+0x50
      - series: 'allsource_moves_blocked{job="allsource", instance="b1"}'
        values: 1+0x50
      - series: 'allsource_cluster_paused{job="allsource", instance="b1"}'
        values: 1+0x50
      - series: 'allsource_disk_unrelieved{job="allsource", instance="a1"}'
        values: 1+0x5 0+0x10 1+0x30
      - series: 'allsource_disk_unrelieved{job="allsource", instance="a2"}'
        values: 0+0x50
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: []
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 25m
        exp_samples: []
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="AllsourceMovesBlocked", cluster="shop"}', value: 1}
          - {labels: '{alertname="AllsourceDiskUnrelieved", instance="a1"}', value: 1}

  - name: a disk that fills is silent while its cluster moves replicas and has space
    interval: 1m
    input_series:
      - series: 'up{job="allsource", instance="a1"}'
        values: 1+0x480
      # a1 is relieved, and a2 receives a replica.
      - series: 'allsource_node_info{job="allsource", instance="a1", cluster="relieved"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="a2", cluster="relieved"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="a3", cluster="relieved"}'
        values: 1+0x480
      - series: 'allsource_repair_decisions_total{job="allsource", instance="a3", action="relieve"}'
        values: 0+0x30 1+0x450
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="a1"}'
        values: 1000-1x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="a2"}'
        values: 9000+0x240 6000+0x240
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="a3"}'
        values: 90000-1x480
      # b1 receives a replica after a node has left.
      - series: 'allsource_node_info{job="allsource", instance="b1", cluster="moved"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="b2", cluster="moved"}'
        values: 1+0x480
      - series: 'allsource_moves{job="allsource", instance="b2"}'
        values: 0+0x230 1+0x10 0+0x240
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="b1"}'
        values: 9000+0x240 6000+0x240
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="b2"}'
        values: 90000+0x480
      # Nothing has moved.
      - series: 'allsource_node_info{job="allsource", instance="c1", cluster="still"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="c2", cluster="still"}'
        values: 1+0x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="c1"}'
        values: 1000-1x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="c2"}'
        values: 90000+0x480
      # All disks together fill within a day.
      - series: 'allsource_node_info{job="allsource", instance="d1", cluster="growing"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="d2", cluster="growing"}'
        values: 1+0x480
      - series: 'allsource_repair_decisions_total{job="allsource", instance="d2", action="relieve"}'
        values: 0+0x30 1+0x450
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="d1"}'
        values: 1000-1x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="d2"}'
        values: 2000-1x480
      # e1 can no longer give a replica away.
      - series: 'allsource_node_info{job="allsource", instance="e1", cluster="limited"}'
        values: 1+0x480
      - series: 'allsource_node_info{job="allsource", instance="e2", cluster="limited"}'
        values: 1+0x480
      - series: 'allsource_repair_decisions_total{job="allsource", instance="e2", action="relieve"}'
        values: 0+0x30 1+0x450
      - series: 'allsource_disk_unrelieved{job="allsource", instance="e1"}'
        values: 0+0x240 1+0x240
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="e1"}'
        values: 1000-1x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="e2"}'
        values: 90000+0x480
    promql_expr_test:
      - expr: count by (alertname, cluster, instance) (ALERTS{alertstate="firing"})
        eval_time: 7h
        exp_samples:
          - {labels: '{alertname="AllsourceDiskFillingUp", instance="c1"}', value: 1}
          - {labels: '{alertname="AllsourceDiskFillingUp", instance="d1"}', value: 1}
          - {labels: '{alertname="AllsourceDiskFillingUp", instance="e1"}', value: 1}
          - {labels: '{alertname="AllsourceDiskUnrelieved", instance="e1"}', value: 1}
