"""The blocking HTTP client through which commands, benchmarks and local clusters reach a node."""
