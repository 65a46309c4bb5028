"""``vbcast hook``: what hypervisors run at certain moments, and wait for."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
import syslog
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any, TypeVar
from xml.etree import ElementTree

import attrs
import click

from txvbcast.cli.exit_codes import CommandError, ExitCode
from txvbcast.cli.session import DURATION, CommandSession, node_command, printable, to_ms
from txvbcast.cli.subprocesses import end_change
from txvbcast.config.units import format_duration

#: Where libvirt, from 6.5.0 on, looks for more than one script.
INSTALL_AT = "/etc/libvirt/hooks/qemu.d/vbcast"
#: The part of the bound that is kept for all but the node's own waiting.
_OVERHEAD = 0.2
#: How long the end of an announcement may take.
END_S = 2.0
#: So long the node's own adapter may take to hear of the guest, before the hook's announcement is left to its time.
HANDOVER_S = 30.0
HANDOVER_PAUSE_S = 0.2
#: A domain's description that is larger is not looked at.
XML_BYTES_MAX = 4 * 1024 * 1024
#: A note that is older is of a daemon, or a node, that has lost its way.
NOTE_S_MAX = 600.0
#: A guest that comes is prepared at once, or as soon as other hook scripts have ended.
COMING_S_MAX = 30.0
#: How the installed script hears that the cluster refuses a guest: 1 is also how Python ends when it crashes.
REFUSED_STATUS = 99
_BEGINS = ("migrate begin", "restore begin")
_ENDS = ("stopped end", "release end")

Result = TypeVar("Result")


@click.group()
def hook() -> None:
    """What hypervisors run at certain moments, and wait for."""


@hook.command()
@click.option(
    "--bound",
    type=DURATION,
    default="5s",
    show_default=True,
    envvar="VBCAST_HOOK_BOUND",
    help="How long a guest may be held; default $VBCAST_HOOK_BOUND.",
)
@click.option(
    "--expect", type=DURATION, metavar="DURATION", help="How long it will take; default: the node's estimate."
)
@click.option("--veto", is_flag=True, help="Refuse a guest if the cluster says that the absence is unsafe now.")
@click.option("--veto-status", type=int, default=int(ExitCode.REFUSED), hidden=True, help="For the installed script.")
@click.option("--state", type=click.Path(path_type=Path), metavar="DIR", help="Where announcements are noted.")
@click.option("--install", is_flag=True, help="Write the hook script with these options, instead of being it.")
@click.option(
    "--path", type=click.Path(path_type=Path), default=INSTALL_AT, show_default=True, help="Where --install writes it."
)
@click.argument("words", nargs=-1, metavar="[GUEST OPERATION SUBOPERATION EXTRA]")
@node_command
def libvirt(
    session: CommandSession,
    bound: float,
    expect: float | None,
    veto: bool,
    veto_status: int,
    state: Path | None,
    install: bool,
    path: Path,
    words: tuple[str, ...],
) -> int:
    """Be libvirt's hook script for QEMU: hold an incoming guest until the cluster knows.

    \b
    libvirt runs it with its four words and the guest's description on stdin. At `migrate begin` (on
    the destination) and at `restore begin` it announces to the node that a guest moves in, and waits
    for the cluster's word, for --bound at most. It ends with 0 whatever happens, unless --veto says
    otherwise; what went wrong is said on stderr and to syslog. It never calls libvirt.

    \b
    --install writes the script, which libvirt sees after the next start of its daemon. It notes those
    two moments and announces the guest at `prepare begin`: an offline migration never gets there.
    """
    hook = LibvirtHook(session, bound, expect, veto_status if veto else None, _state(state))
    if install:
        return _install(hook, path)
    if len(words) != 4:
        raise click.UsageError("expected the four words of libvirt's hooks: GUEST OPERATION SUBOPERATION EXTRA")
    guest, operation, suboperation, _ = words
    try:
        return hook.on_moment(guest, f"{operation} {suboperation}")
    except OSError as error:
        say(f"{guest}: what was announced cannot be noted: {error}")
        return ExitCode.DONE


@hook.command(name="hand-over", hidden=True)
@click.option("--state", type=click.Path(path_type=Path), required=True)
@click.argument("guest")
@node_command
def hand_over(session: CommandSession, state: Path, guest: str) -> None:
    """Wait until the node's own adapter has announced the guest too, then end the hook's announcement."""
    LibvirtHook(session, END_S, None, None, state).hand_over(guest)


def say(text: str) -> None:
    """For people: libvirt forgets what a hook that succeeds writes to stderr."""
    click.echo(f"vbcast: {printable(text)}", err=True)
    syslog.syslog(syslog.LOG_WARNING, f"vbcast hook libvirt: {printable(text)}")


def _state(chosen: Path | None) -> Path:
    if chosen is not None:
        return chosen.absolute()
    if os.geteuid() == 0:
        return Path("/run/vbcast-hook")
    return Path.home() / ".local" / "state" / "vbcast-hook"


@attrs.frozen
class Note:
    """What is kept between two calls of the hook: the change that was announced, and at which moment."""

    change_id: int
    moment: str


@attrs.frozen
class Word:
    """What the cluster says of an announcement.

    :ivar unsafe: why it cannot afford it, else empty; a node without a cluster has its own reasons, and no veto.
    """

    change_id: int
    confirmed: bool
    unsafe: str = ""
    is_veto: bool = False


@attrs.frozen
class LibvirtHook:
    """One run of the hook.

    :ivar veto_status: how it ends for a guest that the cluster refuses; None if nobody is refused.
    :ivar state: holds a note for each guest whose move is announced, and the script's own for each that is coming.
    """

    session: CommandSession
    bound_s: float
    expect_s: float | None
    veto_status: int | None
    state: Path

    def on_moment(self, guest: str, moment: str) -> int:
        """What libvirt says; the exit code.

        :raises OSError: the note cannot be kept.
        """
        if moment == "prepare begin":
            moment = self._coming(guest)
        if moment in _BEGINS:
            return self._begin(guest, moment)
        note = self._noted(guest)
        if note is not None and moment in _ENDS:
            self._end(guest, note, "failed")
        elif note is not None and moment == "started begin":
            self._on_started(guest, note)
        return ExitCode.DONE

    # --- begin ---

    def _begin(self, guest: str, moment: str) -> int:
        before = self._noted(guest)
        try:
            word = within(self.bound_s, lambda: self._announce(guest, before))
        except CommandError as failed:
            say(f"{guest} moves in without the cluster's word: {failed.message}")
            return ExitCode.DONE
        why = f"the cluster cannot afford it: {word.unsafe}" if word.unsafe else "the cluster did not confirm in time"
        if word.is_veto and self.veto_status is not None:
            say(f"{guest} is refused: {why}")
            self._send_end(guest, word.change_id, "cancelled")
            return self.veto_status
        if not word.confirmed:
            say(f"{guest} moves in all the same: {why}")
        self.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._path(guest).write_text(json.dumps(attrs.asdict(Note(word.change_id, moment))))
        return ExitCode.DONE

    def _announce(self, guest: str, before: Note | None) -> Word:
        """Have the node say that the guest moves in, and wait for the cluster's word.

        :param before: what was announced for it already.
        :raises CommandError: the node does not know.
        """
        if before is not None and self._goes_on(before):
            return Word(before.change_id, confirmed=True)
        answer = self.session.api.send("POST", "/v1/inactive", body=self._body(guest))
        unsafe = str(answer.to_json().get("unsafe") or "")
        is_veto = bool(unsafe) and self.veto_status is not None and self._has_quorum()
        return Word(answer.field("change_id", int), answer.field("confirmed", bool), unsafe, is_veto)

    def _goes_on(self, note: Note) -> bool:
        """Whether what was announced for the guest before, and is not over, will do: libvirt has begun again.

        It gets its full time again.  One that the cluster has not confirmed is taken back.
        """
        changes = self.session.api.get("/v1/inactive").objects("changes")
        wanted = {"change_id": note.change_id, "source": "hook", "outcome": None}
        same = [each for each in changes if wanted.items() <= each.items()]
        if same and same[0].get("confirmed"):
            expected_ms = same[0].get("announced_ms") if self.expect_s is None else to_ms(self.expect_s)
            self.session.api.send("PATCH", f"/v1/inactive/{note.change_id}", body={"expected_ms": expected_ms})
            return True
        if same:
            end_change(self.session, note.change_id, "cancelled")
        return False

    def _has_quorum(self) -> bool:
        """Whether it is the cluster that speaks, not a node that has lost it."""
        status = self.session.api.get("/v1/status")
        return status.to_json().get("master") is not None and status.field("quorum", dict).get("ok") is True

    def _body(self, guest: str) -> dict[str, Any]:
        wait_ms = max(to_ms(self.bound_s * (1 - _OVERHEAD)), 1)
        body = {"kind": "migrate_in", "source": "hook", "facts": _facts(guest), "wait_ms": wait_ms}
        return body if self.expect_s is None else {**body, "expected_ms": to_ms(self.expect_s)}

    # --- between ---

    def _path(self, guest: str) -> Path:
        return self.state / f"{guest}.json"

    def _noted(self, guest: str) -> Note | None:
        """What was announced for a guest."""
        try:
            return Note(**json.loads(_recent(self._path(guest), NOTE_S_MAX)))
        except (ValueError, TypeError):
            return None

    def _coming(self, guest: str) -> str:
        """At which moment the script has heard that a guest is coming, if it was just now; else empty."""
        path = self.state / f"{guest}.coming"
        moment = _recent(path, COMING_S_MAX).strip()
        path.unlink(missing_ok=True)
        return moment

    def _on_started(self, guest: str, note: Note) -> None:
        """The guest's process runs here.  A restored guest is complete; of one that migrates all is still to come."""
        if note.moment == "restore begin":
            self._end(guest, note, "done")
            return
        if not _receives_memory():  # it was migrated offline, and started at once
            self._end(guest, note, "cancelled")
            return
        # No hook tells the end of a migration that ends well.  If the node listens to libvirt itself, its own
        # announcement takes over; a process that libvirt does not wait for waits for that.
        words = [_program(), "hook", "hand-over", "--node", self.session.api.url, "--state", str(self.state)]
        nothing = subprocess.DEVNULL
        subprocess.Popen([*words, "--", guest], stdin=nothing, stdout=nothing, stderr=nothing, start_new_session=True)

    def hand_over(self, guest: str) -> None:
        """End the hook's announcement once the node has one of its own; without that it is left to its time.

        :raises OSError: the note cannot be read.
        """
        until_s = time.monotonic() + HANDOVER_S
        while (note := self._noted(guest)) is not None:
            if self._is_taken_over(note):
                self._end(guest, note, "done")
            elif time.monotonic() > until_s:
                self._path(guest).unlink(missing_ok=True)
            else:
                time.sleep(HANDOVER_PAUSE_S)

    def _is_taken_over(self, note: Note) -> bool:
        try:
            changes = self.session.api.get("/v1/inactive").field("changes", list)
        except CommandError:
            return False
        return any(
            isinstance(change, dict)
            and change.get("kind") == "migrate_in"
            and str(change.get("source")).startswith("libvirt")
            and change.get("change_id", 0) > note.change_id
            for change in changes
        )

    # --- end ---

    def _end(self, guest: str, note: Note, outcome: str) -> None:
        self._path(guest).unlink(missing_ok=True)
        self._send_end(guest, note.change_id, outcome)

    def _send_end(self, guest: str, change_id: int, outcome: str) -> None:
        try:
            within(END_S, lambda: end_change(self.session, change_id, outcome))
        except CommandError as failed:
            if failed.kind != "not-found":  # its time limit was quicker
                say(f"{guest}: the node does not know that change {change_id} is over: {failed.message}")


