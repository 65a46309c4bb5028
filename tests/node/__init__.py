"""Tests of ``txvbcast.node``."""
