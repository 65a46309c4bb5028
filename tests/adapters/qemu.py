"""Real QEMU virtual machines for tests, which are killed when the test ends.

They use emulation (``-accel tcg``), so they work wherever QEMU is installed. In a subclass of :class:`QemuCase`::

    source = await self.machine("source", fill_mib=16)
    destination = await self.machine("destination", incoming=True)
    await source.migrate_to(destination)

For a guest that migrates repeatedly and keeps one QMP address, use :class:`Wanderer`.
"""

import contextlib
import shutil
import signal
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any, Final, cast

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred
from twisted.internet.error import ProcessDone, ProcessExitedAlready, ProcessTerminated
from twisted.internet.interfaces import IReactorProcess, IReactorUNIX
from twisted.internet.protocol import Factory, ProcessProtocol, Protocol
from twisted.python.failure import Failure
from twisted.trial import unittest

from tests.adapters.qemu_guest import Guest, GuestMissing, guest
from tests.patience import WAIT_S
from txvbcast.adapters.qmp.protocol import QMP, QmpEvent

reactor = cast(Any, _reactor)

PROGRAM: Final = "qemu-system-x86_64"


#: The hardware of every test VM: spare memory and CPU slots, a balloon, a disk and a network card.
_HARDWARE: Final = (
    "-accel", "tcg", "-machine", "pc", "-m", "256M,slots=4,maxmem=1G",
    "-smp", "1,maxcpus=2,sockets=2,cores=1,threads=1",
    "-display", "none", "-nodefaults", "-no-user-config", "-no-reboot",
    "-device", "virtio-balloon-pci,id=balloon0",
    "-netdev", "user,id=net,restrict=on", "-device", "virtio-net-pci,netdev=net,id=net0,romfile=",
    "-blockdev", "driver=null-co,node-name=disk,size=1048576", "-device", "virtio-blk-pci,drive=disk,id=disk0",
)  # fmt: skip

_READY: Final = "guest-is-ready"


def missing_programs() -> str:
    """Return why QEMU cannot run on this machine, or an empty string if it can."""
    missing = [program for program in (PROGRAM, "setpriv") if shutil.which(program) is None]
    return f"{' and '.join(missing)} not installed" if missing else ""


class _Waiting:
    """A set of Deferreds that each wait for a condition."""

    def __init__(self) -> None:
        self._waiting: list[tuple[Callable[[], bool], Deferred[None]]] = []

    def until(self, condition: Callable[[], bool], what: str) -> Deferred[None]:
        """Return a Deferred that fires when ``condition`` is true, or times out with ``what`` in its message."""
        waiting: Deferred[None] = Deferred()
        if condition():
            waiting.callback(None)
            return waiting
        self._waiting.append((condition, waiting))
        return waiting.addTimeout(WAIT_S, reactor, lambda _, timeout_s: _fail(f"{what}: not within {timeout_s} s"))

    def check(self) -> None:
        """Fire the Deferreds whose conditions are now true."""
        ready = [each for each in self._waiting if each[0]()]
        self._waiting = [each for each in self._waiting if each not in ready]
        for _, waiting in ready:
            if not waiting.called:
                waiting.callback(None)


def _fail(why: str) -> None:
    raise AssertionError(why)


class _Process(ProcessProtocol):
    def __init__(self) -> None:
        self.stderr = b""
        self.ended: Deferred[None] = Deferred()

    def errReceived(self, data: bytes) -> None:
        self.stderr = (self.stderr + data)[-10_000:]

    def processEnded(self, reason: Failure) -> None:
        reason.trap(ProcessDone, ProcessTerminated)
        self.ended.callback(None)


class _Serial(Protocol):
    """The guest's serial console, which runs a shell."""

    def __init__(self) -> None:
        self.text = ""
        self.waiting = _Waiting()

    def dataReceived(self, data: bytes) -> None:
        self.text += data.decode(errors="replace")
        self.waiting.check()


