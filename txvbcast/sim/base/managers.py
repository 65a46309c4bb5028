"""The base class of the simulator's own resource managers."""


class SimManager:
    """A resource manager that starts empty.

    A node assumes that only of managers that extend a class of this package. For any other, it saves the initial state.
    """
