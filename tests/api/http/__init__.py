"""Tests of ``txvbcast.api.http``."""
