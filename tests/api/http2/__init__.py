"""Tests of ``txvbcast.api.http2``."""
