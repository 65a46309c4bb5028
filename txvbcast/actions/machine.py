"""The real processes and files behind the commands of actions."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.failure import Failure

from txvbcast.config.actions import ActionConfig
from txvbcast.node.command_process import CommandProcess, CommandSpec, ProcessResult, program_problem
from txvbcast.wire.actions import HostReport, decode_command, encode_command

log = Logger()

#: The folder in the data directory that holds each action's files. An automatic repair leaves it in place.
DIRECTORY_NAME: Final = "actions"
_REPORT: Final = ".report"
_LOCK: Final = ".lock"


class LocalMachine:
    """Runs commands as child processes, and keeps each action's last report in a file.

    It implements :class:`~txvbcast.actions.runner.Machine`, and creates no file before its first command.

    :param reactor: provides processes, timers and threads.
    """

    def __init__(self, reactor: Any, data_dir: Path) -> None:
        self._reactor = reactor
        self._directory = data_dir.absolute() / DIRECTORY_NAME

    def start(self, action: str, command: CommandSpec, on_end: Callable[[ProcessResult], None]) -> CommandProcess:
        """Start a command of an action, after terminating any that a crashed node has left running."""
        process = CommandProcess(self._reactor, attrs.evolve(command, lock=self._directory / (action + _LOCK)), on_end)
        process.start()
        return process

    def save(self, action: str, report: HostReport) -> Deferred[None]:
        """Durably replace the saved report of an action. An error is only logged."""

        def failed(failure: Failure) -> None:
            text = "cannot save the result of run {run}: {error}; it is lost if the node stops before committing it"
            log.warn(text, run=report.run, error=failure.getErrorMessage())

        path, pool = self._directory / (action + _REPORT), self._reactor.getThreadPool()
        return deferToThreadPool(self._reactor, pool, _replace, path, encode_command(report)).addErrback(failed)

    def load(self) -> Mapping[str, HostReport]:
        """Return the last saved report of each action. An unreadable file is logged and ignored."""
        reports = {}
        for path in self._directory.glob(f"*{_REPORT}"):
            try:
                report = decode_command(path.read_bytes())
            except OSError:
                report = None
            if isinstance(report, HostReport):
                reports[path.stem] = report
            else:
                log.warn("ignoring {path}, which is unreadable or corrupt", path=str(path))
        return reports


def _replace(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    new = path.with_suffix(".new")
    with open(new, "wb", opener=lambda name, flags: os.open(name, flags, 0o600)) as file:
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
    new.replace(path)
    for directory in (path.parent, path.parent.parent):
        descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)


def action_problems(actions: Mapping[str, ActionConfig]) -> list[str]:
    """Return the problems with the actions' programs that can be detected without running them."""
    return [
        f"actions.{name}.{key}: {problem}"
        for name, config in actions.items()
        for key, command in config.commands.items()
        if (problem := program_problem(command[0], config.folder))
    ]
