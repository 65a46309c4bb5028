"""Every recovery procedure of the manual, with a manager in memory, one with its own database, and an external one.

After each procedure, all nine managers have exactly the credits that it keeps. Nodes refuse the databases that hold
discarded credits, however far the log has grown.
"""

import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests.cluster.account_hosts import KINDS, MANAGERS, SETTINGS, AccountHost, AccountsCase
from tests.cluster.test_disks import overwrite
from tests.docs.pages import DOCS
from tests.patience import WAIT_S
from tests.tiers import extended, thorough
from txvbcast.errors import StoreError
from txvbcast.kv.manager import KeyValueManager

_SITUATIONS: set[str] = set()


def procedure(situation: str) -> Callable[[Any], Any]:
    """Make a test of the procedure for one row of the manual's table, which ends with writes and a restart."""
    _SITUATIONS.add(situation)

    def decorate(steps: Any) -> Any:
        async def test(self: RecoveryTests) -> None:
            await steps(self)
            await self.credit("after", 5)
            hosts = self.running
            await self.stop(*hosts)
            await self.start(*hosts)
            await self.credit("restarted", 1)
            found = [(host.errors, host.balances()) for host in hosts]
            self.assertEqual(found, [([], dict.fromkeys(KINDS, self.expected))] * 3)

        return test

    return decorate


class TableTests(unittest.SynchronousTestCase):
    def test_every_row_of_the_manual_has_a_test(self) -> None:
        table = (DOCS / "operations/recovery.md").read_text().partition("\n## ")[0]
        self.assertEqual(set(re.findall(r"(?m)^\| ([A-Z].*?) \|", table)), _SITUATIONS)


