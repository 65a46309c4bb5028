# Sets txvbcast_nodes to the pairs of a host and its node's cluster. All hosts are asked, even with --limit.
- name: Forget the nodes of an earlier search
  ansible.builtin.set_fact: {txvbcast_nodes: []}

- name: Look for the nodes of all hosts
  ansible.builtin.include_tasks: ask_host.yml
  loop: "{{ txvbcast_hosts }}"
  loop_control: {loop_var: txvbcast_asked}
  when: txvbcast_hosts | reject('eq', inventory_hostname) | list | length > 0

- name: Check that all nodes are in the same cluster
  ansible.builtin.fail:
    msg: >-
      The hosts are in different clusters or generations: {{ txvbcast_nodes | map('join', ' is in ') | join('; ') }}.
      Decide which one has the data to keep. Run 'vbcast reset --yes' on the hosts of the others, which sets their data
      aside. If one of them has the CA key of a cluster with another ID, also move /etc/txvbcast/certs away there. Then
      run the playbook again.
  when: txvbcast_nodes | map('last') | unique | list | length > 1
