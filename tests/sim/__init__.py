"""Tests of the simulator, and simulation tests of the protocol."""
