"""Fuzz target for the configuration loader. An input is the content of a node's configuration file."""

import io
import math
import os
import re
from pathlib import PosixPath
from random import Random
from typing import Any, Final

import attrs
import yaml

from tests.config.test_file import FULL, LEAST
from tests.fuzz.bodies import Blind
from txvbcast.config import Config, HookConfig, LimitsConfig, PluginConfig, SecurityConfig
from txvbcast.config.declaration import Unconfigured
from txvbcast.config.file import load
from txvbcast.config.schema import PROBLEMS_LISTED_MAX
from txvbcast.errors import ConfigError

#: Maximum length of a line in an error message.
LINE_CHARS_MAX: Final = 2000

_LINE_BREAKS: Final = re.compile("\r\n|[\r\n\x85\u2028\u2029]")


# --- rejected files ----------------------------------------------------------------------


def check_error(error: ConfigError, data: bytes) -> None:
    """Check that the error lists one problem per line, with the file and line number, in printable text."""
    lines = str(error).split("\n")
    assert 1 <= len(lines) <= PROBLEMS_LISTED_MAX + 1
    count = len(_LINE_BREAKS.findall(data.decode("utf-8", "replace"))) + 1
    for line in lines:
        location = re.match(r"/etc/vbcast/node\.yaml(?::(?P<line>[0-9]+))?: .", line)
        assert location is not None, repr(line)
        assert location["line"] is None or 1 <= int(location["line"]) <= count, repr(line)
        assert line.isprintable(), repr(line)
        assert len(line) <= LINE_CHARS_MAX, f"{len(line)} characters: {line[:200]}"


# --- accepted files ----------------------------------------------------------------------


class _Dumper(yaml.SafeDumper):
    """A YAML dumper that writes floats without exponents, as the loader requires."""


for _add in (_Dumper.add_representer, _Dumper.add_multi_representer):  # the latter covers float subclasses
    _add(float, lambda dumper, number: dumper.represent_scalar("tag:yaml.org,2002:float", f"{number:.15f}"))


def written(config: Config) -> str:
    """Serialize ``config`` as a YAML file that sets every key."""
    protocol = config.protocol
    listen = config.listen
    permit = str(config.bootstrap_permit) if config.bootstrap_permit else False
    tree = {
        "cluster": {"name": config.cluster_name, "id": config.cluster_id, "bootstrap_permit": permit},
        "node": {"id": config.node_id, "name": config.node_name, "vms": list(config.vms)},
        "listen": {"peer": str(listen.peer), "client": str(listen.client), "http": str(listen.http)},
        "members": [{"id": m.id, "name": m.name, "peer": str(m.peer)} for m in protocol.members],
        "data_dir": str(config.data_dir),
        "insecure": config.insecure,
        **_security(config.security),
        "heartbeat": _durations(protocol.heartbeat),
        "response_timeout": _durations(protocol.response_timeout),
        "inactivity": {
            "margin": protocol.inactivity.margin,
            "max": _duration(protocol.inactivity.max_s),
            "at_once": protocol.inactivity.at_once,
        },
        "quorum": attrs.asdict(protocol.quorum, filter=lambda _, value: not isinstance(value, Unconfigured)),
        "master": {
            "handback": protocol.master.handback,
            "handback_delay": _duration(protocol.master.handback_delay_s),
        },
        "queue": {"max_bytes": config.queue.max_bytes, "max_age": _duration(config.queue.max_age_s)},
        "kv": {
            "quota": config.kv.quota_bytes,
            "history_changes": config.kv.history_changes,
            "history_bytes": config.kv.history_bytes,
        },
        "snapshot_every": protocol.state_bytes,
        "resource_managers": [_plugin(plugin) for plugin in config.resource_managers],
        "adapters": [_adapter(plugin) for plugin in config.adapters],
        "hooks": [_hook(hook) for hook in config.hooks],
        "estimates": {kind: _duration(estimate_s) for kind, estimate_s in protocol.estimates_s.items()},
        "limits": _limits(protocol.limits),
        "log": {name: _logged(value) for name, value in attrs.asdict(config.log).items() if value is not None},
    }
    text: str = yaml.dump(tree, Dumper=_Dumper)
    return text


