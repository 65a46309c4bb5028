"""Tests of ``examples/postgres_bank``, with real PostgreSQL servers."""
