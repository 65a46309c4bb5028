"""The protobuf message classes of etcd's API. Their types are in the generated ``messages.pyi``."""

from txvbcast.api.etcd.proto.descriptors import definitions

globals().update(definitions())
