"""A replicated log and etcd-compatible key-value store for clusters whose nodes get paused by a hypervisor."""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from txvbcast.runtime.version import VERSION

if TYPE_CHECKING:
    from txvbcast.errors import (
        Aborted,
        Committed,
        ConfigError,
        NoQuorum,
        OutcomeUnknown,
        Overloaded,
        Unsafe,
        VbcastError,
    )
    from txvbcast.interfaces import IChangeAdapter, IObserver, IResourceManager, Refused, Tx
    from txvbcast.service import Service
    from txvbcast.wire.messages import Mode

__version__ = VERSION

__all__ = [
    "Aborted",
    "Committed",
    "ConfigError",
    "IChangeAdapter",
    "IObserver",
    "IResourceManager",
    "Mode",
    "NoQuorum",
    "OutcomeUnknown",
    "Overloaded",
    "Refused",
    "Service",
    "Tx",
    "Unsafe",
    "VbcastError",
]


#: The modules that define the exported names, the quickest to load first.
_SOURCES = ("errors", "wire.messages", "interfaces", "service")


def __getattr__(name: str) -> Any:
    """Import an exported name on first use, so that a command loads only the modules that it needs."""
    if name in ("errors", "interfaces"):
        return import_module(f"{__name__}.{name}")
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    modules = (import_module(f"{__name__}.{source}") for source in _SOURCES)
    globals()[name] = next(getattr(module, name) for module in modules if hasattr(module, name))
    return globals()[name]


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
