"""A deterministic simulator that runs whole clusters of the production code in one process, on virtual time.

This package has only the cluster that :mod:`txvbcast.testing` needs. The workloads, faults and invariant checks are in
``tests/simulation/`` of the source distribution.
"""
