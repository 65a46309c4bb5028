"""Simulated clients and scripts that put load on a cluster."""
