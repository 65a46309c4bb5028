"""The page that every node serves at ``/``: its files, and the stream that keeps it up to date."""
