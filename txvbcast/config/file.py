"""Load a node's YAML file into a :class:`~txvbcast.config.Config`.

Loading has two passes, and each reports all the problems that it finds. The first checks the keys and individual
values. If that succeeds, the second checks the values against each other (:mod:`txvbcast.config.validation`).
"""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import attrs

from txvbcast.config import (
    ANY_EVENT,
    CHANGE_KINDS,
    CHECK_INTERVAL_S,
    DEFAULT_RESOURCE_MANAGERS,
    DRAIN_MODES,
    EVENT_KINDS,
    HEARTBEAT_PRESETS,
    LOG_FORMATS,
    LOG_LEVELS,
    LOG_PARTS,
    LOG_STREAMS,
    STATE_BYTES,
    TIMEOUT_INTERVALS,
    AdvertiseConfig,
    Config,
    EtcdConfig,
    HeartbeatConfig,
    HookConfig,
    InactivityConfig,
    KvConfig,
    LeasesConfig,
    LimitsConfig,
    ListenConfig,
    LogConfig,
    MasterConfig,
    MemberConfig,
    PluginConfig,
    ProtocolConfig,
    QueueConfig,
    QuorumConfig,
    ResponseTimeoutConfig,
    SecurityConfig,
)
from txvbcast.config.actions import MISSED_POLICIES, ActionConfig
from txvbcast.config.addresses import parse_address
from txvbcast.config.schema import (
    BOOLEAN,
    NUMBER,
    OPTIONS,
    TEXT,
    WHOLE,
    InvalidValue,
    Key,
    Kind,
    compose,
    list_of,
    mapping_of,
    one_of,
    one_or_more,
    parse_text,
    scalar,
    section,
)
from txvbcast.config.units import DURATION_WANTED, SIZE_WANTED, parse_duration, parse_size
from txvbcast.config.validation import ConfigProblem, problems
from txvbcast.errors import ConfigError

#: Larger files are rejected without being parsed.
FILE_BYTES_MAX: Final = 1 << 20


def load(path: Path) -> Config:
    """Load and validate the configuration file ``path``.

    Relative paths in it, such as ``data_dir``, are resolved against the file's directory.

    :raises ConfigError: the file is unreadable or invalid. The message has one line per problem.
    """
    try:
        with path.open("rb") as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except IsADirectoryError:
        raise ConfigError(f"{path}: is a directory; specify a node's YAML file, such as {path}/node1.yaml") from None
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read: {error.strerror}") from error
    if len(content) > FILE_BYTES_MAX:
        raise ConfigError(f"{path}: is larger than {FILE_BYTES_MAX} bytes, the limit for a configuration file")
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    try:
        text = content.decode("utf-16" if is_utf16 else "utf-8")
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        byte = f"the byte 0x{content[error.start]:02x}"
        raise ConfigError(f"{path}:{line}: is not UTF-8: {byte} is invalid here; save the file as UTF-8") from error
    return attrs.evolve(parse(text, str(path)), file=path.absolute())


def parse(text: str, where: str) -> Config:
    """Parse and validate a configuration given as YAML text.

    :param where: the file's name, for error messages and for resolving relative paths.
    :raises ConfigError: the configuration is invalid. The message has one line per problem.
    """
    root = compose(text, where, _FILE)
    try:
        values: Any = _FILE.read(root)
    except InvalidValue as error:
        raise ConfigError(f"{where}:{root.line}: {error}") from error
    root.report.raise_if_any()
    folder = Path(where).parent.absolute()
    config = _build(values, folder)
    for problem in [*problems(config), *_suspicious_paths(values, folder)]:
        path = root.report.as_written(problem.path)
        root.report.add(root.report.line_of(path), path, problem.text)
    root.report.raise_if_any()
    return config


# --- the keys --------------------------------------------------------------------------

_DURATION: Final = scalar(parse_duration, DURATION_WANTED, "str", "int", "float")
_SIZE: Final = scalar(parse_size, SIZE_WANTED, "str", "int", "float")
_ADDRESS: Final = scalar(parse_address, "HOST:PORT, such as 192.0.2.1:8410", "str")


