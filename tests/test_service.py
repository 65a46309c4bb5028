"""Tests of embedded nodes: three of them in this process, over real sockets."""

import datetime
import json
import os
import socket
import sys
from pathlib import Path
from typing import Any
from unittest import mock

import attrs
from twisted.internet import reactor as default_reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.protocol import Factory
from twisted.internet.utils import getProcessOutputAndValue
from twisted.logger import capturedLogs

from tests import ROOT
from tests.api.native.native_case import Client
from tests.cluster.running import set_long_heartbeat_timeout
from tests.embedded_case import EmbeddedCase, RecordingObserver, Register
from tests.patience import WAIT_S
from txvbcast import Aborted, NoQuorum, Service, Unsafe
from txvbcast.config import Config, HookConfig, SecurityConfig
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.errors import ConfigError
from txvbcast.node.processes import hooks
from txvbcast.security.cert_dir import CertDirectory
from txvbcast.security.identity import NodeIdentity
from txvbcast.wire.client_messages import (
    ClientHello,
    Committed,
    Failed,
    GetKeys,
    Leaving,
    NodeLine,
    Submit,
    Values,
    Welcome,
)
from txvbcast.wire.kv import put_payload
from txvbcast.wire.messages import Mode

reactor: Any = default_reactor


class ManagerOrderTests(EmbeddedCase):
    """A snapshot is installed in the order of the resource managers."""

    def test_permissions_are_restored_before_any_data(self) -> None:
        service = Service(self.configs[0], [self.registers[0]], on_halt=self.fail)
        self.assertIs(service._components.managers[0], service._components.accounts)


class MachineIdTests(EmbeddedCase):
    async def test_status_names_a_change_at_run_time_and_after_restarts(self) -> None:
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        self.enterContext(mock.patch.dict(os.environ, RUNTIME_DIRECTORY=str(directory)))
        (directory / "product_uuid").write_text("a")
        change = "$RUNTIME_DIRECTORY/product_uuid was 'a' and is 'b'"
        for at_start in (None, change, change):
            self.services.append(service := Service(self.configs[0], on_halt=self.fail))
            service.startService()
            await service.listening
            self.assertEqual(service.status()["machine_change"], at_start)
            (directory / "product_uuid").write_text("b")
            await self.until(lambda: self.services[-1].status()["machine_change"] == change)
            await service.stopService()


class SharedReactorTests(EmbeddedCase):
    """An embedded node shares the reactor with its application.  Each test runs one in a new process."""

    PROGRAM = """
import json, signal, sys, threading, time
signal.alarm(300)
wall, steps_s = time.time, []
time.time = lambda: wall() + sum(steps_s)
from twisted.internet.task import deferLater, react
from txvbcast import NoQuorum, Service
from txvbcast.monotonic import use_monotonic_time

async def main(reactor):
    if sys.argv[2] == "monotonic":
        use_monotonic_time(reactor)
    before = dict(vars(reactor))
    service = Service.from_config(sys.argv[1])
    service.startService()
    await service.listening
    during = dict(vars(reactor))
    timed_out = service.driver.read_barrier(0.2).addErrback(lambda failure: failure.trap(NoQuorum))
    assert not timed_out.called
    await deferLater(reactor, 0, steps_s.append, -3600)
    await timed_out
    await service.stopService()
    touched = [
        name
        for after in (during, vars(reactor))
        for name, value in after.items()
        if (name not in before and not hasattr(type(reactor), name)) or (callable(value) and value != before.get(name))
    ]
    threads = [each.name for each in threading.enumerate() if "clock" in each.name]
    print(json.dumps({"touched": touched, "threads": threads}))

react(main)
"""

    async def run_node(self, clock: str) -> Any:
        """Start and stop a node; return the reactor's new or replaced attributes, and its remaining threads."""
        arguments = ["-c", self.PROGRAM, str(self.configs[0].file), clock]
        stdout, stderr, status = await getProcessOutputAndValue(
            sys.executable, arguments, {**os.environ, "PYTHONPATH": str(ROOT)}
        )
        self.assertEqual(status, 0, stderr.decode())
        return json.loads(stdout)

    async def test_node_survives_a_clock_step_and_leaves_the_reactor_untouched(self) -> None:
        self.assertEqual(await self.run_node("wall"), {"touched": [], "threads": []})

    async def test_node_survives_a_clock_step_if_the_application_uses_monotonic_time(self) -> None:
        self.assertEqual(await self.run_node("monotonic"), {"touched": [], "threads": []})