@extended
class RecoveryTests(AccountsCase):
    async def write_and_stop(self, count: int = 10) -> None:
        """Commit credits that the recovery will discard, and stop all hosts."""
        await self.credit("discarded", count)
        del self.expected["discarded"]
        await self.stop(*self.running)

    def refuse_and_empty(self, host: AccountHost) -> None:
        for _ in range(2):
            error = self.assertRaises(StoreError, host.start)
            self.assertRegex(str(error), r"\Aresource manager own has applied_seq \d+, but .* own database away")
        host.empty("own")

    async def refuse_instance_and_empty(self, host: AccountHost) -> None:
        """Check that a running host's old instance is refused twice, and start an empty one."""
        await self.until(lambda: host.errors)
        for _ in range(2):
            await host.stop_serving()
            host.errors.clear()
            await host.serve(self.admin)
            await self.until(lambda: host.errors)
            self.assertIn("start it with applied_seq 0", str(host.errors.pop()))
        await host.stop_serving()
        host.empty("external")
        await host.serve(self.admin)

    async def rejoin(self, *hosts: AccountHost) -> None:
        """Join old hosts: the first at once, and the others when the log has grown and other instances have run."""
        for host in hosts:
            await self.reset(host)
            await self.join(host)
            self.refuse_and_empty(host)
            await self.start(host)
            await self.refuse_instance_and_empty(host)
            await self.credit("grown", 12)

    async def copy(self, *hosts: AccountHost) -> None:
        await self.stop(*hosts)
        for host in hosts:
            shutil.copytree(host.config.data_dir, host.home / "copy")
        await self.start(*hosts)

    async def replace_quarantined(self, host: AccountHost) -> None:
        await self.until(lambda: host.errors)
        await host.stop()
        host.errors.clear()
        self.assertIn("is quarantined", str(self.assertRaises(StoreError, host.start)))
        host.lose_data_directory()
        host.empty("own", "external")
        await self.start(host)

    async def backup(self) -> Path:
        await self.vbcast("backup", self.folder / "backup")
        return self.folder / "backup"

    @thorough
    @procedure("A disk or VM was copied or rolled back.")
    async def test_new_disk(self) -> None:
        await self.copy(self.three)
        await self.credit("kept", 5)
        await self.three.stop()
        overwrite(self.three.home / "copy", self.three.config.data_dir)
        await self.vbcast("new-disk", self.three.config.data_dir)
        await self.start(self.three)

    @thorough
    @procedure("A disk or VM was copied or rolled back.")
    async def test_new_disk_on_all_hosts(self) -> None:
        hosts = self.running
        await self.copy(*hosts)
        await self.write_and_stop()
        for host in hosts:
            overwrite(host.home / "copy", host.config.data_dir)
            await self.vbcast("new-disk", host.config.data_dir)
        for host in self.one, self.two:
            host.empty("own", "external")
        for host in hosts:
            host.start()
        await self.until(lambda: self.three.errors)
        self.assertIn("manager own has applied_seq", str(self.three.errors.pop()))
        await self.three.stop()
        for host in self.one, self.two:
            await host.serve(self.admin)
        await self.credit("grown", 15)
        self.three.empty("own")
        await self.start(self.three)
        await self.refuse_instance_and_empty(self.three)

    @thorough
    @procedure("A node reports that `the logs … have diverged`.")
    async def test_diverged_logs(self) -> None:
        await self.copy(*self.running)
        await self.write_and_stop(3)
        for host in (self.one, self.two):
            overwrite(host.home / "copy", host.config.data_dir)
            host.empty("own", "external")
            host.start()
        await self.one.service.listening
        await self.one.serve(self.admin)
        await self.credit("other", 10)
        self.three.start()
        await self.replace_quarantined(self.three)

    @thorough
    @procedure("A node's checksum `differs from the majority's`.")
    async def test_diverged_data(self) -> None:
        await self.one.service.submit("kv", KeyValueManager.put_payload("key", b"value"))
        await self.credit("kept", 1)
        del self.three.service.resource_manager("kv").store.values["key"]
        self.assertEqual((await self.one.service.driver.check_corruption(self.timeout))["result"], "outvoted")
        await self.replace_quarantined(self.three)

    @thorough
    @procedure("A node's files are corrupt.")
    async def test_repair(self) -> None:
        await self.three.stop()
        (self.three.config.data_dir / "log.sqlite").write_bytes(b"corrupt" * 1000)
        await self.start(self.three)
        self.assertTrue((self.three.config.data_dir / "damaged").exists())

    @thorough
    @procedure("Nodes are down, unreachable or saved, but their disks are intact.")
    async def test_restart(self) -> None:
        await self.three.stop()
        await self.credit("kept", 5)
        await self.two.stop()
        await self.start(self.two, self.three)

    @thorough
    @procedure("A data directory is lost, and the others have a quorum.")
    async def test_empty_data_directory(self) -> None:
        await self.three.stop()
        self.three.lose_data_directory()
        self.refuse_and_empty(self.three)
        await self.start(self.three)

    @thorough
    @procedure("A host is lost, and the others have a quorum.")
    async def test_new_host_with_a_copy_of_the_databases(self) -> None:
        await self.three.stop()
        await self.vbcast("members", "remove", 3)
        await self.join(self.spare)
        for path in self.three.home.glob("*.db"):
            shutil.copy(path, self.spare.home)
        self.refuse_and_empty(self.spare)
        await self.start(self.spare)

    @procedure("Too many disks are lost for a quorum, but their nodes can run again.")
    async def test_replace(self) -> None:
        await self.three.stop()
        await self.write_and_stop()
        self.three.start()
        await self.three.service.listening
        for node_id, host in enumerate((self.one, self.two), 1):
            await self.vbcast("members", "replace", node_id)
            host.lose_data_directory()
        for _ in range(45):
            await self.three.service.submit("kv", KeyValueManager.put_payload("key", b"value"), timeout=WAIT_S)
        for host in self.one, self.two:
            self.refuse_and_empty(host)
            host.start()
        for host in self.one, self.two:
            await host.service.listening
            await host.serve(self.admin)
            await self.until(lambda host=host: host.errors)
            self.assertIn("a recovery has skipped the seqs", str(host.errors[0]))
        for host in self.one, self.two:
            await self.refuse_instance_and_empty(host)
        await self.start()

    @procedure("Too many hosts are lost for a quorum.")
    async def test_instance_moves_to_a_member_that_has_joined_after_a_recovery(self) -> None:
        await self.stop(*self.running)
        await self.vbcast("members", "force-quorum", self.one.config.file, "--yes")
        await self.start(self.one)
        await self.credit("grown", 3)
        await self.one.stop_serving()
        await self.join(self.spare)
        for path in self.one.home.glob("external.db*"):
            shutil.copy(path, self.spare.home)
        await self.start(self.spare)
        await self.reset(self.two)
        await self.join(self.two)
        self.refuse_and_empty(self.two)
        await self.start(self.two)  # its instance has nothing that was discarded

    @procedure("Too many hosts are lost for a quorum.")
    async def test_force_quorum(self) -> None:
        await self.one.stop()
        await self.until(lambda: self.two.service.status()["master"] in (2, 3))
        await self.write_and_stop()
        self.assertIn("own database", await self.vbcast("members", "force-quorum", self.one.config.file, "--yes"))
        await self.start(self.one)
        await self.rejoin(self.two, self.three)

    @thorough
    @procedure("All disks are lost, or you need earlier data.")
    async def test_restore_on_an_old_host(self) -> None:
        backup = await self.backup()
        await self.write_and_stop()
        await self.reset(self.one)
        self.assertIn("own database", await self.set_up_first(self.one, "restore", backup))
        self.refuse_and_empty(self.one)
        await self.start(self.one)
        await self.until(lambda: self.one.errors)
        self.assertIn("start it with applied_seq 0", str(self.one.errors.pop()))
        await self.one.stop_serving()
        self.one.empty("external")
        await self.rejoin(self.two, self.three)

    @thorough
    @procedure("All disks are lost, or you need earlier data.")
    async def test_restore_on_a_new_host_without_the_ca(self) -> None:
        protocol, backup = self.one.config.protocol, await self.backup()
        await self.write_and_stop()
        await self.set_up_first(self.spare, "restore", backup)
        await self.start(self.spare)
        await self.rejoin(self.two)
        await self.spare.service.driver.rewrite_snapshot()  # the signer then knows of the restore only from this
        await self.spare.stop()
        await self.start(self.spare)
        await self.rejoin(self.three)
        self.assertEqual(self.three.config.protocol.heartbeat, protocol.heartbeat)

    @procedure("All disks are lost, or you need earlier data.")
    async def test_restore_into_generated_files(self) -> None:
        backup, new = await self.backup(), self.folder / "new"
        await self.one.service.submit("own", b"discarded 1")  # its applied_seq is then the backup's seq
        await self.stop(*self.running)
        await self.vbcast("init", new, "--nodes", 2, "--base-port", self.base_port)
        await self.vbcast("restore", backup, new)
        self.admin = new / "certs/admin.pem"
        for number, host in enumerate((self.one, self.two), 1):
            host.file = new / f"node{number}.yaml"
            host.configure(SETTINGS + MANAGERS)
            self.refuse_and_empty(host)
        await self.start(self.one, self.two)
        await self.vbcast("init", new, "--join", self.one.config.listen.http, "--base-port", self.base_port)
        self.three.file = new / "node4.yaml"  # id 3 is reserved for the old address of node 3
        self.refuse_and_empty(self.three)
        await self.start(self.three)
