"""Tests of ``vbcast hook libvirt``: its announcements, its state files and its time limit."""

import contextlib
import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.internet.threads import deferToThread

from tests.cli.cli_case import CliCase
from tests.patience import WAIT_S
from tests.polling import until
from txvbcast.cli.absences import hook
from txvbcast.core.base.notice import Notice
from txvbcast.node.absence.policy import OPERATOR

XML = b"<domain type='qemu'><name>g1</name><memory unit='KiB'>2048</memory></domain>"
REFUSED = "node 2 is away until 12:00"
OLDER_SCRIPT = """\
#!/bin/sh
# Written by: vbcast hook libvirt --install
# libvirt runs this for every guest, and waits: GUEST OPERATION SUBOPERATION EXTRA, its description on stdin.
case "$2 $3" in
    "migrate begin" | "restore begin") ;;
    "started begin" | "stopped end" | "release end") [ -e {state}/"$1".json ] || exit 0 ;;
    *) exit 0 ;;
esac
{command} -- "$@" >/dev/null
[ "$?" -ne 1 ]
"""


class HookCase(CliCase):
    """A test case that runs the hook with a temporary state directory."""

    def setUp(self) -> None:
        super().setUp()
        self.state = Path(self.mktemp()).absolute() / "deeper"

    async def hook(
        self, *words: str, options: tuple[str, ...] = (), stdin: bytes = XML, node: str | None = None
    ) -> tuple[int, str]:
        """Run the hook for an operation such as ``migrate begin``, and return its exit code and stderr.

        Stdout must stay empty, because libvirt would parse it as domain XML.
        """
        line = ("hook", "libvirt", "--state", str(self.state), *options, "--", "g1", *words, "-")
        code, out, err = await self.run_here(*line, stdin=stdin, node=node)
        self.assertEqual(out, b"")
        return code, err

    def notes(self) -> list[str]:
        return sorted(path.name for path in self.state.glob("*"))

    def outcomes(self) -> list[str | None]:
        return [record["outcome"] for record in self.node.absences.records]