class HaltTests(EmbeddedCase):
    """The exit status of a program whose node cannot open its port. Each test runs one in a new process."""

    PROGRAM = """
import pathlib, signal, sys
signal.alarm(300)
from twisted.internet import reactor
from txvbcast import Service
from txvbcast.config.file import load

path = pathlib.Path(sys.argv[1])
service = {}
service.startService()
reactor.addSystemEventTrigger("before", "shutdown", service.stopService)
reactor.run()
print("running:", bool(service.running))
"""

    async def run_program(self, constructor: str) -> tuple[bytes, int]:
        """Return the program's output and exit status."""
        peer = self.configs[0].listen.peer
        self.addCleanup(socket.create_server((peer.host, peer.port)).close)
        arguments = ["-c", self.PROGRAM.format(constructor), str(self.configs[0].file)]
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONUNBUFFERED": ""}
        stdout, stderr, status = await getProcessOutputAndValue(sys.executable, arguments, environment)
        self.assertRegex(stderr.decode(), f"stopping node 1: .*{peer.port}")
        return stdout, status

    async def test_program_exits_with_1_after_a_clean_stop_by_default(self) -> None:
        self.assertEqual(await self.run_program("Service(load(path))"), (b"running: False\n", 1))

    async def test_from_config_has_the_same_default(self) -> None:
        self.assertEqual(await self.run_program("Service.from_config(path, reactor=reactor)"), (b"running: False\n", 1))

    async def test_on_halt_replaces_the_default(self) -> None:
        constructor = "Service(load(path), on_halt=lambda error: reactor.callWhenRunning(reactor.stop))"
        self.assertEqual(await self.run_program(constructor), (b"running: False\n", 0))


class TlsTests(EmbeddedCase):
    """Nodes with certificates."""

    async def test_status_shows_mode_plaintext_members_and_certificate_validity(self) -> None:
        cert_dir, now = CertDirectory(Path(self.mktemp())), datetime.datetime.now(datetime.UTC)
        cert_dir.path.mkdir()
        cert_dir.create_ca("embedded", self.configs[0].cluster_id, now)
        for index, config in enumerate(self.configs[:2]):
            files = cert_dir.add_node(NodeIdentity(config.cluster_id, config.node_id), now, [])
            self.configs[index] = attrs.evolve(config, security=SecurityConfig(files.ca, files.certificate, files.key))
        await self.start()
        documents: list[Any] = [service.status()["security"] for service in self.services]
        self.assertEqual([document["mode"] for document in documents], ["both", "both", "plain"])
        self.assertEqual([document["plain_members"] for document in documents], [[3], [3], [1, 2]])
        self.assertEqual((documents[2]["valid_until"], documents[2]["valid_ms"]), (None, None))
        self.assertTrue(729 < documents[0]["valid_ms"] / 86_400_000 <= 730, documents[0])

    def test_missing_credential_file_raises_config_error(self) -> None:
        files = SecurityConfig(*map(Path, ("ca.pem", "node1.pem", "node1-key.pem")))
        refused = self.assertRaises(ConfigError, Service, attrs.evolve(self.configs[0], security=files))
        self.assertEqual(str(refused), "ca.pem: no such file; correct the path, or put the certificate there")


