"""Tests of the messages and their encoding."""
