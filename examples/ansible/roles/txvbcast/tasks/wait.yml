# Version 0.10.0 lacks this command. There, only the announcement keeps a restart from costing the quorum.
- name: Wait with vbcast wait
  ansible.builtin.command:
    argv: "{{ ['vbcast', 'wait', '--timeout', txvbcast_timeout] + txvbcast_wait_options | default(['--all']) }}"
  register: txvbcast_waited
  changed_when: false
  failed_when: txvbcast_waited.rc != 0 and "No such command 'wait'" not in txvbcast_waited.stderr | default('')
  when: not ansible_check_mode
