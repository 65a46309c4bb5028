"""``GET /v1/support``: a node's data for a diagnostic bundle, without user data or secrets."""

import platform
from collections.abc import Callable, Collection, Mapping
from importlib.metadata import version
from pathlib import Path
from typing import Any, Final

import attrs
from twisted.internet.threads import deferToThread
from twisted.web.server import Request

from txvbcast.api.http.parsing import read_query
from txvbcast.api.http.redaction import REDACTED, Redactor
from txvbcast.api.http.routing import route
from txvbcast.api.http.site import respond
from txvbcast.config import Config
from txvbcast.config.declaration import UnconfiguredFloat, UnconfiguredInt
from txvbcast.node.interfaces import AdminNode
from txvbcast.security.requirements import ADMIN

#: Maximum number of recent events to include.
EVENTS_MAX: Final = 2000
_PACKAGES: Final = ("txvbcast", "apsw", "cryptography", "msgspec", "pyOpenSSL", "Twisted")
#: Options of built-in adapters that hold a command line.
_COMMANDS: Final = ("argv", "command")


class Support:
    """Collects a node's data for a diagnostic bundle.

    :param config: returns the current configuration.
    :param recent_log: returns the last lines of the process log.
    :param built_in: the names of the plugins whose options are not redacted. These options hold no secrets, except in
        command lines.
    """

    def __init__(
        self,
        node: AdminNode,
        config: Callable[[], Config],
        recent_log: Callable[[], str],
        built_in: Collection[str],
    ) -> None:
        self._node = node
        self._config = config
        self._recent_log = recent_log
        self._built_in = built_in

    @route("GET", "/v1/support", ADMIN)
    async def collect(self, request: Request) -> bytes:
        """Return this node's data for a diagnostic bundle."""
        read_query(request.uri)
        return respond(request, await self.to_json())

    async def to_json(self) -> Any:
        """Collect the diagnostic data, and return it as a redacted JSON object."""
        settings, words = settings_of(self._config(), self._built_in)
        events = self._node.events
        found = {
            "versions": await deferToThread(_versions),  # this reads files
            "settings": settings,
            "status": self._node.status(with_output=False),
            "events": events.since(max(events.newest_id - EVENTS_MAX, 0)),
            "changes": self._node.absences.documents(),
            "history": self._node.history(),
            "log": self._recent_log().splitlines(),
        }
        return await deferToThread(Redactor(words).redact_json, found)  # redaction is slow


def _versions() -> dict[str, str]:
    known = {name: version(name) for name in _PACKAGES}
    return {**known, "Python": platform.python_version(), "system": platform.platform()}


def settings_of(config: Config, built_in: Collection[str]) -> tuple[dict[str, Any], list[str]]:
    """Return the redacted configuration as a JSON object, and the strings that were removed from it."""
    words: list[str] = []
    document = attrs.asdict(config, value_serializer=_plain)
    for hook in document["hooks"]:
        hook["command"] = _without_arguments(hook["command"], words)
    for action in document["actions"].values():
        action.update({key: _without_arguments(action[key], words) for key in ("check", "apply", "abort")})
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
    if isinstance(value, UnconfiguredFloat | UnconfiguredInt):
        return value.real  # the JSON encoder rejects subclasses
    return str(value) if isinstance(value, Path) else value


def _without_arguments(command: Any, words: list[str]) -> Any:
    """Keep a command's executable, and replace each argument with a placeholder."""
    return (
        [*command[:1], *_hidden(command[1:], words)] if isinstance(command, list | tuple) else _hidden(command, words)
    )


def _hidden(value: Any, words: list[str]) -> Any:
    """Replace every string in ``value`` with a placeholder, and append the originals to ``words``."""
    if isinstance(value, str):
        words.append(value)
        return REDACTED
    if isinstance(value, Mapping):
        return {name: _hidden(inner, words) for name, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_hidden(inner, words) for inner in value]
    return value
