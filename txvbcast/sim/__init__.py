"""A deterministic simulator that runs whole clusters of the production code in one process, on virtual time."""
