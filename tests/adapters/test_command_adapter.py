"""Tests of the ``command`` adapter with real child processes."""

import json
import os
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

from twisted.internet import reactor
from twisted.internet.defer import Deferred, inlineCallbacks
from twisted.internet.task import deferLater
from twisted.trial import unittest
from zope.interface.verify import verifyObject

from tests import ROOT
from tests.adapters.recording_sink import RecordingSink, adapter_context
from tests.tiers import extended
from txvbcast.adapters import command
from txvbcast.adapters.child import ChildProcess
from txvbcast.config import CHANGE_KINDS
from txvbcast.interfaces import Clearance, IChangeAdapter

BEGIN = {"event": "begin", "id": "job-1", "kind": "snapshot"}

#: Python code that appends each stdin line to the file in its first argument, and ends a change on "go".
RECORDS_STDIN = """
with open(sys.argv[1], "a") as file:
    for line in sys.stdin:
        print(line, end="", file=file, flush=True)
        if "go" in line:
            print(json.dumps({"event": "end", "id": json.loads(line)["id"]}), flush=True)
"""


class CommandCase(unittest.TestCase):
    """A base class for tests that run the adapter with a program."""

    timeout = 60
    #: How long a silent program must run to count as started. A slow start of Python must not reach it.
    started_s = 30.0

    def setUp(self) -> None:
        self.patch(command, "STARTED_S", self.started_s)

    def make(self, program: str, *arguments: str, **options: object) -> RecordingSink:
        """Start the adapter with the Python code ``program``, which can call ``say`` to print a JSON line."""
        path = Path(self.mktemp())
        path.write_text(
            "import json, os, sys, time, signal\n"
            "def say(**event): print(json.dumps(event), flush=True)\n" + program
        )  # fmt: skip
        return self.run_argv([sys.executable, "-S", str(path), *arguments], **options)

    def run_argv(self, argv: list[str], **options: object) -> RecordingSink:
        """Start the adapter with a command line, and return its sink."""
        self.adapter: Any = command.make({"argv": argv, **options}, adapter_context(reactor))
        verifyObject(IChangeAdapter, self.adapter)
        self.sink = RecordingSink()
        self.adapter.start(self.sink)
        self.addCleanup(self.adapter.stop)
        return self.sink

    def wait_for_file(self, path: Path, text: str) -> Deferred[None]:
        """Return a Deferred that fires once a file written by another process contains ``text``."""
        return self.until(lambda: path.exists() and text in path.read_text())

    def until(self, condition: Callable[[], bool]) -> Deferred[None]:
        """Return a Deferred that fires once ``condition`` is true."""
        return deferLater(reactor, 0.02).addCallback(lambda _: None if condition() else self.until(condition))

    def is_gone(self, pid: int) -> bool:
        try:
            os.kill(pid, 0)
        except ProcessLookupError:
            return True
        return False


