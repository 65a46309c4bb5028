"""The installed hook scripts log a ``vbcast`` that cannot start. Shell scripts stand in for it and for ``logger``."""

import os
import subprocess
import sys
from pathlib import Path
from unittest import mock

from twisted.trial import unittest

from tests.cli.invocation import vbcast
from tests.patience import WAIT_S
from txvbcast.cli.absences import hook_script
from txvbcast.cli.platform.hook_script import HookScript

UUID = "6695eb01-f6a4-4304-b9aa-97f2502e193f"
#: The content and mode of each broken program, and what the log must say about it.
BROKEN = [
    (None, 0, "status 127: "),
    ("#!/nonexistent/python\n", 0o755, "status 12[67]: .*(not found|No such file)"),
    ("#!/bin/sh\n", 0o644, "status 12[67]: .*(Permission denied|not executable)"),
    (f"#!{sys.executable} -I\nimport absent\n", 0o755, "status 1: ModuleNotFoundError: No module named 'absent';"),
    ("#!/bin/sh\nkill -KILL $$\n", 0o755, "status 137: "),
]


class ScriptCase(unittest.SynchronousTestCase):
    def setUp(self) -> None:
        self.enterContext(mock.patch.dict(os.environ))
        self.folder = Path(self.mktemp()).absolute()
        self.program, self.script = self.folder / "it's a=b {c}" / "vbcast", self.folder / "hook"
        self.program.parent.mkdir(parents=True)
        self.write(self.folder / "logger", '#!/bin/sh\nprintf "%s\\n" "$*" >>"$0.txt"\n')
        self.write(self.folder / "timeout", '#!/bin/sh\nshift; exec "$@"\n')  # a busy machine must not lose the line
        self.patch(hook_script, "own_program", lambda: str(self.program))

    def write(self, path: Path, text: str | None, mode: int = 0o755) -> None:
        path.unlink(missing_ok=True)
        if text is not None:
            path.write_text(text)
            path.chmod(mode)

    def call(self, *words: str, uuid: str = UUID, stderr: int = subprocess.PIPE) -> tuple[int, str]:
        """Run the script, and return its exit status and what it has logged."""
        (log := self.folder / "logger.txt").write_text("")
        done = subprocess.run(
            [self.script, *words],
            input=f"<domain>\n  <uuid>{uuid}</uuid>\n</domain>\n",
            env={"PATH": f"{self.folder}:/usr/bin:/bin"},
            stdout=subprocess.PIPE,
            stderr=stderr,
            text=True,
            timeout=WAIT_S,
        )
        self.assertEqual(done.stdout, "")
        self.stderr = done.stderr
        return done.returncode, log.read_text()