class BeginTests(HookCase):
    """Tests of the announcement of an incoming guest."""

    async def test_migrate_and_restore_are_announced_with_guest_details(self) -> None:
        for moment in ("migrate", "restore"):
            self.assertEqual(await self.hook(moment, "begin"), (0, ""))
            kind, expected_s, facts, _, _, hold_s, member = self.node.asked[-1]
            self.assertEqual((kind, expected_s, hold_s, member), ("migrate_in", None, 4.0, None))
            self.assertEqual(facts, {"guest": "g1", "memory_bytes": 2048 * 1024})
            self.assertEqual(self.notes(), ["g1.json"])

    async def test_bound_and_expect_set_the_announcement_times(self) -> None:
        await self.hook("migrate", "begin", options=("--bound", "10s", "--expect", "3s"))
        _, expected_s, _, _, _, hold_s, _ = self.node.asked[-1]
        self.assertEqual((expected_s, hold_s), (3.0, 8.0))
        await self.hook("release", "end")
        self.patch(os, "environ", {**os.environ, "VBCAST_HOOK_BOUND": "20s"})
        await self.hook("migrate", "begin")
        self.assertEqual(self.node.asked[-1][5], 16.0)

    async def test_unusable_domain_xml_is_ignored(self) -> None:
        for stdin in (b"", b"<domain/>", b"<domain", b"<d><memory unit='KiB'>x</memory></d>", b"\xff" * 100):
            self.assertEqual(await self.hook("migrate", "begin", stdin=stdin), (0, ""))
            self.assertEqual(self.node.asked[-1][2], {"guest": "g1"})

    async def test_unconfirmed_guest_starts_anyway_and_stays_announced(self) -> None:
        for answer, says in (
            ("silent", "the cluster did not confirm in time"),
            (REFUSED, f"the absence is unsafe: {REFUSED}"),
        ):
            self.node.answer = answer
            code, err = await self.hook("migrate", "begin")
            self.assertEqual(code, 0)
            self.assertIn(f"g1 is starting anyway: {says}", err)
            self.assertEqual((self.outcomes()[-1], self.notes()), (None, ["g1.json"]))

    async def test_repeated_begin_extends_the_confirmed_announcement(self) -> None:
        """This happens, for example, when libvirt's daemon is restarted."""
        for options, expected_ms in (((), 2000), (("--expect", "9s"), 9000)):
            await self.hook("migrate", "begin")
            self.node.absences.update(1, 0.1)
            self.assertEqual(await self.hook("migrate", "begin", options=options), (0, ""))
            (change,) = self.node.absences.records
            self.assertEqual((change["expected_ms"], change["outcome"]), (expected_ms, None))
        await self.hook("release", "end")
        self.assertEqual((self.outcomes(), self.notes()), (["failed"], []))

    async def test_repeated_begin_replaces_an_unconfirmed_announcement(self) -> None:
        self.node.answer = "silent"
        await self.hook("migrate", "begin")
        self.node.answer = "confirmed"
        self.assertEqual(await self.hook("migrate", "begin"), (0, ""))
        self.assertEqual(self.outcomes(), ["cancelled", None])

    async def test_repeated_begin_after_the_end_announces_again(self) -> None:
        await self.hook("migrate", "begin")
        self.node.absences.end(1, "failed")
        await self.hook("migrate", "begin")
        self.assertEqual(self.outcomes(), ["failed", None])

    async def test_veto_rejects_a_guest_only_if_a_quorum_reports_unsafe(self) -> None:
        self.node.answer = REFUSED
        code, err = await self.hook("migrate", "begin", options=("--veto",))
        self.assertEqual(code, 1)
        self.assertIn(f"g1 was rejected: the absence is unsafe: {REFUSED}", err)
        self.assertEqual((self.outcomes(), self.notes()), (["cancelled"], []))
        self.node.wait_for("")  # a node without a quorum cannot veto
        code, err = await self.hook("migrate", "begin", options=("--veto",))
        self.assertEqual(code, 0)
        self.assertIn("g1 is starting anyway", err)
        self.node.answer = "silent"
        self.assertEqual((await self.hook("migrate", "begin", options=("--veto",)))[0], 0)
        code, _ = await self.hook("migrate", "begin", options=("--veto",), node="http://127.0.0.1:1")
        self.assertEqual(code, 0)

    async def test_unreachable_node_does_not_block_the_guest(self) -> None:
        code, err = await self.hook("migrate", "begin", node="http://127.0.0.1:1")
        self.assertEqual((code, self.notes()), (0, []))
        self.assertIn("g1 is starting without confirmation: cannot reach http://127.0.0.1:1", err)

    async def test_hanging_node_delays_the_guest_only_for_the_bound(self) -> None:
        connections: list[Protocol] = []

        class Silent(Protocol):
            def connectionMade(self) -> None:
                connections.append(self)

        self.patience.restore()
        node = f"http://127.0.0.1:{self.listen(Factory.forProtocol(Silent))}"
        code, err = await self.hook("migrate", "begin", options=("--bound", "200ms"), node=node)
        self.assertEqual((code, self.notes()), (0, []))
        self.assertIn("the node did not respond within 200ms", err)
        await until(lambda: connections)
        (connection,) = connections
        connection.transport.loseConnection()

    async def test_malformed_response_does_not_block_the_guest(self) -> None:
        for node in (self.canned(b"garbage\r\n\r\n"), self.answering("{}"), self.answering("[]"), self.canned(b"")):
            code, err = await self.hook("migrate", "begin", node=node)
            self.assertEqual((code, self.notes()), (0, []))
            self.assertIn("g1 is starting without confirmation", err)

    async def test_unwritable_state_directory_does_not_block_the_guest(self) -> None:
        self.state.parent.mkdir(parents=True, exist_ok=True)
        self.state.write_text("in the way")
        code, err = await self.hook("migrate", "begin")
        self.assertEqual(code, 0)
        self.assertIn("g1: cannot save the announcement", err)


class EndTests(HookCase):
    """Tests of how the hook ends an announcement."""

    async def test_stopped_or_released_guest_fails_the_change(self) -> None:
        for moment in ("stopped", "release"):
            await self.hook("migrate", "begin")
            self.assertEqual(await self.hook(moment, "end"), (0, ""))
        self.assertEqual((self.outcomes(), self.notes()), (["failed", "failed"], []))

    async def test_started_guest_completes_a_restore(self) -> None:
        await self.hook("restore", "begin")
        await self.hook("started", "begin")
        self.assertEqual((self.outcomes(), self.notes()), (["done"], []))

    async def test_unannounced_guest_causes_no_request(self) -> None:
        for moment in (("prepare", "begin"), ("start", "begin"), ("started", "begin"), ("stopped", "end"), ("x", "y")):
            self.assertEqual(await self.hook(*moment, node="http://127.0.0.1:1"), (0, ""))
        self.assertEqual(self.node.asked, [])

    async def test_malformed_note_is_ignored(self) -> None:
        self.state.mkdir(parents=True)
        for text in ("", "[]", '{"change_id": 1}', '{"change_id": 1, "moment": "m", "more": 2}', "\x00"):
            (self.state / "g1.json").write_text(text)
            self.assertEqual(await self.hook("stopped", "end", node="http://127.0.0.1:1"), (0, ""))

    async def test_stale_note_is_ignored(self) -> None:
        """The node may have restarted since, and reused the id for another change."""
        await self.hook("migrate", "begin")
        os.utime(self.state / "g1.json", (0, 0))
        await self.hook("stopped", "end")
        self.assertEqual(self.outcomes(), [None])

    async def test_change_that_already_ended_is_not_an_error(self) -> None:
        await self.hook("migrate", "begin")
        self.node.absences.end(1, "failed")
        self.assertEqual(await self.hook("stopped", "end"), (0, ""))

    async def test_unreachable_node_is_reported_and_the_note_is_removed(self) -> None:
        await self.hook("migrate", "begin")
        code, err = await self.hook("stopped", "end", node="http://127.0.0.1:1")
        self.assertEqual((code, self.notes()), (0, []))
        self.assertIn("g1: cannot report the end of change 1 to the node: cannot reach", err)


