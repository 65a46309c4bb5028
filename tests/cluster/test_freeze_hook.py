"""``vbcast hook freeze`` and ``vbcast platform setup`` with real nodes, on a fake ``/sys`` and ``/etc``."""

import contextlib
import io
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

from twisted.trial import unittest

from tests.cli.test_platform import SCRIPT, make_qemu_guest, put
from tests.cluster.running import ClusterCase, set_heartbeat
from tests.cluster.test_pauses import frozen
from tests.patience import WAIT_S
from tests.tiers import THOROUGH, extended, thorough
from txvbcast.cli.absences import freeze_hook
from txvbcast.cli.main import main
from txvbcast.cli.platform.machine import ROOT_VARIABLE, Machine
from txvbcast.config.file import load
from txvbcast.deploy.local_cluster import LocalNode

FREEZE_S = 3
LONG_ABSENCE = {"kind": "snapshot", "expected_ms": 300_000, "wait_ms": 60_000}


def address(node: LocalNode) -> str:
    return str(load(node.config).listen.http)


class GuestCase(ClusterCase):
    def setUp(self) -> None:
        super().setUp()
        self.machine = Machine(Path(self.mktemp()).resolve())
        os.environ[ROOT_VARIABLE] = str(self.machine.root)
        make_qemu_guest(self.machine)

    def vbcast(self, node: LocalNode, *words: str) -> str:
        """Run a command without credentials, and check that it exits with 0."""
        with contextlib.redirect_stdout(out := io.StringIO()):
            self.assertEqual(main(["--node", address(node), *words]), 0, out.getvalue())
        return out.getvalue()

    def changes(self, node: LocalNode) -> list[dict[str, Any]]:
        return node.api.get("/v1/inactive").objects("changes")


@extended
class HookTests(GuestCase):
    def test_hook_ends_only_its_own_absence_and_never_fails(self) -> None:
        cluster = self.start(3)
        node = cluster[2]
        self.vbcast(node, "hook", "thaw")
        for _ in range(2):
            self.vbcast(node, "hook", "freeze")
        body = {"kind": "snapshot", "expected_ms": 60_000, "wait_ms": 30_000}
        other = node.api.send("POST", "/v1/inactive", body=body, wait_s=30).field("change_id", int)

        self.vbcast(cluster[3], "hook", "freeze", "--wait", "300ms")  # no slot becomes free
        self.assertEqual([each["outcome"] for each in self.changes(cluster[3])], [None])
        self.vbcast(cluster[3], "hook", "freezeFail")
        self.assertEqual([each["outcome"] for each in self.changes(cluster[3])], ["failed"])

        for _ in range(2):
            self.vbcast(node, "hook", "thaw")
        found = [(each["source"], each["outcome"]) for each in self.changes(node)]
        self.assertEqual(found, [("freeze-hook", "done"), ("operator", None)])
        for step in ("freeze", "thaw"):  # it must not take the operator's absence for its own
            self.vbcast(node, "hook", step)
        self.assertCountEqual([(each["source"], each["outcome"]) for each in self.changes(node)], [*found, found[0]])
        node.api.send("DELETE", f"/v1/inactive/{other}")
        self.wait_home()

        self.patch(freeze_hook, "RESPONSE_S", 0.2)
        node.freeze()
        self.vbcast(node, "hook", "thaw")
        node.thaw()
        for each in (2, 3):
            cluster[each].stop()
        for step in (["freeze", "--wait", "100ms"], ["thaw"]):
            self.vbcast(node, "hook", *step)  # the node is down
        self.patch(freeze_hook, "RESPONSE_S", 30.0)
        for step in (["freeze", "--wait", "100ms"], ["thaw"]):
            self.vbcast(cluster[1], "hook", *step)  # it has no quorum
        self.assertEqual(self.changes(cluster[1])[-1]["outcome"], "done")
        for each in (2, 3):
            self.restart(each)
        self.wait_home()

    def test_hook_waits_neither_beyond_its_limit_nor_for_a_failed_member(self) -> None:
        cluster = self.start(3)
        node = cluster[2]
        other = cluster[3].api.send("POST", "/v1/inactive", body=LONG_ABSENCE, wait_s=60).field("change_id", int)
        self.vbcast(node, "hook", "freeze", "--wait", "10m", "--limit", "1s")
        self.wait_until("the announcement", lambda: any(each["outcome"] is None for each in self.changes(node)))
        self.vbcast(node, "hook", "thaw")

        with ThreadPoolExecutor(1) as pool:
            waiting = pool.submit(self.vbcast, node, "hook", "freeze", "--wait", "10m")
            self.wait_until("the hook is queued", lambda: bool(node.api.get("/v1/inactive").objects("queued")))
            cluster[1].kill()
            waiting.result(100)
        self.assertEqual([each["outcome"] for each in self.changes(node)].count(None), 1)
        self.vbcast(node, "hook", "thaw")
        cluster[3].api.send("DELETE", f"/v1/inactive/{other}")
        self.restart(1)
        self.wait_home()

    def test_setup_starts_adapters_in_the_running_node_and_undo_stops_them(self) -> None:
        os.environ["PATH"] = str(self.machine.path("/nowhere"))  # the node must not find the real VMware Tools
        node = self.start(1)[1]
        put(self.machine, "/sys/class/dmi/id/sys_vendor", "VMware, Inc.\n")
        put(self.machine, "/usr/bin/vmtoolsd")

        def adapters() -> list[str]:
            return [each["adapter"] for each in node.api.get("/v1/status").objects("adapters")]

        def platform_finding() -> dict[str, str]:
            with contextlib.redirect_stdout(out := io.StringIO()):
                main(["--node", address(node), "--json", "doctor"])
            return next(each for each in json.loads(out.getvalue())["findings"] if each["about"] == "platform")

        self.assertIn("vbcast platform setup", platform_finding()["advice"])
        out = self.vbcast(node, "platform", "setup", "--config", str(node.config))
        self.assertRegex(out, "(?s)Done: reload the node.*; installed and tested: backups")
        self.assertEqual(self.changes(node), [])
        self.assertEqual(adapters(), ["vmware", "pause"])
        for step in ("freeze", "thaw"):
            self.vbcast(node, "hook", step)
        self.assertRegex(self.vbcast(node, "platform"), r"backups +seen working +the hook of VMware.* \d{4}-")
        self.assertIn("VMware; seen working: backups", platform_finding()["detail"])
        self.vbcast(node, "platform", "setup", "--undo", "--config", str(node.config))
        self.assertEqual(adapters(), ["pause"])


