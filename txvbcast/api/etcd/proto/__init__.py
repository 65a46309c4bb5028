"""The protobuf messages, enums and service definitions of etcd's API."""
