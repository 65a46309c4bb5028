"""The etcd v3 API: etcd's KV, watch, lease, lock, auth and cluster services, on top of the key-value store."""
