"""A manager that provides only ``snapshot()``, as the last release's manual describes it. It runs in the node."""

from instance_program import Journal
from twisted.plugin import IPlugin
from zope.interface import implementer, provider

from txvbcast.interfaces import IResourceManager, IResourceManagerFactory


@provider(IPlugin, IResourceManagerFactory)
@implementer(IResourceManager)
class PlainJournal(Journal):
    plugin = "journal"

    @classmethod
    def make(cls, name, options):
        return cls(name)
