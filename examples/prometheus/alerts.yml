# What to be woken for, and what to look at in the morning. alerts_test.yml shows when each of them fires.
groups:
  - name: txvbcast
    rules:
      - alert: TxvbcastNoQuorum
        expr: max by (job) (txvbcast_has_quorum) == 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: no majority of the voters has a master, so nothing is committed"
          action: "vbcast doctor says for whom the nodes wait"

      - alert: TxvbcastNobodyAnswers
        expr: max by (job) (up{job=~"txvbcast.*"}) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: no node answers Prometheus"
          action: "look at up and at the targets' errors in Prometheus, then at the nodes"

      - alert: TxvbcastStateDiffers
        expr: max by (job) (increase(txvbcast_events_total{kind="state_differs"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: nodes have performed the same log and have other data"
          action: "vbcast events names them; docs/operations/troubleshooting.md says what to do"

      - alert: TxvbcastLogDiverged
        expr: max by (job) (increase(txvbcast_events_total{kind="log_diverged"}[1h])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.job }}: two nodes have different histories, so acknowledged writes may be lost"
          action: "vbcast events names them; see docs/design/divergence.md"

      - alert: TxvbcastMemberFailed
        expr: max by (job, member, name) (txvbcast_member_standing{standing="failed"}) == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.member }} ({{ $labels.name }}) is gone, and has not said so"
          action: "start it, or replace it: vbcast status"

      - alert: TxvbcastMemberLate
        expr: min by (job, member, name) (txvbcast_member_remaining_seconds) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: node {{ $labels.member }} ({{ $labels.name }}) is away for longer than announced"
          action: "look whether its migration, backup or restart goes on: vbcast inactive list"

      - alert: TxvbcastNodeCutOff
        expr: txvbcast_has_quorum == 0 unless on (job) max by (job) (txvbcast_has_quorum) == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} reaches no majority, and the others do"
          action: "look at the network between the nodes: vbcast --node {{ $labels.instance }} doctor"

      - alert: TxvbcastLinkMissing
        expr: txvbcast_member_linked == 0 and on (job, instance, member) txvbcast_member_standing{standing="normal"} == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} has no link to node {{ $labels.member }} ({{ $labels.name }})"
          action: "the log of the node with the higher id says why"

      - alert: TxvbcastMasterChangesOften
        expr: max by (job) (increase(txvbcast_master_changes_total[30m])) > 10
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the master has changed {{ $value | printf \"%.0f\" }} times in half an hour"
          action: "look at the load of the machines, or take a longer heartbeat.timeout"

      - alert: TxvbcastCommitsSlow
        expr: histogram_quantile(0.99, sum by (job, le) (rate(txvbcast_commit_seconds_bucket[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: one commit in a hundred takes {{ $value | humanizeDuration }}"
          action: "look at the disks, the network and the members that are asked for their vote"

      - alert: TxvbcastOverloaded
        expr: sum by (job, instance) (rate(txvbcast_transactions_failed_total{kind="overloaded"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} refuses transactions, since it has too many"
          action: "spread the clients over more nodes, or have them send less"

      - alert: TxvbcastDiskFull
        expr: txvbcast_disk_full_in_seconds < 86400 or txvbcast_disk_free_bytes < 1073741824
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the disk of {{ $labels.instance }} is running full"
          action: "make room; a node whose disk is full stops"

      - alert: TxvbcastDiskStands
        expr: txvbcast_disk_standing_seconds > 0
        for: 15s
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the disk of {{ $labels.instance }} does not answer"
          action: "look at the log of its kernel, and at the storage behind it"

      - alert: TxvbcastAdapterLost
        expr: txvbcast_adapter_connected == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: {{ $labels.instance }} does not hear from {{ $labels.adapter }}"
          action: "vbcast doctor says why; until then nobody announces what that platform does"

      - alert: TxvbcastHookFails
        expr: sum by (job, instance) (increase(txvbcast_hook_runs_total{outcome!="done"}[15m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: a hook of {{ $labels.instance }} fails, or is too slow"
          action: "its log has what the command has printed"

      - alert: TxvbcastCertificateExpires
        expr: txvbcast_certificate_valid_seconds < 30 * 86400
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: the certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          action: "vbcast cert renew, then vbcast reload"
