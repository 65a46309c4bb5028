"""Write the files of new nodes, and run clusters of them on this machine."""