@thorough
class SimultaneousBackupTests(GuestCase):
    timeout = 900

    def mount_disk(self, directory: Path) -> None:
        """Move a directory's files to a new ext4 file system, and mount that over it."""
        image = directory.with_suffix(".img")
        self.disks.callback(image.unlink, missing_ok=True)
        make = ["mke2fs", "-qF", "-t", "ext4", "-d", directory, image, "2G"]
        for command in (make, ["mount", "-o", "loop", image, directory]):
            try:
                subprocess.run(command, capture_output=True, check=True)
            except (OSError, subprocess.CalledProcessError) as error:
                self.run_cluster()  # for the checks that follow every test
                raise unittest.SkipTest(f"cannot mount a loop device: {error}") from error
        self.disks.callback(subprocess.run, ["umount", "--lazy", directory], check=True)

    def back_up(self, node: LocalNode) -> tuple[float, float]:
        """Act as the guest agent of a node's machine. Return the times at which the freeze began and ended."""
        script, environment = self.machine.path(SCRIPT), {"VBCAST_NODE": address(node)}
        subprocess.run([script, "freeze"], env={**environment, "OPTIONS": f"--wait {WAIT_S:g}s"}, check=True)
        began_s = time.monotonic()
        with frozen(node.data_dir):
            time.sleep(FREEZE_S)
        ended_s = time.monotonic()
        subprocess.run([script, "thaw"], env=environment, check=True)
        return began_s, ended_s

    def test_nodes_are_frozen_one_after_the_other_and_no_write_fails(self) -> None:
        self.disks = self.enterContext(contextlib.ExitStack())
        cluster = self.make(3)
        nodes, rounds = list(cluster.nodes.values()), 20 if THOROUGH else 2
        if THOROUGH:
            set_heartbeat((each.config for each in nodes), "preset: lan")
        for node in nodes:
            self.mount_disk(node.data_dir)
        self.run_cluster()
        self.vbcast(nodes[0], "platform", "setup", "--config", str(nodes[0].config))
        script = self.machine.path(SCRIPT)  # on a busy machine, two backups can outlast the default wait
        script.write_text(script.read_text().replace('hook "$1"', 'hook "$1" $OPTIONS'))
        with self.load(1, 2, 3, per_s=20) as writes, ThreadPoolExecutor(3) as pool:
            for _ in range(rounds):
                times = [each for freeze in sorted(pool.map(self.back_up, nodes)) for each in freeze]
                self.assertEqual(times, sorted(times), "freezes overlap")
                self.wait_home()
        self.assert_all_committed(writes)
        for node in nodes:
            self.assertEqual(self.events(node.node_id, "node_failed"), [])
            done = [each for each in self.changes(node) if (each["source"], each["outcome"]) == ("freeze-hook", "done")]
            self.assertEqual([each["confirmed"] for each in done], [True] * rounds)
