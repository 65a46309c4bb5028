# Upgraded nodes take no writes while the log is below feature level 18, and do not start with a hold there.
- name: Read the cluster's feature level
  ansible.builtin.command: vbcast status --json
  register: txvbcast_status
  changed_when: false

- name: Check that the cluster can be upgraded node by node
  ansible.builtin.fail:
    msg: >-
      The cluster is at feature level {{ (txvbcast_status.stdout | from_json).level }}, but a rolling upgrade needs 18.
      With the installed package, remove hold_level, and start, upgrade or remove the member that holds the level back;
      see docs/operations/upgrading.md.
  when: (txvbcast_status.stdout | from_json).level < 18
