- name: Wait with vbcast wait
  ansible.builtin.command:
    argv: "{{ ['vbcast', 'wait', '--timeout', txvbcast_timeout] + txvbcast_wait_options | default(['--all']) }}"
  changed_when: false
  when: not ansible_check_mode
