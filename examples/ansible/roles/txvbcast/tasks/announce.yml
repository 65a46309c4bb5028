- name: List the members
  ansible.builtin.command: vbcast members list --json
  register: txvbcast_listed
  changed_when: false

# A pair may need both votes, so its absence is forced.
- name: Announce the restart
  vars:
    txvbcast_voters: "{{ (txvbcast_listed.stdout | from_json).members | rejectattr('role', 'eq', 'learner') | list }}"
  ansible.builtin.command:
    argv: >-
      {{ ['vbcast', 'inactive', 'begin', '--kind', 'reboot', '--source', 'ansible',
          '--expect', txvbcast_timeout, '--wait', txvbcast_timeout]
         + ([] if txvbcast_voters | length > 2 else ['--force']) }}
  when: txvbcast_voters | length > 1
