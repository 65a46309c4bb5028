"""Validate a configuration, whether it was loaded from YAML or built in Python.

The checks of single values follow from their declarations. The checks across keys are written out here.
"""

import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from operator import attrgetter
from typing import Any, Final

import attrs

from txvbcast.config import value_types as types
from txvbcast.config.actions import ACTION_NAME
from txvbcast.config.addresses import (
    address_key,
    check_address,
    check_host,
    check_peer_listener,
    ip_version,
    is_wildcard,
)
from txvbcast.config.declaration import Section, Setting, dotted
from txvbcast.config.etcd import EtcdConfig
from txvbcast.config.names import check_name, short_repr
from txvbcast.config.settings import CONFIG, Address, Config
from txvbcast.config.units import format_duration, format_size
from txvbcast.errors import ConfigError

#: The maximum number of member IDs listed in one problem.
IDS_LISTED_MAX: Final = 100

#: The maximum number of addresses in ``listen.etcd``, each of which is compared with all the others.
ETCD_ADDRESSES_MAX: Final = 256

#: The minimum number of missed heartbeats before a member is considered failed.
HEARTBEATS_MISSED_MIN: Final = 3

#: The error for a configuration with neither ``security`` nor ``insecure: true``.
SECURITY_REQUIRED: Final = (
    "access control must be configured: write 'security: {ca: FILE, cert: FILE, key: FILE}' with this node's "
    "certificate, or 'insecure: true' to give everyone full access, which is safe only on a trusted network"
)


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
        _own_membership, _members, _unique_names, _listening, _advertising, _heartbeat, _payload, _estimates,
        _action_arguments, _security, _etcd_security, _log,
    )  # fmt: skip
    return [*_value(CONFIG, config, ""), *(problem for check in checks for problem in check(config))]


# --- single values ---------------------------------------------------------------------


def _value(value_type: types.ValueType[Any], value: Any, path: str) -> Iterator[ConfigProblem]:
    """Check a value, and everything inside it, against its type."""
    if value_type in _CHECKS:
        try:
            _CHECKS[value_type](value)
        except ValueError as error:
            yield ConfigProblem(path, str(error))
    match value_type:
        case Section():
            for entry in value_type.entries():
                yield from _setting(entry.setting, _attribute(value, entry.attribute), dotted(path, entry.key))
        case types.Choice() if value not in value_type.names:
            yield ConfigProblem(path, _not_among(value_type.names, value_type.noun, value))
        case types.ListOf():
            for index, item in enumerate(value):
                yield from _value(value_type.item, item, f"{path}[{index}]")
        case types.OneOrMore():
            if not value:
                yield ConfigProblem(path, f"expected one of {', '.join(value_type.item.names)}, got none")
            for item in value:
                yield from _value(value_type.item, item, path)
        case types.OneOrList():
            if value == ():
                yield ConfigProblem(path, f"expected {value_type.describe()}, got an empty list")
            yield from _value(
                types.ListOf(value_type.item) if isinstance(value, tuple) else value_type.item, value, path
            )
        case types.MapOf():
            yield from _mapping(value_type, value, path)


def _attribute(instance: object, path: str) -> object:
    return attrgetter(path)(instance) if path else None


def _setting(setting: Setting, value: Any, path: str) -> Iterator[ConfigProblem]:
    if value is None or path in _CHECKED_ONLY_IN_FILES:
        return
    if text := _range_problem(setting, value):
        yield ConfigProblem(path, text)
    yield from _value(setting.type, value, path)


def _range_problem(setting: Setting, value: Any) -> str:
    """Return why a value or its number of items is outside the limits, or an empty string."""
    scalar = setting.type if isinstance(setting.type, types.Scalar) else types.WHOLE
    minimum = scalar.minimum if setting.minimum is None else setting.minimum
    maximum = scalar.maximum if setting.maximum is None else setting.maximum
    if minimum is None and maximum is None:
        return ""
    amount = value if scalar is setting.type else len(value)
    if minimum is not None and not amount >= minimum:  # also true for NaN
        text = "expected at least {minimum}, got {got}"
    elif maximum is not None and amount > maximum:
        text = "expected at most {maximum}, got {got}"
    else:
        return ""
    numbers = {"minimum": minimum, "maximum": maximum, "got": amount}
    shown = {name: scalar.show(number) for name, number in numbers.items() if number is not None}
    return (setting.range_error or text).format(**shown)


