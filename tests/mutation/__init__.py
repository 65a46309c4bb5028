"""Mutation sampling: do the tests notice a random mistake in new code? See ``scripts/mutate --help``."""
