"""Tests of ``txvbcast.api.dashboard``."""
