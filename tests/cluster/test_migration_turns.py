"""The libvirt hook that takes turns, and ``vbcast inactive run --copying``, with real nodes.

The tests run the installed script as libvirt does, and send the watchers' announcements themselves.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.cluster.running import ClusterCase, environment_of_clients
from tests.cluster.test_freeze_hook import LONG_ABSENCE, address
from tests.cluster.test_jobs import MAIN
from tests.patience import WAIT_S
from tests.released.trees import LAST_RELEASE, tree_of
from tests.tiers import thorough
from txvbcast.cli.absences.turn import SOURCE
from txvbcast.watcher.sources import source_of

UUID = "6695eb01-f6a4-4304-b9aa-97f2502e193f"


class TurnCase(ClusterCase):
    """The guest with :data:`UUID` runs node 2, and ``web3`` runs node 3."""

    def vbcast(self, *words: object, code: int = 0) -> str:
        command = [sys.executable, "-c", MAIN, "--node", address(self.cluster[1]), *map(str, words)]
        done = subprocess.run(command, env=environment_of_clients(self.cluster), text=True, capture_output=True)
        self.assertEqual(done.returncode, code, done.stderr)
        return done.stdout + done.stderr

    def configure(self, nodes: str = "", watch: str = f"--uri=x {UUID.upper()}=node2 web3=3") -> None:
        folder = self.cluster.directory
        self.settings, self.script = folder / "libvirt.env", folder / "hook"
        lines = ["# comment", f"VBCAST_NODE={nodes or address(self.cluster[3])}", f"WATCH={watch}"]
        lines.append(f'VBCAST_CERT="{environment_of_clients(self.cluster).get("VBCAST_CERT", "")}"')
        self.settings.write_text("\n".join(lines))

    def install(self, *options: str, code: int = 0) -> str:
        paths = "--settings", self.settings, "--path", self.script
        return self.vbcast("hook", "libvirt-turn", "--install", *paths, *options, code=code)

    def migrate(self, guest: str, uuid: str = "", operation: str = "migrate") -> subprocess.Popen[str]:
        xml = Path(self.mktemp())
        xml.write_text(f"<domain><uuid>{uuid}</uuid></domain>")
        command, pipe = [self.script, guest, operation, "begin", "-"], subprocess.PIPE
        with xml.open() as stdin:
            hook = subprocess.Popen(
                command, env={}, stdin=stdin, stdout=pipe, stderr=pipe, text=True, start_new_session=True
            )
        self.enterContext(hook)
        self.addCleanup(self.kill, hook)
        return hook

    def kill(self, hook: subprocess.Popen[str]) -> None:
        if hook.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(hook.pid, signal.SIGKILL)

    def result(self, hook: subprocess.Popen[str]) -> tuple[int, str]:
        output, errors = hook.communicate(timeout=WAIT_S)
        self.assertEqual(output, "")  # libvirt would use it as the domain XML
        return hook.returncode, errors

    def watcher_announces(self, kind: str, member: int) -> str:
        body = {**LONG_ABSENCE, "kind": kind, "member": member, "source": source_of("libvirt", kind, "host")}
        body |= {"wait_ms": 1, "copying": True, "during_copies": kind == "migrate_in"}
        return f"/v1/inactive/{self.cluster[1].api.send('POST', '/v1/inactive', body=body).field('change_id', int)}"

    def listed(self, field: str) -> list[dict[str, Any]]:
        """Return the hook's absences that are ``queued``, or among the ``changes``, on the nodes that announce them."""
        lists = (node.api.get("/v1/inactive").objects(field) for node in self.cluster.nodes.values())
        return [each for found in lists for each in found if each["source"] == SOURCE]


