# Alert rules for allsource. See docs/operating/monitoring.md. AllsourceNodeDown expects the job `allsource`.
# A rule about a whole cluster takes the label `cluster` from allsource_node_info, so clusters can share the job.
# So that each fault raises one alert, the rules about groups and timers read a cluster's nodes or a database's
# servers. They read a database's workers only if no server has reported its size for 3 minutes.
groups:
  - name: allsource
    rules:
      - alert: AllsourceNodeDown
        expr: up{job="allsource"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus cannot scrape {{ $labels.instance }}."
          description: "Start the node or the server, or check the network and the scrape credentials."
      - alert: AllsourceNoNodeUp
        # A dead node exports no cluster name, so the rule remembers the names of the last day.
        expr: >-
          count by (job, cluster) (last_over_time(allsource_node_info[1d]))
          unless count by (job, cluster) (allsource_node_info)
          or on () absent(up{job="allsource"} == 1)
          unless on () last_over_time(allsource_worker_info{store="database"}[1d])
          unless on () last_over_time(allsource_server_info[1d])
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus can scrape no node of {{ or $labels.cluster $labels.job }}."
          description: "Start the nodes, or check the scrape configuration."
      - alert: AllsourceNoServerReady
        # A server has no label `cluster` until it has read its database.
        expr: >-
          count by (job, cluster) (last_over_time(allsource_server_info{cluster!=""}[1d]))
          unless count by (job, cluster) (allsource_server_info and on (job, instance) allsource_ready == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No server of the database {{ $labels.cluster }} is ready."
          description: "Check the database, and that allsource serve runs. Its log has the reason."
      - alert: AllsourceNodeNotReady
        expr: >-
          allsource_ready == 0 unless on (job, instance)
          (allsource_server_info and on (job, cluster) ALERTS{alertname="AllsourceNoServerReady"})
          unless on (job, instance) allsource_disk_hung == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} is not ready."
          description: "/health/ready gives the reason."
      - alert: AllsourcePartitionsUnavailable
        expr: allsource_partitions_unavailable > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader for {{ $value }} partitions."
          description: "They accept no appends. Bring their nodes back; allsource cluster status lists them."
      - alert: AllsourceFollowerNotReplicating
        expr: count by (job, instance, follower) (allsource_partition_follower_replicating == 0)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.follower }} does not replicate from {{ $labels.instance }}."
          description: "One more failure may cost the quorum. Check the follower and the network to it."
      - alert: AllsourceFollowerLagging
        expr: max by (job, instance, follower) (allsource_partition_follower_lag_entries) > 10000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.follower }} lags behind {{ $labels.instance }}."
          description: "Check the follower's disk, CPU and network."
      - alert: AllsourceConsumerGroupLagging
        # Without `instance`, a change of the coordinator does not restart the 15 minutes.
        expr: >-
          max by (job, cluster, namespace_name, group)
          (allsource_group_events_behind * on (job, instance) group_left (cluster) allsource_node_info
          or allsource_group_events_behind{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))) > 10000
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} of {{ $labels.cluster }} lags."
          description: "Check its workers, or start more."
      - alert: AllsourceConsumerGroupParkedEvents
        # A new coordinator has a group's figures from its second scrape on. The subqueries bridge that gap.
        expr: >-
          last_over_time((max by (job, cluster, namespace_name, group)
          (allsource_group_parked_events * on (job, instance) group_left (cluster) allsource_node_info
          or allsource_group_parked_events{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))))[3m:15s]) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} of {{ $labels.cluster }} has {{ $value }} parked events."
          description: "allsource groups parked lists them with their errors. Replay or discard them."
      - alert: AllsourceConsumerGroupRetrying
        # A new coordinator shows no retry until it has heard from the member.
        expr: >-
          max_over_time((max by (job, cluster, namespace_name, group)
          (allsource_group_retry_age_seconds * on (job, instance) group_left (cluster) allsource_node_info
          or allsource_group_retry_age_seconds{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))))[3m:15s]) > 300
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} of {{ $labels.cluster }} has retried one call for over 5 minutes."
          description: "allsource groups show has the event and the error, or the outage that the handler waits for. If AllsourcePartitionsUnavailable fires too, start there, and read the worker's log."
      - alert: AllsourceConsumerGroupStalled
        # The age falls while a group catches up, as in a rebuild.
        expr: >-
          last_over_time((max by (job, cluster, namespace_name, group)
          (allsource_group_oldest_unhandled_age_seconds * on (job, instance) group_left (cluster) allsource_node_info
          or allsource_group_oldest_unhandled_age_seconds{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))))[3m:15s]) > 300
          unless delta((max by (job, cluster, namespace_name, group)
          (allsource_group_oldest_unhandled_age_seconds * on (job, instance) group_left (cluster) allsource_node_info
          or allsource_group_oldest_unhandled_age_seconds{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))))[5m:15s]) < 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The consumer group {{ $labels.group }} of {{ $labels.cluster }} does not get to an old event."
          description: "allsource groups show says whether it is paused, has no worker, or fails. If AllsourcePartitionsUnavailable fires too, start there, and read the worker's log."
      - alert: AllsourceNoWorkerReports
        # Without `cluster`, it ends when the workers return after a move.
        expr: >-
          count by (job) (last_over_time(allsource_worker_info[1d]))
          unless count by (job) (allsource_worker_info)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No worker of {{ $labels.job }} runs and can read its store."
          description: "Read the workers' logs. allsource groups list shows whether a handler has stopped them."
      - alert: AllsourceScheduleLate
        # One worker that keeps up is enough.
        expr: >-
          time() - max by (job, schedule) (allsource_schedule_next_due_timestamp_seconds) > 300
          or min by (job, schedule) (allsource_schedule_ahead) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The schedule {{ $labels.schedule }} of {{ $labels.job }} does not append its events on time."
          description: "The worker's log says whether the store is unavailable, or its clock was ahead."
      - alert: AllsourceOutboxStuck
        expr: max by (job, outbox) (allsource_outbox_oldest_age_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A row has waited in the outbox of {{ $labels.job }} for over 5 minutes."
          description: "allsource outbox list shows the held rows. If there are none, read the relay's log."
      - alert: AllsourcePartitionsUnderReplicated
        expr: max by (job, cluster) (allsource_partitions_under_replicated * on (job, instance) group_left (cluster) allsource_node_info) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Partitions of {{ $labels.cluster }} lack a replica, so another failure may stop them."
          description: "allsource cluster status shows the missing node, and the progress of the copies."
      - alert: AllsourceReplicaMoveStuck
        expr: sum by (job, cluster) (allsource_moves * on (job, instance) group_left (cluster) allsource_node_info) > 0
        for: 6h
        labels: {severity: warning}
        annotations:
          summary: "A replica move in {{ $labels.cluster }} does not finish."
          description: "allsource cluster status shows which node it waits for."
      - alert: AllsourceClusterPaused
        expr: max by (job, cluster) (allsource_cluster_paused * on (job, instance) group_left (cluster) allsource_node_info) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.cluster }} has been paused for an hour, so it repairs no lost node and relieves no full disk."
          description: "When the reason for the pause has ended, run allsource cluster resume."
      - alert: AllsourceMovesBlocked
        # A pause blocks them on purpose, and has its own rule.
        expr: >-
          max by (job, cluster) ((allsource_moves_blocked unless on (job, instance) allsource_cluster_paused == 1)
          * on (job, instance) group_left (cluster) allsource_node_info) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Replica moves in {{ $labels.cluster }} are blocked."
          description: "allsource cluster status gives the reason, such as a node that is down or lacks disk space."
      - alert: AllsourceReplicaCorrupt
        # A repair can end between two scrapes.
        expr: allsource_partitions_damaged > 0 or increase(allsource_corruptions_total[6h]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A replica on {{ $labels.instance }} is or was corrupt."
          description: "See A corrupt partition in docs/operating/troubleshooting.md."
      - alert: AllsourceStoragePressure
        # A disk can fill up and be freed between two scrapes.
        expr: allsource_storage_pressure == 1 or increase(allsource_log_write_failures_total[5m]) > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} rejects appends: its disk is nearly full or too slow, or its PostgreSQL server is unavailable."
          description: "Run allsource status. See A full disk in docs/operating/troubleshooting.md, or docs/operating/postgresql-outages.md."
      - alert: AllsourceDiskFillingUp
        # `and` ends the forecast for a node that no longer reports. Moves shift bytes between disks, so
        # in a cluster that moves replicas, the sum of all forecasts must be negative too.
        expr: >-
          predict_linear(allsource_storage_disk_free_bytes[6h], 24 * 3600) < 0
          and allsource_storage_disk_free_bytes
          unless on (job, instance) (
          allsource_node_info
          and on (job, cluster) (allsource_node_info and on (job, instance)
          (max_over_time(allsource_moves[6h]) > 0 or increase(allsource_repair_decisions_total{action="relieve"}[1d]) > 0))
          and on (job, cluster) sum by (job, cluster) (predict_linear(allsource_storage_disk_free_bytes[6h], 24 * 3600)
          * on (job, instance) group_left (cluster) allsource_node_info) > 0
          unless on (job, instance) allsource_disk_unrelieved == 1)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "At the rate of the last 6 hours, the disk of {{ $labels.instance }} fills within a day."
          description: "A tight machine gives replicas to roomy ones that lack them; allsource cluster status shows the disks. If there are none, enlarge the disk, delete checkpoints, or add nodes."
      - alert: AllsourceDiskUnrelieved
        expr: allsource_disk_unrelieved == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is tight, and the cluster cannot move a replica away."
          description: "allsource cluster status gives the reason, and how long the space lasts. Add a node, or enlarge the disk."
      - alert: AllsourceClockWrong
        expr: abs(allsource_clock_offset_seconds) > 5 or allsource_clock_step_seconds != 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from its peers' or has stepped."
          description: "Check NTP. Event timestamps depend on it."
      - alert: AllsourceTimestampsInFuture
        expr: allsource_clock_timestamps_ahead_seconds > 10
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Events on {{ $labels.instance }} are dated in the future."
          description: "Check NTP on every node."
      - alert: AllsourceTimersLate
        expr: >-
          allsource_timers_late_seconds{store!="database"} > 60
          or max by (job, cluster) (allsource_timers_late_seconds{store="database"} unless on (job, instance)
          (allsource_worker_info and on (cluster) last_over_time(allsource_database_size_bytes[3m]))) > 60
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Timers on {{ or $labels.instance $labels.cluster }} are more than a minute late."
          description: "Check that every partition has a leader, that no disk is nearly full, and the clocks. On a database, an application must have a client open, or allsource serve must run without --read-only."
      - alert: AllsourceSuspendedAfterRestore
        expr: >-
          max by (job, cluster) (allsource_retention_suspended{store="database"}
          or allsource_retention_suspended * on (job, instance) group_left (cluster) allsource_node_info) == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "No timer of {{ $labels.cluster }} fires, and no event expires, because it may have been restored."
          description: "Review allsource timers and allsource retention list, and run allsource retention resume. See After a restore in docs/operating/backup-and-restore.md."
      - alert: AllsourceBackupOld
        expr: >-
          min by (job, cluster)
          (allsource_backup_age_seconds * on (job, instance) group_left (cluster) allsource_node_info) > 26 * 3600
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of {{ $labels.cluster }} is more than a day old."
          description: "Run allsource backup, and read its error. See docs/operating/backup-and-restore.md."
      - alert: AllsourceCertificateExpiring
        expr: allsource_certificate_expiring == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} ({{ $labels.use }}) expires soon or has expired."
          description: "allsource status names it. See Renew certificates in docs/operating/tls.md."
      - alert: AllsourceCertificateLastDay
        # It fires before the expiry, because Prometheus cannot scrape the node afterwards.
        expr: >-
          allsource_certificate_expiry_seconds{use=~"node|issuing_ca"} < 24 * 3600
          and allsource_certificate_expiring == 1
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Within a day, clients and peers will reject the certificate of {{ $labels.instance }}."
          description: "Renew it now. See Renew certificates in docs/operating/tls.md."
      - alert: AllsourceConnectionsRefused
        expr: increase(allsource_connections_refused_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} refuses connections at its limit for {{ $labels.limit }}."
          description: "Its log has the limit's value, and says what to do."
      - alert: AllsourceNodePausing
        expr: sum by (job, instance) (increase(allsource_pauses_total[15m])) > 2.5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} pauses repeatedly, or its syncs are slow."
          description: "See A node pauses in docs/operating/troubleshooting.md."
      - alert: AllsourceDiskHung
        expr: allsource_disk_hung == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} hangs, so the node stores nothing."
          description: "Check its disk or its database server. The node continues when the sync returns."
      - alert: AllsourceDiskSlow
        expr: allsource_disk_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Most syncs of {{ $labels.instance }} take over 100 ms."
          description: "Check its disk or its database server for throttling and other load."
      - alert: AllsourceLinkSlow
        expr: allsource_link_slow == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The link from {{ $labels.instance }} to {{ $labels.peer }} is slow."
          description: "Check the network. If the distance explains it, raise suspicion_timeout to three round trips."
      - alert: AllsourceCommitsSlow
        expr: >-
          histogram_quantile(0.99, sum by (job, instance, le) (rate(allsource_commit_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Over 1% of the appends on {{ $labels.instance }} take over 500 ms."
          description: "Run allsource top. See The cluster is slow in docs/operating/troubleshooting.md."
      - alert: AllsourceAppendsRejected
        # A user's rate limit also rejects with `overloaded`, and is intended. Conflicts are normal.
        expr: >-
          sum by (job, instance) (rate(allsource_rejections_total{reason=~"queue_full|overloaded|disk_full"}[5m]))
          - sum by (job, instance) (rate(allsource_limited_total{limit=~"bytes_per_s|events_per_s"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} lacks capacity, and rejects appends or reads."
          description: "Run allsource top. See The cluster is slow in docs/operating/troubleshooting.md."
      - alert: AllsourceOutcomesUnknown
        # One failover does not last long enough.
        expr: increase(allsource_unknown_outcomes_total[5m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Appends on {{ $labels.instance }} keep ending with an unknown outcome."
          description: "Run allsource top. See The cluster is slow in docs/operating/troubleshooting.md."
      - alert: AllsourceLeadersChanging
        expr: >-
          max by (job, cluster)
          (changes(allsource_partition_term[30m]) * on (job, instance) group_left (cluster) allsource_node_info) > 6
        labels: {severity: warning}
        annotations:
          summary: "A partition of {{ $labels.cluster }} changes its leader frequently."
          description: "Writers stall at each change. Look for a node that restarts or pauses, and check the network."
      - alert: AllsourceReloadFailed
        expr: allsource_reload_failed == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot reload its {{ $labels.file }}."
          description: "It still uses the previous ones. Its log has the reason."
      - alert: AllsourceUsersDiffer
        expr: allsource_users_differ == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} and a peer have different users."
          description: "A revoked token may still work. Copy the current users file to every machine."
      - alert: AllsourceNamespaceNearQuota
        # Every node reports the size in the whole cluster.
        expr: >-
          max by (job, cluster, namespace_name) (allsource_namespace_size_bytes / allsource_namespace_quota_bytes
          * on (job, instance) group_left (cluster) allsource_node_info) >= 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The namespace {{ $labels.namespace_name }} of {{ $labels.cluster }} uses {{ $value | humanizePercentage }} of its quota."
          description: "Run allsource namespaces list. Let its team delete events, or raise the quota."
      - alert: AllsourceNamespaceRejecting
        expr: >-
          sum by (job, cluster, namespace_name) (increase(allsource_namespace_rejections_total[5m])
          * on (job, instance) group_left (cluster) allsource_node_info) > 0
        labels: {severity: critical}
        annotations:
          summary: "The quota of the namespace {{ $labels.namespace_name }} of {{ $labels.cluster }} rejects appends."
          description: "Run allsource status, which says what to do, or raise the quota with allsource namespaces set."
      - alert: AllsourceInternalErrors
        expr: increase(allsource_errors_total[5m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had an internal error."
          description: "The log has the details. Please report it."
