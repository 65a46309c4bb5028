"""Messages between nodes and clients, and their encoding. This package does no I/O."""
