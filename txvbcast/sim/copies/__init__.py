"""Copy runs: databases differ, outlive their data directories, and are copied to new members and backups.

These runs check three properties of invariant 59:

* No intact or empty database takes rows that are reported as differing (:mod:`.transfers`).
* A normal member has all rows (:mod:`.hosts`).
* A backup restores to the majority's rows, or has a warning (:mod:`.backups`).

Only the limits in :mod:`.limits` excuse a violation.
"""
