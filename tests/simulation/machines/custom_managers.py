"""Tell the resource managers of the product and of the simulator from those that a test has added."""

from typing import Final

from txvbcast.sim.node import SimNode

#: The prefixes of the modules of the product and of the simulator.
OWN_PACKAGES: Final = ("txvbcast.", "tests.simulation.")


def has_custom_managers(node: SimNode) -> bool:
    """Return whether a caller has added a resource manager of its own, of which the checks can assume little."""
    return not all(type(each).__module__.startswith(OWN_PACKAGES) for each in (node.recorder, *node.managers))
