"""Tests of ``txvbcast.api.etcd``."""
