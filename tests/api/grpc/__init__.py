"""Tests of ``txvbcast.api.grpc``."""
