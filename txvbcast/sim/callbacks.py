"""Who hears of what happens: the methods ``on_…`` of a class, and the objects that override them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any


class Callbacks:
    """By name of a method, those objects that override it; the others cost nothing.

    :param kind: the class whose methods ``on_…`` can be overridden.
    """

    def __init__(self, kind: type) -> None:
        self._kind = kind
        self._hooks: dict[str, list[Callable[..., None]]] = {name: [] for name in vars(kind) if name.startswith("on_")}

    def add(self, watcher: object) -> None:
        """Tell an object of that class from now on."""
        for name, hooks in self._hooks.items():
            if getattr(type(watcher), name) is not getattr(self._kind, name):
                hooks.append(getattr(watcher, name))

    def of(self, name: str) -> Sequence[Callable[..., Any]]:
        """Those who want to hear of ``name``: the live list, so that it can be kept."""
        return self._hooks[name]
