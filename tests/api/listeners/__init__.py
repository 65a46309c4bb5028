"""Tests of what the ports for programs have in common."""
