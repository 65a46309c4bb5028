"""Traces, diagrams, tables and measurements of simulated runs."""
