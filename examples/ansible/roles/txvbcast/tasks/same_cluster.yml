# All hosts are asked, even with --limit. The files also tell the cluster of a node that is not running.
- name: Read the configurations of all hosts
  ansible.builtin.command: {argv: "{{ txvbcast_find_config + ['-exec', 'cat', '{}', ';', '-quit'] }}"}
  delegate_to: "{{ item }}"
  loop: "{{ txvbcast_hosts }}"
  register: txvbcast_configs
  changed_when: false
  check_mode: false
  ignore_unreachable: true  # --limit may have left such a host out on purpose

- name: Warn about hosts whose cluster is unknown
  ansible.builtin.debug:
    msg: "WARNING: {{ item }} is unreachable, so the role cannot check that it is in the same cluster."
  loop: "{{ txvbcast_configs.results | rejectattr('stdout', 'defined') | map(attribute='item') | list }}"

- name: Check that all nodes are in the same cluster
  vars:
    txvbcast_nodes: "{{ txvbcast_configs.results | selectattr('stdout', 'defined') | selectattr('stdout') | list }}"
    txvbcast_clusters: "{{ txvbcast_nodes | map(attribute='stdout') | map('txvbcast_cluster') | list }}"
  ansible.builtin.fail:
    msg: >-
      The hosts are in different clusters or generations:
      {{ txvbcast_nodes | map(attribute='item') | zip(txvbcast_clusters) | map('join', ' is in ') | join('; ') }}.
      Decide which one has the data to keep. Run 'vbcast reset --yes' on the hosts of the others, which sets their data
      aside, and run the playbook again.
  when: txvbcast_clusters | unique | list | length > 1
