"""Tests of the support for testing resource managers."""