def _logged(value: object) -> object:
    return value if isinstance(value, dict | bool) else str(value)


def _security(security: SecurityConfig | None) -> dict[str, object]:
    if security is None:
        return {}
    section = {name: str(path) for name in ("ca", "cert", "key", "ca_key") if (path := getattr(security, name))}
    section |= {"allowed_hosts": list(security.allowed_hosts), "auto_renew": security.auto_renew}
    if security.cert_lifetime_s is not None:
        section["cert_lifetime"] = _duration(security.cert_lifetime_s)
    return {"security": section}


def _limits(limits: LimitsConfig) -> dict[str, object]:
    known = attrs.asdict(limits)
    wait = _duration(known.pop("wait_s"))
    return {**known, "wait": wait}


def _durations(part: Any) -> dict[str, str]:
    return {name.removesuffix("_s"): _duration(value) for name, value in attrs.asdict(part).items()}


def _duration(duration_s: float) -> str:
    return f"{duration_s * 1000:.9f}ms"


def _plugin(plugin: PluginConfig) -> dict[str, object]:
    return {
        "name": plugin.name,
        "plugin": plugin.plugin,
        "options": dict(plugin.options),
        "required_mode": plugin.required_mode,
    }


def _adapter(plugin: PluginConfig) -> dict[str, object]:
    return {"plugin": plugin.plugin, "kinds": list(plugin.kinds), "options": dict(plugin.options)}


def _hook(hook: HookConfig) -> dict[str, object]:
    member = {} if hook.member is None else {"member": hook.member}
    return {"event": list(hook.events), "command": list(hook.command), "timeout": _duration(hook.timeout_s), **member}


def check_config(config: Config) -> None:
    """Check that an accepted configuration is usable: its paths are valid and its addresses printable."""
    security = config.security
    files = () if security is None else filter(None, (security.ca, security.cert, security.key, security.ca_key))
    for path in (config.data_dir, config.log.file or config.data_dir, *files):
        os.fsencode(path)
        assert path.is_absolute()
    listen = config.listen
    for address in (listen.peer, listen.client, listen.http, *(member.peer for member in config.members)):
        assert re.fullmatch(r"[!-~]+", str(address)), repr(address)


