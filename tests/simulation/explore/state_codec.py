"""Encode a replica's whole state as a hashable value, and restore a replica from that value.

The search stores millions of global states, so two histories that lead to the same value must behave identically from
then on. This holds by construction, because the search continues from the value alone: :meth:`RestorableReplica.set`
loads it into a replica, and :meth:`RestorableReplica.read` extracts it again.

These normalizations let different histories converge on one value:

* Times are relative to the node's current time, and only as precise as timeouts require (:func:`quantised`).
* The tick counter and the tokens that identify pending disk operations are renumbered.
* Dictionaries and sets are sorted, unless their order matters.
* Diagnostic data, such as coverage probes, is omitted.

The encoder raises an error for any type that it does not know, and its result does not depend on ``PYTHONHASHSEED``. To
check that the encoding omits nothing, a test repeats random walks of the search with long-lived production drivers, and
compares each node's log, promises, role and sent messages after every step.
"""

import enum
import types
from array import array
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import Any

import attrs
import msgspec

from tests.simulation.reports.state_tables import STATE_TABLES
from txvbcast.core.base.effects import Persist, ReadLog
from txvbcast.core.replica import Replica

#: The unit of the search's time: one tick of a replica, in seconds.
TICK_S = 1.0
#: The heartbeat timeout. A time less than half a timeout in the past is rounded to the present.
TIMEOUT_S = 16.0
#: A time beyond every timeout, used for the end of an announced absence and for a client that never times out.
FAR_S = 10_000.0
#: A time so long ago that every timeout has expired.
OLD_S = -1_000.0

#: Fields that hold durations rather than points in time.
_DURATIONS = frozenset(
    {
        "leeway_s",
        "timeout_s",
        "previous_s",
        "_excused_s",
        "job_step_s",
        "longest_step_s",
        "extra_s",
        "backoff_s",
        "silent_s",
        "spent_s",
    }
)
#: Times that must not be rounded, because they appear in a message or accumulate over several silences.
_EXACT = frozenset({"masterless_since_s", "ends_s", "quiet_since_s", "promised_s", "written_s"})
#: Fields that never change during a replica's lifetime.
_CONSTANT = frozenset({"config", "heartbeat", "theirs_s", "wait_s", "random"})
#: Fields that are only diagnostic, that the core never reads, or that matter only under overload.
_UNSEEN = frozenset({"reached", "moved_s", "lenient_until_s", "follows", "master_stored", "claim_heard_s"})
#: Dictionaries whose order matters.
_ORDERED = frozenset({"queued", "grants"})
_PLAIN: frozenset[type] = frozenset({int, str, bool, bytes, type(None), msgspec.UnsetType})
_CODE = (types.FunctionType, types.MethodType)


def quantised(relative_s: float, exact: bool = False) -> float:
    """Round a relative time to the coarsest precision that leaves a replica's decisions unchanged.

    :param exact: round only times that are more than three timeouts ago.
    """
    if exact and relative_s >= -3 * TIMEOUT_S:
        return relative_s
    if relative_s > 2 * TIMEOUT_S:
        return FAR_S
    if relative_s > TICK_S:
        return TIMEOUT_S
    if relative_s > 0:
        return relative_s
    if relative_s < -3 * TIMEOUT_S:
        return OLD_S
    return 0.0 if relative_s > -TIMEOUT_S / 2 else OLD_S


class _Value(int):
    """An encoded immutable value, as its index in the :class:`InternTable`."""


class _Dict(tuple[Any, ...]):
    """An encoded dictionary, as (key, value) pairs."""


class _Set(tuple[Any, ...]):
    """An encoded set, as its sorted elements."""


class _List(tuple[Any, ...]):
    """An encoded list."""


class _Deque(tuple[Any, ...]):
    """An encoded deque."""


class _Array(tuple[Any, ...]):
    """An encoded array."""


class _Part(tuple[Any, ...]):
    """An encoded reference to one of the mutable objects that make up the replica, by index."""


