"""Tests of reading and writing etcd's snapshot files."""
