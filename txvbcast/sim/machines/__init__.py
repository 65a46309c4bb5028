"""The machines under a simulated cluster: their resources, databases, client connections and impairments."""

# This package has the name under which released versions have that module.
from txvbcast.sim.machines.impairments import *  # noqa: F403
