txvbcast:
  hosts:
    host1: {ansible_host: 192.0.2.1}
    host2: {ansible_host: 192.0.2.2}
    host3: {ansible_host: 192.0.2.3}
  vars:
    txvbcast_package: "{{ playbook_dir }}/txvbcast.deb"
    txvbcast_settings:
      kv: {quota: 1GiB}
    txvbcast_retired: []
