txvbcast_find_config: [find, /etc, -maxdepth, "2", -path, /etc/txvbcast/node*.yaml]
txvbcast_unit: "txvbcast@{{ txvbcast_config | basename | splitext | first }}"
txvbcast_cache: /var/cache/txvbcast
# This file exists from a node's creation until its platform is set up, so that the next run completes a failed one.
txvbcast_new_mark: "{{ txvbcast_cache }}/new-node"
txvbcast_install: apt-get install --yes --reinstall --allow-downgrades {{ txvbcast_cache }}/new.deb