class EventTests(CommandCase):
    """The lines that the program prints and receives."""

    @inlineCallbacks
    def test_every_field_is_passed_to_sink(self) -> Any:
        sink = self.make(
            """
say(event="begin", id="a", kind="migrate_out", facts={"remaining_bytes": 5, "host": "h2"}, holdable=True, hold="1500ms",
    sequence=2**60, member="node2", keep_vote=True, extend=True)
say(event="update", id="a", facts={"remaining_bytes": 3}, sequence=2**60 + 1)
say(event="end", id="a", outcome="failed", sequence=2**60 + 2)
say(event="begin", id="b", kind="freeze")
say(event="end", id="b")
time.sleep(100)
"""
        )
        yield sink.until_called("end", 2)
        self.assertEqual(
            [call for call in sink.calls if call[0] not in ("connected", "lost")],
            [
                ("begin", "migrate_out", {"remaining_bytes": 5, "host": "h2"}, "a", True, {"hold_s": 1.5, "member": 2}),
                ("update", "a", {"remaining_bytes": 3}),
                ("end", "a", "failed"),
                ("begin", "freeze", {}, "b", False, {}),
                ("end", "b", "done"),
            ],
        )
        self.assertEqual(sink.flags, [{"extend"}, set()])
        self.assertEqual(sink.of("connected"), [(f"the program {sys.executable}",)])
        self.assertEqual(sink.of("lost"), [])

    @inlineCallbacks
    def test_invalid_lines_are_reported_once_and_later_lines_are_processed(self) -> Any:
        refused: list[tuple[dict[str, object] | str, str]] = [
            ({**BEGIN, "colour": 1}, "unknown field `colour`"),
            ({**BEGIN, "kind": "dance"}, "kind: expected one of migrate_out"),
            ({**BEGIN, "member": "node9"}, "member: expected one of node1, node2, node3, got 'node9'"),
            ({**BEGIN, "holdable": True, "hold": "10"}, "'10' has no unit"),
            ({**BEGIN, "hold": "10s"}, "hold: allowed only if holdable is true"),
            ({**BEGIN, "id": ""}, "length >= 1 - at `$.id`"),
            ({**BEGIN, "id": "x" * 201}, "length <= 200 - at `$.id`"),
            ({**BEGIN, "facts": {"a": [1]}}, "got `array` - at `$.facts"),
            ({**BEGIN, "facts": {str(n): n for n in range(33)}}, "length <= 32 - at `$.facts`"),
            ({"event": "end", "id": "job-1", "outcome": "splendid"}, "splendid"),
            ({"event": "begin", "id": "job-1", "kind": "snapshot", "extend": "yes"}, "`$.extend`"),
            ({"event": "dance", "id": "job-1"}, "'dance' - at `$.event`"),
            ({"id": "job-1"}, "missing required field `event`"),
            ("[]", "got `array`"),
            ("{", "truncated"),
            ("hello", "malformed"),
            # The size of the stack decides whether the parser reaches the end.
            ('{"x":' + "[" * 50_000 + "!", '{"x":[[['),
            ('{"event": "end", "id": "\udcff"}', "Invalid UTF-8"),
        ]
        lines = [line if isinstance(line, str) else json.dumps(line) for line, _ in refused for _ in range(2)]
        path = Path(self.mktemp())
        path.write_text("\n".join([*lines, json.dumps(BEGIN), ""]), errors="surrogateescape")
        sink = self.make("os.write(1, open(sys.argv[1], 'rb').read()); time.sleep(100)", str(path), events_per_s=1000)
        yield sink.until_called("begin")
        reported = [problem for (problem,) in sink.of("lost")]
        self.assertEqual(len(reported), len(refused), reported)
        for (_, expected), problem in zip(refused, reported, strict=True):
            self.assertIn(expected, problem)
            self.assertLess(len(problem), 1000)
        yield sink.until_called("connected")
        self.assertEqual(sink.names("lost"), ["begin", "connected"])

    @inlineCallbacks
    def test_distinct_errors_are_limited(self) -> Any:
        sink = self.make(
            f"for n in range(200): say(event='begin', id='a', **{{f'field{{n}}': 1}})\n"
            f"say(**{BEGIN!r}); time.sleep(100)",
            events_per_s=1000,
        )  # fmt: skip
        yield sink.until_called("begin")
        self.assertEqual(len(sink.of("lost")), command.LINE_ERRORS_MAX)

    @inlineCallbacks
    def test_clearance_is_written_to_stdin(self) -> Any:
        received = Path(self.mktemp())
        sink = self.make(f"say(**{BEGIN!r}, holdable=True)\n" + RECORDS_STDIN, str(received))
        yield sink.until_called("begin")
        yield self.wait_for_file(received, "under_way")
        self.assertEqual(
            [json.loads(line) for line in received.read_text().splitlines()], [{"event": "under_way", "ids": []}]
        )
        sink.begun["job-1"].callback(Clearance(confirmed=False, unsafe="too few: node 2 is away"))
        yield sink.until_called("end")
        self.assertEqual(
            json.loads(received.read_text().splitlines()[1]),
            {"event": "go", "id": "job-1", "confirmed": False, "unsafe": "too few: node 2 is away"},
        )


