"""The workloads of a session of the whole product. Each module uses one feature and checks its results."""
