"""``twistd vbcast --config node.yaml``: one node of a cluster as a daemon."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

from twisted.application import service
from twisted.logger import FileLogObserver, ILogObserver, LegacyLogObserverWrapper, LogLevel, textFileLogObserver
from twisted.python import usage

from txvbcast.config import LogConfig
from txvbcast.config.file import load
from txvbcast.daemon.log_lines import FORMATS, Format, is_journal, with_priority
from txvbcast.daemon.logs import Level, LogFile
from txvbcast.errors import ConfigError, StoreError
from txvbcast.monotonic import use_monotonic_time


class Options(usage.Options):
    """The command line of ``twistd vbcast``."""

    synopsis = "[options]"
    longdesc = (
        "Runs one node of a txvbcast cluster. Write a first configuration with 'vbcast init'. Without -n the node "
        "becomes a daemon, whose process id and log stand beside the configuration, in files that end in .pid and .log."
    )
    optParameters = [["config", "c", None, "The YAML file of this node (required)."]]

    def parseArgs(self, *words: str) -> None:
        """Refuse what belongs to no option, such as the configuration without ``--config``.

        :raises twisted.python.usage.UsageError: there is something.
        """
        if words:
            raise usage.UsageError(f"{words[0]!r} belongs to no option: name the configuration by --config FILE")

    def postOptions(self) -> None:
        """Refuse a command line without ``--config``, and keep several nodes that start in one folder apart.

        :raises twisted.python.usage.UsageError: twistd prints it and exits with status 1.
        """
        if not self["config"]:
            raise usage.UsageError("--config is missing: name the YAML file of this node, as in --config node1.yaml")
        self._keep_apart(self.parent)

    def _keep_apart(self, twistd: Any) -> None:
        # Twisted's defaults are names in the current folder: a second node there would find the first one's pid
        # file and not start, and share its log.
        config = Path(self["config"]).absolute()
        daemon = _is_daemon(twistd)
        self.names_log = bool(twistd.get("logfile"))
        if twistd.get("pidfile") == "twistd.pid":
            pid_file = config.with_suffix(".pid")
            twistd["pidfile"] = str(pid_file) if daemon else ""
            if daemon and _is_left(pid_file, config):
                with contextlib.suppress(OSError):  # what is wrong there twistd says
                    pid_file.unlink()
        if daemon and twistd["logfile"] is None and not twistd["syslog"]:
            twistd["logfile"] = str(config.with_suffix(".log"))


def _is_left(pid_file: Path, config: Path) -> bool:
    """Whether no node of ``config`` has the process id in its file, as after a crash.

    Some other program may have that id by now, or the file may be empty: twistd would not start then.
    """
    if not Path("/proc/self").exists():
        return False
    try:
        words = Path("/proc", str(int(pid_file.read_text())), "cmdline").read_bytes().split(b"\0")
    except (OSError, ValueError):
        return True
    return b"vbcast" not in words or not any(word.endswith(os.fsencode(config.name)) for word in words)


def _is_daemon(twistd: Any) -> bool:
    """Whether twistd will fork; its younger sister twist (``python -m twisted``) has no such options and does not."""
    return not (twistd.get("nodaemon", True) or twistd.get("debug"))


def makeService(options: Options) -> service.IService:
    """Make the node that ``--config`` describes.

    :raises SystemExit: for a configuration that cannot be used; its text goes to stderr, the status is 1.
    """
    gc.disable()  # until the node runs: what is made by then stays, see txvbcast.daemon.process.set_aside
    from twisted.internet import reactor  # not at the top: twistd chooses the reactor first

    from txvbcast.daemon.process import Launch, NodeProcess, heed_signals

    use_monotonic_time(reactor)
    twistd: Any = options.parent
    pid_file = Path(twistd["pidfile"]) if twistd.get("pidfile") else None
    try:
        config = load(Path(options["config"]))
        file = _log_file(config.log, options)
        level = Level(config.log.level, config.log.levels)
        written = _log(config.log, twistd, file, level)
        process = NodeProcess(config, reactor, pid_file, written, Launch(twistd) if _is_daemon(twistd) else None, level)
    except (ConfigError, StoreError) as error:
        raise SystemExit(f"vbcast: {error}") from None
    heed_signals(reactor, file, process.reload)
    return process


def _log_file(config: LogConfig, options: Options) -> LogFile | None:
    """The file that the log goes to; what the command line says comes first.

    :raises ConfigError: it cannot be written.
    """
    twistd: Any = options.parent
    if twistd.get("syslog") or twistd.get("logger"):
        return None
    path = twistd.get("logfile") if options.names_log or config.file is None else config.file
    if not path or path == "-":
        return None
    try:
        return LogFile(Path(path))
    except OSError as error:
        raise ConfigError(f"the log cannot be written to {path}: {error.strerror}") from error


def _log(config: LogConfig, twistd: Any, file: LogFile | None, level: Level) -> ILogObserver | None:
    """What writes the log; None: twistd, or its younger sister, has to see to it."""
    stream: Any = file or getattr(sys, config.to or "stdout")
    if "logLevel" in twistd:
        if file or config.to:
            twistd["logFile"] = stream
        if config.level != LogConfig().level:
            twistd["logLevel"] = LogLevel.levelWithName(config.level)
        level.change(twistd["logLevel"].name, config.levels)
        observe = twistd["fileLogObserverFactory"]
        if config.format == "json" or observe is textFileLogObserver:
            observe = partial(FileLogObserver, formatEvent=_lines(config, twistd["logFile"]))
        twistd["logLevel"] = LogLevel.debug
        twistd["fileLogObserverFactory"] = lambda file: level.only(observe(file))
        return None
    if twistd.get("syslog"):
        from twisted.python import syslog  # not at the top: there need be none

        emit: Any = syslog.SyslogObserver(twistd["prefix"]).emit
        return level.only(LegacyLogObserverWrapper(emit))
    if file is None and _is_daemon(twistd):
        return None
    return level.observer(stream, _lines(config, stream))


def _lines(config: LogConfig, stream: Any) -> Format:
    """How events are written there."""
    write = FORMATS[config.format]
    return with_priority(write) if is_journal(stream) else write
