- name: List the members
  ansible.builtin.command: vbcast members list --json
  register: txvbcast_listed
  changed_when: false

# A pair may need both votes, so its absence is forced. The wait is short, because a node of 0.12.0 spends all of it
# asking a later master for a turn.
- name: Announce the restart
  vars:
    txvbcast_voters: "{{ (txvbcast_listed.stdout | from_json).members | rejectattr('role', 'eq', 'learner') | list }}"
  ansible.builtin.command:
    argv: >-
      {{ ['vbcast', 'inactive', 'begin', '--kind', 'reboot', '--keep-vote', '--source', 'ansible',
          '--expect', txvbcast_timeout]
         + (['--wait', txvbcast_timeout] if txvbcast_voters | length > 2 else ['--wait', '30s', '--force']) }}
  when: txvbcast_voters | length > 1