class ProgramTests(CommandCase):
    """Programs that exit, hang, flood or fail."""

    @inlineCallbacks
    def test_exit_is_reported_and_restarted_program_receives_changes_in_progress(self) -> Any:
        received = Path(self.mktemp())
        sink = self.make(
            f"""
if not os.path.exists(sys.argv[1]):
    open(sys.argv[1], "w")
    say(**{BEGIN!r})
    sys.exit("one\\nthe disk is on fire")
{RECORDS_STDIN}
""",
            str(received),
        )
        yield sink.until_called("lost")
        self.patch(command, "STARTED_S", 0.1)
        self.assertEqual(sink.names(), ["begin", "connected", "lost"])
        self.assertEqual(
            sink.of("lost"),
            [(f"the program {sys.executable}: exited with code 1; output: the disk is on fire",)],
        )
        yield self.wait_for_file(received, "\n")
        self.assertEqual(json.loads(received.read_text()), {"event": "under_way", "ids": ["job-1"]})
        yield sink.until_called("connected", 2)  # it prints nothing, but keeps running

    @inlineCallbacks
    def test_termination_by_signal_is_reported(self) -> Any:
        sink = self.make("os.kill(os.getpid(), signal.SIGABRT)")
        yield sink.until_called("lost", 2)
        self.assertIn("terminated by signal 6", sink.of("lost")[1][0])
        self.assertNotIn("connected", sink.names())

    @inlineCallbacks
    def test_missing_program_is_reported(self) -> Any:
        sink = self.run_argv(["/nonexistent/program"])
        yield sink.until_called("lost", 2)
        self.assertEqual(
            set(sink.of("lost")),
            {("the program /nonexistent/program: '/nonexistent/program' cannot be run: No such file or directory",)},
        )

    @inlineCallbacks
    def test_all_output_is_processed_before_exit_is_reported(self) -> Any:
        """The output exceeds both the pipe's capacity and several seconds of the rate limit."""
        line = f"say(**{{**{BEGIN!r}, 'id': str(n), 'facts': {{str(fact): 'x' * 900 for fact in range(32)}}}})"
        sink = self.make(f"for n in range(6): {line}", events_per_s=1)
        yield sink.until_called("lost")
        self.assertEqual(sink.names("connected"), ["begin"] * 6 + ["lost"])
        self.assertIn("exited with code 0", sink.of("lost")[0][0])

    @inlineCallbacks
    def test_blank_lines_are_ignored_and_the_last_line_needs_no_newline(self) -> Any:
        end = {"event": "end", "id": BEGIN["id"]}
        program = f"print(); say(**{BEGIN!r}); print(' \\r'); sys.stdout.write(json.dumps({end!r}))"
        sink = self.make(program, events_per_s=4)
        yield sink.until_called("lost")
        self.assertEqual(sink.names("connected"), ["begin", "end", "lost"])

    @inlineCallbacks
    def test_flood_is_rate_limited_without_losing_lines(self) -> Any:
        printed = Path(self.mktemp())
        sink = self.make(
            f"""
file = os.open(sys.argv[1], os.O_CREAT | os.O_WRONLY)
for n in range(10**6):
    say(**{{**{BEGIN!r}, "id": str(n)}})
    os.pwrite(file, b"%d" % n, 0)
""",
            str(printed),
            events_per_s=200,
        )
        began_s = reactor.seconds()
        yield sink.until_called("begin", 601)
        self.assertGreaterEqual(reactor.seconds() - began_s, 2.9)
        self.assertEqual([call[2] for call in sink.of("begin")], [str(n) for n in range(len(sink.of("begin")))])
        waiting_bytes = 50 * (int(printed.read_text()) - 601)
        self.assertLess(waiting_bytes, 4 * 65536)  # the pipe's content plus one read

    @inlineCallbacks
    def test_endless_line_is_reported(self) -> Any:
        sink = self.make("while True: sys.stdout.write('x' * 1000)")
        yield sink.until_called("lost")
        self.assertIn("a line of more than 65536 bytes", sink.of("lost")[0][0])

    @inlineCallbacks
    def test_overlong_line_is_reported_after_earlier_lines_are_processed(self) -> Any:
        sink = self.make(f"say(**{BEGIN!r}); print('x' * 70000, flush=True); time.sleep(100)")
        yield sink.until_called("lost")
        self.assertEqual(sink.names(), ["begin", "connected", "lost"])
        self.assertIn("a line of more than 65536 bytes", sink.of("lost")[0][0])

    @extended
    @inlineCallbacks
    def test_program_that_does_not_read_stdin_is_killed(self) -> Any:
        sink = self.make(
            f"for n in range(5000): say(**{{**{BEGIN!r}, 'id': str(n)}})\ntime.sleep(100)", events_per_s=10_000
        )
        yield sink.until_called("begin", 5000)
        for go in sink.begun.values():
            go.callback(Clearance(confirmed=False, unsafe="x" * 100))
        yield sink.until_called("lost")
        self.assertIn("it does not read its standard input", sink.of("lost")[0][0])

    @inlineCallbacks
    def test_program_may_close_stdin(self) -> Any:
        sink = self.make(
            f"os.close(0); say(**{BEGIN!r}); time.sleep(0.2); say(event='end', id='job-1'); time.sleep(100)"
        )
        yield sink.until_called("begin")
        sink.begun["job-1"].callback(Clearance(confirmed=True))
        yield sink.until_called("end")
        self.assertEqual(sink.of("lost"), [])

    @inlineCallbacks
    def test_clearance_after_exit_is_dropped(self) -> Any:
        sink = self.make(f"say(**{BEGIN!r})")
        yield sink.until_called("lost")
        sink.begun["job-1"].callback(Clearance(confirmed=True))
        self.assertEqual(sink.names(), ["begin", "connected", "lost"])

    @inlineCallbacks
    def test_exit_is_reported_although_grandchild_holds_pipes(self) -> Any:
        sink = self.make(
            f"pid = os.fork()\nif not pid: time.sleep(100)\nsay(**{{**{BEGIN!r}, 'id': str(pid)}}); os._exit(3)"
        )
        yield sink.until_called("begin")
        yield sink.until_called("lost")
        self.assertIn("exited with code 3", sink.of("lost")[0][0])
        self.assertTrue(self.is_gone(int(sink.of("begin")[0][2])))


