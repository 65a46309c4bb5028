"""Fault campaigns on the simulated cluster of :mod:`txvbcast.sim`: workloads, faults, checks and the model checker.

``python -m tests.simulation --seed N`` runs one seed (docs/contributing/simulation.md). This package is not installed,
but is type-checked and layered like the product. Its tests are in ``tests/sim/``.
"""
