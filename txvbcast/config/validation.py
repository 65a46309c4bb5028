"""Validate a configuration, whether it was loaded from YAML or built in Python."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Final, TypeVar

import attrs

from txvbcast.config import ANY_EVENT, CHANGE_KINDS, DRAIN_MODES, EVENT_KINDS, FLIGHTS_MAX, Address, Config
from txvbcast.config.actions import ACTION_NAME, ACTION_NAME_WANTED, ARGUMENT_NAME, MISSED_POLICIES, ActionConfig
from txvbcast.config.addresses import address_key, check_address, is_wildcard
from txvbcast.config.names import check_name, short_repr
from txvbcast.config.units import DURATION_S_MAX, format_duration, format_size
from txvbcast.errors import ConfigError

#: The maximum payload size of one flight: half the frame limit, to leave space for encoding overhead.
FLIGHT_BYTES_MAX: Final = 16 << 20

#: The maximum number of member IDs listed in one problem.
IDS_LISTED_MAX: Final = 100

#: The minimum number of missed heartbeats before a member is considered failed.
HEARTBEATS_MISSED_MIN: Final = 3

#: The maximum number of ``hooks``, which is also the number of hook commands that can run concurrently.
HOOKS_MAX: Final = 16

#: The maximum number of ``actions``.
ACTIONS_MAX: Final = 64

#: The shortest timeout of a hook or an action.
HOOK_TIMEOUT_S_MIN: Final = 0.1

#: The largest ``cluster.generation``, which every JSON parser can represent exactly.
GENERATION_MAX: Final = 2**53 - 1

#: The largest ``inactivity.margin``.
MARGIN_MAX: Final = 100

#: The error for a configuration with neither ``security`` nor ``insecure: true``.
SECURITY_REQUIRED: Final = (
    "access control must be configured: write 'security: {ca: FILE, cert: FILE, key: FILE}' with this node's "
    "certificate, or 'insecure: true' to give everyone full access, which is safe only on a trusted network"
)

Checked = TypeVar("Checked")


@attrs.frozen
class ConfigProblem:
    """One problem in a configuration.

    :ivar path: the YAML path of the key, such as ``members[2].peer``.
    :ivar text: a description of the problem.
    """

    path: str
    text: str


def validate(config: Config) -> None:
    """Check that a node can run with ``config``.

    :raises ConfigError: with one line for each invalid key, which gives the expected value.
    """
    found = problems(config)
    if found:
        raise ConfigError("\n".join(f"{problem.path}: {problem.text}" for problem in found))


def problems(config: Config) -> list[ConfigProblem]:
    """Return all problems with the values of ``config``, including conflicts between them."""
    checks: tuple[Callable[[Config], Iterator[ConfigProblem]], ...] = (
        _names, _generation, _own_membership, _members, _listening, _advertising, _timing, _quorum, _limits,
        _estimates, _plugins, _hooks, _actions, _security, _log,
    )  # fmt: skip
    return [problem for check in checks for problem in check(config)]


def _names(config: Config) -> Iterator[ConfigProblem]:
    named = [
        ("cluster.name", config.cluster_name),
        ("cluster.id", config.cluster_id),
        ("node.name", config.node_name),
        *((f"node.vms[{index}]", name) for index, name in enumerate(config.vms)),
        *((f"members[{index}].name", member.name) for index, member in enumerate(config.members)),
        *((f"resource_managers[{index}].name", plugin.name) for index, plugin in enumerate(config.resource_managers)),
    ]
    for path, name in named:
        yield from _problems_from(check_name, name, path)
    yield from _duplicates("node.vms[{}]", config.vms)


def _generation(config: Config) -> Iterator[ConfigProblem]:
    if not 0 <= config.generation <= GENERATION_MAX:
        yield ConfigProblem("cluster.generation", f"expected 0 to {GENERATION_MAX}, got {config.generation}")


def _own_membership(config: Config) -> Iterator[ConfigProblem]:
    own = next((member for member in config.members if member.id == config.node_id), None)
    if own is None:
        ids = ", ".join(str(member.id) for member in config.members[:IDS_LISTED_MAX]) or "none"
        if len(config.members) > IDS_LISTED_MAX:
            ids += ", ..."
        yield ConfigProblem("node.id", f"{config.node_id} is not among the member IDs ({ids})")
    elif own.name != config.node_name:
        text = f"is {short_repr(config.node_name)}, but members lists node {own.id} as {short_repr(own.name)}"
        yield ConfigProblem("node.name", text)


def _members(config: Config) -> Iterator[ConfigProblem]:
    for index, member in enumerate(config.members):
        if not 1 <= member.id <= 65535:
            yield ConfigProblem(f"members[{index}].id", f"expected a number from 1 to 65535, got {member.id}")
        yield from _problems_from(check_address, member.peer, f"members[{index}].peer")
        if is_wildcard(member.peer.host):
            text = f"{member.peer.host} is not an address that peers can connect to; give this member's own address"
            yield ConfigProblem(f"members[{index}].peer", text)
    yield from _duplicates("members[{}].id", (member.id for member in config.members))
    yield from _duplicates("members[{}].name", (member.name for member in config.members))
    yield from _duplicates("members[{}].peer", (address_key(member.peer) for member in config.members), "address")


def _listening(config: Config) -> Iterator[ConfigProblem]:
    listen = config.listen
    seen: dict[str, Address] = {}
    for name, address in attrs.asdict(listen, recurse=False).items():
        if address is None:
            continue
        yield from _problems_from(check_address, address, f"listen.{name}")
        for other, taken in seen.items():
            if _clash(address, taken):
                yield ConfigProblem(
                    f"listen.{name}", f"{address} clashes with listen.{other} ({taken}); use another port"
                )
        seen[name] = address


def _advertising(config: Config) -> Iterator[ConfigProblem]:
    for name, address in attrs.asdict(config.advertise, recurse=False).items():
        if address is None:
            continue
        path = f"advertise.{name}"
        yield from _problems_from(check_address, address, path)
        if is_wildcard(address.host):
            text = f"{address.host} is not an address that clients can connect to; give this node's own address"
            yield ConfigProblem(path, text)
        if getattr(config.listen, name) is None:
            yield ConfigProblem(path, f"the port is disabled: set listen.{name}, or remove this key")


def _timing(config: Config) -> Iterator[ConfigProblem]:
    protocol = config.protocol
    heartbeat = protocol.heartbeat
    for path, duration_s, least_s in (
        ("heartbeat.interval", heartbeat.interval_s, 0.001),
        ("heartbeat.timeout", heartbeat.timeout_s, 0.003),
        ("response_timeout.normal", protocol.response_timeout.normal_s, 0.001),
        ("response_timeout.inactive", protocol.response_timeout.inactive_s, 0.0),
        ("inactivity.max", protocol.inactivity.max_s, 0.001),
        ("master.handback_delay", protocol.master.handback_delay_s, 0.0),
        ("queue.max_age", config.queue.max_age_s, 1.0),
        ("leases.hold_max", config.leases.hold_max_s, 0.0),
        ("etcd.drain_timeout", config.etcd.drain_timeout_s, 0.0),
        ("etcd.progress_interval", config.etcd.progress_interval_s, 0.1),
        ("corruption_check_interval", protocol.check_interval_s, 0.0),
        ("limits.wait", protocol.limits.wait_s, 0.001),
    ):
        if not least_s <= duration_s <= DURATION_S_MAX:
            yield ConfigProblem(
                path, f"expected at least {format_duration(least_s)}, got {format_duration(duration_s)}"
            )
    least_s = HEARTBEATS_MISSED_MIN * heartbeat.interval_s
    # Allow for floating-point error, so that 300ms counts as three times 100ms.
    if heartbeat.timeout_s < least_s and not math.isclose(heartbeat.timeout_s, least_s):
        yield ConfigProblem(
            "heartbeat.timeout",
            f"{format_duration(heartbeat.timeout_s)} is less than {HEARTBEATS_MISSED_MIN} x heartbeat.interval "
            f"({format_duration(heartbeat.interval_s)}): expected at least {format_duration(least_s)}",
        )
    margin = protocol.inactivity.margin
    if not 1 <= margin <= MARGIN_MAX:
        yield ConfigProblem("inactivity.margin", f"expected a factor from 1 to {MARGIN_MAX}, got {margin:g}")
    if protocol.inactivity.at_once < 1:
        yield ConfigProblem("inactivity.at_once", f"expected at least 1, got {protocol.inactivity.at_once}")
    if config.etcd.drain not in DRAIN_MODES:
        yield ConfigProblem("etcd.drain", f"expected one of {', '.join(DRAIN_MODES)}, got {config.etcd.drain!r}")


def _quorum(config: Config) -> Iterator[ConfigProblem]:
    floor = config.protocol.quorum.planned_floor  # no upper limit, because the cluster may have unlisted members
    if floor < 1:
        yield ConfigProblem("quorum.planned_floor", f"expected at least 1, got {floor}")


def _limits(config: Config) -> Iterator[ConfigProblem]:
    limits = config.protocol.limits
    for path, limit in (
        ("limits.pending", limits.pending),
        ("limits.pending_bytes", limits.pending_bytes),
        ("limits.payload", limits.payload),
        ("limits.flight_bytes", limits.flight_bytes),
        ("limits.flights", limits.flights),
        ("limits.clients", limits.clients),
        ("queue.max_bytes", config.queue.max_bytes),
        ("snapshot_every", config.protocol.state_bytes),
        ("kv.history_changes", config.kv.history_changes),
        ("kv.history_bytes", config.kv.history_bytes),
    ):
        if limit < 1:
            yield ConfigProblem(path, f"expected at least 1, got {limit}")
    if config.kv.quota_bytes < 0:
        yield ConfigProblem("kv.quota", f"expected a size, or 0 for no quota, got {config.kv.quota_bytes}")
    if limits.flight_bytes > FLIGHT_BYTES_MAX:
        text = f"expected at most {format_size(FLIGHT_BYTES_MAX)}, got {format_size(limits.flight_bytes)}"
        yield ConfigProblem("limits.flight_bytes", text)
    if limits.flights > FLIGHTS_MAX:
        yield ConfigProblem("limits.flights", f"expected at most {FLIGHTS_MAX}, got {limits.flights}")
    if limits.payload > limits.flight_bytes:
        yield ConfigProblem(
            "limits.payload",
            f"{format_size(limits.payload)} does not fit in a flight: expected at most limits.flight_bytes "
            f"({format_size(limits.flight_bytes)})",
        )


def _estimates(config: Config) -> Iterator[ConfigProblem]:
    max_s = config.protocol.inactivity.max_s
    for kind, estimate_s in config.protocol.estimates_s.items():
        if kind not in CHANGE_KINDS:
            yield ConfigProblem(f"estimates.{kind}", _unknown_kind(kind))
        if not 0 < estimate_s <= max_s:
            yield ConfigProblem(
                f"estimates.{kind}",
                f"expected more than 0s and at most inactivity.max ({format_duration(max_s)}), "
                f"got {format_duration(estimate_s)}",
            )


def _plugins(config: Config) -> Iterator[ConfigProblem]:
    yield from _duplicates("resource_managers[{}].name", (plugin.name for plugin in config.resource_managers))
    for index, adapter in enumerate(config.adapters):
        for kind_index, kind in enumerate(adapter.kinds):
            if kind not in CHANGE_KINDS:
                yield ConfigProblem(f"adapters[{index}].kinds[{kind_index}]", _unknown_kind(kind))


def _hooks(config: Config) -> Iterator[ConfigProblem]:
    if len(config.hooks) > HOOKS_MAX:
        text = (
            f"expected at most {HOOKS_MAX}, got {len(config.hooks)}: use a script to run several commands from one hook"
        )
        yield ConfigProblem("hooks", text)
    for index, hook in enumerate(config.hooks):
        path = f"hooks[{index}]"
        unknown = [event for event in hook.events if event not in (*EVENT_KINDS, ANY_EVENT)]
        if unknown or not hook.events:
            got = short_repr(unknown[0]) if unknown else "none"
            yield ConfigProblem(f"{path}.event", f"expected one of {', '.join((*EVENT_KINDS, ANY_EVENT))}, got {got}")
        if not hook.command or not hook.command[0]:
            yield ConfigProblem(f"{path}.command", "expected a program and its arguments, got no program")
        if not HOOK_TIMEOUT_S_MIN <= hook.timeout_s <= DURATION_S_MAX:
            least, got = format_duration(HOOK_TIMEOUT_S_MIN), format_duration(hook.timeout_s)
            yield ConfigProblem(f"{path}.timeout", f"expected at least {least}, got {got}")


def _actions(config: Config) -> Iterator[ConfigProblem]:
    if len(config.actions) > ACTIONS_MAX:
        text = f"expected at most {ACTIONS_MAX}, got {len(config.actions)}: use 'args' to combine similar actions"
        yield ConfigProblem("actions", text)
    for name, action in config.actions.items():
        if ACTION_NAME.match(name):
            yield from _action(f"actions.{name}", action)
        else:
            yield ConfigProblem("actions", f"expected a name of {ACTION_NAME_WANTED}, got {short_repr(name)}")


def _action(path: str, action: ActionConfig) -> Iterator[ConfigProblem]:
    for key, command in action.commands.items():
        if not command or not command[0]:
            yield ConfigProblem(f"{path}.{key}", "expected a program and its arguments, got no program")
    if not HOOK_TIMEOUT_S_MIN <= action.timeout_s <= DURATION_S_MAX:
        least, got = format_duration(HOOK_TIMEOUT_S_MIN), format_duration(action.timeout_s)
        yield ConfigProblem(f"{path}.timeout", f"expected at least {least}, got {got}")
    if action.output_bytes < 1:
        yield ConfigProblem(f"{path}.output_limit", f"expected at least 1, got {action.output_bytes}")
    if action.missed not in MISSED_POLICIES:
        text = f"expected one of {', '.join(MISSED_POLICIES)}, got {short_repr(action.missed)}"
        yield ConfigProblem(f"{path}.missed", text)
    if len({name.upper() for name in action.args}) < len(action.args):
        yield ConfigProblem(f"{path}.args", "two names differ only in case, and would set the same variable")
    for name, pattern in action.args.items():
        if not ARGUMENT_NAME.match(name):
            text = (
                f"expected a name of up to 64 letters, digits or '_' that starts with a letter, got {short_repr(name)}"
            )
            yield ConfigProblem(f"{path}.args", text)
            continue
        try:
            re.compile(pattern)
        except (re.error, ValueError, OverflowError, RecursionError) as error:
            yield ConfigProblem(f"{path}.args.{name}", f"is not a valid regular expression: {error}")


def _security(config: Config) -> Iterator[ConfigProblem]:
    if not config.insecure and config.security is None:
        yield ConfigProblem("security", SECURITY_REQUIRED)
    if config.security is not None and config.security.ca_key is not None and config.protocol.witness:
        yield ConfigProblem("security.ca_key", "a witness cannot be a signer; give the key to another node")


def _log(config: Config) -> Iterator[ConfigProblem]:
    if config.log.file is not None and config.log.to is not None:
        yield ConfigProblem("log.to", f"is {config.log.to}, but log.file is also set: remove one of them")


def _problems_from(check: Callable[[Checked], None], value: Checked, path: str) -> Iterator[ConfigProblem]:
    try:
        check(value)
    except ValueError as error:
        yield ConfigProblem(path, str(error))


def _clash(one: Address, other: Address) -> bool:
    if one.port != other.port:
        return False
    return is_wildcard(one.host) or is_wildcard(other.host) or address_key(one) == address_key(other)


def _duplicates(path: str, values: Iterable[object], what: str = "") -> Iterator[ConfigProblem]:
    """Yield a problem for each duplicate value. ``path`` has a ``{}`` placeholder for the index."""
    first: dict[object, int] = {}
    for index, value in enumerate(values):
        if value in first:
            named = f"the {what}" if what else short_repr(value)
            yield ConfigProblem(path.format(index), f"{named} is already used by {path.format(first[value])}")
        first.setdefault(value, index)


def _unknown_kind(kind: str) -> str:
    return f"unknown kind of change {short_repr(kind)}: expected one of {', '.join(CHANGE_KINDS)}"
