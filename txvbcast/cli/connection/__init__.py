"""Choose the nodes and the credentials that a command uses."""
