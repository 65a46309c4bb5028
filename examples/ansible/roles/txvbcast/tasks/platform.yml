# Without a configuration, the command installs only the hook. That keeps 'adapters' in txvbcast_settings complete.
- name: Set up the platform, so that pauses are announced
  ansible.builtin.command:
    argv: >-
      {{ ['vbcast', 'platform', 'setup', '--json'] + (['--dry-run'] if ansible_check_mode else [])
         + (['--home', '/nonexistent'] if 'adapters' in txvbcast_settings else ['--config', txvbcast_config]) }}
  register: txvbcast_set_up
  changed_when: txvbcast_set_up.rc == 0 and (txvbcast_set_up.stdout | from_json).changes | length > 0
  check_mode: false
  when:
    - txvbcast_setup_platform == 'all' or txvbcast_setup_platform == 'new' and txvbcast_marked.stat.exists
    - txvbcast_command.stat.exists or not ansible_check_mode

- name: Record that the node is no longer new
  ansible.builtin.file: {path: "{{ txvbcast_new_mark }}", state: absent}
  when: txvbcast_marked.stat.exists
