"""Inject faults into real nodes that run a bank on real databases, and audit the bank after each fault."""
