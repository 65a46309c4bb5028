txvbcast_find_config: [find, /etc, -maxdepth, "2", -path, /etc/txvbcast/node*.yaml]
txvbcast_unit: "txvbcast@{{ txvbcast_config | basename | splitext | first }}"
txvbcast_cache: /var/cache/txvbcast
