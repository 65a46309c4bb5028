"""The faults of simulated runs, and the kinds of run that are built around one of them."""

# This package has the name under which released versions have that module.
from txvbcast.sim.faults.injection import *  # noqa: F403