class StopTests(CommandCase):
    """Stopping the adapter terminates the program."""

    @inlineCallbacks
    def check(self, program: str, stop: str) -> Any:
        """Check that stopping the adapter terminates ``program``, and return how long that took."""
        # If a signal arrives just before a sleep, Python runs its handler only after that sleep.
        sleeps = "\nfor _ in range(1000): time.sleep(0.1)"
        sink = self.make(program + f"\nsay(**{{**{BEGIN!r}, 'id': str(os.getpid())}})" + sleeps, stop=stop)
        yield sink.until_called("begin")
        pid = int(sink.of("begin")[0][2])
        self.assertFalse(self.is_gone(pid))
        began_s = reactor.seconds()
        yield self.adapter.stop()
        self.assertTrue(self.is_gone(pid))
        self.assertEqual(sink.of("lost"), [])
        return reactor.seconds() - began_s

    @inlineCallbacks
    def test_stop_sends_sigterm(self) -> Any:
        path = Path(self.mktemp())
        end = f"signal.signal(signal.SIGTERM, lambda *_: (open({str(path)!r}, 'w'), sys.exit()))"
        yield self.check(end, "30s")
        self.assertTrue(path.exists())

    @inlineCallbacks
    def test_child_that_outlives_the_program_and_ignores_sigterm_is_killed(self) -> Any:
        yield self.check("if os.fork(): os.wait()\nsignal.signal(signal.SIGTERM, signal.SIG_IGN)", "100ms")

    @inlineCallbacks
    def test_program_that_ignores_sigterm_is_killed(self) -> Any:
        took_s = yield self.check("signal.signal(signal.SIGTERM, signal.SIG_IGN)", "300ms")
        self.assertGreaterEqual(took_s, 0.29)

    @extended
    @inlineCallbacks
    def test_unkillable_program_is_abandoned_with_closed_pipes(self) -> Any:
        """This happens when it runs as another user, for example through sudo."""
        if os.geteuid() != 0:
            raise unittest.SkipTest("needs root, to run a process that another user cannot kill")
        prints_on = f"\nwhile True: say(**{{**{BEGIN!r}, 'id': str(os.getpid())}}); time.sleep(0.5)"
        sink = self.make("signal.signal(signal.SIGTERM, signal.SIG_IGN)" + prints_on, stop="100ms")
        yield sink.until_called("begin")
        pid = int(sink.of("begin")[0][2])
        os.setresuid(65534, 65534, 0)
        try:
            yield self.adapter.stop()
        finally:
            os.setresuid(0, 0, 0)
        yield self.until(lambda: self.is_gone(pid))

    @inlineCallbacks
    def test_stop_between_restarts_returns_immediately(self) -> Any:
        sink = self.make("sys.exit(1)")
        yield sink.until_called("lost")
        self.assertIsNone(self.adapter.stop())


class ChildTests(CommandCase):
    """``ChildProcess`` with orders of events that adapters encounter only rarely."""

    @inlineCallbacks
    def test_resume_after_kill_reads_nothing(self) -> Any:
        reported: list[bytes] = []
        child = ChildProcess(reactor, [sys.executable, "-S", "-c", "print(1)"], reported.append)
        child.start()
        child.pause()
        pid = child.transport.pid
        yield self.until(lambda: self.is_gone(pid))
        child.kill()
        child.resume()
        ended = yield child.ended()
        self.assertEqual((reported, ended.code), ([], 0))
        self.assertEqual((yield child.ended()), ended)

    async def test_program_inherits_the_environment_directory_and_umask(self) -> None:
        self.addCleanup(os.umask, os.umask(0o077))
        os.environ["VBCAST_EXAMPLE"] = "kept"
        self.addCleanup(os.environ.pop, "VBCAST_EXAMPLE")
        output = bytearray()
        child = ChildProcess(reactor, ["sh", "-c", "echo $VBCAST_EXAMPLE; pwd -P; umask"], output.extend)
        child.start()
        await child.ended()
        self.assertEqual(output.decode().splitlines(), ["kept", os.getcwd(), "0077"])


