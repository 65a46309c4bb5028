"""Read and write etcd's snapshot files: a bbolt database with etcd's buckets, followed by its SHA-256.

There is no maintained Python library for these files.
"""
