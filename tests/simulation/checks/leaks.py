"""Invariant 46: an idle node holds nothing that it no longer needs.

A leak shows from outside only when it reaches a limit, which takes far longer than a run. This check therefore reads
every field of every object of a node. A field that was empty, false or None before the node started must be so again,
unless :mod:`.lasting_state` says why not. A new field is thus checked without any change here.
"""

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

import attrs

from tests.simulation.checks.lasting_state import COUNTERS, LASTING, PERIODIC
from txvbcast.sim.base.clock import Call
from txvbcast.sim.node import SimNode
from txvbcast.sim.observer import SimObserver

#: The packages whose objects and timers are examined.
PACKAGES: Final = tuple(f"txvbcast.{name}" for name in ("assembly", "core", "kv", "node", "runtime", "store"))
_CONTAINERS: Final = (dict, list, set, frozenset, deque, bytearray)


def _class_of(value: object) -> type | None:
    """Return the product's class of an object that can change, or None for any other value."""
    kind = next((each for each in type(value).__mro__ if each.__module__.startswith(PACKAGES)), None)
    return kind if hasattr(value, "__dict__") or attrs.has(type(value)) else None


def _fields_of(roots: Iterable[object]) -> Iterator[tuple[str, Any, bool]]:
    """Yield each field that the product's objects reach.

    :returns: its name, as in ``Journal._waiting``, its value, and whether it is a container, a flag or optional.
    """
    waiting, seen = list(roots), set[int]()
    while waiting:
        owner = waiting.pop()
        if id(owner) in seen or (kind := _class_of(owner)) is None or kind.__name__ in LASTING:
            continue
        seen.add(id(owner))
        slots = attrs.fields_dict(kind) if attrs.has(kind) else {}
        for name in {**slots, **getattr(owner, "__dict__", {})}:
            value = getattr(owner, name, None)
            is_optional = name in slots and slots[name].default is None
            yield f"{kind.__name__}.{name}", value, is_optional or isinstance(value, (*_CONTAINERS, bool))
            waiting.append(value)
            if isinstance(value, dict | list | tuple) and len(value) < 20:  # the peers or managers, but no data
                waiting += value.values() if isinstance(value, Mapping) else value


def _is_blank(value: object) -> bool:
    """Return whether a value holds nothing. Timers count as blank here, because the node's clock lists them."""
    return (
        value is None or isinstance(value, Call) or (isinstance(value, (*_CONTAINERS, tuple, str, bool)) and not value)
    )


def _name_of(function: Any) -> str:
    """Return the name of a timer's function if it belongs to the product, and otherwise an empty string."""
    while isinstance(function, partial):
        function = function.func
    is_product = (getattr(function, "__module__", None) or "").startswith(PACKAGES)
    return getattr(function, "__qualname__", type(function).__qualname__) if is_product else ""


class Leaks(SimObserver):
    """Finds what the nodes of an idle cluster still hold: in their fields, as timers, and on their disks.

    :param services: a further object of each node, which an earlier observer creates for its clients.
    """

    def __init__(self, services: Mapping[SimNode, object]) -> None:
        self._services = services
        self._is_blank: dict[str, bool] = {}

    def on_life(self, node: SimNode) -> None:
        if not self.world.clock.calls:  # later processes begin with the contents of their disks
            for name, value, _ in self._fields(node):
                self._is_blank[name] = self._is_blank.get(name, True) and _is_blank(value)

    def _fields(self, node: SimNode) -> Iterator[tuple[str, Any, bool]]:
        return _fields_of([node.assembled, self._services.get(node)])

    def find(self, nodes: Iterable[SimNode]) -> dict[tuple[SimNode, str], str]:
        """Describe each thing that these nodes hold without a reason, by the node and the thing's name."""
        return {
            (node, name): f"node {node.node_id} has {name} = {value!r:.200}"
            for node in nodes
            for name, value in (*self._held_in_fields(node), *_timers(node), *_files(node))
        }

    def _held_in_fields(self, node: SimNode) -> Iterator[tuple[str, object]]:
        for name, value, may_be_blank in self._fields(node):
            was_blank = self._is_blank.get(name, may_be_blank)  # some objects, such as a term, come into being later
            is_held = bool(value) if name in COUNTERS else was_blank and not _is_blank(value)
            if is_held and name not in LASTING:
                yield name, value


def _timers(node: SimNode) -> Iterator[tuple[str, int]]:
    for name, count in Counter(map(_name_of, node.clock.pending())).items():
        if name and count > (name in PERIODIC):
            yield f"timers for {name}", count


def _files(node: SimNode) -> Iterator[tuple[str, str]]:
    for name in sorted(node.disk.files.keys() - set(node.disk.state.split())):
        yield f"the file {name}", "not in its snapshot"