class _Machine(tuple[Any, ...]):
    """An encoded Automat machine, as its type and the name of its state."""


class _Made(tuple[Any, ...]):
    """An encoded object, as its class and the values of its fields."""


def _machines() -> dict[type, tuple[Any, dict[str, Any]]]:
    """Map the type of each Automat machine to its factory and its states by name."""
    known: dict[type, tuple[Any, dict[str, Any]]] = {}
    for table in STATE_TABLES:
        states = {state.name: state for state in table.machine.__automat_automaton__.states()}
        known[table.machine.__automat_type__] = (table.machine, states)
    return known


_MACHINES = _machines()


def _is_mutable(cls: type) -> bool:
    """Return whether instances of ``cls`` are mutable parts of a replica rather than immutable values."""
    hashed: object = cls.__hash__
    return cls.__module__.startswith("txvbcast.core.") and hashed in (None, object.__hash__)


def _field_names(thing: object) -> tuple[str, ...]:
    cls = type(thing)
    if issubclass(cls, msgspec.Struct):
        return cls.__struct_fields__
    if attrs.has(cls):
        return tuple(field.name for field in attrs.fields(cls))
    return tuple(sorted(vars(thing)))


def _values_of(names: tuple[str, ...]) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that reads the named attributes of an object as a tuple."""
    if len(names) > 1:
        return attrgetter(*names)
    return lambda part: tuple([getattr(part, name) for name in names])


class InternTable:
    """A table that assigns a number to each distinct value in one node's states, so that states are small tuples.

    :ivar parts: for each mutable object that makes up the replica, its distinct encoded states.
    :ivar timeless: for each such object, the numbers of the states that contain no point in time.
    """

    def __init__(self) -> None:
        self.values: list[Any] = []
        self.parts: list[list[tuple[Any, ...]]] = []
        self.timeless: list[set[int]] = []
        self.part_numbers: list[dict[tuple[Any, ...], int]] = []
        self._numbers: dict[Any, _Value] = {}
        self._known: dict[int, _Value] = {}
        self._kept: list[Any] = []

    def number(self, value: Any) -> _Value:
        """Return the number of an immutable value. Equal values have the same number."""
        number = self._known.get(id(value))
        if number is None:
            number = self._numbers.get(value)
            if number is None:
                number = self._numbers[value] = _Value(len(self.values))
                self.values.append(value)
            self._known[id(value)] = number
            self._kept.append(value)  # keep the object alive, so that its id() is not reused
        return number


class RestorableReplica:
    """A replica that can be restored to any state that a replica of the same node has been in.

    A state is a tuple with one number for each part of the replica, that is, each mutable object that it consists of.
    The numbers refer to an :class:`InternTable`.

    :ivar replica: the replica whose parts are overwritten in place. Its parts must never be replaced.
    """

    def __init__(self, replica: Replica, interned: InternTable) -> None:
        self.replica = replica
        self._interned = interned
        self._parts: list[Any] = []
        self._indices: dict[int, int] = {}
        self._find_parts(replica)
        self._fields = [(part, self._state_of(part)) for part in self._parts]
        self._getters = [_values_of(names) for _, names in self._fields]
        if not interned.parts:
            interned.parts = [[] for _ in self._parts]
            interned.timeless = [set() for _ in self._parts]
            interned.part_numbers = [{} for _ in self._parts]
        self._encoders: dict[type, Callable[[Any, str], Any]] = {
            float: self._encode_time,
            tuple: self._encode_tuple,
            dict: self._encode_dict,
            set: lambda value, name: _Set(sorted(value)),
            list: lambda value, name: _List([self._encode(each, name) for each in value]),
            deque: lambda value, name: _Deque([self._encode(each, name) for each in value]),
            array: lambda value, name: _Array(value),
        }
        self._decoders: dict[type, Callable[[Any], Any]] = {
            _Value: interned.values.__getitem__,
            tuple: lambda value: tuple([self._decode(each) for each in value]),
            _Dict: lambda value: {self._decode(key): self._decode(each) for key, each in value},
            _Set: set,
            _List: lambda value: [self._decode(each) for each in value],
            _Deque: lambda value: deque([self._decode(each) for each in value]),
            _Array: lambda value: array("Q", value),
            _Part: lambda value: self._parts[value[0]],
            _Made: self._decode_made,
        }
        self._now_s = 0.0
        self._exact = False
        self._timeless = False
        self._holds = [-1] * len(self._parts)
        self._was: tuple[int, ...] = ()
        self._patterns: list[dict[int, tuple[Any, ...]]] = [{} for _ in self._parts]

    # --- the fixed parts ---------------------------------------------------------------

    def _find_parts(self, thing: Any) -> None:
        """Recursively collect the mutable objects that make up the replica."""
        if id(thing) in self._indices:
            return
        self._indices[id(thing)] = len(self._parts)
        self._parts.append(thing)
        for name in _field_names(thing):
            value = getattr(thing, name)
            for each in value.values() if isinstance(value, dict) else (value,):
                if _is_mutable(type(each)) and type(each) not in _MACHINES:
                    self._find_parts(each)

    def _state_of(self, part: Any) -> tuple[str, ...]:
        """Return the names of the fields to encode for a replica component, omitting constant and diagnostic ones."""
        return tuple(
            name
            for name in _field_names(part)
            if name not in _CONSTANT | _UNSEEN and not self._is_fixed(getattr(part, name))
        )

    def _is_fixed(self, value: Any) -> bool:
        if isinstance(value, dict) and value:
            return all(map(self._is_fixed, value.values()))
        return id(value) in self._indices or isinstance(value, _CODE)

    # --- encoding ------------------------------------------------------------------------

    def read(self) -> tuple[int, ...]:
        """Encode the replica's current state as a tuple of numbers, which :meth:`set` can restore."""
        self._now_s = self.replica.context.now_s
        state = list(self._was or self._holds)
        for index, (part, _) in enumerate(self._fields):
            number, values = state[index], self._getters[index](part)
            # Most steps leave most parts as they were.
            if values != self._patterns[index].get(number) or (
                self._now_s and number not in self._interned.timeless[index]
            ):
                state[index] = self._read_part(index, values)
            else:
                self._holds[index] = number
        return tuple(state)

    def _read_part(self, index: int, values: tuple[Any, ...]) -> int:
        """Encode the field values of one replica component, and return the number that identifies that encoding."""
        self._exact, self._timeless = not self._now_s, True
        encoded = tuple([self._encode(value, name) for value, name in zip(values, self._fields[index][1], strict=True)])
        known = self._interned.part_numbers[index]
        number = known.get(encoded)
        if number is None:
            number = known[encoded] = len(known)
            self._interned.parts[index].append(encoded)
            if self._timeless:
                self._interned.timeless[index].add(number)
        self._holds[index] = number if self._exact else -1
        return number

    def _encode(self, value: Any, name: str) -> Any:
        kind = type(value)
        if kind in _PLAIN:
            return value
        encoder = self._encoders.get(kind)
        if encoder is None:
            encoder = self._encoders[kind] = self._encoder_of(kind)
        return encoder(value, name)

    def _encoder_of(self, kind: type) -> Callable[[Any, str], Any]:
        if kind in _MACHINES:
            return lambda value, name: _Machine((kind, value.__automat_transitioner__._state.name))
        if _is_mutable(kind):
            return self._encode_mutable
        if attrs.has(kind) and any(field.type is float for field in attrs.fields(kind)):
            return self._encode_made
        if attrs.has(kind) or issubclass(kind, (enum.Enum, msgspec.Struct, frozenset)):
            return lambda value, name: self._interned.number(value)
        raise TypeError(f"cannot encode a {kind.__name__} in a replica; add an encoder to RestorableReplica")

    def _encode_time(self, value: float, name: str) -> float:
        if name in _DURATIONS:
            return value
        self._timeless = False
        rounded = quantised(value - self._now_s, exact=name in _EXACT)
        if rounded != value:
            self._exact = False
        return rounded

    def _encode_tuple(self, value: tuple[Any, ...], name: str) -> tuple[Any, ...]:
        return tuple([self._encode(each, name) for each in value])

    def _encode_dict(self, value: dict[Any, Any], name: str) -> _Dict:
        items = value.items() if name in _ORDERED else sorted(value.items(), key=lambda item: item[0])
        return _Dict([(self._encode_key(key), self._encode(each, name)) for key, each in items])

    def _encode_key(self, key: Any) -> Any:
        return key if type(key) in _PLAIN else self._interned.number(key)

    def _encode_mutable(self, value: Any, name: str) -> Any:
        index = self._indices.get(id(value))
        return self._encode_made(value, name) if index is None else _Part((index,))

    def _encode_made(self, value: Any, name: str) -> _Made:
        names = _field_names(value)
        return _Made((type(value), tuple([self._encode(getattr(value, each), each) for each in names])))

    # --- decoding --------------------------------------------------------------------------

    def set(self, state: tuple[int, ...]) -> None:
        """Restore the replica to a state that :meth:`read` returned. Its current time becomes 0."""
        for index, number in enumerate(state):
            patterns = self._patterns[index]
            if number not in patterns:
                patterns[number] = tuple([self._decode(value) for value in self._interned.parts[index][number]])
            if self._holds[index] == number:
                continue  # unchanged since the last step
            part, names = self._fields[index]
            for name, value in zip(names, self._interned.parts[index][number], strict=True):
                if type(value) is _Machine:
                    _set_machine(part, value)
                else:
                    setattr(part, name, self._decode(value))
        self._was = state
        self._holds = [-1] * len(self._holds)

    def _decode(self, value: Any) -> Any:
        decoder = self._decoders.get(type(value))
        return value if decoder is None else decoder(value)

    def _decode_made(self, value: _Made) -> Any:
        cls, values = value
        thing = cls.__new__(cls)
        for name, each in zip(_field_names(thing), values, strict=True):
            if type(each) is _Machine:
                _set_machine(thing, each)
            else:
                object.__setattr__(thing, name, self._decode(each))
        return thing


