# Unit tests for the backup alert. Run them with: promtool test rules backup_alerts_test.yml
rule_files: [backup_alerts.yml]
evaluation_interval: 5m
tests:
  - name: the last backup gets too old
    interval: 5m
    input_series:
      - {series: 'up{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast",instance="a"}', values: '86400+300x720'}
    alert_rule_test:
      - {alertname: TxvbcastBackupMissing, eval_time: 24h}
      - alertname: TxvbcastBackupMissing
        eval_time: 25h
        exp_alerts: &missing
          - exp_labels: {severity: 'warning', job: 'txvbcast'}
            exp_annotations:
              summary: 'txvbcast: no complete backup has been taken for two days'
              action: 'run systemctl list-timers txvbcast-backup and journalctl -u txvbcast-backup on the hosts'
  - name: there never was a backup, except in another cluster
    interval: 5m
    input_series:
      - {series: 'up{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast2",instance="c"}', values: '0x720'}
    alert_rule_test:
      - {alertname: TxvbcastBackupMissing, eval_time: 48h}
      - {alertname: TxvbcastBackupMissing, eval_time: 49h, exp_alerts: *missing}
  - name: a recent backup from one node is enough
    interval: 5m
    input_series:
      - {series: 'up{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast",instance="a"}', values: '900000+300x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast",instance="b"}', values: '0+300x287 0+300x287 0+300x144'}
    alert_rule_test:
      - {alertname: TxvbcastBackupMissing, eval_time: 60h}
  - name: a backup counts while its node is down
    interval: 5m
    input_series:
      - {series: 'up{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_has_quorum{job="txvbcast",instance="a"}', values: '1x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast",instance="a"}', values: '900000+300x720'}
      - {series: 'txvbcast_backup_age_seconds{job="txvbcast",instance="b"}', values: '0+300x12 stale'}
    alert_rule_test:
      - {alertname: TxvbcastBackupMissing, eval_time: 48h}
      - {alertname: TxvbcastBackupMissing, eval_time: 49h, exp_alerts: *missing}
