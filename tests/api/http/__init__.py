"""Tests of what a node offers to clients and people."""
