"""The program behind ``scripts/test``: it selects tests by tier and runs them with trial in parallel processes.

Except under ``--thorough``, jobs and nodes are forked to save imports. A node's CPU time then counts only for the job.
A job that hangs is aborted, except in runs with test names or ``--thorough``.
"""
