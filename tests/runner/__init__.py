"""The program behind ``scripts/test``: it selects tests by tier and runs them with trial in parallel processes."""
