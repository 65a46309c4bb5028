"""Dispatch ``on_…`` callbacks to the objects that override them."""

from collections.abc import Callable, Sequence
from typing import Any


class Callbacks:
    """A registry of callbacks by method name. Methods that an object does not override are never called.

    :param kind: the base class that declares the ``on_…`` methods.
    """

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._hooks: dict[str, list[Callable[..., None]]] = {name: [] for name in vars(kind) if name.startswith("on_")}

    def add(self, observer: object) -> None:
        """Register every callback that ``observer`` overrides."""
        for name, hooks in self._hooks.items():
            if getattr(type(observer), name) is not getattr(self._kind, name):
                hooks.append(getattr(observer, name))

    def of(self, name: str) -> Sequence[Callable[..., Any]]:
        """Return the callbacks for the method ``name``. The list is live, so callers may cache it."""
        return self._hooks[name]
