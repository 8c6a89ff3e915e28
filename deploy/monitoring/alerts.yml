# Alert rules for Prometheus. Each has an entry in docs/operate/alerts.md and a fault in tests/faults/monitoring that makes it fire.
# A former leader of placement keeps its last values, so rules about the cluster select the present leader.
# A process may be one program or a whole `server`, so rules tell the parts by their metrics, never by the job.
groups:
  - name: rangedb
    rules:
      - alert: RangeDBProcessDown
        expr: up{job=~"rangedb.*"} == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} does not answer Prometheus'
          runbook: 'Start the process with its old data folder.'

      - alert: RangeDBProcessNotReady
        expr: rangedb_process_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} runs but cannot do its work'
          runbook: 'Read the reason at /health/ready of the process.'

      - alert: RangeDBProcessRestarting
        expr: changes(rangedb_process_start_time_seconds[1h]) >= 3
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} was started {{ $value }} times in an hour'
          runbook: 'Read the last line of the log before each start.'

      - alert: RangeDBErrorsLogged
        expr: increase(rangedb_process_log_lines_total{level="error"}[15m]) > 0
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has logged an ERROR'
          runbook: 'Search the log of the process for ERROR, and do what the line says.'

      - alert: RangeDBCertificateExpiring
        expr: (rangedb_certificate_expires_seconds or rangedb_credential_expires_seconds) - time() < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'A certificate or API key in use at {{ $labels.instance }} expires in {{ $value | humanizeDuration }}'
          runbook: 'Run `rangedb-cli admin doctor`, which names it, and replace it.'

      - alert: RangeDBAuditLogFailing
        expr: rangedb_gateway_audit_failing == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} cannot write its audit log'
          runbook: 'Make the file of the setting `audit_log` writable, or free space on its disk.'

      - alert: RangeDBRequestsFailing
        expr: |
          sum by (cluster) (
            rate(rangedb_gateway_requests_total{code=~"unavailable|unknown|deadline_exceeded|internal|data_loss"}[5m])
          ) / sum by (cluster) (rate(rangedb_gateway_requests_total[5m])) > 0.01
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value | humanizePercentage }} of the calls fail'
          runbook: 'Run `rangedb-cli admin cluster status`, and look for ranges or placement without a leader.'

      - alert: RangeDBRequestsSlow
        expr: |
          histogram_quantile(0.99, sum by (cluster, le) (
            rate(rangedb_gateway_request_seconds_bucket{method=~"get|put|delete"}[5m])
          )) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The 99th percentile of calls for single keys is {{ $value | humanizeDuration }}'
          runbook: 'Find the slow step in the row "Where the time goes" of the overview.'

      - alert: RangeDBOverloaded
        expr: |
          sum by (cluster, instance) (rate(rangedb_gateway_refused_total[5m])) > 1
          or sum by (cluster, instance) (rate(rangedb_gateway_retries_total{reason="overloaded"}[5m])) > 1
          or sum by (cluster, instance) (rate(rangedb_grpc_calls_refused_total[5m])) > 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} refuses or repeats {{ $value | humanize }} requests a second'
          runbook: 'Look for a hot range; otherwise reduce the load, or add nodes or memory.'

      - alert: RangeDBPlacementWithoutLeader
        expr: |
          count by (cluster) (up{job=~"rangedb.*"})
          unless count by (cluster) (rangedb_placement_is_leader == 1)
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'Placement has no leader, so writes fail'
          runbook: 'Start a majority of the placement members, or of their servers, with their old data folders.'

      - alert: RangeDBPlacementTooFewMembers
        expr: |
          max by (cluster) (rangedb_placement_voters and on (cluster, instance) rangedb_placement_is_leader == 1) < 3
          < sum by (cluster) (rangedb_placement_nodes and on (cluster, instance) rangedb_placement_is_leader == 1)
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: 'Placement has only {{ $value }} of three members, so one lost disk can stop the cluster'
          runbook: 'Add a third server or member; `rangedb-cli admin doctor` names the step.'

      - alert: RangeDBNodeDown
        expr: |
          max by (cluster) (
            rangedb_placement_nodes{state!="up"}
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} storage nodes are not up'
          runbook: 'Start the node or its server; `rangedb-cli admin doctor` names it. Remove it only if it will not return.'

      - alert: RangeDBNodeUnreachable
        expr: |
          max by (cluster) (
            rangedb_placement_nodes_unreachable
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 2m
        labels: { severity: warning }
        annotations:
          summary: 'Other nodes cannot connect to {{ $value }} storage nodes'
          runbook: 'Correct `--advertise` of the node, or the firewall.'

      - alert: RangeDBRangesUnderReplicated
        expr: |
          max by (cluster) (
            rangedb_placement_ranges_under_replicated
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} ranges have too few live replicas'
          runbook: 'Read in `rangedb-cli admin cluster status` what the repair waits for; usually another node.'

      - alert: RangeDBRangesWithoutLeader
        expr: |
          max by (cluster) (
            rangedb_placement_ranges_without_leader
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} ranges have no leader'
          runbook: 'Start or reconnect the missing storage nodes with their old data folders.'

      - alert: RangeDBReplicaHalted
        expr: rangedb_store_halted_replicas_count > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $value }} replicas of {{ $labels.instance }} have stopped applying their log'
          runbook: 'Start the newer release on this node; `rangedb-cli admin upgrade status` has the reason.'

      - alert: RangeDBFollowersBehind
        expr: rangedb_raft_follower_lag_entries > 100
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: 'A follower of a range that {{ $labels.instance }} leads lacks {{ $value }} entries'
          runbook: 'Look on the storage dashboard for a node with a slow disk or network, or failing snapshots.'

      - alert: RangeDBClosedTimestampsOld
        expr: rangedb_node_closed_age_seconds > 10
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'The oldest closed timestamp of {{ $labels.instance }} is {{ $value | humanizeDuration }} old'
          runbook: 'Check the network between this node and the others, and its apply queue.'

      - alert: RangeDBDiskSlow
        expr: rate(rangedb_raft_log_write_seconds_sum[5m]) / rate(rangedb_raft_log_write_seconds_count[5m]) > 0.1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'A synced write takes {{ $value | humanizeDuration }} on {{ $labels.instance }}'
          runbook: 'Stop other work on this disk, or drain the node and replace the disk.'

      - alert: RangeDBNetworkSlow
        expr: |
          rate(rangedb_node_peer_round_trip_seconds_sum[5m])
          / rate(rangedb_node_peer_round_trip_seconds_count[5m]) > 0.15
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: 'A round trip from {{ $labels.instance }} to node {{ $labels.peer }} takes {{ $value | humanizeDuration }}'
          runbook: 'Check the link between the two machines, and whether their processors are saturated.'

      - alert: RangeDBDiskLow
        expr: rangedb_process_disk_state >= 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is filling up'
          runbook: 'Add a storage node, enlarge the disk, or delete data.'

      - alert: RangeDBDiskFull
        expr: rangedb_process_disk_state >= 3
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: 'The disk of {{ $labels.instance }} is full'
          runbook: 'Delete data and run `rangedb-cli admin reclaim`, enlarge the disk, or add nodes. Key spaces keep their history even on a full disk: `rangedb-cli admin keyspaces list` shows its size, and a reclaim of their keys removes it.'

      - alert: RangeDBDamageDetected
        expr: increase(rangedb_node_damage_detected_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} has found damaged data'
          runbook: 'Check the disk and the memory of the machine; drain the node if it happens again.'

      - alert: RangeDBRangesMisplaced
        expr: |
          max by (cluster) (
            rangedb_placement_ranges_misplaced_blocked
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} ranges cannot move to their tier'
          runbook: 'Read the reason in `rangedb-cli admin cluster status`; usually the tier needs another node.'

      - alert: RangeDBReplicasRejoining
        expr: rangedb_store_rejoining_replicas_count > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $value }} replicas of {{ $labels.instance }} do not vote after a power failure'
          runbook: 'Start all storage nodes, and stop none; `rangedb-cli admin cluster status` says what is missing.'

      - alert: RangeDBPossibleLoss
        expr: |
          max by (cluster) (
            rangedb_placement_possible_loss
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        labels: { severity: warning }
        annotations:
          summary: 'A power failure may have lost acknowledged writes'
          runbook: 'Read the time in `rangedb-cli admin cluster status`, and check the last writes before it.'

      - alert: RangeDBMemoryEngineFull
        expr: rangedb_engine_memory_data_state >= 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: 'The memory engine of {{ $labels.instance }} is filling up'
          runbook: 'Raise `memory_data` and `memory_limit`, add a storage node, or delete data.'

      - alert: RangeDBDamageUnrepairable
        expr: rangedb_node_damage_unrepairable == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: '{{ $labels.instance }} has damaged data that it cannot repair'
          runbook: 'Add a node with an empty data folder, then drain and remove this one.'

      - alert: RangeDBEncryptionKeysUnreadable
        expr: rangedb_encryption_key_refresh_failing == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: '{{ $labels.instance }} cannot refresh its encryption keys'
          runbook: 'Repair the key file or the key command before the process stops; `rangedb-cli admin keys status` has the error.'

      - alert: RangeDBBackupOverdue
        expr: |
          max by (cluster) (
            rangedb_placement_backup_overdue_seconds
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'The last restorable moment is {{ $value | humanizeDuration }} older than the schedule allows'
          runbook: 'Read the error in `rangedb-cli admin backup status`, and make the destination writable.'

      - alert: RangeDBReplicationBehind
        expr: |
          max by (cluster) (
            rangedb_placement_replication_lag_seconds
            and on (cluster, instance) rangedb_placement_is_leader == 1
          ) > 30
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: 'A link is {{ $value | humanizeDuration }} behind its source'
          runbook: 'Read its state and error in `rangedb-cli admin replication status`. Promote it only if the source is lost, or has lost writes.'
