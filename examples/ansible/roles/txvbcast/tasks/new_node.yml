# Every host must answer, so that an empty first host never creates a second cluster.
- name: Look for nodes on the other hosts
  ansible.builtin.import_tasks: same_cluster.yml

- name: Choose a member to join through
  ansible.builtin.set_fact:
    txvbcast_own_address: "{{ txvbcast_address }}"  # in a delegated task, ansible_host can be that of the other host
    txvbcast_member: "{{ txvbcast_nodes | map('first') | first | default('') }}"
  changed_when: ansible_check_mode  # reports the new node, whose commands are skipped

- name: Check that a new cluster would not take the place of an old one
  ansible.builtin.fail:
    msg: >-
      No host of the inventory has a node, but txvbcast_retired lists former hosts, so a new cluster would lack their
      data. Keep the old hosts in the inventory until the new ones have joined, and retire them afterwards. To start
      with an empty cluster, empty txvbcast_retired.
  when: not txvbcast_member and txvbcast_retired | length > 0

- name: Mark the node as new
  ansible.builtin.copy: {content: "", dest: "{{ txvbcast_new_mark }}", mode: "0644"}
  when: not ansible_check_mode

- name: Create the cluster
  when: not txvbcast_member and not ansible_check_mode
  block:
    - name: Create the first node
      ansible.builtin.command:
        argv: [vbcast, create, --host, "{{ txvbcast_address }}", --listen, "{{ txvbcast_listen }}", --no-start, --json]
      register: txvbcast_created

    - name: Report the warnings of the creation
      ansible.builtin.debug: {msg: "{{ txvbcast_created.stderr }}"}
      when: txvbcast_created.stderr | length > 0

    - name: Remember the node's configuration file
      ansible.builtin.set_fact: {txvbcast_config: "{{ (txvbcast_created.stdout | from_json).file }}"}

# no_log hides the token, but also the errors. Further tasks therefore report stderr, which never has the token.
- name: Join the cluster
  when: txvbcast_member | length > 0 and not ansible_check_mode
  block:
    - name: Invite this host
      ansible.builtin.command: vbcast members invite
      delegate_to: "{{ txvbcast_member or inventory_hostname }}"  # Ansible rejects an empty name even in a skipped task
      register: txvbcast_invited
      failed_when: false
      no_log: true

    - name: Report a failed invitation
      ansible.builtin.fail: {msg: "{{ txvbcast_invited.stderr | default('', true) or txvbcast_invited.msg }}"}
      when: txvbcast_invited.rc | default(1) != 0

    - name: Remove the member that a reinstalled host or an interrupted join has left at this address
      ansible.builtin.include_tasks: remove.yml
      vars:
        txvbcast_through: "{{ txvbcast_member }}"
        txvbcast_gone: "{{ txvbcast_own_address }}"
        txvbcast_only_unlinked: true  # a running member means that the inventory has its address twice

    - name: Join with the token
      ansible.builtin.command:
        argv: [vbcast, join, "-", --host, "{{ txvbcast_address }}", --listen, "{{ txvbcast_listen }}",
               --wait, "{{ txvbcast_timeout }}", --no-start, --json]
        stdin: "{{ txvbcast_invited.stdout }}"
      register: txvbcast_joined
      failed_when: false
      no_log: true

    - name: Report a failed join
      ansible.builtin.fail: {msg: "{{ txvbcast_joined.stderr | default('', true) or txvbcast_joined.msg }}"}
      when: txvbcast_joined.rc | default(1) != 0

    - name: Remember the node's configuration file
      ansible.builtin.set_fact: {txvbcast_config: "{{ (txvbcast_joined.stdout | from_json).file }}"}
