"""The file formats of snapshots and backups."""
