# Unit tests for the alerting rules. Run them with: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 15s
tests:
  - interval: 15s
    input_series:
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="192.0.2.1:8412"}', values: '1 1 0x20'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="192.0.2.2:8422"}', values: '0x20'}
    alert_rule_test:
      - {alertname: TxvbcastNoQuorum, eval_time: 0s}
      - alertname: TxvbcastNoQuorum
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: the cluster has no quorum and cannot commit'
              action: 'run vbcast doctor to see which members are missing'
  - interval: 15s
    input_series:
      - {series: 'up{job="txvbcast",instance="192.0.2.1:8412"}', values: '0x20'}
      - {series: 'up{job="txvbcast",instance="192.0.2.2:8422"}', values: '0x20'}
    alert_rule_test:
      - {alertname: TxvbcastNobodyAnswers, eval_time: 0s}
      - alertname: TxvbcastNobodyAnswers
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: Prometheus cannot scrape any node'
              action: 'check the target errors in Prometheus, then check the nodes'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="state_differs"}', values: '0 0 1x30'}
      - {series: 'txvbcast_corruption_detected{job="txvbcast2",instance="192.0.2.1:8412"}', values: '0 0 1x30'}
    alert_rule_test:
      - alertname: TxvbcastStateDiffers
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: nodes applied the same log but have different data'
              action: 'run vbcast status or vbcast events to identify the nodes; see docs/operations/repair.md'
          - exp_labels: {severity: 'critical', job: 'txvbcast2'}
            exp_annotations:
              summary: 'txvbcast2: nodes applied the same log but have different data'
              action: 'run vbcast status or vbcast events to identify the nodes; see docs/operations/repair.md'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="votes_differ"}', values: '0 0 1x30'}
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.2:8422",kind="votes_differ"}', values: '0x32'}
    alert_rule_test:
      - alertname: TxvbcastVotesDiffer
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast', instance: '192.0.2.1:8412', kind: 'votes_differ'}
            exp_annotations:
              summary: '192.0.2.1:8412 aborted a transaction for which two databases would write different values'
              action: 'run vbcast events on that node; see docs/reference/sql.md#compared-writes'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="log_diverged"}', values: '0 0 1x30'}
    alert_rule_test:
      - alertname: TxvbcastLogDiverged
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: the logs of two nodes have diverged, so acknowledged writes may be lost'
              action: 'run vbcast events to identify the nodes; see docs/operations/recovery.md'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_kv_alarm{job="txvbcast",instance="192.0.2.1:8412",rm="kv",alarm="NOSPACE"}', values: '0 1x10'}
      - {series: 'txvbcast_kv_alarm{job="txvbcast",instance="192.0.2.1:8412",rm="kv",alarm="CORRUPT"}', values: '0x11'}
    alert_rule_test:
      - {alertname: TxvbcastStoreAlarm, eval_time: 0s}
      - alertname: TxvbcastStoreAlarm
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast', rm: 'kv', alarm: 'NOSPACE'}
            exp_annotations:
              summary: 'txvbcast: store kv has the alarm NOSPACE'
              action: 'run vbcast doctor for the reason; NOSPACE means that writes are rejected'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="3",name="<b>\"three\"</b>",standing="failed"}', values: '0 1x20'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.2:8422",member="3",name="<b>\"three\"</b>",standing="failed"}', values: '0x20'}
    alert_rule_test:
      - {alertname: TxvbcastMemberFailed, eval_time: 0s}
      - alertname: TxvbcastMemberFailed
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', member: '3', name: '<b>"three"</b>'}
            exp_annotations:
              summary: 'txvbcast: node 3 (<b>"three"</b>) has failed'
              action: 'run vbcast doctor on its machine; it may be stopped, or waiting for its database at startup'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_member_remaining_seconds{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2"}', values: '60 45 30 15 0x20'}
    alert_rule_test:
      - {alertname: TxvbcastMemberLate, eval_time: 0s}
      - alertname: TxvbcastMemberLate
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', member: '2', name: 'node2'}
            exp_annotations:
              summary: 'txvbcast: node 2 (node2) has been absent for longer than announced'
              action: 'run vbcast inactive list, and check whether the migration, backup or restart is still in progress'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_member_fault{job="txvbcast",instance="192.0.2.1:8412",member="3",name="node3",fault="database"}', values: '0 1x40'}
      - {series: 'txvbcast_member_fault{job="txvbcast",instance="192.0.2.1:8412",member="3",name="node3",fault="disk"}', values: '0x41'}
    alert_rule_test:
      - {alertname: TxvbcastMemberFault, eval_time: 4m}
      - alertname: TxvbcastMemberFault
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', member: '3', name: 'node3', fault: 'database'}
            exp_annotations:
              summary: 'txvbcast: node 3 (node3) is inactive because of a fault: database'
              action: 'run vbcast doctor against that node; it returns by itself once the fault is repaired'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_member_absent_seconds{job="txvbcast",instance="192.0.2.1:8412",member="3",name="node3"}', values: '0+15x260'}
    alert_rule_test:
      - {alertname: TxvbcastMemberAbsentLong, eval_time: 59m}
      - alertname: TxvbcastMemberAbsentLong
        eval_time: 61m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', member: '3', name: 'node3'}
            exp_annotations:
              summary: 'txvbcast: node 3 (node3) has been absent for more than an hour'
              action: 'run vbcast status for the reason; other absences may be waiting for its slot'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="192.0.2.1:8412"}', values: '0x20'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="192.0.2.2:8422"}', values: '1x20'}
    alert_rule_test:
      - {alertname: TxvbcastNodeCutOff, eval_time: 0s}
      - alertname: TxvbcastNodeCutOff
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 is partitioned from the quorum'
              action: 'check the network between the nodes with vbcast --node 192.0.2.1:8412 doctor'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_receive_lag_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '0 8x20'}
      - {series: 'txvbcast_receive_lag_limit_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '5x21'}
      - {series: 'txvbcast_node_state{job="txvbcast",instance="192.0.2.1:8412",state="normal"}', values: '1x21'}
      # Node 2 is below its longer limit, and node 3 is catching up after an absence.
      - {series: 'txvbcast_receive_lag_seconds{job="txvbcast",instance="192.0.2.2:8412"}', values: '8x21'}
      - {series: 'txvbcast_receive_lag_limit_seconds{job="txvbcast",instance="192.0.2.2:8412"}', values: '10x21'}
      - {series: 'txvbcast_node_state{job="txvbcast",instance="192.0.2.2:8412",state="normal"}', values: '1x21'}
      - {series: 'txvbcast_receive_lag_seconds{job="txvbcast",instance="192.0.2.3:8412"}', values: '8x21'}
      - {series: 'txvbcast_receive_lag_limit_seconds{job="txvbcast",instance="192.0.2.3:8412"}', values: '5x21'}
      - {series: 'txvbcast_node_state{job="txvbcast",instance="192.0.2.3:8412",state="normal"}', values: '0x21'}
    alert_rule_test:
      - {alertname: TxvbcastNodeBehind, eval_time: 45s}
      - alertname: TxvbcastNodeBehind
        eval_time: 2m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 lags 8s behind the log, and is not ready'
              action: 'run vbcast doctor against that node, and check the bandwidth and packet loss of its links'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_member_linked{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2"}', values: '1 0x20'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2",standing="normal"}', values: '1x20'}
      - {series: 'txvbcast_member_linked{job="txvbcast",instance="192.0.2.1:8412",member="3",name="node3"}', values: '1 0x20'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="3",name="node3",standing="normal"}', values: '0x20'}
    alert_rule_test:
      - {alertname: TxvbcastLinkMissing, eval_time: 0s}
      - alertname: TxvbcastLinkMissing
        eval_time: 4m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412', member: '2', name: 'node2'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 has no link to node 2 (node2)'
              action: 'see the log of the node with the higher ID for the reason'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_failovers_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '1+0.25x200'}
    alert_rule_test:
      - alertname: TxvbcastMasterChangesOften
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: the master was lost 30 times in half an hour'
              action: 'check the load on the machines, or increase heartbeat.timeout'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_unannounced_pauses_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '0x10 1x10'}
    alert_rule_test:
      - alertname: TxvbcastUnannouncedPause
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 was paused without an announcement'
              action: 'run vbcast doctor and vbcast platform on that machine'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="1.0"}', values: '0+0x80'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="2.0"}', values: '0+100x80'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="+Inf"}', values: '0+100x80'}
    alert_rule_test:
      - {alertname: TxvbcastUnannouncedPause, eval_time: 45m}
      - {alertname: TxvbcastCommitsSlow, eval_time: 0s}
      - alertname: TxvbcastCommitsSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: p99 commit latency is 1.99s'
              action: 'check the disks, the network and the members that vote on transactions'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_transactions_failed_total{job="txvbcast",instance="192.0.2.1:8412",kind="overloaded"}', values: '0+3x80'}
    alert_rule_test:
      - {alertname: TxvbcastOverloaded, eval_time: 0s}
      - alertname: TxvbcastOverloaded
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 is overloaded and rejects transactions'
              action: 'spread the clients over more nodes, or reduce their load'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_disk_free_bytes{job="txvbcast",instance="192.0.2.1:8412"}', values: '9e8x60'}
      - {series: 'txvbcast_disk_free_bytes{job="txvbcast",instance="192.0.2.2:8422"}', values: '9e10x60'}
    alert_rule_test:
      - {alertname: TxvbcastDiskFull, eval_time: 0s}
      - alertname: TxvbcastDiskFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: the disk of 192.0.2.1:8412 is low on space'
              action: 'free up disk space; a node stops when its disk is full'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_disk_standing_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '0 3 18 33 48 63'}
    alert_rule_test:
      - {alertname: TxvbcastDiskStands, eval_time: 0s}
      - alertname: TxvbcastDiskStands
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: the disk of 192.0.2.1:8412 is stalled'
              action: 'check the kernel log and the underlying storage'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_disk_write_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",le="0.256"}', values: '0x80'}
      - {series: 'txvbcast_disk_write_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",le="0.512"}', values: '0+10x80'}
      - {series: 'txvbcast_disk_write_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",le="+Inf"}', values: '0+10x80'}
      - {series: 'txvbcast_disk_write_seconds_bucket{job="txvbcast",instance="192.0.2.2:8422",le="0.008"}', values: '0+10x80'}
      - {series: 'txvbcast_disk_write_seconds_bucket{job="txvbcast",instance="192.0.2.2:8422",le="+Inf"}', values: '0+10x80'}
    alert_rule_test:
      - {alertname: TxvbcastDiskSlow, eval_time: 0s}
      - alertname: TxvbcastDiskSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: p99 write latency of the disk of 192.0.2.1:8412 is 509.4ms'
              action: 'check what else uses that disk, or move data_dir to a faster one'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_database_available{job="txvbcast",instance="192.0.2.1:8412",rm="bank"}', values: '1 0 0 1 0x20'}
      - {series: 'txvbcast_database_available{job="txvbcast",instance="192.0.2.1:8412",rm="shop"}', values: '1x24'}
    alert_rule_test:
      - {alertname: TxvbcastDatabaseDown, eval_time: 90s}
      - alertname: TxvbcastDatabaseDown
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412', rm: 'bank'}
            exp_annotations:
              summary: 'txvbcast: the database of bank on 192.0.2.1:8412 is unavailable'
              action: 'start the database; the node then catches up and returns by itself'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_database_pending_seconds{job="txvbcast",instance="192.0.2.1:8412",rm="bank"}', values: '0 8 0+15x20'}
      - {series: 'txvbcast_database_pending_seconds{job="txvbcast",instance="192.0.2.2:8412",rm="bank"}', values: '0x3 600 0x6 600 600 0x8'}
    alert_rule_test:
      - {alertname: TxvbcastDatabaseCallPending, eval_time: 1m}
      - alertname: TxvbcastDatabaseCallPending
        eval_time: 3m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412', rm: 'bank'}
            exp_annotations:
              summary: 'txvbcast: a call of bank on 192.0.2.1:8412 has been pending for more than 30 s'
              action: 'look for a lock or an overload in the database; transactions on all nodes may be waiting'
  - interval: 4m
    input_series:
      - {series: 'txvbcast_database_comparison_overdue{job="txvbcast",instance="192.0.2.1:8412",rm="bank",cause="absent"}', values: '1x40 0x52'}
      - {series: 'txvbcast_database_comparison_overdue{job="txvbcast",instance="192.0.2.2:8412",rm="bank",cause="schema"}', values: '0x40 1x52'}
      - {series: 'txvbcast_database_comparison_overdue{job="txvbcast",instance="192.0.2.1:8412",rm="shop",cause="schema"}', values: '1x80 0x12'}
    alert_rule_test:
      - {alertname: TxvbcastDatabaseNotCompared, eval_time: 5h}
      - alertname: TxvbcastDatabaseNotCompared
        eval_time: 6h1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', rm: 'bank'}
            exp_annotations:
              summary: 'txvbcast: the comparison of the databases of bank is overdue; cause: schema'
              action: 'run vbcast doctor to identify the nodes; see docs/operations/repair.md'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_manager_snapshots_differ{job="txvbcast",instance="192.0.2.1:8412",rm="pool"}', values: '_ _ 1x30 stale'}
      - {series: 'txvbcast_manager_snapshots_differ{job="txvbcast",instance="192.0.2.2:8412",rm="pool"}', values: '_ _ 1x30 stale'}
    alert_rule_test:
      - alertname: TxvbcastManagerSnapshotsDiffer
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', rm: 'pool'}
            exp_annotations:
              summary: "txvbcast: snapshot() of pool differs between nodes: either the manager's state differs, or equal states give different bytes"
              action: 'run vbcast doctor to identify the nodes; see docs/operations/repair.md'
      - {alertname: TxvbcastManagerSnapshotsDiffer, eval_time: 10m}
  - interval: 15s
    input_series:
      - {series: 'txvbcast_snapshot_failing{job="txvbcast",instance="192.0.2.1:8412"}', values: '0 1x80'}
    alert_rule_test:
      - {alertname: TxvbcastSnapshotsFail, eval_time: 14m}
      - alertname: TxvbcastSnapshotsFail
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 cannot take a snapshot, so its log grows'
              action: 'run vbcast doctor against that node, and fix the resource manager or its database'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_snapshot_merge_postponed{job="txvbcast",instance="192.0.2.1:8412"}', values: '0 1x80'}
    alert_rule_test:
      - {alertname: TxvbcastMergePostponed, eval_time: 14m}
      - alertname: TxvbcastMergePostponed
        eval_time: 16m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: 192.0.2.1:8412 lacks the disk space to merge its snapshots'
              action: 'free up space, enlarge the disk, or delete data; see docs/operations/sizing.md'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_kv_size_bytes{job="txvbcast",instance="192.0.2.1:8412",rm="kv"}', values: '700 850x40'}
      - {series: 'txvbcast_kv_quota_bytes{job="txvbcast",instance="192.0.2.1:8412",rm="kv"}', values: '1000x41'}
      - {series: 'txvbcast_kv_size_bytes{job="txvbcast",instance="192.0.2.1:8412",rm="unlimited"}', values: '5000x41'}
    alert_rule_test:
      - {alertname: TxvbcastQuotaNearlyFull, eval_time: 0s}
      - alertname: TxvbcastQuotaNearlyFull
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', rm: 'kv'}
            exp_annotations:
              summary: 'txvbcast: store kv uses 85% of its quota'
              action: 'delete keys, or raise kv.quota on every node and run vbcast reload'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_adapter_connected{job="txvbcast",instance="192.0.2.1:8412",adapter="libvirt"}', values: '0x60'}
      - {series: 'txvbcast_adapter_connected{job="txvbcast",instance="192.0.2.1:8412",adapter="pause"}', values: '1x60'}
    alert_rule_test:
      - {alertname: TxvbcastAdapterLost, eval_time: 0s}
      - alertname: TxvbcastAdapterLost
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412', adapter: 'libvirt'}
            exp_annotations:
              summary: 'txvbcast: adapter libvirt on 192.0.2.1:8412 is disconnected'
              action: 'run vbcast doctor for the reason; VM changes on that platform are not announced until the adapter reconnects'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_hook_runs_total{job="txvbcast",instance="192.0.2.1:8412",outcome="done"}', values: '0+1x60'}
      - {series: 'txvbcast_hook_runs_total{job="txvbcast",instance="192.0.2.1:8412",outcome="failed"}', values: '0x20 1x40'}
    alert_rule_test:
      - alertname: TxvbcastHookFails
        eval_time: 10m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: a hook on 192.0.2.1:8412 is failing or too slow'
              action: 'see the node log for the output of the hook'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_action_failed{job="txvbcast",instance="192.0.2.1:8412",action="deploy",member="2",name="node2"}', values: '1x10'}
      - {series: 'txvbcast_action_dropped_runs{job="txvbcast",instance="192.0.2.1:8412",action="deploy",member="2",name="node2"}', values: '0x10'}
    alert_rule_test:
      - alertname: TxvbcastActionFailed
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', action: 'deploy', name: 'node2'}
            exp_annotations:
              summary: 'txvbcast: node2 has not applied a run of action deploy'
              action: 'run vbcast action list for the reason, then vbcast action retry'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '1296000x10'}
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.2:8422"}', values: '5184000x10'}
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.3:8432"}', values: '43200x10'}
      - {series: 'txvbcast_certificate_lifetime_seconds{job="txvbcast",instance="192.0.2.3:8432"}', values: '86400x10'}
      - {series: 'txvbcast_certificate_problems{job="txvbcast",instance="192.0.2.1:8412"}', values: '1x600'}
      - {series: 'txvbcast_ca_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '5184000x10'}
      - {series: 'txvbcast_etcd_certificate_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '1296000x10'}
      - {series: 'txvbcast_etcd_client_ca_valid_seconds{job="txvbcast",instance="192.0.2.2:8422"}', values: '5184000x10'}
      - {series: 'txvbcast_client_certificate_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '1296000x10'}
    alert_rule_test:
      - alertname: TxvbcastCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: the certificate of 192.0.2.1:8412 expires in 15d 0h 0m 0s'
              action: 'run vbcast cert renew on its host'
      - alertname: TxvbcastCertificateNotUpdated
        eval_time: 125m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: "txvbcast: 192.0.2.1:8412 cannot renew its certificate or use new files"
              action: "run vbcast doctor on that node for the reason"
      - alertname: TxvbcastCaExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: "txvbcast: the CA expires in 60d 0h 0m 0s"
              action: "replace it with vbcast cert rotate, or with your own CA's tools"
      - alertname: TxvbcastEtcdCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: "txvbcast: etcd.cert or etcd.client_ca of 192.0.2.1:8412 expires in 15d 0h 0m 0s"
              action: "renew it with its own CA's tools, and replace the file"
      - alertname: TxvbcastClientCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: "txvbcast: a client's certificate expires in 15d 0h 0m 0s"
              action: "find the user in the nodes' logs, then run vbcast cert renew DIR USER"
  # an announced absence must not fire any alert
  - interval: 15s
    input_series:
      - {series: 'up{job="txvbcast",instance="192.0.2.1:8412"}', values: '1x200'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="192.0.2.1:8412"}', values: '1x200'}
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="state_differs"}', values: '0x200'}
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="node_inactive"}', values: '0+1x200'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2",standing="inactive"}', values: '1x200'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2",standing="normal"}', values: '0x200'}
      - {series: 'txvbcast_member_standing{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2",standing="failed"}', values: '0x200'}
      - {series: 'txvbcast_member_remaining_seconds{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2"}', values: '7200-15x200'}
      - {series: 'txvbcast_member_linked{job="txvbcast",instance="192.0.2.1:8412",member="2",name="node2"}', values: '0x200'}
      - {series: 'txvbcast_master_changes_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '1+1x200'}
      - {series: 'txvbcast_failovers_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '1x200'}
      - {series: 'txvbcast_unannounced_pauses_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '0x200'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="1.0"}', values: '0+100x200'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="+Inf"}', values: '0+100x200'}
      - {series: 'txvbcast_transactions_failed_total{job="txvbcast",instance="192.0.2.1:8412",kind="aborted"}', values: '0+3x200'}
      - {series: 'txvbcast_transactions_failed_total{job="txvbcast",instance="192.0.2.1:8412",kind="overloaded"}', values: '0x200'}
      - {series: 'txvbcast_disk_free_bytes{job="txvbcast",instance="192.0.2.1:8412"}', values: '9e10x200'}
      - {series: 'txvbcast_disk_standing_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '0x200'}
      - {series: 'txvbcast_adapter_connected{job="txvbcast",instance="192.0.2.1:8412",adapter="pause"}', values: '1x200'}
      - {series: 'txvbcast_hook_runs_total{job="txvbcast",instance="192.0.2.1:8412",outcome="done"}', values: '0+1x200'}
      - {series: 'txvbcast_hook_runs_total{job="txvbcast",instance="192.0.2.1:8412",outcome="failed"}', values: '0x200'}
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '63072000x200'}
    alert_rule_test:
      - {alertname: TxvbcastNoQuorum, eval_time: 45m}
      - {alertname: TxvbcastNobodyAnswers, eval_time: 45m}
      - {alertname: TxvbcastStateDiffers, eval_time: 45m}
      - {alertname: TxvbcastMemberFailed, eval_time: 45m}
      - {alertname: TxvbcastMemberLate, eval_time: 45m}
      - {alertname: TxvbcastNodeCutOff, eval_time: 45m}
      - {alertname: TxvbcastLinkMissing, eval_time: 45m}
      - {alertname: TxvbcastMasterChangesOften, eval_time: 45m}
      - {alertname: TxvbcastUnannouncedPause, eval_time: 45m}
      - {alertname: TxvbcastCommitsSlow, eval_time: 45m}
      - {alertname: TxvbcastOverloaded, eval_time: 45m}
      - {alertname: TxvbcastDiskFull, eval_time: 45m}
      - {alertname: TxvbcastDiskStands, eval_time: 45m}
      - {alertname: TxvbcastAdapterLost, eval_time: 45m}
      - {alertname: TxvbcastHookFails, eval_time: 45m}
      - {alertname: TxvbcastActionFailed, eval_time: 45m}
      - {alertname: TxvbcastCertificateExpires, eval_time: 45m}
