"""The client-facing ports: the HTTP API with the dashboard, the native protocol and the etcd API."""
