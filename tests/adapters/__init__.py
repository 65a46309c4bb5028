"""Tests of the adapters for virtualization platforms."""
