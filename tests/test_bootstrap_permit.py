"""Tests of the bootstrap permit, on real nodes in this process."""

import json
import shlex
import shutil
import subprocess
from pathlib import Path

from twisted.internet.defer import gatherResults
from twisted.internet.threads import deferToThread
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.polling import until
from txvbcast.admin_client.exit_codes import ExitCode
from txvbcast.config.file import load
from txvbcast.deploy.init_files import write_cluster
from txvbcast.deploy.local_cluster import claim_base_port
from txvbcast.service import Service, permit_monitor
from txvbcast.store import corrupt_files


class PermitCase(unittest.TestCase):
    """Nodes whose files lack the key, like those that are written by hand."""

    timeout = 60

    def setUp(self) -> None:
        self.patch(permit_monitor, "WARN_AFTER_POLLS", 1)
        self.lines: list[str] = []
        globalLogPublisher.addObserver(self.on_log)
        self.addCleanup(globalLogPublisher.removeObserver, self.on_log)

    def on_log(self, event: LogEvent) -> None:
        if event.get("log_namespace") == permit_monitor.__name__:
            self.lines.append(formatEvent(event))

    def write(self, nodes: int, key: str = "", witness: bool = False) -> None:
        base_port, claim = claim_base_port(nodes)
        self.addCleanup(claim.close)
        folder = Path(self.mktemp()).absolute()
        self.paths = write_cluster(
            folder, nodes, ["127.0.0.1"], base_port, "permit", True, witness=witness, data=folder / "it's data"
        )
        for path in self.paths:
            lines = path.read_text().splitlines(keepends=True)
            text = "".join(f"  {key}\n" if "bootstrap_permit:" in line else line for line in lines)
            path.write_text(f"{text}\nheartbeat: {{interval: 100ms, timeout: 1s}}\n")

    def data_dir(self, node_id: int) -> Path:
        return load(self.paths[node_id - 1]).data_dir

    def permit(self, node_id: int) -> Path:
        return self.data_dir(node_id) / "bootstrap-permit"

    async def start(self, *node_ids: int) -> list[Service]:
        services = [Service.from_config(self.paths[k - 1], on_halt=self.fail) for k in node_ids]
        for service in services:
            service.startService()
            self.addCleanup(service.stopService)
        await gatherResults([service.listening for service in services])
        return services

    async def until_serving(self, *services: Service) -> None:
        await until(lambda: all(each.status()["state"] == "normal" and each.status()["master"] for each in services))

    async def bootstrap(self, nodes: int) -> list[Service]:
        """Start a cluster with a permit on its last node only."""
        self.write(nodes)
        services = await self.start(*range(1, nodes + 1))
        self.permit(nodes).touch()
        await self.until_serving(*services)
        await until(lambda: not self.permit(nodes).exists())
        return services


def blocked_reason(service: Service) -> str:
    return service.status()["quorum"]["hindrance"]


class WaitingNodeTests(PermitCase):
    async def test_log_wait_and_doctor_give_the_command_that_starts_the_cluster(self) -> None:
        self.write(1)
        (node,) = await self.start(1)
        command, address = f"touch {shlex.quote(str(self.permit(1)))}", node.config.listen.http
        await until(lambda: self.lines)
        self.assertTrue(self.lines[0].endswith(command), self.lines)
        words = ("--node", address, "wait", "--timeout", "0s")
        waited = await deferToThread(vbcast, *words, code=ExitCode.UNREACHABLE, standalone_mode=False)
        self.assertTrue(waited.exception.message.endswith(command), waited.exception)
        report = await deferToThread(vbcast, "--node", address, "doctor", "--json")
        (finding,) = (each for each in json.loads(report.stdout)["findings"] if each["state"] == "problem")
        self.assertTrue(finding["advice"].endswith(command), finding)
        self.assertEqual((node.status()["master"], len(self.lines)), (None, 1))

        subprocess.run(command, shell=True, check=True)
        await self.until_serving(node)
        await until(lambda: not self.permit(1).exists())
        self.assertIsNone(node.status()["awaited_permit"])

    async def test_permit_counts_only_while_it_exists(self) -> None:
        self.write(2)
        (node,) = await self.start(1)
        self.permit(1).touch()
        await until(lambda: "node 2 is not connected yet" in blocked_reason(node))
        self.permit(1).unlink()
        await until(lambda: node.status()["awaited_permit"] == str(self.permit(1)))

    async def test_permit_that_cannot_be_examined_is_reported_once_and_checked_again(self) -> None:
        self.write(1)
        (node,) = await self.start(1)
        calls = []

        def has_permit(path: Path) -> bool:
            calls.append(path)
            raise OSError(5, "Input/output error")

        failing = self.patch(permit_monitor.bootstrap_permit, "has_permit", has_permit)
        await until(lambda: len(calls) > 2)
        self.assertEqual(sum("Input/output error" in line for line in self.lines), 1)
        failing.restore()
        self.permit(1).touch()
        await self.until_serving(node)

    async def test_witness_refers_to_the_other_members(self) -> None:
        self.write(3, witness=True)
        (witness,) = await self.start(3)
        self.assertIn("permit on one of them", blocked_reason(witness))
        self.assertIsNone(witness.status()["awaited_permit"])

    async def test_repaired_node_ignores_a_permit_and_asks_for_none(self) -> None:
        self.write(1)
        (self.data_dir(1) / corrupt_files.DIRECTORY_NAME).mkdir(parents=True)
        self.permit(1).touch()
        (node,) = await self.start(1)
        await until(lambda: self.lines)
        self.assertIn("after a repair", blocked_reason(node))
        self.assertNotIn("touch", self.lines[0])
        self.assertIsNone(node.status()["awaited_permit"])

    async def test_node_that_opts_out_needs_no_permit(self) -> None:
        self.write(1, "bootstrap_permit: false")
        await self.until_serving(*await self.start(1))
        self.assertEqual(self.lines, [])


class ExistingClusterTests(PermitCase):
    async def test_restart_needs_no_permit_and_deletes_a_leftover_one(self) -> None:
        (node,) = await self.bootstrap(1)
        await node.stopService()
        (node,) = await self.start(1)
        await self.until_serving(node)
        self.permit(1).touch()
        await node.stopService()
        await self.start(1)
        self.assertFalse(self.permit(1).exists())

    async def test_new_disk_needs_no_permit_but_nodes_that_all_lose_their_disks_wait(self) -> None:
        first, *others = await self.bootstrap(3)
        await first.stopService()
        shutil.rmtree(self.data_dir(1))
        services = [*await self.start(1), *others]
        await self.until_serving(*services)

        for service in services:
            await service.stopService()
            shutil.rmtree(service.config.data_dir)
        services = await self.start(1, 2, 3)
        await until(lambda: all(len(each.status()["links"]) == 2 for each in services))
        self.assertEqual(
            [each.status()["awaited_permit"] for each in services], [str(self.permit(k)) for k in (1, 2, 3)]
        )
