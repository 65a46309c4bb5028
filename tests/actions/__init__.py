"""Tests of cluster-wide actions."""
