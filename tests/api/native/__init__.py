"""Tests of ``txvbcast.api.native``."""
