"""Notices by itself that this node stood still, and that its machine was loaded from a saved state or is another one.

The node's core sees that its own ticks come late, and asks before it acts.  This adapter sees what no
clock of the core can show: that the machine slept (CLOCK_BOOTTIME), that it was moved or loaded (vmclock),
that it is of another generation, and that it is a clone with an id of its own.
"""

from __future__ import annotations

import hashlib
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, TypeVar

import attrs
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from zope.interface import implementer

from txvbcast.adapters.generation import CorruptRecord, GenerationRecord, MachineIdentity, read_file
from txvbcast.adapters.options import AdapterOptions
from txvbcast.adapters.polling import PlatformUnreachable, Poller
from txvbcast.adapters.uevents import Uevents
from txvbcast.adapters.vmclock import VmclockPage
from txvbcast.interfaces import AdapterContext, IChangeAdapter, IChangeSink
from txvbcast.runtime import machine_id

log = Logger()

_Source = TypeVar("_Source")

VMCLOCK: Final = "/dev/vmclock0"
#: In data_dir: the generation that was seen last.
RECORD: Final = "pause.json"
#: A round of looking is a few reads; the poller wants a bound.
_ROUND_S_MAX: Final = 10.0
#: Two readings of one clock with another between them that are further apart were interrupted.
_AT_ONCE_S: Final = 0.005
_AT_ONCE_TRIES: Final = 5


@attrs.frozen
class Clocks:
    """The clocks of this machine, in seconds.

    :ivar monotonic_s: stands still while the machine sleeps.
    :ivar boottime_s: goes on.
    """

    monotonic_s: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_MONOTONIC)
    boottime_s: Callable[[], float] = lambda: time.clock_gettime(time.CLOCK_BOOTTIME)

    def ahead_s(self) -> float:
        """By how much the second is ahead of the first; the same until the machine sleeps."""
        ahead_s = 0.0
        for _ in range(_AT_ONCE_TRIES):
            before_s = self.monotonic_s()
            boottime_s = self.boottime_s()
            ahead_s = boottime_s - before_s
            if self.monotonic_s() - before_s < _AT_ONCE_S:
                break  # else this process was interrupted between the two
        return ahead_s


@attrs.frozen
class PauseSettings:
    """The options; see ``docs/adapters/pause.md``.

    :ivar uevents_wanted: whether the configuration asks for them: then it is said that they cannot be had.
    :ivar vmclock_wanted: the same of the vmclock.
    """

    interval_s: float
    read_interval_s: float
    shortest_s: float
    steal_percent: int
    proc_stat: str
    uevents: bool
    uevents_wanted: bool
    vmclock: str
    vmclock_wanted: bool
    generation_files: tuple[str, ...]


def is_supported() -> bool:
    """Whether this system has the clocks."""
    return hasattr(time, "CLOCK_BOOTTIME")


def make(options: Mapping[str, object], surroundings: AdapterContext) -> PauseAdapter:
    """The adapter with these options.

    :raises ValueError: an option, or a system without the clocks.
    """
    given = AdapterOptions(options)
    settings = PauseSettings(
        interval_s=given.duration_s("interval", "100ms", least_s=0.01),
        read_interval_s=given.duration_s("read_interval", "1s", least_s=0.01),
        shortest_s=given.duration_s("shortest", "500ms"),
        steal_percent=given.number("steal_percent", 10, 1, 100),
        proc_stat=given.text("proc_stat", "/proc/stat"),
        uevents=given.flag("uevents", True),
        uevents_wanted="uevents" in options,
        vmclock=given.text("vmclock", VMCLOCK),
        vmclock_wanted="vmclock" in options,
        generation_files=given.texts("generation_files"),
    )
    given.finish()
    if not is_supported():
        raise ValueError("it needs the clocks of Linux")
    return PauseAdapter(settings, surroundings, Clocks())


