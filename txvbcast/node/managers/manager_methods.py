"""Find the methods that a resource manager lacks, before the node needs them."""

from __future__ import annotations

from zope.interface import providedBy
from zope.interface.interface import Method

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
    names = names.difference(*(_REPLACED.get(interface, ()) for interface in provided))
    return ", ".join(f"{name}()" for name in sorted(names) if not callable(getattr(manager, name, None)))
