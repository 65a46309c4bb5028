- name: Wait until this node can be stopped
  ansible.builtin.import_tasks: wait.yml

- name: Restart the node during an absence
  block:
    - name: Announce the restart
      ansible.builtin.import_tasks: announce.yml

    - name: Restart the node
      ansible.builtin.systemd: {name: "{{ txvbcast_unit }}", state: restarted}

    - name: Wait for the restarted node
      ansible.builtin.import_tasks: wait.yml
  rescue:
    - name: Give up the restart
      ansible.builtin.import_tasks: abandon.yml