def same(one: Any, other: Any) -> bool:
    """Compare two values recursively. Floats may differ slightly, because durations are written in another unit."""
    if isinstance(one, float) and isinstance(other, float):
        return math.isclose(one, other, rel_tol=1e-9, abs_tol=1e-12)
    if type(one) is not type(other):
        return False
    if isinstance(one, dict):
        return one.keys() == other.keys() and all(same(one[key], other[key]) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(map(same, one, other, strict=False))
    return bool(one == other)


# --- the target --------------------------------------------------------------------------


class _File(PosixPath):
    """An in-memory file. Using the disk would be too slow."""

    content = b""

    def open(self, *args: Any, **more: Any) -> Any:
        return io.BytesIO(self.content)


def loaded(content: bytes) -> Config:
    """Load a configuration from ``content``.

    :raises ConfigError: if the configuration is invalid.
    """
    file = _File("/etc/vbcast/node.yaml")
    file.content = content
    return load(file)


def check(data: bytes) -> None:
    """Check that a file either loads and survives a round trip, or is rejected with a well-formed error."""
    try:
        config = loaded(data)
    except ConfigError as error:
        check_error(error, data)
        return
    check_config(config)
    again = loaded(written(config).encode())
    assert same(attrs.asdict(again), attrs.asdict(config)), f"{again} is not {config}"


_TOKENS: Final = re.compile(r"\w+|\s+|[^\w\s]")

_QUANTITY: Final = re.compile(r"-?[0-9.]+(|ms|s|m|h|[KMGT]iB)")

#: Tokens that have a special meaning in YAML.
_SYMBOLS: Final = (
    "{", "}", "[", "]", ",", ": ", "- ", "? ", "# ", "|\n", ">-\n", "|9\n", "&a ", "*a", "<<: ",
    "!!int ", "!!bool ", "!!binary ", "!<tag:yaml.org,2002:str> ", "!", "!e!x ", "!a%0Ab ",
    "%YAML 1.1\n---\n", "%YAML 1.2\n---\n", "%TAG !e! x:\n---\n", "---\n", "...\n",
    "\n", "\r\n", "\t", " ", "  ", "\ufeff", "\x85", "\u2028", "\0", "\x1b", '"', "'", '"\\',
)  # fmt: skip

#: Boundary values, valid and invalid.
_VALUES: Final = (
    r'"\0"', r'"\x7f"', r'"\n"', r'"\ud800"', r'"\uFFFE"', r'"\U0001F600"', r'"\U00110000"', r'"\UFFFFFFFF"', "a\u0301",
    "\u202e", "null", "~", "yes", "off", "true", "2026-01-01", "1:30", ".inf", ".nan", "1e3", "0x10", "010", "9" * 600,
    "0", "-1", "1", "1.5", "999999999999999999", "9999999999999999999", "0.000000001", "x" * 300,
    "0s", "1ms", "1h", "8760h", "-1s", "1d", "0.000000001ms", "0.3s", "1KiB", "1024TiB", "0.5KiB",
    "a:1", "a.:1", "a:65536", "[::1]:1", '"[::1]:1"', '"[fe80::1%eth0]:1"', '"[fe80::1%a b]:1"', "0.0.0.0:1",
    "224.0.0.1:1", "options", "vms", "resource_managers", "heartbeat", "preset", "estimates", "freeze", "limits",
)  # fmt: skip


def mutate(data: bytes, bytes_max: int, seed: int, blind: Blind) -> bytes:
    """Mutate a file, usually by replacing a value, or by inserting, deleting or copying tokens."""
    rng = Random(seed)
    if rng.random() < 0.5:
        data = rng.choice((FULL, LEAST)).encode()  # mutating an invalid file rarely yields a valid one
    try:
        tokens = _TOKENS.findall(data.decode())
    except UnicodeDecodeError:
        return blind(data, bytes_max)
    if not tokens or rng.random() < 0.2:
        return blind(data, bytes_max)
    for _ in range(1 + rng.randrange(2)):
        rng.choice((_other_value, _other_value, _other_symbol, _copy, _leave_out))(tokens, rng)
    return "".join(tokens).encode()[:bytes_max]


def _other_value(tokens: list[str], rng: Random) -> None:
    """Replace a word or number, usually with one of the same kind."""
    positions = [at for at, token in enumerate(tokens) if token.isalnum()]
    quantities = [at for at in positions if _kind(tokens[at]) != "text"]  # these are few, but have many boundary cases
    if not positions:
        return
    at = rng.choice(quantities if quantities and rng.random() < 0.5 else positions)
    alike = [value for value in _VALUES if _kind(value) == _kind(tokens[at])]
    tokens[at] = rng.choice(alike if alike and rng.random() < 0.8 else _VALUES)


def _kind(value: str) -> str:
    """Classify a value as a number, duration, size or text."""
    found = _QUANTITY.fullmatch(value)
    return found[1][-1:] if found else "text"


def _other_symbol(tokens: list[str], rng: Random) -> None:
    at = rng.randrange(len(tokens) + 1)
    tokens[at : at + rng.randrange(2)] = [rng.choice(_SYMBOLS)]


def _copy(tokens: list[str], rng: Random) -> None:
    start, at = rng.randrange(len(tokens) + 1), rng.randrange(len(tokens) + 1)
    tokens[at:at] = tokens[start : start + rng.choice((1, 2, 8, 40))]


def _leave_out(tokens: list[str], rng: Random) -> None:
    at = rng.randrange(len(tokens) + 1)
    del tokens[at : at + rng.choice((1, 2, 8, 40))]