def _path_of(what: str) -> Kind:
    wanted = f"the path of a {what}"

    def parse(raw: str) -> Path:
        if not raw or raw.startswith(("~", "file:")):
            raise ValueError(f"expected {wanted}, absolute or relative to this file, got {raw!r}")
        return Path(parse_text(raw))

    return scalar(parse, wanted, "str")


#: The value of ``hooks[].member`` that stands for this node.
_SELF: Final = "self"
_MEMBER_WANTED: Final = f"the id of a member, or {_SELF}"
_MEMBER_DIGITS: Final = re.compile(r"[1-9][0-9]{0,4}", re.ASCII)


def _parse_member(raw: str) -> int | str:
    if raw != _SELF and not _MEMBER_DIGITS.fullmatch(raw):
        raise ValueError(f"expected {_MEMBER_WANTED}, got {raw!r}")
    return raw if raw == _SELF else int(raw)


_MEMBER: Final = scalar(_parse_member, _MEMBER_WANTED, "int", "str")


def _parse_interval(raw: str) -> float:
    return 0.0 if raw.lower() in ("0", "off", "false", "no") else parse_duration(raw)


_INTERVAL: Final = scalar(_parse_interval, f"{DURATION_WANTED}, or off", "str", "int", "float", "bool")

_ACTION: Final = section(
    {
        "check": Key(list_of(TEXT)),
        "apply": Key(list_of(TEXT), required=True),
        "abort": Key(list_of(TEXT)),
        "timeout": Key(_DURATION, "timeout_s"),
        "output_limit": Key(_SIZE, "output_bytes"),
        "missed": Key(one_of(MISSED_POLICIES)),
        "args": Key(mapping_of(TEXT, None, "argument's name")),
    }
)

