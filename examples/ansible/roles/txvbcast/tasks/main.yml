- name: Check the play and its variables
  ansible.builtin.assert:
    that:
      - ansible_play_batch | length == 1
      - txvbcast_package is defined
      - txvbcast_settings is mapping
      - txvbcast_retired is not string
      - txvbcast_address not in txvbcast_retired
    fail_msg: >-
      The role needs 'serial: 1', txvbcast_package, a mapping in txvbcast_settings, and a list in txvbcast_retired that
      has no current host.
    quiet: true

- name: Look for this host's node
  ansible.builtin.command: {argv: "{{ txvbcast_find_config }}"}
  register: txvbcast_found
  changed_when: false
  failed_when: txvbcast_found.rc != 0 or txvbcast_found.stdout_lines | length > 1
  check_mode: false

- name: Remember the node's configuration file
  ansible.builtin.set_fact: {txvbcast_config: "{{ txvbcast_found.stdout }}"}

- name: Install or upgrade the package
  ansible.builtin.import_tasks: package.yml

- name: Create or join the cluster
  ansible.builtin.include_tasks: new_node.yml
  when: not txvbcast_config

- name: Configure and start the node
  ansible.builtin.include_tasks: settings.yml
  when: txvbcast_config | length > 0  # with --check, a new host still has none

- name: Finish on the last host
  when: inventory_hostname == ansible_play_hosts_all | last and txvbcast_config | length > 0
  block:
    - name: Remove the members of retired hosts
      ansible.builtin.include_tasks: remove.yml
      vars: {txvbcast_through: "{{ inventory_hostname }}"}
      loop: "{{ txvbcast_retired }}"
      loop_control: {loop_var: txvbcast_gone}

    - name: Wait for the whole cluster
      ansible.builtin.import_tasks: wait.yml