@implementer(IChangeAdapter)
class PauseAdapter:
    """See the module.  Signs of a pause are gathered as they are found, and told together."""

    kinds: tuple[str, ...] = ()

    def __init__(self, settings: PauseSettings, surroundings: AdapterContext, clocks: Clocks) -> None:
        self._settings = settings
        self._reactor: Any = surroundings.reactor
        self._clocks = clocks
        self._steal = _Steal(settings.proc_stat)
        self._record = GenerationRecord(surroundings.data_dir / RECORD)
        self._compared: set[str] = set()
        self._machine: dict[str, str] = {}
        self._signs: list[str] = []
        self._loaded = False
        self._page: VmclockPage | None = None
        self._disruption: int | None = None
        self._uevents: Uevents | None = None
        self._poller: Poller | None = None
        self._next: IDelayedCall | None = None
        self._expected_s = 0.0
        self._ahead_s = 0.0

    def start(self, sink: IChangeSink) -> None:
        """Compare the generation with that of the last run, before anything else; then go on watching."""
        self._sink = sink
        self._machine = machine_id.signs()
        self._load_record()
        self._ahead_s = self._clocks.ahead_s()
        self._expect()
        self._poller = Poller(self._reactor, self._look, self._settings.read_interval_s, _ROUND_S_MAX, sink.lost)
        self._poller.start()  # looks at once
        self._pass_note_on()

    def stop(self) -> None:
        """Watch no more."""
        if self._poller is not None:
            self._poller.stop()
        if self._next is not None and self._next.active():
            self._next.cancel()
        if self._uevents is not None:
            self._uevents.close()
            self._uevents = None
        if self._page is not None:
            self._page.close()
            self._page = None

    # --- standing still --------------------------------------------------------------------

    def _expect(self) -> None:
        if self._next is not None and self._next.active():
            self._next.cancel()
        self._expected_s = self._clocks.monotonic_s() + self._settings.interval_s
        self._next = self._reactor.callLater(self._settings.interval_s, self._tick)

    def _tick(self) -> None:
        with suppress(PlatformUnreachable):  # the next round of looking says so, if that goes on
            self._look_at_page()
        self._tell()

    def _tell(self) -> None:
        """Tell of the signs that were found since the last time, with what the clocks say about it."""
        signs, self._signs = self._signs, []
        loaded, self._loaded = self._loaded, False
        before_s, self._ahead_s = self._ahead_s, self._clocks.ahead_s()
        slept_s = self._if_long(self._ahead_s - before_s)
        late_s = self._if_long(self._clocks.monotonic_s() - self._expected_s)
        self._expect()  # first, because what is told may stop this adapter
        if slept_s:
            signs.append(f"this machine slept: CLOCK_BOOTTIME went {slept_s:.1f} s further than CLOCK_MONOTONIC")
        if signs:
            self._sink.paused(late_s + slept_s, "; ".join([*signs, *self._circumstances(late_s)]), loaded)
        elif late_s:
            # The core's own ticks were as late, so the node has asked already; this is for people.
            why = "; ".join(self._circumstances(late_s))
            log.info("this node stood still for about {late_s:.1f} s: {why}", late_s=late_s, why=why)

    def _if_long(self, pause_s: float) -> float:
        """A pause that is long enough to be told, else 0."""
        return pause_s if pause_s >= self._settings.shortest_s else 0.0

    def _circumstances(self, late_s: float) -> list[str]:
        """What is not a sign by itself."""
        found = [f"a timer came {late_s:.1f} s late"] if late_s else []
        stolen = self._steal.percent()
        if stolen is not None and stolen >= self._settings.steal_percent:
            found.append(f"the host took {stolen:.0f} % of the CPU time that this machine wanted to have")
        return found

    # --- everything else -------------------------------------------------------------------

    async def _look(self) -> None:
        """One round: whatever cannot be read is said, and the rest is looked at all the same."""
        problems = []
        for step in (
            self._look_at_vmclock,
            self._look_at_files,
            self._look_at_uevents,
            self._tell,
            self._look_at_machine,
            self._save_record,  # last: after a crash the node is rather told twice than never
        ):
            try:
                step()
            except PlatformUnreachable as error:
                problems.append(str(error))
        self._steal.sample()
        if problems:
            raise PlatformUnreachable("; ".join(problems))
        self._sink.connected(self._where())

    def _look_at_vmclock(self) -> None:
        settings = self._settings
        if self._page is None:
            self._page = _opened(lambda: VmclockPage(settings.vmclock), settings.vmclock_wanted)
        self._look_at_page()

    def _look_at_page(self) -> None:
        """Compare what the hypervisor says with what it said before."""
        if self._page is None:
            return
        path, reading = self._settings.vmclock, self._page.read()
        if self._disruption not in (None, reading.disruption):
            self._signs.append(f"the disruption marker of {path} changed: this machine was moved or loaded")
        self._disruption = reading.disruption
        if reading.generation is not None:
            self._compare(path, str(reading.generation))

    def _look_at_files(self) -> None:
        problems = []
        for path in self._settings.generation_files:
            try:
                self._compare(path, hashlib.sha256(read_file(path)).hexdigest())
            except FileNotFoundError:
                problems.append(f"generation_files: there is no {path}")
            except PlatformUnreachable as error:
                problems.append(f"generation_files: {error}")
        if problems:
            raise PlatformUnreachable("; ".join(problems))

    def _look_at_uevents(self) -> None:
        settings = self._settings
        if settings.uevents and self._uevents is None:
            self._uevents = _opened(lambda: Uevents(self._reactor, self._on_uevent), settings.uevents_wanted)
        if self._uevents is not None:
            self._uevents.check()

    def _on_uevent(self) -> None:
        self._add_loaded("the kernel has a new VM generation id")
        self._tick()

    def _look_at_machine(self) -> None:
        """A clone that runs on is another machine as soon as it has got an id of its own."""
        before, now = self._machine, machine_id.signs()
        self._machine = {**before, **now}
        evidence = machine_id.difference(before, now)
        if evidence:
            self._sink.doubted(evidence)

    # --- the generation --------------------------------------------------------------------

    def _compare(self, path: str, generation: str) -> None:
        """Compare what a path says with what it said before, in this run or an earlier one."""
        seen = self._record.seen
        before = seen.generations.get(path)
        first = path not in self._compared
        self._compared.add(path)
        if before == generation:
            return
        self._record.note(attrs.evolve(seen, generations={**seen.generations, path: generation}))
        # The hypervisors that have a vmclock count from 0, which none says after loading a snapshot.
        switched_on = first and path == self._settings.vmclock and generation == "0"
        if before is None or switched_on:
            return
        if path == self._settings.vmclock:
            self._add_loaded(f"the generation counter of {path} is {generation} and was {before}")
        else:
            self._add_loaded(f"the content of {path} is another than before")

    def _add_loaded(self, sign: str) -> None:
        self._signs.append(sign)
        self._loaded = True

    def _load_record(self) -> None:
        try:
            self._record.load()
        except CorruptRecord as error:
            self._add_loaded(f"{error}, so it is not known which generation of this machine ran last")
            self._record.note(MachineIdentity())

    def _pass_note_on(self) -> None:
        """An earlier program has stopped the node for a change; this one lets it go on as a new disk."""
        seen = self._record.seen
        if seen.changed:
            self._sink.doubted(seen.changed)
            self._record.note(attrs.evolve(seen, changed=""))  # the next round writes it

    def _save_record(self) -> None:
        if not self._record.saved:
            self._record.save()

    def _where(self) -> str:
        heard = ["the clocks of this machine"]
        heard += [self._settings.vmclock] if self._page is not None else []
        heard += self._settings.generation_files
        heard += ["uevents"] if self._uevents is not None else []
        return ", ".join(heard)