_FILE: Final = section(
    {
        "cluster": Key(
            section(
                {
                    "name": Key(TEXT, required=True),
                    "id": Key(TEXT, required=True),
                    "generation": Key(WHOLE),
                    "bootstrap_permit": Key(_path_of("file")),
                }
            ),
            required=True,
        ),
        "node": Key(
            section(
                {"id": Key(WHOLE, required=True), "name": Key(TEXT), "vms": Key(list_of(TEXT)), "witness": Key(BOOLEAN)}
            ),
            required=True,
        ),
        "listen": Key(
            section({name: Key(_ADDRESS, required=name != "etcd") for name in ("peer", "client", "http", "etcd")}),
            required=True,
        ),
        "advertise": Key(section({name: Key(_ADDRESS) for name in ("client", "http", "etcd")})),
        "members": Key(
            list_of(
                section(
                    {
                        "id": Key(WHOLE, required=True),
                        "name": Key(TEXT, required=True),
                        "peer": Key(_ADDRESS, required=True),
                    }
                )
            ),
            required=True,
        ),
        "data_dir": Key(_path_of("directory"), required=True),
        "security": Key(
            section(
                {name: Key(_path_of("file"), required=name != "ca_key") for name in ("ca", "cert", "key", "ca_key")}
            )
        ),
        "insecure": Key(BOOLEAN),
        "heartbeat": Key(
            section(
                {
                    "preset": Key(one_of(HEARTBEAT_PRESETS)),
                    "interval": Key(_DURATION, "interval_s"),
                    "timeout": Key(_DURATION, "timeout_s"),
                }
            )
        ),
        "response_timeout": Key(
            section({"normal": Key(_DURATION, "normal_s"), "inactive": Key(_DURATION, "inactive_s")})
        ),
        "inactivity": Key(section({"margin": Key(NUMBER), "max": Key(_DURATION, "max_s"), "at_once": Key(WHOLE)})),
        "quorum": Key(section({"planned_floor": Key(WHOLE), "last_man_standing": Key(BOOLEAN)})),
        "master": Key(section({"handback": Key(BOOLEAN), "handback_delay": Key(_DURATION, "handback_delay_s")})),
        "queue": Key(section({"max_bytes": Key(_SIZE), "max_age": Key(_DURATION, "max_age_s")})),
        "snapshot_every": Key(_SIZE, aliases=("state_every",)),
        "corruption_check_interval": Key(_INTERVAL),
        "kv": Key(
            section({"quota": Key(_SIZE, "quota_bytes"), "history_changes": Key(WHOLE), "history_bytes": Key(_SIZE)})
        ),
        "leases": Key(section({"hold_max": Key(_DURATION, "hold_max_s")})),
        "etcd": Key(
            section(
                {
                    "drain": Key(one_of(DRAIN_MODES)),
                    "drain_timeout": Key(_DURATION, "drain_timeout_s"),
                    "progress_interval": Key(_DURATION, "progress_interval_s"),
                    "strict_health": Key(BOOLEAN),
                }
            )
        ),
        "resource_managers": Key(
            list_of(
                section(
                    {
                        "name": Key(TEXT, required=True),
                        "plugin": Key(TEXT, required=True),
                        "options": Key(OPTIONS),
                        "required_mode": Key(one_of(("broadcast", "2pc", "3pc"))),
                    }
                )
            )
        ),
        "adapters": Key(
            list_of(
                section(
                    {
                        "plugin": Key(TEXT, required=True),
                        "kinds": Key(list_of(one_of(CHANGE_KINDS))),
                        "options": Key(OPTIONS),
                    }
                )
            )
        ),
        "hooks": Key(
            list_of(
                section(
                    {
                        "event": Key(one_or_more(one_of((*EVENT_KINDS, ANY_EVENT))), "events", required=True),
                        "member": Key(_MEMBER),
                        "command": Key(list_of(TEXT), required=True),
                        "timeout": Key(_DURATION, "timeout_s"),
                    }
                )
            )
        ),
        "actions": Key(mapping_of(_ACTION, None, "action's name")),
        "log": Key(
            section(
                {
                    "level": Key(one_of(LOG_LEVELS)),
                    "levels": Key(mapping_of(one_of(LOG_LEVELS), tuple(LOG_PARTS), "log component")),
                    "format": Key(one_of(LOG_FORMATS)),
                    "file": Key(_path_of("file")),
                    "to": Key(one_of(LOG_STREAMS)),
                    "former_names": Key(BOOLEAN),
                }
            )
        ),
        "estimates": Key(mapping_of(_DURATION, CHANGE_KINDS, "kind of change")),
        "limits": Key(
            section(
                {
                    "pending": Key(WHOLE),
                    "pending_bytes": Key(_SIZE),
                    "wait": Key(_DURATION, "wait_s"),
                    "payload": Key(_SIZE),
                    "flight_bytes": Key(_SIZE),
                    "flights": Key(WHOLE),
                    "clients": Key(WHOLE),
                }
            )
        ),
    }
)


_VARIABLE: Final = re.compile(r"\$(\w+|\{\w+\}|\([^)]*\))", re.ASCII)


def _suspicious_paths(values: Mapping[str, Any], folder: Path) -> Iterator[ConfigProblem]:
    """Yield a problem for each nonexistent path that contains a shell variable or an unprintable character."""
    named = {"data_dir": values["data_dir"], "log.file": values.get("log", {}).get("file")}
    named["cluster.bootstrap_permit"] = values["cluster"].get("bootstrap_permit")
    named |= {f"security.{name}": path for name, path in values.get("security", {}).items()}
    for key, path in named.items():
        if path is None or os.path.exists(folder / path):  # False for a name that is too long
            continue
        if found := _VARIABLE.search(str(path)):
            yield ConfigProblem(key, f"{found[0]} is not expanded in this file: write the full path")
        if not str(path).isprintable():
            yield ConfigProblem(key, f"expected a path of printable characters, got {str(path)!r}")


# --- building the Config ---------------------------------------------------------------


