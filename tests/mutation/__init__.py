"""Mutation sampling: do the tests notice a random mistake in new code? See ``scripts/mutate --help``.

1. It draws places from the new lines of ``core/``, ``node/``, ``kv/`` and ``sql/``, without moved lines and type
   annotations, and one change for each place. A seed gives the same sample until those packages change.
2. It runs those packages' tests and the simulator's scripted tests once, and records which statements each runs. That
   takes about 15 minutes, and is cached in ``build/mutation``.
3. In a temporary copy, it runs the tests that reach the changed statement, for at most two minutes. Tests that are
   named after the module come first, then those that import it, those of its package, and the rest; within each group,
   the quickest.

A mutant is *killed* if a test fails, and *hung* if a test takes 20 seconds more than three times its usual time. That
test must then pass unmutated.
"""
