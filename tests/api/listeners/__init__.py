"""Tests of ``txvbcast.api.listeners``."""