class HandOverTests(HookCase):
    """Tests of a successful migration, whose end only the node's libvirt adapter sees."""

    def setUp(self) -> None:
        super().setUp()
        self.patch(hook, "HANDOVER_PAUSE_S", 0.01)

    def hand_over(self) -> Deferred[Any]:
        return Deferred.fromCoroutine(self.run_here("hook", "hand-over", "--state", str(self.state), "--", "g1"))

    async def begin(self) -> None:
        await self.hook("migrate", "begin")

    def announce(self, kind: str, source: str, adapter: str | None = "libvirt") -> None:
        self.node.absences.hold(Notice(kind, {}, source, False, policy=OPERATOR))
        self.node.absences.records[-1]["adapter"] = adapter

    async def test_only_a_later_libvirt_migration_takes_over(self) -> None:
        self.announce("migrate_in", "libvirt")
        await self.begin()
        self.announce("snapshot", "libvirt")
        self.announce("migrate_in", "libvirt-script", adapter=None)
        waiting = self.hand_over()
        await deferLater(reactor, 0.1)
        self.assertFalse(waiting.called)
        self.announce("migrate_in", "libvirt-2")
        self.assertEqual(await waiting, (0, b"", ""))
        self.assertEqual((self.outcomes(), self.notes()), ([None, "done", None, None, None], []))

    async def test_announcement_is_left_to_expire_without_a_takeover(self) -> None:
        self.patch(hook, "HANDOVER_S", 0.05)
        await self.begin()
        await self.hand_over()
        self.assertEqual((self.outcomes(), self.notes()), ([None], []))

    async def test_wait_ends_when_the_guest_stops(self) -> None:
        await self.begin()
        waiting = self.hand_over()
        await self.hook("stopped", "end")
        await waiting
        self.assertEqual((self.outcomes(), self.notes()), (["failed"], []))

    async def test_unreachable_node_ends_the_wait_and_removes_the_note(self) -> None:
        self.patch(hook, "HANDOVER_S", 0.05)
        await self.begin()
        line = ("hook", "hand-over", "--state", str(self.state), "--", "g1")
        self.assertEqual((await self.run_here(*line, node="http://127.0.0.1:1"))[0], 0)
        self.assertEqual(self.notes(), [])

    async def test_detached_process_waits_so_that_libvirt_is_not_blocked(self) -> None:
        await self.begin()
        self.assertEqual(await self.hook("started", "begin"), (0, ""))
        self.assertEqual(self.outcomes(), [None])
        self.announce("migrate_in", "libvirt")
        await until(lambda: self.outcomes() == ["done", None])
        await until(lambda: not self.hand_overs())
        self.assertEqual(self.notes(), [])

    def hand_overs(self) -> list[bytes]:
        """Return the command lines of this test's running ``hand-over`` processes."""
        lines = []
        for path in Path("/proc").glob("[0-9]*/cmdline"):
            with contextlib.suppress(OSError):  # the process has exited
                lines.append(path.read_bytes())
        return [line for line in lines if b"hand-over" in line and os.fsencode(self.state) in line]


