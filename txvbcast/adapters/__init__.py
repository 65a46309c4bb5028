"""Adapters, which tell a node about VM changes: platform operations that may pause it, such as a live migration.

Each adapter is a module or package. Except for ``pause``, which runs on every node, an adapter is imported only when it
is configured, so that its dependencies stay optional.
"""

from collections.abc import Mapping
from importlib import import_module

import attrs
from zope.interface import implementer

from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeAdapterFactory


@implementer(IChangeAdapterFactory)
@attrs.frozen
class BuiltIn:
    """A factory for a built-in adapter. It calls ``make()`` in the adapter's module."""

    plugin: str

    def make(self, options: Mapping[str, object], surroundings: AdapterContext) -> IChangeAdapter:
        """Import the adapter's module and create the adapter.

        :raises ValueError: an option is invalid, a required library is missing, or the system is not supported.
        """
        try:
            module = import_module(f"txvbcast.adapters.{self.plugin}")
        except ImportError as error:
            page = f"docs/adapters/{self.plugin}.md"
            raise ValueError(f"this adapter needs a library that is not installed: {error}; see {page}") from error
        adapter: IChangeAdapter = module.make(options, surroundings)
        return adapter


#: Factories of the built-in adapters, by plugin name.
BUILT_IN: dict[str, IChangeAdapterFactory] = {
    name: BuiltIn(name)
    for name in (
        "qmp", "libvirt", "azure", "gce", "aws", "vmware", "logind", "cgroup", "command", "pause",
        "proxmox", "vcenter", "kubevirt",
    )
}  # fmt: skip
