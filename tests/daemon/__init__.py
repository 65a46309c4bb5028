"""Tests of ``txvbcast.daemon``."""
