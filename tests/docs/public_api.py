"""The public modules that the manual lists, and the classes that they export and return."""

import inspect
import re
import typing
from collections.abc import Iterator
from types import ModuleType
from typing import Any

from tests.docs.pages import DOCS

PAGE = (DOCS / "reference/python-api.md").read_text()
PUBLIC = set(re.findall(r"`(txvbcast[\w.]*)`", "".join(re.findall(r"(?m)^\| [^|]*", PAGE))))
CLIENTS = ("txvbcast.client", "txvbcast.client.aio", "txvbcast.client.blocking")
#: The special methods through which a program receives values.
PROTOCOL_METHODS = ("__enter__", "__aenter__", "__next__", "__anext__", "__getitem__")


def exports(module: ModuleType) -> list[Any]:
    """Return the objects in a module's ``__all__``, or else the public ones that it defines or re-exports."""
    own = [name for name, each in vars(module).items() if getattr(each, "__module__", "") == module.__name__]
    own += re.findall(r"(?m)^from .* import (\w+) as \1$", inspect.getsource(module))
    return [getattr(module, name) for name in getattr(module, "__all__", own) if not name.startswith("_")]


def classes_in(annotation: Any) -> Iterator[type]:
    """Yield this package's classes that an annotation mentions."""
    if isinstance(annotation, list):
        parts = annotation
    elif origin := typing.get_origin(annotation):
        parts = [origin, *typing.get_args(annotation)]
    else:
        parts = []
        if isinstance(annotation, type) and annotation.__module__.startswith("txvbcast."):
            yield annotation
    for part in parts:
        yield from classes_in(part)


def returned_by(cls: type) -> Iterator[type]:
    """Yield the classes of a class's elements and public fields, and of the results of its public methods."""
    for base in getattr(cls, "__orig_bases__", ()):
        yield from classes_in(list(typing.get_args(base)))
    for name, annotation in typing.get_type_hints(cls).items():
        if not name.startswith("_"):
            yield from classes_in(annotation)
    for name in dir(cls):
        member = inspect.getattr_static(cls, name, None)
        function = member.fget if isinstance(member, property) else member
        is_own = inspect.isfunction(function) and function.__module__.startswith("txvbcast.")
        if is_own and (not name.startswith("_") or name in PROTOCOL_METHODS):
            yield from classes_in(typing.get_type_hints(function).get("return"))