def _recent(path: Path, age_s_max: float) -> str:
    """The text of a file that was written so lately; of any other, or none, it is empty."""
    try:
        with path.open(errors="replace") as file:
            age_s = time.time() - os.fstat(file.fileno()).st_mtime
            return file.read() if abs(age_s) <= age_s_max else ""
    except (FileNotFoundError, NotADirectoryError):
        return ""


def _receives_memory() -> bool:
    """Whether the guest's QEMU waits for a migration, by its command line; also if that cannot be found."""
    uuid = (_description().findtext("uuid") or "no UUID").encode()
    found = []
    for path in Path("/proc").glob("[0-9]*/cmdline"):
        with suppress(OSError):  # it has ended meanwhile
            words = path.read_bytes().split(b"\0")
            if uuid in words:
                found.append(b"-incoming" in words)
    return not found or any(found)


def within(bound_s: float, ask: Callable[[], Result]) -> Result:
    """What ``ask`` returns or raises, if it does so in time: in a thread, because nothing else bounds it as a whole.

    :raises CommandError: it does not.
    """
    answers: SimpleQueue[Callable[[], Result]] = SimpleQueue()

    def run() -> None:
        try:
            result = ask()
        except CommandError as failed:
            failure = failed
            answers.put(lambda: _raise(failure))
        else:
            answers.put(lambda: result)

    threading.Thread(target=run, daemon=True).start()
    try:
        answer = answers.get(timeout=bound_s)
    except Empty:
        raise CommandError("unreachable", f"the node did not answer within {format_duration(bound_s)}") from None
    return answer()


