"""Find the methods that a resource manager lacks, before the node needs them."""

from typing import Any

from zope.interface import providedBy
from zope.interface.exceptions import BrokenImplementation, Invalid, MultipleInvalid  # type: ignore[attr-defined]
from zope.interface.interface import Method
from zope.interface.verify import verifyObject

from txvbcast import interfaces

#: The methods that a node never calls on a manager with one of these interfaces.
_REPLACED = {
    interfaces.IBatchResourceManager: {"prepare", "commit"},
    interfaces.ISlicedResourceManager: {"commit", "commit_many"},
    interfaces.IIncrementalResourceManager: {"snapshot", "restore"},
    interfaces.IStreamingResourceManager: {"snapshot", "restore"},
}


def missing_methods(manager: object) -> str:
    """List the methods that a node may call on ``manager`` but that it lacks, or return an empty string."""
    provided = [each for each in providedBy(manager).flattened() if each.__module__ == interfaces.__name__]
    names = {
        name
        for interface in (interfaces.IResourceManager, *provided)
        for name, description in interface.namesAndDescriptions()
        if isinstance(description, Method)
    }
    names -= _replaced_methods(manager)
    return ", ".join(f"{name}()" for name in sorted(names) if not callable(getattr(manager, name, None)))


def verify_manager(interface: Any, manager: object) -> None:
    """Verify a manager as ``verifyObject`` does, but let it omit the methods for which it has replacements.

    :raises Invalid: the manager does not provide the interface.
    """
    try:
        verifyObject(interface, manager)
    except Invalid as error:
        replaced = _replaced_methods(manager)
        problems = [
            each
            for each in (error.exceptions if isinstance(error, MultipleInvalid) else [error])
            if not (isinstance(each, BrokenImplementation) and each.name.getName() in replaced)
        ]
        if problems:
            raise (problems[0] if len(problems) == 1 else MultipleInvalid(interface, manager, problems)) from None
        if missing := missing_methods(manager):
            raise Invalid(f"it lacks {missing}") from None


def _replaced_methods(manager: object) -> set[str]:
    return {name for interface in providedBy(manager).flattened() for name in _REPLACED.get(interface, ())}
