"""The commands that set up and maintain the node of a host."""
