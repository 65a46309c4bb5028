# With --check, the package may not be installed yet.
- name: Look for the backup timer
  ansible.builtin.stat: {path: /lib/systemd/system/txvbcast-backup.timer, get_checksum: false}
  register: txvbcast_timer

- name: Enable or disable the backup timer
  ansible.builtin.systemd:
    name: txvbcast-backup.timer
    enabled: "{{ txvbcast_backup_timer | bool }}"
    state: "{{ 'started' if txvbcast_backup_timer | bool else 'stopped' }}"
  when: txvbcast_timer.stat.exists or not ansible_check_mode
