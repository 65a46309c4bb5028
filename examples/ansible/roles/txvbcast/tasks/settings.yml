- name: Read the configuration
  ansible.builtin.slurp: {src: "{{ txvbcast_config }}"}
  register: txvbcast_file

- name: Write the settings
  vars:
    txvbcast_present: "{{ txvbcast_file.content | b64decode }}"
    txvbcast_wanted: "{{ txvbcast_file.content | b64decode | txvbcast_with_settings(txvbcast_settings | to_json) }}"
  ansible.builtin.copy:
    content: "{{ txvbcast_wanted }}"
    dest: "{{ txvbcast_config }}"
    backup: true
    # Paths in a configuration are relative to its file, so the candidate is checked in the same directory.
    validate: >-
      sh -c 'trap "rm -f $1" EXIT; install -m 600 "$0" "$1" && vbcast check-config "$1"' %s /etc/txvbcast/candidate.yaml
  when: txvbcast_wanted != txvbcast_present

- name: Start the node
  ansible.builtin.systemd: {name: "{{ txvbcast_unit }}", enabled: true, state: started}

- name: Check whether the node is new
  ansible.builtin.stat: {path: "{{ txvbcast_new_mark }}", get_checksum: false}
  register: txvbcast_marked

- name: Wait for a new node
  ansible.builtin.import_tasks: wait.yml
  vars: {txvbcast_wait_options: []}
  when: txvbcast_marked.stat.exists

- name: Set up the platform
  ansible.builtin.import_tasks: platform.yml

# The node remembers which settings need a restart, so the next run completes an interrupted one.
- name: Reload the configuration
  ansible.builtin.command: vbcast reload --json
  register: txvbcast_reloaded
  changed_when: txvbcast_reloaded.rc == 0 and (txvbcast_reloaded.stdout | from_json).changed | length > 0
  when: not ansible_check_mode

- name: Restart the node for settings that need it
  ansible.builtin.include_tasks: restart.yml
  when: not ansible_check_mode and (txvbcast_reloaded.stdout | from_json).waiting | length > 0
