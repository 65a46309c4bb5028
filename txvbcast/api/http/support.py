"""``GET /v1/support``: what somebody else needs to know of a node to find a fault, without its users' data."""

from __future__ import annotations

import platform
from collections.abc import Callable, Collection, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import attrs
from twisted.internet.threads import deferToThread

from txvbcast.api.http.redaction import LEFT_OUT, Redactor
from txvbcast.api.interfaces import ApiHost
from txvbcast.config import Config

#: The latest events of those that a node remembers.
EVENTS_MAX: Final = 2000
_PACKAGES: Final = ("txvbcast", "apsw", "cryptography", "msgspec", "pyOpenSSL", "Twisted")
#: Options of built-in adapters that are a program and its arguments.
_COMMANDS: Final = ("argv", "command")


class Support:
    """Gathers it.

    :param config: as it is now.
    :param recent_log: the last lines of the log of the process.
    :param built_in: names of the plugins whose options are known to hold no secret but in commands.
    """

    def __init__(
        self,
        node: ApiHost,
        config: Callable[[], Config],
        recent_log: Callable[[], str],
        built_in: Collection[str],
    ) -> None:
        self._node = node
        self._config = config
        self._recent_log = recent_log
        self._built_in = built_in

    async def to_json(self) -> Any:
        """All of it, ready for JSON."""
        settings, words = settings_of(self._config(), self._built_in)
        events = self._node.events
        found = {
            "versions": _versions(),
            "settings": settings,
            "status": self._node.status(),
            "events": events.since(max(events.newest_id - EVENTS_MAX, 0)),
            "changes": self._node.absences.documents(),
            "history": self._node.history(),
            "log": self._recent_log().splitlines(),
        }
        return await deferToThread(Redactor(words).redact_json, found)  # which takes its time


def _versions() -> dict[str, str]:
    known = {name: version(name) for name in _PACKAGES}
    return {**known, "Python": platform.python_version(), "system": platform.platform()}


def settings_of(config: Config, built_in: Collection[str]) -> tuple[dict[str, Any], list[str]]:
    """A configuration for others to read, and the words that are left out of it."""
    words: list[str] = []
    document = attrs.asdict(config, value_serializer=_plain)
    for hook in document["hooks"]:
        hook["command"] = _without_arguments(hook["command"], words)
    for plugin in [*document["adapters"], *document["resource_managers"]]:
        is_known = plugin["plugin"] in built_in
        plugin["options"] = {
            name: _without_arguments(value, words)
            if name in _COMMANDS
            else value
            if is_known
            else _hidden(value, words)
            for name, value in plugin["options"].items()
        }
    return document, words


def _plain(instance: object, attribute: object, value: object) -> object:
    return str(value) if isinstance(value, Path) else value


def _without_arguments(command: Any, words: list[str]) -> Any:
    """A program, and for each of its arguments that there is one."""
    return (
        [*command[:1], *_hidden(command[1:], words)] if isinstance(command, list | tuple) else _hidden(command, words)
    )


def _hidden(value: Any, words: list[str]) -> Any:
    """``value`` without its texts, which are added to ``words``."""
    if isinstance(value, str):
        words.append(value)
        return LEFT_OUT
    if isinstance(value, Mapping):
        return {name: _hidden(inner, words) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_hidden(inner, words) for inner in value]
    return value
