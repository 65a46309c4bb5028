"""``scripts/upstream-tests``: the test suites of Kubernetes and etcd, run against real nodes."""
