"""The commands that change the members and the master."""