def _raise(failed: CommandError) -> Any:
    raise failed


def _description() -> ElementTree.Element:
    """The guest's description on stdin; an empty one if it makes no sense."""
    try:
        return ElementTree.fromstring(sys.stdin.buffer.read(XML_BYTES_MAX))
    except (ElementTree.ParseError, ValueError):
        return ElementTree.Element("domain")


def _facts(guest: str) -> dict[str, object]:
    """What is known of the guest; its memory makes the estimate better."""
    memory_kib = _description().findtext("memory[@unit='KiB']") or ""
    memory = {"memory_bytes": int(memory_kib) * 1024} if memory_kib.isdecimal() else {}
    return {"guest": printable(guest), **memory}


# --- the script -------------------------------------------------------------------------------


def _program() -> str:
    return str(Path(sys.executable).with_name("vbcast"))


def _install(hook: LibvirtHook, path: Path) -> int:
    options = ["--node", hook.session.api.url, "--bound", format_duration(hook.bound_s)]
    options += ["--state", str(hook.state)]
    if hook.expect_s is not None:
        options += ["--expect", format_duration(hook.expect_s)]
    if hook.veto_status is not None:
        options += ["--veto", "--veto-status", str(REFUSED_STATUS)]
    script = _SCRIPT.format(
        state=shlex.quote(str(hook.state)),
        command=shlex.join([_program(), "hook", "libvirt", *options]),
        last="exit 0" if hook.veto_status is None else f'[ "$?" -ne {REFUSED_STATUS} ]',
    )
    if path.exists() and _MARK not in path.read_text(errors="replace"):
        raise click.UsageError(f"--path: {str(path)!r} is there already and was not written by this command")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(script)
        path.chmod(0o755)
    except OSError as error:
        raise click.UsageError(f"--path: cannot write {str(path)!r}: {error.strerror}") from error
    text = f"{path} is written; restart libvirt's daemon (virtqemud or libvirtd) if it knew of no hooks before"
    hook.session.emit({"path": str(path)}, text)
    return ExitCode.DONE


_MARK = "vbcast hook libvirt --install"

_SCRIPT = f"""\
#!/bin/sh
# Written by: {_MARK}
# libvirt runs this for every guest, and waits: GUEST OPERATION SUBOPERATION EXTRA, its description on stdin.
case "$2 $3" in
    "migrate begin" | "restore begin")
        # It is announced when it is prepared to run: a guest that is migrated offline is not.
        mkdir -p -m 700 {{state}} && echo "$2 $3" >{{state}}/"$1".coming && exit 0 ;;
    "prepare begin") [ -e {{state}}/"$1".coming ] || exit 0 ;;
    "started begin" | "stopped end" | "release end") [ -e {{state}}/"$1".json ] || exit 0 ;;
    *) exit 0 ;;
esac
{{command}} -- "$@" >/dev/null
{{last}}
"""
