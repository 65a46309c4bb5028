"""Tests of the built-in resource managers."""