class LibvirtScriptTests(ScriptCase):
    def install(self, name: str, *options: str) -> None:
        self.settings, self.state = self.program.with_name("libvirt.env"), self.program.with_name("state")
        self.settings.write_text(f"VBCAST_NODE=127.0.0.1:1\nWATCH=web1=node1 {UUID.upper()}=node2\n")
        more = ("--state", self.state, "--node", "127.0.0.1:1") if name == "libvirt" else ("--settings", self.settings)
        result = vbcast("hook", name, "--install", "--path", str(self.script), *map(str, more), *options)
        self.assertIn("wrote", result.stdout)

    def migrate(self, guest: str = "web1", uuid: str = UUID) -> tuple[int, str]:
        begun = self.call(guest, "migrate", "begin", "-", uuid=uuid)
        is_deferred = (self.state / f"{guest}.coming").exists()
        return self.call(guest, "prepare", "begin", "-", uuid=uuid) if is_deferred else begun

    def test_broken_command_is_logged_and_rejects_the_guest_only_with_veto(self) -> None:
        for name in "libvirt", "libvirt-turn":
            self.script.unlink(missing_ok=True)
            for options, status, outcome in ((), 0, "not announced"), (("--veto",), 1, "rejected"):
                self.install(name, *options)
                for text, mode, reason in BROKEN:
                    self.write(self.program, text, mode)
                    code, log = self.migrate()
                    self.assertEqual((code, log.count("\n")), (status, 1), (name, text))
                    self.assertRegex(log, f"web1 was {outcome} .*{reason}.*'vbcast hook {name} --install'")
                    self.assertIn(f"{self.program} failed", log)
                    self.assertIn(log.partition(" -- ")[2], self.stderr)

    def test_working_command_gets_the_xml_and_its_veto_is_no_failure(self) -> None:
        for name in "libvirt", "libvirt-turn":
            self.script.unlink(missing_ok=True)
            self.install(name, "--veto")
            for returned, status in (0, 0), (hook_script.REFUSED_STATUS, 1):
                self.write(self.program, f"#!/bin/sh\necho output; cat >&2; exit {returned}\n")
                self.assertEqual(self.migrate(), (status, ""))
                self.assertIn(UUID, self.stderr)
                (self.state / "web1.coming").unlink(missing_ok=True)

    def test_broken_turn_hook_rejects_only_a_guest_that_may_be_listed(self) -> None:
        self.install("libvirt-turn", "--veto")
        other = UUID.replace("6", "7")
        for guest, uuid, status in ("web1", other, 1), ("renamed", UUID, 1), ("web", other, 0), ("web", "", 1):
            code, log = self.migrate(guest, uuid)
            self.assertEqual((code, bool(log)), (status, True), guest)

    def test_broken_turn_hook_does_not_take_other_words_of_the_settings_for_guests(self) -> None:
        self.install("libvirt-turn", "--veto")
        self.settings.write_text("VBCAST_CA=/etc/ca.pem\n#WATCH=old=node3\nWATCH=\"web-1=node1 'my db'=node2\"\n")
        guests = ("web-1", "my db", "web", "1", "ca", "node1", "old", "*")
        self.assertEqual([guest for guest in guests if self.migrate(guest)[0]], ["web-1", "my db"])

    def test_broken_turn_hook_passes_every_guest_once_the_settings_are_removed(self) -> None:
        self.install("libvirt-turn", "--veto")
        self.settings.unlink()
        self.assertEqual(self.migrate()[0], 0)
        self.settings.mkdir()  # unreadable
        self.assertEqual(self.migrate()[0], 1)

    def test_broken_migration_hook_never_blocks_a_start_or_a_guest_that_has_arrived(self) -> None:
        self.install("libvirt", "--veto")
        self.assertEqual(self.migrate()[0], 1)
        self.assertEqual(self.call("web1", "prepare", "begin", "-"), (0, ""))
        self.call("web1", "migrate", "begin", "-")  # an offline migration
        os.utime(self.state / "web1.coming", (0, 0))
        (self.state / "web1.json").touch()
        for moment in ("prepare", "begin"), ("started", "begin"), ("stopped", "end"), ("release", "end"):
            code, log = self.call("web1", *moment, "-")
            self.assertEqual((code, bool(log)), (0, True), moment)

    def test_install_replaces_an_earlier_script_without_changing_it_for_a_running_shell(self) -> None:
        for name in "libvirt", "libvirt-turn":
            earlier = f"#!/bin/sh\n# Written by: vbcast hook {name} --install\n"
            self.write(self.script, earlier)
            with self.script.open() as running:
                self.install(name)
                self.assertEqual(running.read(), earlier)
            self.assertIn("web1 was not announced", self.migrate()[1])


class FreezeScriptTests(ScriptCase):
    def setUp(self) -> None:
        super().setUp()
        self.write(self.script, HookScript(str(self.program), limit="3s").text)

    def test_broken_command_is_logged_and_does_not_fail_the_backup(self) -> None:
        for text, mode, reason in BROKEN:
            self.write(self.program, text, mode)
            for step in "freeze", "thaw":
                code, log = self.call(step)
                self.assertEqual((code, log.count("\n")), (0, 1), text)
                self.assertRegex(log, f"the {step} was not announced.*{reason}.*'vbcast platform setup'")

    def test_warning_of_a_working_command_is_passed_on_and_not_logged_again(self) -> None:
        self.write(self.program, '#!/bin/sh\necho "$VBCAST_HOOK_LIMIT $*" >&2\n')
        self.assertEqual((self.call("freeze"), self.stderr), ((0, ""), "3s hook freeze\n"))

    def test_closed_stderr_does_not_fail_the_backup(self) -> None:
        reading, writing = os.pipe()
        os.close(reading)
        self.addCleanup(os.close, writing)
        code, log = self.call("freeze", stderr=writing)
        self.assertEqual((code, bool(log)), (0, True))

    def test_stalled_syslog_does_not_hang_the_backup(self) -> None:
        (self.folder / "timeout").unlink()
        self.write(self.folder / "logger", f"#!/bin/sh\nexec sleep {2 * WAIT_S:g}\n")
        self.assertEqual(self.call("freeze"), (0, ""))
