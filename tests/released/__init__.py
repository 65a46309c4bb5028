"""Tests that programs written for earlier releases keep working."""
