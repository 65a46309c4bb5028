"""The program behind ``scripts/test``: it selects tests by tier and runs them with trial in parallel processes.

It runs up to seven jobs (``--jobs N``), as long as their recorded load stays within 110% of the cores, plus two
``@cpu_bound`` ones. If other programs starve the last of those, it restarts them at normal priority.

The runner raises trial's timeout to at least 60 s, and multiplies it by the load per core. Trial's timeout cannot end a
test that blocks the reactor. The runner therefore aborts a job that finishes no test for 30 minutes, not counting CPU
waits, and prints its stack. The linters have the same limit. Runs with names or ``--thorough`` have none.

Except under ``--thorough``, jobs and nodes are forked to save imports. A node's CPU time counts only for the job.
Earlier versions come from the Git history, and are cached in ``__pycache__``.
"""
