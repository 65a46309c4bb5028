- name: Announce the restart
  ansible.builtin.import_tasks: announce.yml

- name: Restart the node
  ansible.builtin.systemd: {name: "{{ txvbcast_unit }}", state: restarted}

- name: Wait for the restarted node
  ansible.builtin.import_tasks: wait.yml
