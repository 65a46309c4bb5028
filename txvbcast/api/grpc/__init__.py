"""A gRPC server and its JSON gateway, independent of the etcd services that they serve."""