class OptionTests(unittest.TestCase):
    """Option parsing."""

    def test_invalid_options_are_rejected(self) -> None:
        for options, expected in (
            ({}, "argv: a value is required"),
            ({"argv": []}, "argv: a value is required"),
            ({"argv": "ls"}, "argv: expected a list of strings"),
            ({"argv": ["ls", "a\0b"]}, "argv: a value is required"),
            ({"argv": ["ls"], "events_per_s": 0}, "events_per_s: expected a whole number from 1 to 10000"),
            ({"argv": ["ls"], "stop": "5"}, "stop: '5' has no unit"),
            (
                {"argv": ["ls"], "shell": True},
                "shell: unknown option; expected one of: argv, events_per_s, stop",
            ),
        ):
            with self.assertRaises(ValueError) as caught:
                command.make(options, adapter_context(reactor))
            self.assertIn(expected, str(caught.exception))

    def test_all_kinds_are_supported(self) -> None:
        self.assertEqual(command.make({"argv": ["ls"]}, adapter_context(reactor)).kinds, CHANGE_KINDS)


class DocsTests(CommandCase):
    """docs/adapters/command.md."""

    @inlineCallbacks
    def test_documented_lines_match_protocol(self) -> Any:
        page = (ROOT / "docs" / "adapters" / "command.md").read_text()
        printed, sent = re.findall(r"^```json\n(.*?)^```$", page, re.DOTALL | re.MULTILINE)
        path = Path(self.mktemp())
        path.write_text(printed)
        sink = self.make("print(open(sys.argv[1]).read(), end='', flush=True); time.sleep(100)", str(path))
        yield sink.until_called("end")
        self.assertEqual(sink.names("connected"), ["begin", "update", "end"])
        fields = [set(json.loads(line)) for line in sent.splitlines()]
        self.assertEqual(fields, [{"event", "ids"}, {"event", "id", "confirmed", "unsafe"}])


class ExampleTests(CommandCase):
    """The example program shown in docs/adapters/command.md."""

    examples = ROOT / "examples"
    started_s = command.STARTED_S

    @property
    def path(self) -> Path:
        return self.examples / "watch_balloon.py"

    @inlineCallbacks
    def test_memory_changes_are_reported(self) -> Any:
        meminfo = Path(self.mktemp())
        self.set_memory(meminfo, 4_000_000)
        sink = self.run_argv([sys.executable, str(self.path), str(meminfo)])
        yield sink.until_called("connected")
        yield deferLater(reactor, 1.0)  # it polls twice a second, and prints nothing while nothing changes
        self.set_memory(meminfo, 3_000_000)
        yield sink.until_called("begin")
        self.set_memory(meminfo, 2_500_000)
        yield sink.until_called("update")
        yield sink.until_called("end")
        facts = {"memory_bytes": 3_000_000 * 1024, "memory_delta_bytes": -1_000_000 * 1024}
        self.assertEqual(sink.of("begin"), [("memory", facts, "balloon-1", False, {})])
        facts = {"memory_bytes": 2_500_000 * 1024, "memory_delta_bytes": -500_000 * 1024}
        self.assertEqual(sink.of("update"), [("balloon-1", facts)])
        self.assertEqual(sink.of("end"), [("balloon-1", "done")])
        self.assertEqual(sink.of("lost"), [])

    def set_memory(self, path: Path, total_kib: int) -> None:
        """Replace the fake meminfo file atomically."""
        new = path.with_suffix(".new")
        new.write_text(f"MemTotal:       {total_kib} kB\nMemFree:         100 kB\n")
        new.rename(path)

    def test_example_has_fewer_than_40_lines(self) -> None:
        self.assertLess(len(self.path.read_text().splitlines()), 40)

    @inlineCallbacks
    def test_example_reads_real_meminfo(self) -> Any:
        sink = self.run_argv([sys.executable, str(self.path)])
        yield sink.until_called("connected")
        self.assertEqual(sink.of("lost"), [])
