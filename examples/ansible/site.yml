- name: Run a txvbcast cluster
  hosts: txvbcast
  serial: 1  # a failure on one host also ends the play
  become: true
  gather_facts: false
  roles: [txvbcast]