class InstallTests(HookCase):
    """Tests of the script that ``--install`` writes."""

    def setUp(self) -> None:
        super().setUp()
        self.path = Path(self.mktemp()).absolute() / "qemu.d" / "vbcast"

    async def install(self, *options: str, node: str | None = None) -> tuple[int, bytes, str]:
        line = ("hook", "libvirt", "--install", "--path", str(self.path), "--state", str(self.state), *options)
        return await self.run_here(*line, node=node)

    async def move_in(self, guest: str = "g1") -> tuple[int, bytes, str]:
        """Call the script as libvirt does for an incoming migration, until the guest is rejected or QEMU would
        start.
        """
        begun = await self.run_script(guest, "migrate", "begin", "-")
        return await self.run_script(guest, "prepare", "begin", "-") if begun == (0, b"", "") else begun

    async def run_script(self, *words: str) -> tuple[int, bytes, str]:
        """Run the script with a minimal environment, as libvirt does."""

        def run() -> subprocess.CompletedProcess[bytes]:
            environment = {"PATH": "/usr/bin:/bin", "HOME": "/", "LC_ALL": "C"}
            return subprocess.run([self.path, *words], input=XML, capture_output=True, env=environment, timeout=WAIT_S)

        ran = await deferToThread(run)
        return ran.returncode, ran.stdout, ran.stderr.decode()

    async def test_installed_script_announces_and_ends_a_migration(self) -> None:
        code, out, err = await self.install("--bound", "10s", "--expect", "3s")
        self.assertEqual((code, err), (0, ""))
        self.assertIn(f"wrote {self.path}; restart libvirt's daemon".encode(), out)
        self.assertEqual(await self.move_in(), (0, b"", ""))
        self.assertEqual((self.node.asked[-1][1], self.node.asked[-1][5]), (3.0, 8.0))
        self.assertEqual(await self.run_script("g1", "stopped", "end", "-"), (0, b"", ""))
        self.assertEqual(self.outcomes(), ["failed"])

    async def test_guest_name_that_looks_like_an_option_is_passed_through(self) -> None:
        await self.install()
        self.assertEqual(await self.move_in("--help"), (0, b"", ""))
        self.assertEqual(self.node.asked[-1][2]["guest"], "--help")

    async def test_script_starts_no_python_for_unannounced_guests(self) -> None:
        await self.install()
        script = self.path.read_text()
        self.path.write_text(script.replace(str(Path(hook.own_program())), "/nonexistent"))
        for moment in (
            ("prepare", "begin"), ("start", "begin"), ("started", "begin"), ("reconnect", "begin"), ("attach", "begin"),
            ("of a later version", "begin"), ("stopped", "end"), ("release", "end"),
        ):  # fmt: skip
            self.assertEqual(await self.run_script("g1", *moment, "-"), (0, b"", ""))
        self.assertIn("/nonexistent", (await self.move_in())[2])

    async def test_offline_migration_is_not_announced(self) -> None:
        """libvirt sends the same ``migrate begin`` and nothing more. The guest may be started much later."""
        await self.install()
        self.assertEqual(await self.run_script("g1", "migrate", "begin", "-"), (0, b"", ""))
        os.utime(self.state / "g1.coming", (0, 0))
        self.assertEqual(await self.run_script("g1", "prepare", "begin", "-"), (0, b"", ""))
        self.assertEqual((self.node.asked, self.notes()), ([], []))

    async def test_guest_is_announced_immediately_if_the_state_directory_is_unwritable(self) -> None:
        self.state.parent.mkdir(parents=True, exist_ok=True)
        self.state.write_text("in the way")
        await self.install()
        self.assertEqual((await self.run_script("g1", "migrate", "begin", "-"))[0], 0)
        self.assertEqual(len(self.node.asked), 1)

    async def test_unsafe_guest_is_rejected_only_with_veto(self) -> None:
        self.node.answer = REFUSED
        for options, code in (((), 0), (("--veto",), 1)):
            await self.install(*options)
            self.assertEqual((await self.move_in())[0], code)

    async def test_script_installed_by_an_older_version_still_works(self) -> None:
        words = (
            f"{shlex.quote(hook.own_program())} hook libvirt --node {self.url} --bound 5s --state {self.state} --veto"
        )
        self.path.parent.mkdir(parents=True)
        self.path.write_text(OLDER_SCRIPT.format(state=self.state, command=words))
        self.path.chmod(0o755)
        self.assertEqual(await self.run_script("g1", "migrate", "begin", "-"), (0, b"", ""))
        self.assertEqual(await self.run_script("g1", "release", "end", "-"), (0, b"", ""))
        self.assertEqual(self.outcomes(), ["failed"])
        self.node.answer = REFUSED
        self.assertEqual((await self.run_script("g1", "migrate", "begin", "-"))[0], 1)

    async def test_install_overwrites_only_its_own_script(self) -> None:
        await self.install()
        self.assertEqual((await self.install("--veto"))[0], 0)
        self.assertIn("--veto", self.path.read_text())
        self.path.write_text("#!/bin/sh\n# somebody's own\n")
        code, _, err = await self.install()
        self.assertEqual(code, 2)
        self.assertIn("already exists and was not written by this command", err)

    async def test_unwritable_path_is_a_usage_error(self) -> None:
        self.path.parent.parent.mkdir(parents=True, exist_ok=True)
        self.path.parent.write_text("a file")
        code, _, err = await self.install()
        self.assertEqual(code, 2)
        self.assertIn("--path: cannot write", err)

    async def test_missing_hook_arguments_are_a_usage_error(self) -> None:
        code, _, err = await self.run_here("hook", "libvirt", "g1", "migrate")
        self.assertEqual(code, 2)
        self.assertIn("libvirt's four hook arguments", err)

    async def test_install_with_json_prints_the_path(self) -> None:
        _, out, _ = await self.install("--json")
        self.assertEqual(json.loads(out), {"path": str(self.path)})
