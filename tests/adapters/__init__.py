"""Tests of ``txvbcast.adapters``."""
