"""Applications written for the first release can still import the names they use, with the same behaviour."""

from __future__ import annotations

from importlib import import_module

from twisted.internet.defer import succeed
from twisted.trial import unittest
from zope.interface import implementer
from zope.interface.verify import verifyClass

from txvbcast import client, errors, interfaces
from txvbcast.adapters import child
from txvbcast.adapters.sink import ChangeSink
from txvbcast.client import blocking, connect
from txvbcast.interfaces import Go, IChangeAdapter, Surroundings
from txvbcast.node.processes import command_process
from txvbcast.runtime.moved_modules import MOVED
from txvbcast.sim import faults, machines
from txvbcast.sim.faults import injection
from txvbcast.sim.machines import impairments
from txvbcast.sim.node import WatchedResourceManagers, WatchedWitness
from txvbcast.sim.world import World

#: The names that the first release's documentation and public docstrings mention, by module.
NAMED = {
    "txvbcast": "Aborted Committed ConfigError IChangeAdapter IObserver IResourceManager Mode NoQuorum OutcomeUnknown "
    "Overloaded Refused Service Tx Unsafe VbcastError",
    "txvbcast.client": "BadRequest Client Event KeyValue Outcomes Unreachable connect",
    "txvbcast.client.blocking": "Client Events connect",
    "txvbcast.client.failures": "Unreachable",
    "txvbcast.config": "CHANGE_KINDS Config",
    "txvbcast.configfile": "load parse",
    "txvbcast.errors": "Aborted Committed ConfigError LocalProtocolError MustNotGoOn NoQuorum OutcomeUnknown "
    "Overloaded RemoteProtocolError StoreError SubmissionError Unsafe VbcastError",
    "txvbcast.interfaces": "Go IBatchResourceManager IChangeAdapter IChangeAdapterFactory IChangeSink IObserver "
    "IResourceManager IResourceManagerFactory Refused Run Surroundings Tx",
    "txvbcast.monotonic": "use_monotonic_time",
    "txvbcast.sim.campaign": "run run_seed",
    "txvbcast.sim.checks": "Violation",
    "txvbcast.sim.swarm": "Swarm",
    "txvbcast.sim.watch": "Watcher",
    "txvbcast.sim.world": "World",
    "txvbcast.validation": "check_name problems validate",
    "txvbcast.wire.kv": "decode_result delete_payload put_payload",
}


@implementer(IChangeAdapter)
class Adapter:
    """An adapter written against the first release."""

    def __init__(self, surroundings: Surroundings) -> None:
        self.surroundings = surroundings

    def start(self, sink: object) -> object:
        return succeed(Go(confirmed=True))

    def stop(self) -> object:
        return succeed(None)


class NameTests(unittest.TestCase):
    def test_documented_names_can_be_imported(self) -> None:
        for module, names in NAMED.items():
            found = import_module(module)
            self.assertEqual([name for name in names.split() if not hasattr(found, name)], [], module)

    def test_moved_modules_can_be_imported_by_their_former_names(self) -> None:
        for former, current in MOVED.items():
            self.assertIs(import_module(former), import_module(current))
            self.assertEqual(import_module(former).__name__, current)

    def test_simulator_packages_keep_the_names_of_the_modules_that_they_replace(self) -> None:
        self.assertIs(faults.FAULTS, injection.FAULTS)
        self.assertIs(machines.Machines, impairments.Machines)

    def test_process_supervisors_keep_their_logger_names(self) -> None:
        """The name also decides which key of ``log.levels`` applies."""
        self.assertEqual(child.log.namespace, "txvbcast.adapters.child")
        self.assertEqual(command_process.log.namespace, "txvbcast.node.command_process")

    def test_former_names_are_the_same_objects(self) -> None:
        """This keeps ``isinstance`` and ``except`` working."""
        self.assertIs(interfaces.Go, interfaces.Clearance)
        self.assertIs(interfaces.Surroundings, interfaces.AdapterContext)
        self.assertIs(client.ChangesLost, client.HistoryCompacted)
        self.assertIs(ChangeSink.under_way, ChangeSink.in_progress)
        self.assertIs(errors.MustNotGoOn, errors.NodeFenced)
        for module, names in ((interfaces, ("Go", "Surroundings")), (errors, ("MustNotGoOn",))):
            self.assertLessEqual(set(names), set(module.__all__))

    def test_simulated_world_keeps_its_former_names(self) -> None:
        world = World()
        self.assertEqual((world.tell, world.next_life), (world.notify_watchers, world.next_incarnation))
        self.assertIs(world.performed, world.applied)

    def test_simulated_managers_keep_the_members_that_they_inherit(self) -> None:
        names = (
            "capture_databases checksum_databases needs_full_snapshot on_dumped on_stream_failed snapshot_problem "
            "stage unhashed unscannable use_staged"
        )
        for each in WatchedResourceManagers, WatchedWitness:
            managers = each([], lambda entry, skipped: None, lambda seq: None)
            self.assertEqual([name for name in names.split() if not hasattr(managers, name)], [])
            self.assertEqual(list(managers.capture_databases(is_full=True)), [])
            self.assertEqual(list(managers.restore_databases(managers.empty(), None)), [])
            self.assertFalse(managers.checksum_databases(1).is_pending)

    def test_adapter_of_the_first_release_still_verifies(self) -> None:
        self.assertTrue(verifyClass(IChangeAdapter, Adapter))

    def test_patience_is_accepted_as_silence_timeout(self) -> None:
        for way in (connect, blocking.connect):
            error = self.assertRaises(ValueError, way, "tcp:127.0.0.1:1", patience=0.0)
            self.assertIn("must be positive", str(error))
