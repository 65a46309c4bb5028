"""Copy runs: databases differ, outlive their data directories, and are copied to new members and backups.

These runs check six properties of invariant 59:

* No node sends its snapshot while it knows that its data is in doubt (:mod:`.transfers`).
* No node gives a copy that a comparison after the request would have prevented (:mod:`.comparisons`).
* A normal member has all rows (:mod:`.hosts`).
* A backup restores to the majority's rows, or has a warning (:mod:`.backups`).
* No node refuses a copy or stops without a planted fault (:mod:`.refusals`).
* The documented repair ends every difference (:mod:`.repairs`).

Each backup without a warning is started as a new cluster. The operator rebuilds outvoted nodes at once, and repairs
undecided differences after the faults.

Only the limits in :mod:`.limits` excuse a violation, and the output's ``exemptions`` line counts each.
"""