def _opened(source: Callable[[], _Source], wanted: bool) -> _Source | None:
    """What ``source`` opens; None if it cannot be had and nobody has asked for it.

    :raises PlatformUnreachable: it cannot be had, and it is wanted.
    """
    try:
        return source()
    except PlatformUnreachable:
        if wanted:
            raise
        return None


class _Steal:
    """CPU time that the host gave to others while this machine wanted it, from ``/proc/stat``."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._last: tuple[int, int] | None = None

    def sample(self) -> None:
        """From now on."""
        self._last = self._ticks()

    def percent(self) -> float | None:
        """Its part of all CPU time since the last sample; None if that cannot be told."""
        now = self._ticks()
        if now is None or self._last is None or now[1] <= self._last[1]:
            return None
        return 100.0 * (now[0] - self._last[0]) / (now[1] - self._last[1])

    def _ticks(self) -> tuple[int, int] | None:
        """Stolen, and all, of all CPUs since the start; None where the system does not say."""
        try:
            words = read_file(self._path).partition(b"\n")[0].split()
        except (FileNotFoundError, PlatformUnreachable):
            return None
        # user nice system idle iowait irq softirq steal; what follows is part of the first two.
        numbers = words[1:9]
        if words[:1] != [b"cpu"] or len(numbers) < 8 or not all(number.isdigit() for number in numbers):
            return None
        ticks = [int(number) for number in numbers]
        return ticks[7], sum(ticks)
