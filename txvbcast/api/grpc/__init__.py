"""A gRPC server and its JSON gateway. This package knows nothing about etcd."""
