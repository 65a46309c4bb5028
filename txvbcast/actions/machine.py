"""The real processes and files behind the commands of actions."""

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from txvbcast.config.actions import ActionConfig
from txvbcast.node.processes.command_process import CommandProcess, CommandSpec, ProcessResult, program_problem
from txvbcast.runtime.files import replace_file, sync_directory
from txvbcast.wire.actions import Attempts, HostReport, ReportLoss, StartedCheck

log = Logger()

#: The folder in the data directory that holds each action's files. An automatic repair leaves it in place.
DIRECTORY_NAME: Final = "actions"
_REPORT: Final = ".report"
_LOCK: Final = ".lock"
_ATTEMPTS: Final = ".attempts"
_CHECK: Final = ".check"
_LOST: Final = ".lost"


class LocalMachine:
    """Runs commands as child processes, and keeps each action's last report, attempt count, check and loss in files.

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
        text = "cannot save the result of run {run}: {error}; it is lost if the node stops before committing it"
        return self._save(action + _REPORT, report, text, report.run)

    def save_attempts(self, action: str, attempts: Attempts) -> Deferred[None]:
        """Durably replace the attempt count of an action. An error is only logged."""
        text = "cannot count an attempt of run {run}: {error}; the command is repeated if the node stops during it"
        return self._save(action + _ATTEMPTS, attempts, text, attempts.step[0])

    def save_check(self, check: StartedCheck) -> Deferred[None]:
        """Durably replace the started check of an action. An error is only logged."""
        text = "cannot record the check of run {run}: {error}; no abort follows if the node stops during it"
        return self._save(check.proposal.request.action + _CHECK, check, text, check.proposal.request.id)

    def delete_check(self, action: str) -> Deferred[None]:
        """Durably delete the started check of an action. An error is only logged."""
        text = "cannot delete {path}: {error}; abort may be repeated after a restart"
        path = self._directory / (action + _CHECK)
        deleted = deferToThreadPool(self._reactor, self._reactor.getThreadPool(), _delete, path)
        return deleted.addErrback(lambda failure: log.warn(text, path=str(path), error=failure.getErrorMessage()))

    def save_loss(self, action: str, loss: ReportLoss) -> Deferred[None]:
        """Durably replace the lost results of an action. An error is only logged."""
        text = "cannot record the loss of run {run}: {error}; it counts as applied if the node stops now"
        return self._save(action + _LOST, loss, text, loss.results[-1].run)

    def load(self) -> Mapping[str, HostReport]:
        """Return the last saved report of each action. An unreadable file is logged and ignored."""
        return self._load(_REPORT, HostReport)

    def load_attempts(self) -> Mapping[str, Attempts]:
        """Return the last saved attempt count of each action. An unreadable file is logged and ignored."""
        return self._load(_ATTEMPTS, Attempts)

    def load_checks(self) -> Mapping[str, StartedCheck]:
        """Return the started check of each action that has one. An unreadable file is logged and ignored."""
        return self._load(_CHECK, StartedCheck)

    def load_losses(self) -> Mapping[str, ReportLoss]:
        """Return the last lost results of each action that has any. An unreadable file is logged and ignored."""
        return self._load(_LOST, ReportLoss)

    def _save(self, name: str, record: msgspec.Struct, warning: str, run: str) -> Deferred[None]:
        content, pool = msgspec.msgpack.encode(record), self._reactor.getThreadPool()
        saved = deferToThreadPool(self._reactor, pool, _replace, self._directory / name, content)
        return saved.addErrback(lambda failure: log.warn(warning, run=run, error=failure.getErrorMessage()))

    def _load[Record](self, suffix: str, kind: type[Record]) -> dict[str, Record]:
        records = {}
        for path in self._directory.glob(f"*{suffix}"):
            try:
                records[path.stem] = msgspec.msgpack.decode(path.read_bytes(), type=kind)
            except OSError, msgspec.MsgspecError, UnicodeDecodeError:
                log.warn("ignoring {path}, which is unreadable or corrupt", path=str(path))
        return records


def _replace(path: Path, content: bytes) -> None:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    replace_file(path, content)
    sync_directory(path.parent.parent)


def _delete(path: Path) -> None:
    path.unlink(missing_ok=True)
    sync_directory(path.parent)


def action_problems(actions: Mapping[str, ActionConfig]) -> list[str]:
    """Return the problems with the actions' programs that can be detected without running them."""
    return [
        f"actions.{name}.{key}: {problem}"
        for name, config in actions.items()
        for key, command in config.commands.items()
        if (problem := program_problem(command[0], config.folder))
    ]
