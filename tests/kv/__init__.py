"""Tests of ``txvbcast.kv``."""