def _mapping(value_type: types.MapOf[Any], values: Mapping[str, Any], path: str) -> Iterator[ConfigProblem]:
    for name, value in values.items():
        if value_type.names is not None and name not in value_type.names:
            yield ConfigProblem(f"{path}.{name}", _not_among(value_type.names, value_type.noun, name))
        elif value_type.form is not None and not value_type.form[0].match(name):
            yield ConfigProblem(path, f"expected a name of {value_type.form[1]}, got {short_repr(name)}")
        else:
            yield from _value(value_type.item, value, f"{path}.{name}")


def _not_among(names: Sequence[str], noun: str, value: object) -> str:
    expected = f"expected one of {', '.join(names)}"
    return f"unknown {noun} {short_repr(value)}: {expected}" if noun else f"{expected}, got {short_repr(value)}"


def _check_command(command: Sequence[str]) -> None:
    if not command or not command[0]:
        raise ValueError("expected a program and its arguments, got no program")


def _check_pattern(pattern: str) -> None:
    try:
        re.compile(pattern)
    except (re.error, ValueError, OverflowError, RecursionError) as error:
        raise ValueError(f"is not a valid regular expression: {error}") from error


#: For each type with a rule of its own, the function that raises ValueError for an invalid value.
_CHECKS: Final[Mapping[types.ValueType[Any], Callable[[Any], None]]] = {
    types.NAME: check_name,
    types.ADDRESS: check_address,
    types.COMMAND: _check_command,
    types.PATTERN: _check_pattern,
}

#: The keys that may have any value in Python, because an embedding application configures logging itself.
_CHECKED_ONLY_IN_FILES: Final = ("log.level", "log.levels", "log.format", "log.to")


# --- checks across keys ----------------------------------------------------------------


def _unique_names(config: Config) -> Iterator[ConfigProblem]:
    yield from _duplicates("node.vms[{}]", config.vms)
    yield from _duplicates("resource_managers[{}].name", (plugin.name for plugin in config.resource_managers))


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
        if is_wildcard(member.peer.host):
            text = f"{member.peer.host} is not an address that peers can connect to; give this member's own address"
            yield ConfigProblem(f"members[{index}].peer", text)
    yield from _duplicates("members[{}].id", (member.id for member in config.members))
    yield from _duplicates("members[{}].name", (member.name for member in config.members))
    yield from _duplicates("members[{}].peer", (address_key(member.peer) for member in config.members), "address")


def _listening(config: Config) -> Iterator[ConfigProblem]:
    try:
        check_peer_listener(config.listen.peer.host)
    except ValueError as error:
        yield ConfigProblem("listen.peer", str(error))
    if (count := len(config.listen.etcd_addresses)) > ETCD_ADDRESSES_MAX:
        yield ConfigProblem("listen.etcd", f"expected at most {ETCD_ADDRESSES_MAX} addresses, got {count}")
        return
    seen: dict[str, Address] = {}
    for key, address in config.listen.by_key().items():
        for other, taken in seen.items():
            # An IPv6 socket leaves IPv4 to another address of the same list.
            is_same_list = key.partition("[")[0] == other.partition("[")[0]
            is_apart = is_same_list and {ip_version(address.host), ip_version(taken.host)} == {4, 6}
            if _clash(address, taken) and not is_apart:
                yield ConfigProblem(key, f"{address} clashes with {other} ({taken}); use another port")
        seen[key] = address
    if config.listen.etcd_metrics is not None and config.listen.etcd is None:
        yield ConfigProblem("listen.etcd_metrics", "the etcd port is disabled: set listen.etcd, or remove this key")


def _advertising(config: Config) -> Iterator[ConfigProblem]:
    for name, address in attrs.asdict(config.advertise, recurse=False).items():
        if address is None:
            continue
        path = f"advertise.{name}"
        if is_wildcard(address.host):
            text = f"{address.host} is not an address that clients can connect to; give this node's own address"
            yield ConfigProblem(path, text)
        if getattr(config.listen, name) is None:
            yield ConfigProblem(path, f"the port is disabled: set listen.{name}, or remove this key")


