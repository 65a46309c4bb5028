"""Tests that the programs and nodes of the last release work with this version."""
