- name: Announce the restart
  ansible.builtin.command:
    argv: [vbcast, inactive, begin, --kind, reboot, --keep-vote, --source, ansible,
           --expect, "{{ txvbcast_timeout }}", --wait, "{{ txvbcast_timeout }}"]
  when: txvbcast_hosts | length > 1  # the absence of the only node would be refused
