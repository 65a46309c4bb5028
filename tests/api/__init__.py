"""Tests of ``txvbcast.api``."""
