# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m

tests:
  - name: a healthy node raises no alert
    interval: 1m
    input_series:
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
      - series: 'allsource_partitions_damaged{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_storage_pressure{job="allsource", instance="n1"}'
        values: 1+0x480
      - series: 'allsource_storage_disk_free_bytes{job="allsource", instance="n1"}'
        values: 1000000-1000x480
      - series: 'allsource_clock_offset_seconds{job="allsource", instance="n1"}'
        values: -9+0x480
      - series: 'allsource_clock_timestamps_ahead_seconds{job="allsource", instance="n1"}'
        values: 60+0x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n1"}'
        values: 100000+60x480
      - series: 'allsource_backup_age_seconds{job="allsource", instance="n2"}'
        values: NaN+0x480
      - series: 'allsource_errors_total{job="allsource", instance="n1"}'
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
          - {labels: '{alertname="AllsourceReplicaCorrupt"}', value: 1}
          - {labels: '{alertname="AllsourceStoragePressure"}', value: 1}
          - {labels: '{alertname="AllsourceDiskFillingUp"}', value: 1}
          - {labels: '{alertname="AllsourceClockWrong"}', value: 1}
          - {labels: '{alertname="AllsourceTimestampsInFuture"}', value: 1}
          - {labels: '{alertname="AllsourceBackupOld"}', value: 1}
          - {labels: '{alertname="AllsourceInternalErrors"}', value: 1}
