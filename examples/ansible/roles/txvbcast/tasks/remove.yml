# Removes the member whose host is txvbcast_gone, with the node on the host txvbcast_through.
- name: List the members
  ansible.builtin.command: vbcast members list --json
  delegate_to: "{{ txvbcast_through }}"
  register: txvbcast_listed
  changed_when: false
  check_mode: false

- name: Remove the member at {{ txvbcast_gone }}
  ansible.builtin.command:
    argv: [vbcast, members, remove, "{{ item.node_id }}"]
  delegate_to: "{{ txvbcast_through }}"
  loop: "{{ (txvbcast_listed.stdout | from_json).members }}"
  loop_control: {label: "{{ item.peer }}"}
  when:
    - item.peer.rpartition(':')[0].strip('[]') | lower == txvbcast_gone.strip('[]') | lower
    - not (item.linked and txvbcast_only_unlinked | default(false))
  register: txvbcast_removed

- name: Warn about a retired address that no member has
  ansible.builtin.debug:
    msg: >-
      WARNING: no member has the address {{ txvbcast_gone }}. If it has been removed, delete it from txvbcast_retired.
      Otherwise, enter its address as 'vbcast members list' shows it, without the port.
  when:
    - not txvbcast_only_unlinked | default(false)
    - txvbcast_removed.results | rejectattr('skip_reason', 'defined') | list | length == 0

- name: Report the removals and their warnings
  ansible.builtin.debug:
    msg: "{{ item.stderr | default('', true) or 'removing node ' ~ item.item.node_id }}"
  loop: "{{ txvbcast_removed.results | rejectattr('skip_reason', 'defined') | list }}"
  loop_control: {label: "{{ item.item.peer }}"}
  changed_when: ansible_check_mode
