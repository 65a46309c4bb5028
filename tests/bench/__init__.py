"""Tests of ``txvbcast.bench``."""