def _heartbeat(config: Config) -> Iterator[ConfigProblem]:
    heartbeat = config.protocol.heartbeat
    least_s = HEARTBEATS_MISSED_MIN * heartbeat.interval_s
    # Allow for floating-point error, so that 300ms counts as three times 100ms.
    if heartbeat.timeout_s < least_s and not math.isclose(heartbeat.timeout_s, least_s):
        yield ConfigProblem(
            "heartbeat.timeout",
            f"{format_duration(heartbeat.timeout_s)} is less than {HEARTBEATS_MISSED_MIN} x heartbeat.interval "
            f"({format_duration(heartbeat.interval_s)}): expected at least {format_duration(least_s)}",
        )


def _payload(config: Config) -> Iterator[ConfigProblem]:
    limits = config.protocol.limits
    if limits.payload > limits.flight_bytes:
        yield ConfigProblem(
            "limits.payload",
            f"{format_size(limits.payload)} does not fit in a flight: expected at most limits.flight_bytes "
            f"({format_size(limits.flight_bytes)})",
        )


def _estimates(config: Config) -> Iterator[ConfigProblem]:
    max_s = config.protocol.inactivity.max_s
    for kind, estimate_s in config.protocol.estimates_s.items():
        if not 0 < estimate_s <= max_s:
            yield ConfigProblem(
                f"estimates.{kind}",
                f"expected more than 0s and at most inactivity.max ({format_duration(max_s)}), "
                f"got {format_duration(estimate_s)}",
            )


def _action_arguments(config: Config) -> Iterator[ConfigProblem]:
    for name, action in config.actions.items():
        if ACTION_NAME.match(name) and len({arg.upper() for arg in action.args}) < len(action.args):
            text = "two names differ only in case, and would set the same variable"
            yield ConfigProblem(f"actions.{name}.args", text)


def _security(config: Config) -> Iterator[ConfigProblem]:
    if not config.insecure and config.security is None:
        yield ConfigProblem("security", SECURITY_REQUIRED)
    if config.security is not None and config.security.ca_key is not None and config.protocol.witness:
        yield ConfigProblem("security.ca_key", "a witness cannot be a signer; give the key to another node")
    for index, pattern in enumerate(() if config.security is None else config.security.allowed_hosts):
        try:
            ip_network(pattern) if "/" in pattern else check_host(pattern.removeprefix("*."))
        except ValueError as error:
            wanted = "expected a host name, *.DOMAIN, an address, or a network such as 192.0.2.0/24"
            yield ConfigProblem(f"security.allowed_hosts[{index}]", f"{error}; {wanted}")


def _etcd_security(config: Config) -> Iterator[ConfigProblem]:
    etcd = config.etcd
    for key, needed in (("cert", "key"), ("key", "cert"), ("admit_certificates", "client_ca")):
        if getattr(etcd, key) and getattr(etcd, needed) is None:
            yield ConfigProblem(f"etcd.{key}", f"needs etcd.{needed}: set it, or remove this key")
    for key in ("cert", "client_ca", "authentication"):
        if getattr(etcd, key) is not None and config.security is None:
            yield ConfigProblem(f"etcd.{key}", "TLS is disabled: add the section 'security', or remove this key")
    for key in ("admit_certificates", "admit_plaintext"):
        if etcd.has_policy and getattr(etcd, key):
            yield ConfigProblem(f"etcd.{key}", "cannot be combined with etcd.authentication: remove one of them")
    for key in ("plaintext_addresses", "tls_addresses", "client_certificates"):
        if not etcd.has_policy and getattr(etcd, key) != getattr(EtcdConfig(), key):
            yield ConfigProblem(f"etcd.{key}", "needs etcd.authentication: set it, or remove this key")
    listening, classified = set(config.listen.etcd_addresses), {*etcd.plaintext_addresses, *etcd.tls_addresses}
    for key in ("plaintext_addresses", "tls_addresses"):
        for index, address in enumerate(getattr(etcd, key)):
            if address not in listening:
                yield ConfigProblem(f"etcd.{key}[{index}]", f"{address} is not in listen.etcd; write it as it is there")
    for address in config.listen.etcd_addresses if etcd.has_policy else ():
        if address not in classified:
            yield ConfigProblem("listen.etcd", f"add {address} to etcd.tls_addresses or etcd.plaintext_addresses")


def _log(config: Config) -> Iterator[ConfigProblem]:
    if config.log.file is not None and config.log.to is not None:
        yield ConfigProblem("log.to", f"is {config.log.to}, but log.file is also set: remove one of them")
    if config.log.former_names:
        remedy = "remove this key, and update the log filters that match them"
        yield ConfigProblem("log.former_names", f"the logger names of version 0.1.0 are no longer available: {remedy}")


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
