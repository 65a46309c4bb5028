"""``vbcast kv``: commands for keys, transactions, watches, leases and locks."""
