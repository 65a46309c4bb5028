# Adds the host txvbcast_asked to txvbcast_nodes if it has a node, even a stopped one. This file is included once per
# host, because in a task's own loop, recent Ansible versions keep one host's local connection for the later hosts.
- name: Read the configuration on {{ txvbcast_asked }}
  ansible.builtin.command: {argv: "{{ txvbcast_find_config + ['-exec', 'cat', '{}', ';', '-quit'] }}"}
  delegate_to: "{{ txvbcast_asked }}"
  register: txvbcast_answer
  changed_when: false
  check_mode: false
  ignore_unreachable: "{{ txvbcast_allow_unreachable | default(false) }}"

- name: Warn about a host whose cluster is unknown
  ansible.builtin.debug:
    msg: "WARNING: {{ txvbcast_asked }} is unreachable, so the role cannot check that it is in the same cluster."
  when: txvbcast_answer is unreachable

- name: Remember the node's cluster
  ansible.builtin.set_fact:
    txvbcast_nodes: "{{ txvbcast_nodes + [[txvbcast_asked, txvbcast_answer.stdout | txvbcast_cluster]] }}"
  when: txvbcast_answer.stdout | default('') | length > 0