@thorough
class HookTests(TurnCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(3)
        self.configure()

    def wait_for_watcher_to_take_over(self, member: int) -> str:
        path = self.watcher_announces("migrate_in", member)
        self.wait_until("the hook's absence has ended", lambda: all(each["outcome"] for each in self.listed("changes")))
        return path

    def test_second_guest_waits_until_the_first_migration_has_ended(self) -> None:
        self.install()
        outgoing = [self.watcher_announces("migrate_out", member) for member in (2, 3)]
        self.assertEqual(self.result(self.migrate("renamed", UUID)), (0, ""))
        second = self.migrate("web3")
        self.wait_until("the queue", lambda: bool(self.listed("queued")))
        incoming = self.wait_for_watcher_to_take_over(2)
        self.assertEqual([each["outcome"] for each in self.listed("changes")], ["done"])
        for guest, operation in (("other", "migrate"), ("web3", "prepare")):
            self.assertEqual(self.result(self.migrate(guest, operation=operation)), (0, ""))
        self.assertIsNone(second.poll())

        self.cluster[1].api.send("DELETE", incoming, {"outcome": "failed"})
        self.assertEqual(self.result(second), (0, ""))
        for path in (self.wait_for_watcher_to_take_over(3), *outgoing):
            self.cluster[1].api.send("DELETE", path)

    def test_guest_without_a_turn_passes_unless_vetoed_and_a_killed_hook_leaves_the_queue(self) -> None:
        incoming = self.watcher_announces("migrate_in", 2)
        self.install()
        hook = self.migrate("web3")
        self.wait_until("the queue", lambda: bool(self.listed("queued")))
        self.kill(hook)
        self.wait_until("the queue is empty", lambda: not self.listed("queued"))
        for options, status, verdict in (((), 0, "migrates without its turn"), (("--veto",), 1, "was rejected")):
            self.install("--wait", "300ms", *options)
            code, errors = self.result(self.migrate("web3"))
            self.assertEqual(code, status)
            self.assertRegex(errors, f"web3 {verdict}.*waited 300ms: node 2 is inactive")
        self.assertEqual(self.listed("changes"), [])
        self.cluster[1].api.send("DELETE", incoming)

    def test_guest_of_a_failed_member_passes_unannounced(self) -> None:
        self.configure(f"{address(self.cluster[3])},{address(self.cluster[1])}")
        self.install("--veto")
        self.cluster[3].kill()
        self.wait_until("the failure", lambda: bool(self.events(1, "node_failed")))
        self.assertEqual(self.result(self.migrate("web3")), (0, ""))
        self.restart(3)
        self.wait_home()
        self.assertEqual(self.listed("changes"), [])

    def test_wrong_settings_fail_the_installation_and_reject_only_a_listed_guest(self) -> None:
        self.configure(watch="")
        self.assertIn("WATCH lists no guest", self.install(code=2))
        self.settings.write_text('VBCAST_TOKEN="secret\n')
        self.assertNotIn("secret", self.install(code=2))
        self.configure(watch="web3=node9")
        self.install("--veto")
        code, errors = self.result(self.migrate("web3"))
        self.assertEqual((code, "has no member 'node9'" in errors), (1, True))
        self.settings.unlink()
        code, errors = self.result(self.migrate("web3"))
        self.assertEqual((code, "cannot be read" in errors), (0, True))


@thorough
class NoTurnTests(TurnCase):
    closed = False

    def assert_passes_at_once(self, why: str) -> None:
        self.configure(address(self.cluster[1]))
        self.install()
        code, errors = self.result(self.migrate("web2", UUID))
        self.assertEqual(code, 0)
        self.assertRegex(errors, f"web2 migrates without its turn: .*{why}")

    def test_guest_passes_at_once_if_the_cluster_is_down_or_a_pair(self) -> None:
        self.make(2)
        self.assert_passes_at_once("cannot reach")
        self.run_cluster()
        self.assert_passes_at_once("quorum")


@thorough
class ReleasedNodeTests(TurnCase):
    def test_nodes_of_the_last_release_give_the_hook_a_turn(self) -> None:
        self.make(3, program=tree_of(LAST_RELEASE))
        self.run_cluster()
        words = "inactive", "run", "--member", "2", "--kind", "migrate_out", "--copying", "--wait", "60s"
        self.assertEqual(self.vbcast(*words, "--", "echo", "ran"), "ran\n")
        self.configure()
        self.install("--veto")
        self.assertEqual(self.result(self.migrate("web2", UUID)), (0, ""))
        self.assertEqual([each["member"] for each in self.listed("changes")], [2])
        self.vbcast("inactive", "end", "--member", "2", "--source", SOURCE)
        self.wait_home()