class Machine:
    """A QEMU process, with a QMP control connection for the test.

    :ivar address: a second QMP socket, formatted for the adapter's ``socket`` option.
    :ivar events: all QMP events received so far, oldest first.
    """

    def __init__(self, name: str, folder: Path) -> None:
        self.name = name
        self.folder = folder
        self.socket = folder / f"{name}.watched"
        self.address = f"unix:{self.socket}"
        self.events: list[QmpEvent] = []
        self.ended = False
        self._waiting = _Waiting()
        self._control: QMP | None = None
        self._commands = 0
        self._process = _Process()
        self._serial = _Serial()
        self._listening: list[Any] = []

    async def start(
        self, *arguments: str, incoming: bool = False, guest: Guest | None = None, fill_mib: int = 0
    ) -> None:
        """Start QEMU and connect to it. With a ``guest`` that is not ``incoming``, also wait for its shell."""
        control, serial = self.folder / f"{self.name}.control", self.folder / f"{self.name}.serial"
        self._listen(control, self._new_control)
        self._listen(serial, lambda: self._serial)
        # Kill QEMU when the test process exits, even if that process is killed.
        command = ["setpriv", "--pdeathsig", "KILL", PROGRAM, *_HARDWARE, "-name", self.name]
        command += ["-chardev", f"socket,id=serial,path={serial}", "-serial", "chardev:serial"]
        # The adapter's socket comes first, so that it exists by the time the control connection is made.
        command += ["-qmp", f"unix:{self.socket},server=on,wait=off", "-qmp", f"unix:{control}"]
        command += guest.arguments(fill_mib) if guest else ()
        command += ["-incoming", "tcp:127.0.0.1:0"] if incoming else []
        cast(IReactorProcess, reactor).spawnProcess(self._process, command[0], [*command, *arguments], env=None)
        self._process.ended.addCallback(self._has_ended)
        await self.until(lambda: self._control is not None or self.ended, "QEMU starts")
        if self._control is None:
            raise AssertionError(f"QEMU ended: {self._process.stderr.decode()}")
        await self._control.greeted
        await self.execute("qmp_capabilities")
        if guest and not incoming:
            await self._serial.waiting.until(lambda: _READY in self._serial.text, "the guest is ready")

    def _listen(self, path: Path, new: Callable[[], Protocol]) -> None:
        class Connections(Factory):
            noisy = False

            def buildProtocol(self, addr: object) -> Protocol:
                return new()

        self._listening.append(cast(IReactorUNIX, reactor).listenUNIX(str(path), Connections()))

    def _new_control(self) -> QMP:
        self._control = QMP(reactor, WAIT_S, self._on_event)
        reactor.callLater(0, self._waiting.check)
        return self._control

    def _on_event(self, event: QmpEvent) -> None:
        self.events.append(event)
        self._waiting.check()

    def _has_ended(self, _: None) -> None:
        self.ended = True
        self._waiting.check()

    # --- operations for tests ------------------------------------------------------------------

    async def execute(self, command: str, arguments: Mapping[str, object] | None = None) -> Any:
        """Run a QMP command and return its response."""
        assert self._control is not None
        return await self._control.execute(command, cast(Any, Any), arguments)

    async def shell(self, command: str) -> str:
        """Run a command in the guest's shell and return its output."""
        self._commands += 1
        end = f"end-of-{self._commands}:"
        start = len(self._serial.text)
        assert self._serial.transport is not None
        self._serial.transport.write(f"{command}; echo end-of-$(({self._commands})):\n".encode())
        await self._serial.waiting.until(lambda: end in self._serial.text[start:], f"the guest runs {command!r}")
        return self._serial.text[start:].split(end)[0].replace("\r", "").strip()

    def send_shell(self, command: str) -> None:
        """Send a command to the guest's shell without waiting for it."""
        assert self._serial.transport is not None
        self._serial.transport.write(f"{command}\n".encode())

    def until(self, condition: Callable[[], bool], what: str) -> Deferred[None]:
        """Return a Deferred that fires once ``condition`` is true. It is checked now and after each event."""
        return self._waiting.until(condition, f"{self.name}: {what}")

    def until_event(self, name: str, times: int = 1, **data: object) -> Deferred[None]:
        """Return a Deferred that fires once ``times`` events with this name and data have arrived."""
        return self.until(lambda: len(self.of(name, **data)) >= times, f"{name} {data}")

    def of(self, name: str, **data: object) -> list[QmpEvent]:
        """Return the events with this name whose data includes ``data``."""
        return [each for each in self.events if each.name == name and data.items() <= each.data.items()]

    async def enable(self, *capabilities: str) -> None:
        """Enable migration capabilities."""
        wanted = [{"capability": name, "state": True} for name in capabilities]
        await self.execute("migrate-set-capabilities", {"capabilities": wanted})

    async def incoming_uri(self) -> str:
        """Return the URI on which this QEMU accepts an incoming migration."""
        (address,) = (await self.execute("query-migrate"))["socket-address"]
        return f"tcp:{address['host']}:{address['port']}"

    async def begin_migration_to(self, destination: Machine) -> None:
        """Start a migration without waiting for it."""
        await self.execute("migrate", {"uri": await destination.incoming_uri()})

    async def migrate_to(self, destination: Machine) -> None:
        """Migrate, and wait until the destination runs. The source process stays alive with its guest paused."""
        await self.enable("events")
        await destination.enable("events")
        resumed = len(destination.of("RESUME"))
        await self.begin_migration_to(destination)
        await self.until_event("MIGRATION", status="completed")
        await destination.until_event("RESUME", times=resumed + 1)

    def signal(self, name: str) -> None:
        """Send the process a signal, such as ``STOP``."""
        if self._process.transport is not None and not self.ended:
            with contextlib.suppress(ProcessExitedAlready):
                self._process.transport.signalProcess(getattr(signal, f"SIG{name}"))

    async def stop(self) -> None:
        """Kill the process and close its sockets."""
        if self._process.transport is not None:
            self.signal("KILL")
            await self.until(lambda: self.ended, "QEMU ends")
        for each in self._listening:
            await each.stopListening()
        self._listening = []
        if self._control is not None:
            self._control.give_up("the test is over")