def _build(values: Mapping[str, Any], folder: Path) -> Config:
    cluster, node = values["cluster"], values["node"]
    members = tuple(MemberConfig(**member) for member in values["members"])
    listed = {member.id: member.name for member in members}
    return Config(
        cluster_id=cluster["id"],
        generation=cluster.get("generation", 0),
        cluster_name=cluster["name"],
        node_name=node.get("name", listed.get(node["id"], f"node{node['id']}")),
        vms=node.get("vms", ()),
        listen=ListenConfig(**values["listen"]),
        advertise=AdvertiseConfig(**values.get("advertise", {})),
        data_dir=folder / values["data_dir"],
        protocol=_protocol(values, node["id"], node.get("witness", False), members),
        insecure=values.get("insecure", False),
        security=_security(folder, values.get("security")),
        queue=QueueConfig(**values.get("queue", {})),
        kv=KvConfig(**values.get("kv", {})),
        etcd=EtcdConfig(**values.get("etcd", {})),
        leases=LeasesConfig(**values.get("leases", {})),
        resource_managers=_resource_managers(values.get("resource_managers")),
        adapters=tuple(PluginConfig(name=adapter["plugin"], **adapter) for adapter in values.get("adapters", ())),
        hooks=tuple(_hook(node["id"], folder, **hook) for hook in values.get("hooks", ())),
        actions={name: ActionConfig(folder=folder, **each) for name, each in values.get("actions", {}).items()},
        log=_log(folder, **values.get("log", {})),
        bootstrap_permit=folder / cluster["bootstrap_permit"] if "bootstrap_permit" in cluster else None,
    )


def _hook(node_id: int, folder: Path, member: int | str | None = None, **explicit: Any) -> HookConfig:
    return HookConfig(member=node_id if isinstance(member, str) else member, folder=folder, **explicit)


def _security(folder: Path, files: Mapping[str, Path] | None) -> SecurityConfig | None:
    return None if files is None else SecurityConfig(**{name: folder / path for name, path in files.items()})


def _log(folder: Path, file: Path | None = None, **explicit: Any) -> LogConfig:
    return LogConfig(file=None if file is None else folder / file, **explicit)


def _protocol(
    values: Mapping[str, Any], node_id: int, witness: bool, members: tuple[MemberConfig, ...]
) -> ProtocolConfig:
    return ProtocolConfig(
        node_id=node_id,
        members=members,
        witness=witness,
        heartbeat=_heartbeat(**values.get("heartbeat", {})),
        response_timeout=ResponseTimeoutConfig(**values.get("response_timeout", {})),
        inactivity=InactivityConfig(**values.get("inactivity", {})),
        quorum=QuorumConfig(**values.get("quorum", {})),
        master=MasterConfig(**values.get("master", {})),
        limits=_limits(**values.get("limits", {})),
        estimates_s=values.get("estimates", {}),
        state_bytes=values.get("snapshot_every", STATE_BYTES),
        check_interval_s=values.get("corruption_check_interval", CHECK_INTERVAL_S),
    )


def _heartbeat(preset: str = "lan", **explicit: float) -> HeartbeatConfig:
    """Build the heartbeat settings from a preset and the explicitly configured values.

    Unless the timeout is set explicitly, it is raised to at least :data:`TIMEOUT_INTERVALS` intervals.
    """
    chosen = attrs.evolve(HEARTBEAT_PRESETS[preset], **explicit)
    least_s = TIMEOUT_INTERVALS * chosen.interval_s
    if "timeout_s" in explicit or chosen.timeout_s >= least_s:
        return chosen
    return attrs.evolve(chosen, timeout_s=least_s)


def _limits(**explicit: Any) -> LimitsConfig:
    """Build the ``limits`` settings. If ``payload`` is not configured, its default is capped at ``flight_bytes``."""
    limits = LimitsConfig(**explicit)
    if "payload" in explicit:
        return limits
    return attrs.evolve(limits, payload=min(limits.payload, limits.flight_bytes))


def _resource_managers(given: tuple[Mapping[str, Any], ...] | None) -> tuple[PluginConfig, ...]:
    if given is None:
        return DEFAULT_RESOURCE_MANAGERS
    return tuple(PluginConfig(**manager) for manager in given)
