- name: Check the play and its variables
  ansible.builtin.assert:
    that:
      - ansible_play_batch | length == 1
      - txvbcast_package is defined
      - txvbcast_settings is mapping
      - txvbcast_retired is not string
      - txvbcast_address not in txvbcast_retired
      - txvbcast_setup_platform in ['new', 'all', 'none']
      - txvbcast_backup_timer is none or txvbcast_backup_timer | string | lower in ['true', 'false', 'yes', 'no']
    fail_msg: >-
      The role needs 'serial: 1', txvbcast_package, a mapping in txvbcast_settings, a list in txvbcast_retired that
      has no current host, new, all or none in txvbcast_setup_platform, and true, false or null in
      txvbcast_backup_timer.
    quiet: true

- name: Look for this host's node
  ansible.builtin.command: {argv: "{{ txvbcast_find_config }}"}
  register: txvbcast_found
  changed_when: false
  failed_when: txvbcast_found.rc != 0 or txvbcast_found.stdout_lines | length > 1
  check_mode: false

- name: Remember the node's configuration file
  ansible.builtin.set_fact: {txvbcast_config: "{{ txvbcast_found.stdout }}"}

# For a new node, new_node.yml compares them.
- name: Compare the hosts' clusters before the first change
  ansible.builtin.include_tasks: same_cluster.yml
  vars: {txvbcast_allow_unreachable: true}  # --limit may have left such a host out on purpose
  when: inventory_hostname == ansible_play_hosts_all | first and txvbcast_config | length > 0

- name: Check the address of a new node
  ansible.builtin.include_tasks: listen.yml
  when: not txvbcast_config and txvbcast_hosts | length > 1

- name: Install or upgrade the package
  ansible.builtin.import_tasks: package.yml

- name: Create or join the cluster
  ansible.builtin.include_tasks: new_node.yml
  when: not txvbcast_config

- name: Configure and start the node
  ansible.builtin.include_tasks: settings.yml
  when: txvbcast_config | length > 0  # with --check, a new host still has none

- name: Set up the daily backups
  ansible.builtin.include_tasks: backup.yml
  when: txvbcast_backup_timer is not none

- name: Finish on the last host
  when: inventory_hostname == ansible_play_hosts_all | last and txvbcast_config | length > 0
  block:
    - name: Compare the hosts' clusters again, because another run may have created one meanwhile
      ansible.builtin.include_tasks: same_cluster.yml
      vars: {txvbcast_allow_unreachable: true}

    - name: Remove the members of retired hosts
      ansible.builtin.include_tasks: remove.yml
      vars: {txvbcast_through: "{{ inventory_hostname }}"}
      loop: "{{ txvbcast_retired }}"
      loop_control: {loop_var: txvbcast_gone}

    - name: Wait for the whole cluster
      ansible.builtin.import_tasks: wait.yml