def _set_machine(owner: Any, at: _Machine) -> None:
    """Set the Automat state machine of ``owner`` to the state encoded in ``at``."""
    kind, state = at
    machine, states = _MACHINES[kind]
    owner.machine = machine(owner.core, states[state])


# --- renumbering of tokens -------------------------------------------------------------------


def renumber(replica: Replica, pending: tuple[Persist | ReadLog, ...]) -> tuple[Persist | ReadLog, ...]:
    """Normalize a replica's counters, so that states that differ only in them compare equal.

    The tokens that identify pending disk operations are renumbered from 1, and the tick counter is reduced modulo one
    heartbeat interval.

    :param pending: the disk operations that have not completed.
    :returns: the same operations with their new tokens.
    """
    replica._ticks %= 2
    journal, server = replica.journal, replica.server
    written = min((write.token for write in journal._writes), default=journal._token + 1) - 1
    asked = [operation.token for operation in pending if isinstance(operation, ReadLog)]
    read = min([*asked, *server._reads], default=server._token + 1) - 1
    if written:
        journal._token -= written
        journal._writes = deque(
            msgspec.structs.replace(write, token=write.token - written) for write in journal._writes
        )
        journal._waiting = deque((token - written, out, signals) for token, out, signals in journal._waiting)
    if read:
        server._token -= read
        server._reads = {token - read: asked for token, asked in server._reads.items()}
    if not (written or read):
        return pending
    return tuple(
        msgspec.structs.replace(
            operation, token=operation.token - (read if isinstance(operation, ReadLog) else written)
        )
        for operation in pending
    )