class Wanderer:
    """A guest that can migrate repeatedly while keeping the same QMP address.

    :ivar address: the QMP address, which points to the current machine.
    :ivar machine: the machine that currently runs the guest.
    """

    def __init__(self, case: QemuCase, machine: Machine) -> None:
        self.machine = machine
        self._case = case
        self._moves = 0
        self._link = machine.folder / "wanderer"
        self.address = f"unix:{self._link}"
        self._point()

    def _point(self) -> None:
        """Point the address at the current machine, by replacing a symlink atomically."""
        new = self._link.with_suffix(".new")
        new.symlink_to(self.machine.socket)
        new.rename(self._link)

    async def move(self, until_reported: Callable[[int], Awaitable[object]]) -> None:
        """Migrate to a new machine. Await ``until_reported`` with the number of moves so far, then stop the old one."""
        self._moves += 1
        source = self.machine
        destination = await self._case.machine(f"{self._link.name}{self._moves}", incoming=True)
        await source.migrate_to(destination)
        self.machine = destination
        self._point()
        await until_reported(self._moves)
        await source.stop()


class QemuCase(unittest.TestCase):
    """A base class for tests that start QEMU machines. The tests are skipped if QEMU is unavailable."""

    timeout = 2 * WAIT_S

    def setUp(self) -> None:
        self._skip_for(missing_programs())
        # A socket path is limited to 107 bytes, and trial's temporary directories are deeply nested.
        self.folder = Path(tempfile.mkdtemp(prefix="qemu-"))
        self.addCleanup(shutil.rmtree, self.folder)

    def _skip_for(self, why: str) -> None:
        if why:
            raise unittest.SkipTest(why)

    def guest(self) -> Guest:
        """Return the Linux guest image, or skip the test if it is unavailable."""
        try:
            return guest()
        except GuestMissing as error:
            self._skip_for(str(error))
            raise

    async def machine(self, name: str, *arguments: str, **wanted: Any) -> Machine:
        """Start a machine. ``arguments`` are passed to QEMU, and ``wanted`` to :meth:`Machine.start`."""
        machine = Machine(name, self.folder)
        self.addCleanup(lambda: Deferred.fromCoroutine(machine.stop()))
        await machine.start(*arguments, **wanted)
        return machine

    async def wanderer(self, **wanted: Any) -> Wanderer:
        """Start a guest that can migrate repeatedly."""
        return Wanderer(self, await self.machine("wanderer0", **wanted))