class EmbeddingApiTests(EmbeddedCase):
    async def test_submit_applies_on_every_node_and_returns_the_local_result(self) -> None:
        await self.start()
        first = await self.services[1].submit("register", b"one")
        self.assertEqual((first.index, first.result), (0, b""))
        second = await self.services[2].submit("register", b"two", mode="3pc")
        self.assertEqual(second.result, b"one")
        self.assertGreater(second.seq, first.seq)
        await self.until(lambda: {register.held for register in self.registers} == {b"two"})
        with self.assertRaises(Aborted) as caught:
            await self.services[0].submit("register", b"no", mode="2pc")
        self.assertEqual(caught.exception.reason, "it says no")
        self.assertRaises(ValueError, self.services[0].submit, "no such manager", b"")
        self.assertRaises(ValueError, self.services[0].submit, "register", b"", mode="4pc")

    async def test_absence_lasts_for_the_block_and_reaches_all_observers(self) -> None:
        await self.start()
        recorders = [RecordingObserver() for _ in self.services]
        ends = [service.observe(recorder) for service, recorder in zip(self.services, recorders, strict=True)]
        async with self.services[2].inactive("snapshot", expected=WAIT_S, wait=WAIT_S) as change:
            self.assertTrue(change.confirmed)
            self.assertEqual(self.member_status(self.services[0], 3)["kind"], "snapshot")
            await self.services[0].submit("register", b"meanwhile", mode="3pc")
        await self.until(self.settled)
        await self.until(lambda: self.registers[2].held == b"meanwhile")
        for recorder in recorders:
            kinds = [kind for kind, node_id in recorder.events if node_id == 3 and str(kind).startswith("node_")]
            self.assertEqual(kinds, ["node_inactive", "node_catching_up", "node_normal"])
        for end in ends:
            end()
        before = [len(recorder.events) for recorder in recorders]
        self.services[0].end_change((await self.services[0].begin_change("freeze", WAIT_S)).change_id)
        await self.until(
            lambda: self.settled() and self.services[0].driver.absences.documents()[-1]["outcome"] == "done"
        )
        self.assertEqual([len(recorder.events) for recorder in recorders], before)

    async def test_hook_is_running_when_the_change_is_cleared(self) -> None:
        self.configs = [
            attrs.evolve(config, hooks=(HookConfig(("node_inactive",), ("sleep", "100"), member=config.node_id),))
            for config in self.configs
        ]
        self.patch(hooks, "STOP_S", 0.0)
        await self.start()
        for service, holdable in zip(self.services, (True, True, False), strict=True):
            change = await service.begin_change("freeze", WAIT_S, holdable=holdable)
            (document,) = service.driver.status()["hooks"]
            self.assertTrue(document["running"], document)
            change.end("done")
            await self.until(self.settled)

    async def test_unsafe_absence_does_not_enter_the_block(self) -> None:
        floor = attrs.evolve(self.configs[0].protocol.quorum, planned_floor=3)
        self.configs = [
            attrs.evolve(config, protocol=attrs.evolve(config.protocol, quorum=floor)) for config in self.configs
        ]
        await self.start()
        async with self.services[2].inactive("reboot", expected=WAIT_S):
            with self.assertRaises(Unsafe) as caught:
                async with self.services[1].inactive("reboot", expected=WAIT_S, wait=0.5):
                    self.fail("the block was entered")
        self.assertIn("1 of 3 voters would be left, quorum.planned_floor is 3", str(caught.exception))
        await self.until(self.settled)

    async def test_status_lists_the_vms_of_every_member(self) -> None:
        await self.start()
        for service in self.services:
            self.assertEqual([self.member_status(service, k)["vms"] for k in (1, 2, 3)], [["vm1"], ["vm2"], ["vm3"]])

    async def test_each_observer_gets_its_own_copy_of_an_event(self) -> None:
        class Clearing(RecordingObserver):
            def observe(self, event: Any) -> None:
                super().observe(event)
                event.clear()

        await self.start()
        service = self.services[0]
        first, second = Clearing(), RecordingObserver()
        for observer in (first, second):
            service.observe(observer)
        service.driver.emit_event({"kind": "adapter_lost", "reason": "a test"})
        self.assertEqual((first.events, second.events), ([("adapter_lost", 1)],) * 2)
        self.assertRaises(TypeError, service.observe, None)

    async def test_forked_child_cannot_use_the_node(self) -> None:
        """The child would otherwise write to its parent's links."""
        await self.start()
        child = os.fork()
        if not child:
            try:
                self.services[0].submit("register", b"1")
            except RuntimeError as error:
                os._exit(0 if "after a fork" in str(error) else 2)
            finally:
                os._exit(1)
        self.assertEqual(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), 0)
        self.assertEqual((await self.services[0].submit("register", b"1")).result, b"")

    async def test_second_start_raises_runtime_error(self) -> None:
        """The resource managers would otherwise apply the whole log again, on top of their data."""
        await self.start()
        await self.services[2].stopService()
        self.assertRaises(RuntimeError, self.services[2].startService)

    async def test_master_hands_over_when_it_stops(self) -> None:
        await self.start()
        waiting: Deferred[Any] = self.services[1].submit("register", b"on the way")
        await self.services[0].stopService()
        await waiting
        self.services.pop(0)
        await self.until(lambda: {service.status()["master"] for service in self.services} == {2})
        reasons = [
            event["reason"] for event in self.services[0].driver.events.since(0) if event["kind"] == "mastership"
        ]
        self.assertIn("the master is leaving (handover)", reasons)

    async def client(self, node: int) -> Client:
        """Connect a client to a node, and wait for its welcome."""
        address = self.configs[node - 1].listen.client
        endpoint = TCP4ClientEndpoint(reactor, address.host, address.port)
        client = await endpoint.connect(Factory.forProtocol(lambda: Client(lambda: None)))
        assert isinstance(client, Client)
        self.addCleanup(self.disconnect, client)
        client.say(ClientHello(version_min=1, version_max=1, session="s"))
        await self.until(lambda: bool(client.got))
        return client

    def disconnect(self, client: Client) -> Deferred[None]:
        """Abort a connection. The Deferred fires when it is closed."""
        client.tcp.abortConnection()
        return Deferred.fromCoroutine(self.until(lambda: client.lost))

    async def test_clients_learn_all_addresses_and_read_writes_made_through_another_node(self) -> None:
        await self.start()
        first, second = await self.client(1), await self.client(2)
        everyone = tuple(
            NodeLine(config.node_id, config.node_name, str(config.listen.client)) for config in self.configs
        )
        for client in (first, second):
            (welcome,) = client.of(Welcome)
            self.assertEqual((welcome.nodes, welcome.serving, welcome.outstanding_max), (everyone, True, 2048))
        payloads = tuple(put_payload(f"k{n}", b"%d" % n) for n in range(1000))
        second.say(Submit(1, "kv", Mode.BROADCAST, 5000, 1, 0, payloads))
        await self.until(lambda: sum(len(each.results) for each in second.of(Committed)) == 1000)
        first.say(GetKeys(1, "kv", ("k0", "k999"), True, 5000))
        await self.until(lambda: bool(first.of(Values)))
        self.assertEqual([each.value for each in first.of(Values)[0].values], [b"0", b"999"])

    async def test_stopping_node_notifies_clients_and_answers_outstanding_requests(self) -> None:
        await self.start()
        client = await self.client(1)
        payload = put_payload("k", b"v")
        client.say(Submit(1, "kv", Mode.BROADCAST, 5000, 1, 0, (payload,)))
        await self.until(lambda: self.services[0].status()["pending"] > 0 or bool(client.of(Committed)))
        await self.services[0].stopService()
        self.services.pop(0)
        await self.until(lambda: client.lost)
        self.assertEqual(client.of(Leaving), [Leaving("node 1 is stopping")])
        answers = [*client.of(Committed), *client.of(Failed)]
        self.assertEqual(len(answers), 1)

    def member_status(self, service: Service, node_id: int) -> dict[str, Any]:
        """Return a member's entry in the status of ``service``."""
        document: Any = service.status()
        return next(member for member in document["members"] if member["node_id"] == node_id)


