"""``scripts/upstream-tests``: the test suites of Kubernetes and etcd, run against real nodes.

Each test gets a new cluster, with its data in memory and ``master.handback: false``. A restart with
``etcd.authentication: true`` replaces AuthEnable.
"""
