# When the alerts fire, and when not: promtool test rules alerts_test.yml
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
              summary: 'txvbcast: no majority of the voters has a master, so nothing is committed'
              action: 'vbcast doctor says for whom the nodes wait'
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
              summary: 'txvbcast: no node answers Prometheus'
              action: 'look at up and at the targets'' errors in Prometheus, then at the nodes'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="state_differs"}', values: '0 0 1x30'}
    alert_rule_test:
      - alertname: TxvbcastStateDiffers
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: nodes have performed the same log and have other data'
              action: 'vbcast events names them; docs/operations/troubleshooting.md says what to do'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_events_total{job="txvbcast",instance="192.0.2.1:8412",kind="log_diverged"}', values: '0 0 1x30'}
    alert_rule_test:
      - alertname: TxvbcastLogDiverged
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: 'critical', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: two nodes have different histories, so acknowledged writes may be lost'
              action: 'vbcast events names them; see docs/design/divergence.md'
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
              summary: 'txvbcast: node 3 (<b>"three"</b>) is gone, and has not said so'
              action: 'start it, or replace it: vbcast status'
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
              summary: 'txvbcast: node 2 (node2) is away for longer than announced'
              action: 'look whether its migration, backup or restart goes on: vbcast inactive list'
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
              summary: 'txvbcast: 192.0.2.1:8412 reaches no majority, and the others do'
              action: 'look at the network between the nodes: vbcast --node 192.0.2.1:8412 doctor'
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
              action: 'the log of the node with the higher id says why'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_master_changes_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '1+0.25x200'}
    alert_rule_test:
      - alertname: TxvbcastMasterChangesOften
        eval_time: 30m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: the master has changed 30 times in half an hour'
              action: 'look at the load of the machines, or take a longer heartbeat.timeout'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="1.0"}', values: '0+0x80'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="2.0"}', values: '0+100x80'}
      - {series: 'txvbcast_commit_seconds_bucket{job="txvbcast",instance="192.0.2.1:8412",mode="broadcast",le="+Inf"}', values: '0+100x80'}
    alert_rule_test:
      - {alertname: TxvbcastCommitsSlow, eval_time: 0s}
      - alertname: TxvbcastCommitsSlow
        eval_time: 15m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: one commit in a hundred takes 1.99s'
              action: 'look at the disks, the network and the members that are asked for their vote'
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
              summary: 'txvbcast: 192.0.2.1:8412 refuses transactions, since it has too many'
              action: 'spread the clients over more nodes, or have them send less'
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
              summary: 'txvbcast: the disk of 192.0.2.1:8412 is running full'
              action: 'make room; a node whose disk is full stops'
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
              summary: 'txvbcast: the disk of 192.0.2.1:8412 does not answer'
              action: 'look at the log of its kernel, and at the storage behind it'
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
              summary: 'txvbcast: 192.0.2.1:8412 does not hear from libvirt'
              action: 'vbcast doctor says why; until then nobody announces what that platform does'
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
              summary: 'txvbcast: a hook of 192.0.2.1:8412 fails, or is too slow'
              action: 'its log has what the command has printed'
  - interval: 15s
    input_series:
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.1:8412"}', values: '1296000x10'}
      - {series: 'txvbcast_certificate_valid_seconds{job="txvbcast",instance="192.0.2.2:8422"}', values: '5184000x10'}
    alert_rule_test:
      - alertname: TxvbcastCertificateExpires
        eval_time: 1m
        exp_alerts:
          - exp_labels: {severity: 'warning', job: 'txvbcast', instance: '192.0.2.1:8412'}
            exp_annotations:
              summary: 'txvbcast: the certificate of 192.0.2.1:8412 expires in 15d 0h 0m 0s'
              action: 'vbcast cert renew, then vbcast reload'
  # a member that is away as announced is nothing to be told of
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
      - {series: 'txvbcast_master_changes_total{job="txvbcast",instance="192.0.2.1:8412"}', values: '1x100 2x50 3x50'}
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
      - {alertname: TxvbcastCommitsSlow, eval_time: 45m}
      - {alertname: TxvbcastOverloaded, eval_time: 45m}
      - {alertname: TxvbcastDiskFull, eval_time: 45m}
      - {alertname: TxvbcastDiskStands, eval_time: 45m}
      - {alertname: TxvbcastAdapterLost, eval_time: 45m}
      - {alertname: TxvbcastHookFails, eval_time: 45m}
      - {alertname: TxvbcastCertificateExpires, eval_time: 45m}