class ReadBarrierTests(EmbeddedCase):
    async def test_manager_is_current_after_a_restart_and_barrier_fails_without_a_quorum(self) -> None:
        await self.start()
        await self.services[2].stopService()
        committed = await self.services[0].submit("register", b"missed", timeout=WAIT_S)
        service = self.services[2] = Service(self.configs[2], [register := Register()], on_halt=self.fail)
        service.startService()

        self.assertGreaterEqual(await service.read_barrier(30), committed.seq)
        self.assertEqual(register.held, b"missed")

        self.assertRaises(ValueError, service.read_barrier, 0)
        for other in (self.services[1], service):
            await other.stopService()
        with self.assertRaises(NoQuorum):
            await self.services[0].read_barrier(0.1)

    async def test_barrier_fails_on_a_witness_because_its_managers_apply_nothing(self) -> None:
        base_port, claim = claim_base_port(3)
        self.addCleanup(claim.close)
        paths = write_cluster(
            Path(self.mktemp()), 3, ["127.0.0.1"], base_port, "witnessed", insecure=True, witness=True
        )
        set_long_heartbeat_timeout(paths)
        self.configs = list(map(load, paths))
        await self.start()
        await self.services[0].submit("register", b"skipped", timeout=WAIT_S)

        with self.assertRaisesRegex(NoQuorum, "node 3 is a witness"):
            await self.services[2].read_barrier(30)
        self.assertEqual(self.registers[2].held, b"")


class InvalidServiceTests(EmbeddedCase):
    async def test_only_the_manager_that_lacks_methods_gets_a_warning_at_the_start(self) -> None:
        self.patch(self.registers[0], "restore", None)
        self.patch(self.registers[0], "abort", None)
        self.services.append(service := Service(self.configs[0], [self.registers[0]], on_halt=self.fail))
        with capturedLogs() as events:
            service.startService()
        await service.listening
        warnings = [(each["rm"], each["missing"], each["log_level"].name) for each in events if "missing" in each]
        self.assertEqual(warnings, [("register", "abort(), restore()", "warn")])

    def test_duplicate_manager_name_raises_config_error(self) -> None:
        other = Register()
        other.name = "kv"
        self.assertRaises(ConfigError, Service, self.configs[0], [other])

    def test_invalid_manager_is_rejected_before_the_data_directory_is_touched(self) -> None:
        self.assertRaises(TypeError, Service, self.configs[0], [None])
        self.patch(self.registers[0], "applied_seq", None)
        self.assertRaises(TypeError, Service(self.configs[0], [self.registers[0]]).startService)
        self.assertEqual(list(self.configs[0].data_dir.iterdir()), [self.configs[0].bootstrap_permit])

    def test_status_before_start_raises_runtime_error(self) -> None:
        service = Service.from_config(self.configs[0])
        self.assertIsInstance(service.config, Config)
        self.assertRaises(RuntimeError, service.status)
