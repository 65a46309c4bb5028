# txvbcast_package, the path of the Debian package on the control machine, has no default.

# The inventory's names of all hosts of the cluster.
txvbcast_hosts: "{{ groups.txvbcast }}"
# The name or address at which the other hosts reach this one. Only a new node uses it.
txvbcast_address: "{{ ansible_host | default(inventory_hostname) }}"
# The address on which a new node listens. Use 0.0.0.0 behind NAT, or if the name resolves to a loopback address.
txvbcast_listen: "{{ txvbcast_address }}"
# Keys to merge into each node's configuration. A top-level key with the value null is removed.
txvbcast_settings: {}
# The nodes for which the role runs 'vbcast platform setup': new, all or none.
txvbcast_setup_platform: new
# true enables the daily backup timer, false disables it, and null leaves it as it is.
txvbcast_backup_timer: null
# The addresses of former hosts, whose members are to be removed.
txvbcast_retired: []
# The limit for each wait, also for dpkg's lock, and the announced duration of a restart.
txvbcast_timeout: 5m
