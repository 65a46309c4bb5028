# For clusters that take daily backups: add this file to rule_files. backup_alerts_test.yml shows when the alert fires.
# If only some of your clusters take them, select their jobs in the first line of the expression.
groups:
  - name: txvbcast-backup
    rules:
      - alert: TxvbcastBackupMissing
        # A cluster that runs, and is at least two days old, unless a node has reported a backup of the last two days.
        # That node may be down now.
        expr: >-
          count by (job) (txvbcast_has_quorum)
          and count by (job) (count_over_time(up[1d] offset 2d) or txvbcast_backup_age_seconds > 2 * 86400)
          unless max by (job) (max_over_time((time() - txvbcast_backup_age_seconds)[2d:5m])) > time() - 2 * 86400
        for: 15m  # after one failed run, the next needs time to finish
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.job }}: no complete backup has been taken for two days"
          action: "run systemctl list-timers txvbcast-backup and journalctl -u txvbcast-backup on the hosts"
