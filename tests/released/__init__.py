"""Tests that the programs of the last release work with this version."""
