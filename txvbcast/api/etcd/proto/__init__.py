"""The protobuf messages of etcd's API. docs/contributing/testing.md says how to regenerate their compiled forms."""
