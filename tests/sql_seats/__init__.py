"""Tests of ``examples/sql_seats``, with real nodes and databases."""
