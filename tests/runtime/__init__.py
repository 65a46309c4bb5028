"""Tests of ``txvbcast.runtime``."""
